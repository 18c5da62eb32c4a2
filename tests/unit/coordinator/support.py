"""Small helpers that the tests in this folder share."""

from typing import Any

from cluster.config import Config, Layers
from cluster.coordinator.arrivals import expected_slots
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.records import State
from cluster.membership.member import SliceMember
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    Connect,
    Installed,
    Join,
    LaneUp,
    Peer,
    Received,
    Send,
    Tick,
)
from cluster.view import View
from tests.support.cluster.coordinator import Control, layers


def kinds(instructions: list[Any]) -> list[type]:
    """Return the instruction types without repeats, using the message type for each Send."""
    out: list[type] = []
    for one in instructions:
        kind = type(one.message) if isinstance(one, Send) else type(one)
        if not out or out[-1] is not kind:
            out.append(kind)
    return out


CONFIG = Config(name="test", layers=Layers(connection_points=2, access_points=1, matchers=2, exit_points=1))
SLOTS = expected_slots(CONFIG)

INCARNATIONS = {peer: place for place, peer in enumerate(sorted(SLOTS), start=1)}


def join(peer: Peer) -> Join:
    address = "host:7400" if peer.layer == CONNECTION_POINT else ""
    return Join(INCARNATIONS[peer], "host", 4000 + SLOTS.index(peer), address, 99)


def started() -> Coordinator:
    machine = Coordinator(CONFIG, now_ms=0)
    machine.start()
    return machine


def installing() -> Coordinator:
    machine = started()
    machine.handle(Tick(1_000))
    for peer in SLOTS:
        machine.handle(Received(peer, join(peer)))
    return machine


def serving() -> Coordinator:
    machine = installing()
    for peer in SLOTS:
        machine.handle(Received(peer, Installed(1)))
    assert machine.state is State.SERVING
    return machine


class Recorder:
    """A state machine that records its events."""

    def __init__(self) -> None:
        self.events: list[Any] = []

    def handle(self, event: Any) -> list[Any]:
        self.events.append(event)
        return []

    def gauges(self) -> dict[str, int]:
        return {"events": len(self.events)}


def role_in(before: View, peer: Peer) -> SliceMember:
    """Return a role that serves a view with all its lanes up."""
    role = SliceMember(peer, Join(1, "host", 1, "", 9), Recorder(), CONFIG, now=Tick(0))
    role.handle(LaneUp(COORDINATOR_PEER))
    for one in role.handle(Received(COORDINATOR_PEER, before.install())):
        if isinstance(one, Connect):
            role.handle(LaneUp(one.member.peer))
    return role


def served(matchers: int = 2, **others: int) -> Control:
    return Control(layers(matchers=matchers, **others)).serve()
