"""The fence of a connection point: when it holds output back, closes, and opens again."""

from types import SimpleNamespace

import pytest

from cluster.config import ClientPort, Config
from cluster.connection_point.machine import ConnectionPoint
from cluster.membership.fence import Fence
from cluster.messages import (
    COORDINATOR_PEER,
    ClientConnected,
    CloseClient,
    Evict,
    LaneDown,
    LaneUp,
    Received,
    RoundEnded,
    SendClient,
    SendClients,
    ServeClients,
    SuspendClients,
    Tick,
    Witnesses,
)

MACHINES = [("10.0.0.1", 1), ("10.0.0.2", 1)]
REPLIES = [SendClient(1, b"acknowledged"), SendClients({1: b"acknowledged too"})]


class Point:
    """A fenced connection point with one client, to which every RoundEnded event sends REPLIES."""

    def __init__(self, machines=MACHINES):
        config = Config(client_port=ClientPort(shared=True))
        machine = ConnectionPoint(0, 1, config)
        machine.handle(Tick(1000, is_first=True))
        machine.parts.availability.serve()

        def handle(event):
            if isinstance(event, Received):  # Evict, which the membership layer answers
                return []
            return REPLIES if event == RoundEnded() else machine.handle(event)

        self.fence, self.now_ms = Fence(SimpleNamespace(machine=machine, handle=handle), config), 1000
        for event in (Received(COORDINATOR_PEER, Witnesses(machines)), Tick(self.now_ms), ClientConnected(1)):
            self.fence.handle(event)

    def wait(self, milliseconds):
        """Let time pass, and return the instructions that concern clients."""
        out = []
        for _ in range(0, milliseconds, 50):
            self.now_ms += 50
            out += self.fence.handle(Tick(self.now_ms))
        return [
            one
            for one in out
            if isinstance(one, SendClient | SendClients | CloseClient | ServeClients | SuspendClients)
        ]

    def confirm(self, *, by_store, age_ms=0):
        return self.fence.confirm(self.now_ms - age_ms, self.now_ms, by_store=by_store)

    def reply(self):
        return self.fence.handle(RoundEnded())


@pytest.mark.parametrize("by_store", [True, False])
def test_either_the_store_or_the_machines_keep_it_open(by_store):
    point = Point()
    for _ in range(20):
        assert point.wait(250) == []
        point.confirm(by_store=by_store)
        assert point.reply() == REPLIES
    assert point.fence.to_probe() == ([] if by_store else MACHINES)


def test_it_stays_open_while_no_machines_are_known():
    point = Point([])
    assert point.wait(5000) == []
    assert point.reply() == REPLIES


def test_output_is_held_until_a_recent_confirmation_arrives():
    point = Point()
    point.wait(1500)
    assert point.reply() == point.reply() == []
    assert point.confirm(by_store=True, age_ms=1400) == []
    assert point.confirm(by_store=False) == 2 * REPLIES


def test_it_closes_before_it_can_be_replaced_and_only_the_store_reopens_it():
    point = Point()
    point.wait(1500)
    point.reply()
    assert point.wait(950) == [CloseClient(1), SuspendClients("cut off")]
    assert point.fence.handle(ClientConnected(2)) == [CloseClient(2)]
    assert point.confirm(by_store=False) == point.reply() == []
    assert not any(one in REPLIES for one in point.confirm(by_store=True))
    assert point.wait(50) == [ServeClients()]
    assert point.reply() == REPLIES


def test_a_stalled_process_holds_its_output_but_keeps_its_clients():
    point = Point()
    for _ in range(2):
        point.now_ms += 2000
        assert CloseClient(1) not in point.fence.handle(Tick(point.now_ms, stalled_ms=2000))
    assert point.reply() == []
    assert point.confirm(by_store=True) == REPLIES


def test_an_overloaded_process_stays_open_while_the_store_answers_its_thread():
    point = Point()
    for _ in range(20):
        assert point.wait(250) == []
        point.fence.answered_ms = point.now_ms
    assert point.reply() == REPLIES
    assert CloseClient(1) in point.wait(2450)


def test_it_acknowledges_for_a_limited_time_after_its_last_confirmation():
    point = Point()
    point.wait(1250)
    assert point.reply() == REPLIES
    point.wait(50)
    assert point.reply() == []


@pytest.mark.parametrize("by_store", [True, False])
def test_nothing_reopens_it_after_an_eviction(by_store):
    point = Point()
    point.fence.handle(Received(COORDINATOR_PEER, Evict()))
    assert point.reply() == []
    assert point.confirm(by_store=by_store) == []
    assert CloseClient(1) in point.wait(1000)
    assert point.confirm(by_store=by_store) == []
    assert point.reply() == []


def test_without_the_coordinator_only_the_store_keeps_it_open():
    point = Point()
    point.fence.handle(LaneDown(COORDINATOR_PEER))
    for _ in range(6):
        assert point.wait(250) == point.confirm(by_store=True) == []
    assert point.reply() == REPLIES
    out = []
    for _ in range(10):
        out += point.wait(250) + point.confirm(by_store=False)
    assert CloseClient(1) in out
    assert point.reply() == []


def test_during_an_outage_of_the_store_it_holds_from_the_loss_of_the_coordinators_lane_until_its_return():
    point = Point()
    for _ in range(12):
        point.wait(250)
        point.confirm(by_store=False)
    point.fence.handle(LaneDown(COORDINATOR_PEER))
    assert point.wait(50) == point.reply() == point.confirm(by_store=False) == []
    point.fence.handle(LaneUp(COORDINATOR_PEER))
    assert point.confirm(by_store=False) == REPLIES
