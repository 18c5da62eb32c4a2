"""Crashes the processes of an `Assembly`."""

from collections import deque
from collections.abc import Callable

from cluster.messages import COORDINATOR_PEER, LaneDown, LaneUp, Peer
from cluster.testing import assembly as assembly_module
from cluster.testing.assembly import Assembly


def crash_peer(assembly: Assembly, peer: Peer, kept: Callable[[int], int] = lambda count: 0) -> None:
    """Crash a simulated broker process: its link to the coordinator goes down, and messages to it are lost.

    Args:
        kept: Given the number of messages that the slice has on a lane, returns how many still arrive.
    """
    in_flight = {lane: list(messages) for lane, messages in assembly.lanes.items() if lane[0] == peer}
    assembly.stop(peer, assembly.incarnations[peer])
    for lane, messages in in_flight.items():
        arriving = messages[: kept(len(messages))]
        if arriving and lane[1] != COORDINATOR_PEER:
            assembly.lanes[lane] = deque(arriving)
    assembly.feed(COORDINATOR_PEER, LaneDown(peer))


def restart_coordinator_of(assembly: Assembly, *, cold: bool = False) -> None:
    """Restart the coordinator from its saved state, discarding the messages in flight to and from it.

    With `cold`, all other processes restart too.
    """
    for peer in list(assembly.roles) if cold else ():
        assembly.stop(peer, assembly.incarnations[peer])
    for lane in [lane for lane in assembly.lanes if COORDINATOR_PEER in lane]:
        del assembly.lanes[lane]
    assembly._answers.clear()
    assembly.touched.discard(COORDINATOR_PEER)
    assembly._linked |= {(COORDINATOR_PEER, peer): incarnation for peer, incarnation in assembly.incarnations.items()}
    for peer in list(assembly.roles):
        assembly.feed(peer, LaneDown(COORDINATOR_PEER))
    machine = assembly_module.Coordinator  # some tests replace it there
    now_ms = assembly.start_clock(COORDINATOR_PEER)
    assembly.coordinator = machine(
        assembly._config, *assembly.disk.read(), now_ms=now_ms, cold=cold, can_share=assembly._can_share
    )
    assembly._perform_all(COORDINATOR_PEER, assembly.coordinator.start())
    for peer in () if cold else list(assembly.roles):
        assembly.feed(COORDINATOR_PEER, LaneUp(peer))
        assembly.feed(peer, LaneUp(COORDINATOR_PEER))
        assembly.see_flushed(peer)
