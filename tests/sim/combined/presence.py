"""The workload of devices that report their presence: a retained `online` after CONNACK, and `offline` as their will.

Its faults suspend a connection point or the coordinator, or delay a replacement, and make the devices reconnect
meanwhile. A login then waits in the kernel's queue, and an impatient device abandons it.

* No login is refused, because these devices would never return, and a device's newest connection is never taken over.
* A connection has no will after its DISCONNECT, or if it was closed before the broker read its CONNECT.
* A message that precedes DISCONNECT arrives, even from a device that does not wait for CONNACK.
* Once quiet, the retained presence is true, only each device's newest connection lives, and a clean start has ended
  the persistent session. Another device on a dead one's will topic does not cancel that will.
"""

import asyncio

from cluster.messages import CONNECTION_POINT, COORDINATOR_PEER
from cluster.mqtt import packets
from cluster.mqtt.reasons import Reason
from tests.sim.client import require
from tests.sim.combined.devices import MqttClient
from tests.sim.combined.fleet import WILL_HOLD_S
from tests.sim.combined.messages import Message
from tests.sim.combined.roles import BOSS

ROLE_LOST_MS = 20_000
"""Above the longest suspensions, even if they follow each other."""
RETRY_S = 0.05
"""A device's pause between two connections. Over loopback, the end of the first has arrived by then."""


class Presence:
    def __init__(self, run):
        self.run, self._seen = run, set()
        self.owed, self.unwanted = {}, {}
        """The payloads that must and must not be published unless a connection breaks, each with its connection."""
        self._beacons = [Beacon(self, f"b{at}") for at in range(run.rng.choice((1, 2, 4)))]
        self.faults = {"presence": self._stir}
        if run.features.isdisjoint({"conditions", "sources", "fleet"}):  # their checks assume timely processes
            self.faults |= {
                "suspended-worker": self._suspend_worker,
                "suspended-coordinator": self._suspend_coordinator,
                "slow-replacement": self._replace_slowly,
            }

    async def start(self):
        self._watcher = await self.run.client("registrar", durable=True, max_deliver=10**6)
        self.run.spawn(self._watch(await self._watcher.subscribe("topic starts_with 'presence/'", wakes=False)))
        self._acting = [self.run.spawn(one.act()) for one in self._beacons]
        await asyncio.sleep(0.5)

    async def _watch(self, subscription):
        async for one in subscription:
            self.run.note(f"{one.content} is published")
            self.run.deliveries += 1
            self._seen.add(one.content)

    def _stir(self):
        for beacon in self._beacons:
            if self.run.rng.random() < 0.7:
                beacon.leave()

    def _suspend(self, peer, seconds):
        self.run.note(f"{peer} is suspended for {seconds} s")
        self.run.has_outages = True
        self.run.network.suspend(peer, seconds)

    async def _suspend_worker(self):
        run, seconds = self.run, self.run.rng.choice((0.4, 1.2, 3.5))
        if serving := sorted(run.network.assembly.serving):
            if run.rng.random() < 0.3:  # so that the process stops in the middle of a takeover or a will
                self._stir()
                await asyncio.sleep(run.rng.random() * 0.1)
            self._suspend(run.rng.choice(serving), seconds)
            for _ in range(run.rng.choice((1, 2))):
                self._stir()
                await asyncio.sleep(run.rng.random() * seconds)

    async def _suspend_coordinator(self):
        """Suspend the coordinator, perhaps just when a move has disconnected a device, and usually kill it then."""
        run, seconds = self.run, self.run.rng.choice((1, 3, WILL_HOLD_S + 2))
        if run.rng.random() < 0.5 and len(serving := sorted(run.network.assembly.serving)) > 1:
            run.faults.resize(replace=[[CONNECTION_POINT, run.rng.choice(serving).slot]])
            until = run.now + 1
            while run.now < until and not any(one.connections[-1].is_over for one in self._beacons):
                await asyncio.sleep(0.01)
        else:
            self._stir()
        self._suspend(COORDINATOR_PEER, seconds)
        await asyncio.sleep(seconds - 0.001)
        if run.rng.random() < 0.7:
            run.note("the coordinator restarts")
            run.faults.restart_coordinator()

    def _replace_slowly(self):
        run = self.run
        victim = run.rng.choice(run.network.assembly.connection_points() or [None])
        run.faults.crash(victim)
        run.network.stall((victim, COORDINATOR_PEER), run.rng.choice((1, 3, 6)))  # the replacement's Join

    async def _retained(self):
        found = {}

        async def read():
            async for one in subscription:
                found[one.attributes["topic"]] = one.content.split()[0]

        subscription = await self._watcher.subscribe("topic starts_with 'presence/'", initial="valid", wakes=False)
        reading = self.run.spawn(read())
        await asyncio.sleep(1)
        await subscription.close()
        await reading
        return found

    async def finish(self):
        run = self.run
        await run.settled(lambda: run.moves.unrest() or [one.name for one in self._beacons if not one.is_at_rest])
        # A new coordinator needs ROLE_LOST_MS to notice a crash, and retained messages cannot be read until then.
        await run.until(lambda: run.network.assembly.coordinator.calm, lambda: "the cluster does not recover")
        await asyncio.sleep(WILL_HOLD_S + 3)
        await run.settled(lambda: run.moves.unrest() or [text for one in self._beacons if (text := one.unrest())])
        retained = await self._retained()
        for beacon in self._beacons:
            truth, state = beacon.truth(), retained.get(beacon.topic, b"offline")
            require(truth in (None, state), f"presence: {beacon.name} is {truth}, but retained as {state}")
        if unwanted := [text for text, one in self.unwanted.items() if text in self._seen and self._was_whole(one)]:
            require(False, f"will: {unwanted} were published for logins that were abandoned or ended properly")
        lost = [text for text, one in self.owed.items() if text not in self._seen and self._was_whole(one)]
        require(not lost or any(run.network.full.values()), f"hole: {lost} preceded a DISCONNECT, and never arrive")
        for task in self._acting:
            task.cancel()

    def _was_whole(self, connection):
        """Return whether the broker could read and handle all that a connection has sent."""
        run = self.run
        # A move closes a socket that it cannot pass on, even during its login.
        was_moved = (run.upheavals or "moves" in run.features) and (
            connection.socket.was_expelled or not connection.is_in
        )
        return not (run.crashes or run.has_cuts or was_moved)


class Sleeper(MqttClient):
    """A device that wakes up after another one has died. It has the same will topic, and publishes nothing."""

    def __init__(self, run, topic):
        super().__init__(run, f"sleeper-{topic.rpartition('/')[2]}", BOSS, is_persistent=False)
        self._topic = topic

    def will(self):
        return Message(0, BOSS, {"topic": self._topic}, b"offline sleeper", retain=True)

    def receive(self, connection, packet):
        require(not packet.reason, f"liveness: {self.name} gets {packet}")


class Beacon(MqttClient):
    """A device that reconnects until it dies. One that `_renames` has a new client id, and maybe will, each time."""

    def __init__(self, presence, name):
        run = presence.run
        self._presence, self._renames, self.topic = presence, run.rng.random() < 0.2, f"presence/{name}"
        super().__init__(run, name, BOSS, is_persistent=not self._renames and run.rng.random() < 0.5)
        self.is_plain = run.sometimes("plain", 0.7)
        self._keeps_will = self._renames and self.version < 5  # a draw of its own would change every seed
        self._patience_s = None if self._renames else run.rng.choice((0.5, 3, None))
        self._left, self._is_dead, self._announced = None, False, None
        run.note(f"{name}: plain {self.is_plain}, renames {self._renames}, waits {self._patience_s} s")

    def _payload(self, word):
        return f"{word} {self.topic} seq={0 if self._keeps_will else len(self.connections)}".encode()

    def will(self):
        return Message(0, BOSS, {"topic": self.topic}, self._payload("offline"), retain=True)

    async def act(self):
        run = self.run
        while not self._is_dead:
            self.name += "+" * self._renames
            self.is_persistent ^= not self._renames and run.sometimes("clean-start", 0.4)
            connection = await self.dial()
            run.note(f"{self.name} dials {connection.socket.peer}: {len(self.connections)}, {self.is_persistent}")
            if run.has_faults and not self._renames and run.rng.random() < 0.1:
                self._say_goodbye(connection)
            elif await self._wait_for_connack(connection):
                connection.send(packets.PublishPacket(self.topic, self._payload("online"), 1, True, packet_id=1))
                await connection.until(lambda: self._left is self.connections[-1])
            require(not connection.refusal, f"refused: {self.name} gets {connection.refusal!r}, and never returns")
            require(connection.end_reason != Reason.SESSION_TAKEN_OVER, f"takeover: {self.name} loses its newest login")
            self._is_dead = run.has_faults and run.rng.random() < 0.1
            await asyncio.sleep(RETRY_S)
        run.note(f"{self.name} stays away")
        if self._renames:
            await Sleeper(run, self.topic).connect()

    async def _wait_for_connack(self, connection):
        try:
            async with asyncio.timeout(self._patience_s):
                return await connection.until(lambda: connection.is_in)
        except TimeoutError:
            self.run.note(f"{self.name} abandons its login")
            if self.run.rng.random() < 0.3:  # the close is lost
                return False
            if connection.socket.is_unread:
                self._presence.unwanted[connection.will.payload] = connection
            connection.socket.close()
            return False

    def _say_goodbye(self, connection):
        self.run.note(f"{self.name} leaves with DISCONNECT")
        connection.said_goodbye = True
        connection.send(packets.PublishPacket(f"{self.topic}/last", last := self._payload("last")))
        connection.send(packets.DisconnectPacket())
        connection.socket.close()
        self._presence.owed[last] = self._presence.unwanted[connection.will.payload] = connection

    def leave(self):
        """End the connection properly, close it, or forget it as after a change of networks."""
        connection, draw = self.connections[-1], self.run.rng.random()
        if self._renames or not connection.is_in or connection.is_over or self._left is connection:
            return
        self._left = connection
        connection.changed.set()
        if draw < 0.35:
            self._say_goodbye(connection)
        else:
            self.run.note(f"{self.name} {'closes' if draw < 0.6 else 'forgets'} its connection")
            if draw < 0.6:
                connection.socket.close()

    def receive(self, connection, packet):
        require(not packet.reason, f"liveness: {self.name} gets {packet}")
        if connection is self.connections[-1]:
            self._announced = connection

    @property
    def is_at_rest(self):
        """Whether the device is gone, or its `online` is acknowledged. A dead one's sockets then time out."""
        for connection in self.connections if self._is_dead else ():
            connection.socket.close()
        return self._is_dead or (self._announced is self.connections[-1] and not self._announced.is_over)

    def unrest(self):
        if not self.is_at_rest:
            return f"{self.name} is not online"
        if any(one.socket.number in self.run.network.sockets for one in self.connections[:-1]):
            return f"an older connection of {self.name} lives"
        stored = {one.client_id for parts in self.run.network.parts().values() for one in parts.resident_sessions}
        if not (self._is_dead or self.is_persistent) and stored & {self.name, f"boss/{self.name}"}:
            return f"the session of {self.name} survives its clean start"
        return None

    def truth(self):
        """Return the presence that must be retained, or None if MQTT leaves that open."""
        if not self._is_dead:  # nothing links the will of a broken connection to a login under another client id
            return None if self._renames and self.run.has_cuts else b"online"
        entered = [at for at, one in enumerate(self.connections) if one.is_in]
        has_will = not any(one.said_goodbye for one in self.connections[max(entered, default=0) :])
        return b"offline" if has_will else None
