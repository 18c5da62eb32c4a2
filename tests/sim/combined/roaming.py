"""The workload of devices that keep reconnecting, so that the rows of each are spread over the exit points' logs.

* A message that the broker has accepted is stored, and none is stored twice.
* A subscription with `since` gets each stored row once, whenever it opens.
* It gets a device's rows in the order in which they were written, whatever the exit points' clocks show. After an
  outage, a login may have stopped waiting for the older connection, and the rows of the two then have no order.
"""

import asyncio
import json
from collections import defaultdict
from typing import NamedTuple

from cluster.exit_point.matched import rows_of, stored_attributes
from cluster.messages import AppendOutput, Cut, Send
from cluster.mqtt import packets
from tests.sim.client import require
from tests.sim.combined.devices import Connection, MqttClient
from tests.sim.combined.messages import Message
from tests.sim.combined.roles import BOSS

ALONE = "+roaming,+skew,-traffic,-fleet,-conditions,-sources,-users,-one-process,-worker-group,-sink"
"""The features for seeds with only this workload, in which the connection points' clocks are skewed too."""


class Row(NamedTuple):
    number: int
    written: float
    slot: int


class Roaming:
    def __init__(self, run):
        self.run, self.accepted = run, set()
        self.sent: list[list[Connection]] = []
        """By a message's number, the connections on which it was sent."""
        self._rows, self._stored, self._readers, self._stalls_until = defaultdict(list), set(), {}, 0
        self._devices = [Roamer(self, f"r{at}") for at in range(run.rng.choice((1, 2, 3)))]
        self.faults = {"roaming": self._read_with_slow_cut}
        run.network.on_instruction.append(self._watch)

    def payload(self, connections):
        self.sent.append(connections)
        return json.dumps({"n": len(self.sent) - 1}).encode()

    async def start(self):
        self._acting = [self.run.spawn(one.act()) for one in self._devices]
        self.run.spawn(self._read(after_s=self.run.rng.random() * 2))
        await asyncio.sleep(0.5)

    def _read_with_slow_cut(self):
        self._stalls_until = self.run.now + 1
        self.run.spawn(self._read())

    def _watch(self, peer, instruction):
        run = self.run
        if type(instruction) is Send and type(instruction.message) is Cut:
            lane = peer, instruction.peer
            if run.network.stalled[lane] < run.now < self._stalls_until and run.rng.random() < 0.4:
                run.network.stall(lane, 0.5)
        for row in rows_of(instruction.matched) if type(instruction) is AppendOutput else ():
            if str((values := stored_attributes(row.payload)).get("topic")).startswith("roam/"):
                run.note(text := f"{peer} stores {values['n']} in epoch {instruction.matched.epoch}")
                require(values["n"] not in self._stored, f"duplicate: {text} again")
                self._stored.add(values["n"])
                self._rows[row.run.publisher].append(Row(values["n"], run.now, peer.slot))

    def _precedes(self, earlier, later):
        """Return whether a row must be read before one that was written later."""
        connection = self.sent[later.number][0]
        is_ordered = connection in self.sent[earlier.number] or earlier.written < connection.began
        return is_ordered or not self.run.has_outages

    async def _read(self, after_s=0):
        run, name = self.run, f"reader{len(self._readers)}"
        got = self._readers[name] = set()
        await asyncio.sleep(after_s)
        client = await run.client(name, **({"durable": True, "max_deliver": 10**6} if run.rng.random() < 0.5 else {}))
        async for one in await client.subscribe("topic starts_with 'roam/' since 1000h", wakes=False):
            run.note(text := f"{name} gets {(number := one.attributes['n'])}")
            run.deliveries += 1
            require(one.redelivered or number not in got, f"duplicate: {text} twice")
            got.add(number)
            rows = self._rows[one.publisher]
            at = [row.number for row in rows].index(number)
            skipped = [row for row in rows[:at] if row.number not in got and self._precedes(row, rows[at])]
            require(not skipped, f"order: {text}, {rows[at]}, before {skipped}")

    def _missing(self):
        if lost := sorted(self.accepted - self._stored):
            return f"{lost} are never stored"
        return [f"{name} never gets {self._stored - got}" for name, got in self._readers.items() if self._stored - got]

    async def finish(self):
        await asyncio.gather(*self._acting)
        self.run.spawn(self._read())
        await self.run.settled(lambda: self.run.moves.unrest() or self._missing())


class Roamer(MqttClient):
    """Publishes a few messages on each connection, and often leaves before they are acknowledged."""

    def __init__(self, roaming, name):
        super().__init__(run := roaming.run, name, BOSS, is_persistent=run.rng.random() < 0.4)
        self._roaming, self.is_plain = roaming, run.rng.random() < 0.7
        self._stay_s = 5 if run.sometimes("moves", 0.6) else run.rng.choice((0.05, 0.3, 3))
        self._unanswered, self._unreleased = {}, set()
        run.note(f"{name}: plain {self.is_plain}, persistent {self.is_persistent}, stays for {self._stay_s} s")

    def will(self):
        if self.run.rng.random() < 0.5:
            return None
        return Message(0, BOSS, {"topic": f"roam/{self.name}"}, self._roaming.payload([self.connections[-1]]))

    async def act(self):
        run = self.run
        while run.is_active:
            connection = await self.connect()
            self._resume(connection)
            until = run.now + run.rng.random() * 2 * self._stay_s
            while run.now < until and run.is_active and not connection.is_over:
                self._publish(connection, run.rng.randrange(3))
                await asyncio.sleep(run.rng.choice((0.003, 0.02) if run.moves.is_fresh else (0, 0.003, 0.1, 0.4)))
            if (draw := run.rng.random()) < 0.2:
                connection.send(packets.DisconnectPacket())
            if draw < 0.7:  # otherwise the next connection takes this one over
                connection.socket.close()
            await asyncio.sleep(run.rng.choice((0, 0, 0.05, 0.5)))
        for connection in self.connections:
            connection.socket.close()

    def _publish(self, connection, qos):
        payload = self._roaming.payload([connection])
        number = len(self._roaming.sent) - 1
        self.run.note(f"{self.name} publishes {number} with QoS {qos}")
        if qos == 2:
            self._unanswered[number + 1] = payload
        connection.send(packets.PublishPacket(f"roam/{self.name}", payload, qos, packet_id=qos and number + 1))

    def _resume(self, connection):
        """Continue the QoS 2 exchanges. A repeated QoS 1 message would be a new publication, like any other."""
        if not connection.is_resumed:
            self._unanswered, self._unreleased = {}, set()
        for packet_id in sorted(self._unreleased):
            connection.send(packets.PubrelPacket(packet_id))
        for packet_id, payload in self._unanswered.items():
            self._roaming.sent[packet_id - 1].append(connection)
            connection.send(packets.PublishPacket(f"roam/{self.name}", payload, 2, packet_id=packet_id, duplicate=True))

    def receive(self, connection, packet):
        if connection is not self.connections[-1]:
            return
        if isinstance(packet, packets.PubcompPacket):
            self._unreleased.discard(packet.packet_id)
            return
        require(not packet.reason, f"liveness: {self.name} gets {packet}")
        self._roaming.accepted.add(packet.packet_id - 1)
        if self._unanswered.pop(packet.packet_id, None):
            self._unreleased.add(packet.packet_id)
            connection.send(packets.PubrelPacket(packet.packet_id))
