"""Crash the source or target connection point while a session with a rule migrates under load.

The crash comes at a chosen step: a message delivered to a connection point, or a disk commit. Every eleventh step is
tested by default, and every step with KITTIWAKE_EVERY_STEP=1.
"""

import os

import msgspec
import pytest

from cluster.client.core.inbox import Inbox
from cluster.client.core.protocol import ClientProtocol, Durable
from cluster.client.core.publishing import Offer
from cluster.messages import CONNECTION_POINT, COORDINATOR_PEER, ClientBytes, ClientConnected, OperatorRequest, Tick
from cluster.testing.assembly import Assembly
from cluster.wire.frames import ACKNOWLEDGE_MATCHED
from tests.support.cluster.crashes import crash_peer
from tests.support.cluster.durable import LEAVER, OTHER
from tests.unit.connection_point.durable.rules_support import SUM, TWO

STRIDE = 1 if os.environ.get("KITTIWAKE_EVERY_STEP") else 11
SHRINK = OperatorRequest("scale", b'{"connection_points": 1}')


class Handover:
    """A single-stepped cluster, a publisher that sends the value 1, and a durable subscriber to the sum."""

    def __init__(self, victim):
        self.victim, self.steps_left = victim, -1
        self.now_ms = self.connections = 1
        self.lines = {}
        self.assembly = Assembly(TWO, self.receive, lambda: 1000 * self.now_ms, now_ms=lambda: self.now_ms)
        self.publisher = ClientProtocol("p", 1, 1000)
        self.subscriber = ClientProtocol("lab", 2, 1000, durable=Durable(max_deliver=100))
        self.inbox = Inbox()
        self.subscriber.delivery.open(self.subscriber.requests.open(SUM, "block").number, self.inbox)

    def receive(self, peer, connection, data):
        if (peer, connection) not in self.lines:
            return
        if data is None:
            self.lines.pop((peer, connection)).connection_lost()
        else:
            self.lines[peer, connection].receive(data)

    def connect(self, client, peer):
        if client.state == "no connection" and peer in self.assembly.serving:
            self.connections += 1
            self.lines[peer, self.connections] = client
            client.connection_made()
            self.assembly.feed(peer, ClientConnected(self.connections))

    def step(self, peer):
        if peer.layer != CONNECTION_POINT:
            return
        self.steps_left -= 1
        if self.steps_left == 0 and self.victim in self.assembly.roles:
            for line in [line for line in self.lines if line[0] == self.victim]:
                self.receive(*line, None)
            crash_peer(self.assembly, self.victim)

    def round(self, home):
        """Advance every in-flight message by one hop."""
        assembly = self.assembly
        self.now_ms += 20
        for peer in (COORDINATOR_PEER, *assembly.roles):
            assembly.feed(peer, Tick(self.now_ms))
        self.connect(self.publisher, OTHER)
        self.connect(self.subscriber, home)
        for (peer, connection), client in list(self.lines.items()):
            assembly.feed(peer, ClientBytes(connection, b"".join(client.take_output()), 1000 * self.now_ms))
        for lane in list(assembly.lanes):
            while lane in assembly.lanes:
                assembly.deliver(*lane)
                self.step(lane[1])
        for peer in (OTHER, LEAVER):
            if peer in assembly.unsynced():
                assembly.sync(peer)
                self.step(peer)
        for peer in sorted(assembly.touched):
            assembly.drain(peer)

    def play(self, step):
        """Migrate the session with a crash at this step; return whether the migration reached the step."""
        while not self.subscriber.requests.filter_of(0):
            self.round(LEAVER)
        self.assembly.request(SHRINK)
        self.steps_left, published = step, 0
        for number in range(2000):
            has_left = LEAVER not in self.assembly.roles
            if has_left and len(self.inbox.queue) >= published and self.publisher.publishing.drained:
                break
            if not has_left and published < 30 and number % 2 == 0:
                published += 1
                self.publisher.publishing.offer(Offer([msgspec.msgpack.encode({"n": 1})], ACKNOWLEDGE_MATCHED))
            if number % 20 == 0 and self.assembly.coordinator.status()["operation"]["state"] == "aborted":
                self.assembly.request(SHRINK)  # a death during a view change ends the operation
            self.round(OTHER)
        assert has_left
        assert [one.attributes.get("total") for one in self.inbox.queue] == list(range(1, published + 1)), step
        self.assembly.roles.clear()
        return self.steps_left <= 0


@pytest.mark.full
@pytest.mark.parametrize("victim", [LEAVER, OTHER], ids=["former", "new"])
def test_each_reading_is_counted_once_whenever_a_home_dies(victim) -> None:
    step = 1
    while Handover(victim).play(step):
        step += STRIDE
    assert step > 30
