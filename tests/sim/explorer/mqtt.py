"""The explorer's MQTT 5 clients, which reconnect to any connection point."""

import asyncio
import json
from collections import deque
from functools import partial
from math import inf

from cluster.mqtt import packets
from tests.sim.client import require
from tests.sim.combined.devices import Device, MqttClient
from tests.sim.combined.ledger import Delivery
from tests.sim.combined.messages import Message, number_in
from tests.sim.combined.roles import BOSS
from tests.sim.explorer.accounts import COUNT, Subscribed
from tests.sim.explorer.operations import DONOR
from tests.sim.explorer.sdk import Actor, read_in_bursts

REPLIES = packets.PubackPacket, packets.PubrecPacket, packets.PubrelPacket, packets.PubcompPacket
IN_FLIGHT_S = 1


def message_on(_, number, topic):
    values = {"id": f"m{number}m"}
    return Message(number, BOSS, values | {"topic": topic}, json.dumps(values).encode())


class Connected(MqttClient, Actor):
    """Stays connected, and requires an excuse for each lost connection.

    replies: if given, it sends only this many acknowledgements while the site is busy.
    pause_s: if given, its socket fills. See `read_in_bursts`.
    """

    def __init__(self, site, name, *, persistent=False, slot=DONOR, plain=True, replies=None, needs=(), **options):
        MqttClient.__init__(self, site, name, options.pop("login", BOSS), is_persistent=persistent)
        self._pause_s = options.pop("pause_s", None)
        assert not options, f"unknown options: {options}"
        self.site, self.version, self.is_plain, self.needs, self._replies = site, 5, plain, needs, replies
        self.is_ready, self.is_gone, self._exposed = False, False, ""
        site.network.first[name] = slot

    async def start(self):
        self._acting = self.site.spawn(self._act())
        await self.site.until(lambda: self.is_ready, lambda: f"{self.name} cannot start")
        if self._pause_s is not None:
            self.site.spawn(read_in_bursts(self.site, self.name, self._pause_s))

    async def _act(self):
        while True:
            connection = await self.connect()
            connection.send = partial(self._send, connection.send, held := [])
            releasing = self.site.spawn(self._release(held))
            await self._work(connection)
            await connection.until(lambda: False)
            releasing.cancel()
            self.is_ready = False
            self._ended(connection)
            await asyncio.sleep(0)  # `_ended` may have cancelled this task

    async def dial(self, **options):
        if self.connections and not self.connections[-1].is_in:
            self._login_failed(self.connections[-1], self._excuse_for(self.connections[-1]))
        return await super().dial(**options)

    def _login_failed(self, connection, excuse):
        """Do nothing. The attempt has used up its crash, which must not excuse the end of a later connection."""

    async def _work(self, connection):
        self.is_ready = True

    async def _next_beat(self, connection):
        """Wait for the site's beat, and return whether the connection and the traffic go on."""
        beat = self.site.spawn(self.site.pause())
        beat.add_done_callback(lambda _: connection.changed.set())
        return await connection.until(beat.done) and beat.result()

    def _send(self, send, held, packet):
        if self._replies is not None and isinstance(packet, REPLIES):
            self._replies -= 1
            if held or (self._replies < 0 and not self.site.is_free.is_set()):
                held.append(partial(send, packet))
                return
        send(packet)

    async def _release(self, held):
        await self.site.is_free.wait()
        while held:
            held.pop(0)()

    def crashed(self, has_socket):
        self._exposed = "crashed" if has_socket else "crashed in a move" if self.is_plain else "forwarded"

    def lost_home(self):
        # A socket cannot be handed to another machine, so there even a client with plain TCP is forwarded.
        self._exposed = "forwarded"

    def stopped(self):
        """Do nothing, because `_excuse_for` knows which connections a restart has ended."""

    def reconnect(self, slot):
        """Return through another connection point, with a socket that cannot be passed."""
        self.site.network.first[self.name], self.is_plain, connection = slot, False, self.connections[-1]
        if connection.is_in and not connection.is_over:
            connection.said_goodbye = True
            connection.send(packets.DisconnectPacket())  # it reads on until the broker closes, or QoS 0 would be lost

    def _excuse_for(self, connection):
        if self.name in self.site.cut_off:
            return "cut off"
        exposed, self._exposed = self._exposed, ""
        if connection.began <= self.site.faults.restarted_at:
            return "crashed"
        is_moved = connection.socket.was_moved and connection.end_reason is None
        return exposed or ("cannot be passed" if is_moved and (not self.is_plain or self.site.has_machines) else None)

    def _ended(self, connection):
        connection.excuse = None if connection.said_goodbye else self._excuse_for(connection)
        if not connection.said_goodbye:
            with self.site.blaming(self.name):
                require(connection.excuse, f"disconnected: {self.name} is cut off with {connection.end_reason!r}")
                self.site.excuse(self.name, connection.excuse)

    def unrest(self):
        return not self.is_ready and f"liveness: {self.name} does not return"


class Sensor(Connected, Device):
    """Publishes at every beat, once the previous message is acknowledged. With QoS 1, each is retained."""

    is_publisher = True

    def __init__(self, site, name, qos, **options):
        Device.__init__(self, site.ledger, name, BOSS)
        Connected.__init__(self, site, name, **options)
        self._qos, self._waiting = qos, deque()

    async def _work(self, connection):
        self._send_again(connection, self._waiting)
        self.is_ready = True
        while await self._publish(connection, self._waiting):
            if not await self._next_beat(connection):
                return
            message = self._ledger.add(lambda _, number: message_on(_, number, f"t/{self.name}/{number}"))
            message.qos, message.retain = self._qos, self._qos == 1
            self._waiting.append(message)

    def unrest(self):
        return super().unrest() or ((self._waiting or self._in_flight) and f"liveness: {self.name} is not acknowledged")


class Subscriber(Connected):
    """Has one subscription.

    window: if given, it has this Receive Maximum, and acknowledges nothing while the site is busy.
    late: it subscribes after the first messages, and gets them as retained messages or with `since`.
    """

    _has_subscribed = False

    def __init__(self, site, name, prefix="t/p", *, where="", share="", qos=1, window=None, late=False, **options):
        self.phase = "joining" if options.pop("joins", False) else "late" if late else "first"
        super().__init__(site, name, **{"replies": 0 if window else None} | options)
        self.receive_maximum, self._unreleased, self._is_asking = window, set(), False
        self._where = f"where/{where}/" * bool(where)
        topics = f"$share/{share}/" * bool(share) + self._where + prefix + "#" * prefix.endswith("/")
        self._request = packets.TopicRequest(topics, qos, retain_handling=0 if late else 2)
        account = Subscribed(
            site, share or name, prefix, self.login, is_complete=late, is_group=bool(share), drops="bulk" in prefix
        )
        self.account = site.accounts.setdefault(account.name, account)

    async def _ask(self, connection, packet):
        self._is_asking = True
        connection.send(packet)
        return await connection.until(lambda: not self._is_asking)

    async def _work(self, connection):
        with self.site.blaming(self.name):
            is_new = not self.is_persistent or not self._has_subscribed
            require(is_new or connection.is_resumed, f"lost: the session of {self.name}")
        if not connection.is_resumed:
            self._unreleased.clear()
        if not (connection.is_resumed and self._has_subscribed):
            if not self.account.is_group:  # whose members share one account
                self.account.subscribe(is_new_session=not connection.is_resumed)
            if not await self._ask(connection, packets.SubscribePacket(1, (self._request,))):
                return
            self._has_subscribed = True
            self.account.confirm()
        self.is_ready = True

    def _ended(self, connection):
        super()._ended(connection)
        if not self.is_persistent and connection.excuse == "cannot be passed":  # this does not excuse the backlog
            self.account.excuse(connection.excuse, self.site.suspended[self.name])
        elif not self.is_persistent and connection.excuse:
            self.account.excuse(connection.excuse)
        elif not self._request.qos and (connection.excuse or self._was_cut(connection)):
            # The broker may skip the messages that were in flight, or whose sending it had not yet recorded on disk.
            # Just after a login, those include the backlog, as in `_login_failed`.
            since = self.site.now - IN_FLIGHT_S
            is_crash_after_login = connection.excuse == "crashed" and connection.began > since
            self.account.skip_in_flight(self._backlog_since() if is_crash_after_login else since, connection.ended)

    def _backlog_since(self):
        """Return the time from which messages can have stayed queued, because no connection has lasted since."""
        lasting = (one for one in self.connections if one.is_in and one.ended - one.entered >= IN_FLIGHT_S)
        return max((one.ended - IN_FLIGHT_S for one in lasting), default=-inf)

    def _was_cut(self, connection):
        """Return whether a crash or a power failure has closed the socket, possibly before a DISCONNECT was read."""
        return self._exposed == "crashed" or connection.began <= self.site.faults.restarted_at < inf

    def _login_failed(self, connection, excuse):
        # The queued QoS 0 messages follow the CONNACK at once, so the session's home may have sent them, however old.
        if excuse in ("crashed", "forwarded") and self.is_persistent and not self._request.qos:
            self.account.skip_in_flight(self._backlog_since(), connection.ended)

    def receive(self, connection, packet):
        if isinstance(packet, packets.SubackPacket | packets.UnsubackPacket):
            require(max(packet.reasons) < 0x80, f"liveness: {self.name} gets {packet}")
            self._is_asking = False
        elif isinstance(packet, packets.PubrelPacket):
            self._unreleased.discard(packet.packet_id)
            connection.send(packets.PubcompPacket(packet.packet_id))
        elif not packet.qos:
            self._take(packet, "with QoS 0")
        else:
            if packet.packet_id not in self._unreleased:
                self._take(packet, self._once(packet))
            self._unreleased |= {packet.packet_id} if packet.qos == 2 else set()
            connection.send((packets.PubrecPacket if packet.qos == 2 else packets.PubackPacket)(packet.packet_id))

    def _once(self, packet):
        """Return why a packet cannot be a duplicate. The protocol allows one with DUP after a reconnect."""
        site = self.site
        is_interrupted = self.account.is_group and site.was_interrupted(site.ledger.messages[number_in(packet.payload)])
        if is_interrupted and self.account.may_repeat(packet.payload, "shared repeat"):
            return ""
        # The group gets again what a clean member's former session had not acknowledged.
        may_return = self.account.is_group and not self.is_persistent and packet.qos == 1
        if may_return and self.account.may_repeat(packet.payload, "redelivered") and len(self.connections) > 1:
            return ""
        may_repeat = len(self.connections) > 1 and packet.qos == 1 and packet.duplicate
        return "" if may_repeat else f"with QoS {packet.qos}"

    def _take(self, packet, once):
        self.account.receive(
            Delivery(packet.topic.removeprefix(self._where), packet.payload, None, None, packet.retain), once
        )

    def unrest(self):
        return super().unrest() or self.account.unrest()


class Absent(Subscriber):
    """Has subscribed, and returns when the site is free."""

    async def start(self):
        await super().start()
        self.site.network.away[self.name] = self.site.is_free
        self.reconnect(None)
        self.is_plain = True


class Counting(Subscriber):
    """Has a rule whose window stays open."""

    def __init__(self, site, name, **options):
        super().__init__(site, name, where=f"* {COUNT}", **options)

    def _ended(self, connection):
        super()._ended(connection)
        if not self.is_persistent:
            self.account.restart()

    def _take(self, packet, once):
        result = json.loads(packet.payload)
        with self.site.blaming(self.name):
            require(result["what"] == "report", f"rule: {self.name} gets {result['what']}")
            self.account.receive_count(result["attributes"], once)


class Changer(Subscriber):
    """At every beat, adds a subscription or removes one. A message on each of these topics then shows which it has."""

    def __init__(self, site, name, **options):
        super().__init__(site, name, **options)
        self._wanted, self._probed, self._changes, self._is_done = set(), set(), 0, False

    async def _work(self, connection):
        if not connection.is_resumed:
            self._wanted.clear()
        await super()._work(connection)
        while self.is_ready and await self._change(connection):
            if not await self._next_beat(connection):
                self._is_done = not self.site.is_active
                return
            self._changes += 1

    async def _change(self, connection):
        """Make the latest change, which may repeat one whose answer was lost. Every second topic stays."""
        topic = f"probe/{self.name}/{self._changes // 3 * 2 + (self._changes % 3 > 0)}"
        if is_removal := self._changes % 3 == 2:
            packet = packets.UnsubscribePacket(1, (topic,))
        else:
            packet = packets.SubscribePacket(1, (packets.TopicRequest(topic, 1),))
        if is_answered := await self._ask(connection, packet):
            (self._wanted.discard if is_removal else self._wanted.add)(topic)
        return is_answered

    async def finish(self):
        await self.site.until(lambda: self._is_done, lambda: f"{self.name} gets no answer")
        for number in range(self._changes // 3 * 2 + 2):
            self.site.actors["p"].publish(f"probe/{self.name}/{number}")

    def _take(self, packet, once):
        if packet.topic.startswith("probe/"):
            self._probed.add(packet.topic)
        else:
            super()._take(packet, once)

    def unrest(self):
        wrong = sorted(self._wanted ^ self._probed)
        return super().unrest() or (wrong and f"lost: the changes of {self.name} to {wrong}")
