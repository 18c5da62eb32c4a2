"""The workload of devices that are moved between connection points, and must notice no more than the manual allows.

* A connection gets each message once and in order, and its rule counts each once. Without a crash or a cut, that
  includes QoS 0. A cut is a crash of a connection point, a broken connection, or a socket that cannot be passed.
* Without a cut, a plain TCP device is never disconnected, and a clean subscriber only by scaling.
* A durable session never gets a will twice without a mark, and never for a connection that is still open.
* The will is published if the device stays away, and not if a move or a crash disconnected it and it returns. Without a
  cut, it is also published if the device dies and returns. A clean session is admitted while the disk is full, so its
  will is lost if its connection point and the coordinator crash together before the disk has space again. If lost
  relays delay a will for longer than the next CONNACK waits, the broker may drop the will, and must log that.
"""

import asyncio
import json
import re
from collections import Counter
from itertools import pairwise
from math import inf

from cluster.connection_point.login.takeovers import WAIT_MS
from cluster.messages import Log
from cluster.mqtt import packets
from tests.sim.client import require
from tests.sim.combined.devices import MqttClient
from tests.sim.combined.messages import Message
from tests.sim.combined.network import TICK_S
from tests.sim.combined.roles import BOSS, Login, Rights

WILL_HOLD_S = 8
ALL, SHARED, COUNTED = "fleet/+", "$share/all/fleet/+", "where/* then show count() as seen, last(n) as n/fleet/+"
DROPPED = re.compile(r"will dropped: client '(?:\w+/)?(\w+)': the client has logged in again")


class Fleet:
    keeps_publishing = False  # after the faults

    def __init__(self, run):
        self.run, self.messages, self.wills, self.shared = run, [], Counter(), Counter()
        self._replayed, self.login, self.nested = set(), BOSS, {}
        if "fleet-role" in run.features:
            self.login, self.nested = Login("fleet"), {"battery": {"volts": 3.6}}
            run.history[0].roles["fleet"], run.history[0].users["fleet"] = Rights(prefixes=("fleet/", "gone")), "fleet"
        self._members = [Member(self, f"f{at}") for at in range(run.rng.choice((1, 2, 3, 4)))]
        self.faults = {"fleet": lambda: run.rng.choice(self._members).interrupt()}
        self.drops = []  # the device, connection point and time of each will whose drop is logged
        run.network.on_instruction.append(self._record_drop)

    def _record_drop(self, peer, instruction):
        if type(instruction) is Log and (drop := DROPPED.match(instruction.text)):
            self.drops.append((drop[1], peer, self.run.now))

    async def start(self):
        watcher = await self.run.client("undertaker", durable=True, max_deliver=10**6)
        self.run.spawn(self._watch(await watcher.subscribe("topic == 'gone'", wakes=False)))
        self._acting = [self.run.spawn(one.act()) for one in self._members]
        if "replay" in self.run.features:
            self.run.spawn(self._replay())
        await asyncio.sleep(0.5)

    async def _replay(self):
        """Subscribe to the past in the middle of the run. A device's rows may be at several exit points."""
        run, last = self.run, {}
        await asyncio.sleep(run.rng.random() * 5)
        reader = await run.client("historian", durable=True, max_deliver=10**6)
        async for one in await reader.subscribe("topic starts_with 'fleet/' since 1h", wakes=False):
            message = self.messages[number := one.attributes["n"]]
            run.note(text := f"the replay has {number}")
            if number in self._replayed:
                require(one.redelivered, f"duplicate: {text} twice")
                continue
            require(last.get(message.stream, -1) < number, f"order: {text} after {last.get(message.stream)}")
            last[message.stream] = number
            self._replayed.add(number)

    async def _watch(self, subscription):
        async for one in subscription:
            self.run.note(f"the will {one.content} is published")
            require(one.redelivered or not self.wills[one.content], f"will: {one.content} is published twice")
            self.wills[one.content] += 1

    def _missing(self):
        accepted = {one.number for one in self.messages if one.outcome}
        if "replay" in self.run.features and (owed := sorted(accepted - self._replayed)):
            return f"the replay never has {owed}"
        sharing = [one for member in self._members if member.topics == SHARED for one in member.connections]
        for member in self._members:
            if (last := member.connections[-1]).is_over or member.topics is None:
                continue
            if member.topics == SHARED and any(one.is_over for one in sharing):
                continue
            got = self.shared if member.topics == SHARED else member.got
            if owed := [one.number for one in self.messages if one.number not in got and self._is_owed(one, member)]:
                return f"{member.name} at {last.socket.peer} never gets {owed}"
        return None

    def _is_owed(self, message, member):
        # A takeover does not wait for unacknowledged messages for as long as a disk may be full.
        is_calm = not (self.run.crashes or self.run.has_cuts or any(self.run.network.full.values()))
        is_accepted = message.outcome or (is_calm and not message.stream.socket.was_lost)
        return is_accepted and message.sent > member.since and (is_calm or message.qos)

    def _missing_wills(self, verdicts):
        outdated = {will for member in self._members for will in member.outdated_wills()}
        return [f"no will {will}" for will, due in verdicts if due and not self.wills[will] and will not in outdated]

    async def finish(self):
        run = self.run
        await run.settled(lambda: run.moves.unrest() or self._missing())
        for task, member in zip(self._acting, self._members, strict=True):
            task.cancel()
            last = member.connections[-1]
            require(last.is_over or not self.wills[last.will.payload], f"will: {member.name} is still connected")
            member.leave()
        await asyncio.sleep(1)
        verdicts = [pair for member in self._members for pair in member.verdicts()]
        await run.settled(lambda: run.moves.unrest() or self._missing_wills(verdicts))
        await asyncio.sleep(0.5)
        unwanted = [will for will, due in verdicts if not due and self.wills[will]]
        require(not unwanted, f"will: {unwanted} were published for devices that returned or said goodbye")
        for member in self._members:  # or their queues would stay
            member.is_persistent, member.keep_alive_s = False, 0
            await member.connect()


class Member(MqttClient):
    """Publishes steadily and never retransmits. `since` is when its current connection's subscription was confirmed."""

    keep_alive_s = 3

    def __init__(self, fleet, name, *, subscribes=True):
        super().__init__(run := fleet.run, name, fleet.login, is_persistent=run.rng.random() < 0.5)
        self._fleet, self.is_plain, self._qos = fleet, run.sometimes("plain", 0.7), run.rng.randrange(3)
        self.topics = run.rng.choice((None, None, ALL, ALL, ALL, SHARED, COUNTED)) if subscribes else None
        self.since, self.got, self._last, self._count, self._quitted = inf, set(), {}, None, []
        self._unstored = {}  # by connection: where a clean session's will waits for a full disk, and until when
        run.note(f"{name}: plain {self.is_plain}, persistent {self.is_persistent}, QoS {self._qos}, {self.topics}")

    def will(self):
        return Message(0, BOSS, {"topic": "gone"}, f"{self.name}.{len(self.connections)}".encode())

    async def act(self):
        run, had_session = self.run, False
        while True:
            self.since, self.got, self._last, self._count = inf, set(), {}, None
            connection = await self.connect()
            if not self.is_persistent:
                self._unstored[connection] = connection.socket.peer, run.network.full.get(connection.socket.peer, 0)
            is_certain = not run.has_outages and all(one.is_in for one in self.connections[-2:])
            is_due, had_session = had_session and self.is_persistent, self.is_persistent
            require(not is_certain or connection.is_resumed == is_due, f"noticed: {self.name} resumes: {not is_due}")
            if self.topics:
                connection.send(packets.SubscribePacket(1, (packets.TopicRequest(self.topics, self._qos),)))
            while not connection.is_over and connection not in self._quitted:
                if run.is_active or self._fleet.keeps_publishing:
                    self._publish(connection)
                else:
                    connection.send(packets.PingreqPacket())
                await asyncio.sleep(run.rng.random() * (0.1 if run.moves.is_fresh else 0.8))
            if connection not in self._quitted and not run.has_cuts:
                require(not self.is_plain, f"noticed: the plain device {self.name} is disconnected")
                is_harmless = self.is_persistent or self.since == inf or run.upheavals
                require(is_harmless, f"noticed: the clean subscriber {self.name} is disconnected")
            while connection.said_goodbye and connection.socket.number in run.network.sockets:
                await asyncio.sleep(0.01)  # or the next CONNECT could overtake the DISCONNECT
            if connection.is_over and run.rng.random() < 0.25:
                return run.note(f"{self.name} stays away")
            self.is_persistent ^= run.sometimes("clean-start", 0.5)

    def _publish(self, connection):
        number, qos = len(self._fleet.messages), self.run.rng.choice((self._qos, self._qos, 0))
        self.run.note(f"{self.name} publishes {number} with QoS {qos}")
        self._fleet.messages.append(Message(number, BOSS, {}, qos=qos, stream=connection, sent=self.run.now))
        payload = json.dumps({"n": number} | self._fleet.nested).encode()
        connection.send(packets.PublishPacket(f"fleet/{self.name}", payload, qos, packet_id=qos and number + 2))

    def interrupt(self):
        """Leave, change a subscription, or connect again while the old connection is still open."""
        connection, draw = self.connections[-1], self.run.rng.random()
        if draw < 0.5:
            self.leave()
        elif draw < 0.8:
            self.run.note(f"{self.name} subscribes")
            connection.send(packets.SubscribePacket(60_000, (packets.TopicRequest(f"other/{draw}"),)))
        elif connection.is_in and not connection.is_over:
            self.run.note(f"{self.name} takes its own connection over")
            self._quitted.append(connection)
            connection.socket.is_abandoned = True

    def leave(self):
        if not (connection := self.connections[-1]).socket.is_closing():
            if connection.is_in and self.run.rng.random() < 0.3:
                connection.said_goodbye = True
                connection.send(packets.DisconnectPacket())
            self.run.note(f"{self.name} leaves{' with DISCONNECT' * connection.said_goodbye}")
            self._quitted.append(connection)
            connection.socket.close()

    def _has_lost_will(self, connection):
        """Return whether both processes with the connection's will have crashed while it waited for a full disk."""
        peer, until = self._unstored.get(connection, (None, 0))
        was_unstored = connection.is_over and connection.ended <= until
        return was_unstored and self.run.faults.has_lost_point_with_coordinator(
            peer, connection.began, connection.ended
        )

    def outdated_wills(self):
        """Yield the wills that lost relays have delayed beyond the next CONNACK, and whose drop is logged."""
        drops = [(peer, at) for name, peer, at in self._fleet.drops if name == self.name]
        for one, following in pairwise(one for one in self.connections if one.is_in):
            has_waited = following.entered - following.began >= WAIT_MS / 1000 - TICK_S  # by a clock that ticks
            was_cut_off = self.run.faults.has_lost_relays(one.socket.peer.slot, following.began, following.entered)
            own = [(peer, at) for peer, at in drops if peer == one.socket.peer and at >= following.entered]
            if has_waited and was_cut_off and own and not self._fleet.wills[one.will.payload]:
                drops.remove(own[0])  # a line stands for one will
                yield one.will.payload

    def verdicts(self):
        """Yield the wills whose fate is certain, each with whether it is due."""
        entered = [one for one in self.connections if one.is_in]
        for one, following in zip(entered, [*entered[1:], None], strict=False):
            is_last = one is self.connections[-1]
            if is_last and not one.said_goodbye:
                if not self._has_lost_will(one):
                    yield one.will.payload, True
            elif self.run.has_cuts:  # the broker cannot tell a broken connection from a dead device
                is_ours = one not in self._quitted and one.socket.latency_s is not None
                if is_ours and following and following.entered < one.ended + WILL_HOLD_S - 2:
                    yield one.will.payload, False
            elif one in self._quitted and (self.is_plain or not one.socket.was_expelled):
                # A recovery that waits for a full disk delays the will, which is dropped if the next CONNACK is first.
                if one.said_goodbye or not (following and self.run.crashes and any(self.run.network.full.values())):
                    yield one.will.payload, not one.said_goodbye
            elif one not in self._quitted and following and following.began < one.ended + WILL_HOLD_S - 2:
                yield one.will.payload, False

    def receive(self, connection, packet):
        match packet:
            case packets.SubackPacket(packet_id=1):
                require(max(packet.reasons) < 0x80, f"liveness: {self.name} gets {packet}")
                self.since = self.run.now if connection is self.connections[-1] else self.since
            case packets.PubackPacket() | packets.PubrecPacket():
                message = self._fleet.messages[packet.packet_id - 2]
                require(not packet.reason and not message.outcome, f"noticed: {self.name} gets {packet}")
                message.outcome, message.answered = "accepted", self.run.now
                if message.qos == 2:
                    connection.send(packets.PubrelPacket(packet.packet_id))
            case packets.PubrelPacket():
                connection.send(packets.PubcompPacket(packet.packet_id))
            case packets.PublishPacket() if connection is self.connections[-1]:
                self._take(json.loads(packet.payload))
                if packet.qos:
                    connection.send((packets.PubackPacket, packets.PubrecPacket)[packet.qos - 1](packet.packet_id))

    def _take(self, values):
        run, values = self.run, values.get("attributes", values)
        run.note(text := f"{self.name} gets {values}")
        run.deliveries += 1
        message = self._fleet.messages[number := values["n"]]
        if self.topics == SHARED:
            self._fleet.shared[number] += 1
        if message.sent > self.since and not (self.topics == SHARED and run.faults.has_interrupted(message)):
            require(number not in self.got, f"duplicate: {text} twice")
            is_in_order = self._last.get(message.stream, -1) < number or self.topics == SHARED
            require(is_in_order, f"order: {text} after {self._last.get(message.stream)}")
            if self.topics == COUNTED:
                require(self._count in (None, values["seen"] - 1), f"results: {text} after {self._count}")
            self._last[message.stream] = number
        self._count = values.get("seen") if message.sent > self.since else None
        self.got.add(number)
