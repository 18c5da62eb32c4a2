"""Leak checks: connection points must hold only the state that their current clients need."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from cluster.connection_point.machine import HOUSEKEEPING_MS, ConnectionPoint
from cluster.messages import Peer
from tests.sim.client import require

if TYPE_CHECKING:
    from tests.sim.world import World


def _machines(world: World) -> Iterator[tuple[Peer, ConnectionPoint]]:
    for peer in world.assembly.connection_points():
        machine = world.assembly.roles[peer].machine
        assert isinstance(machine, ConnectionPoint), "not a connection point"
        yield peer, machine


def _remembers(world: World) -> bool:
    """Return whether any session still tracks the valid publications that it received initially."""
    return any(
        session.subscriptions.initials
        for _, machine in _machines(world)
        for session in machine.parts.table.sessions.values()
    )


def check_present(world: World) -> None:
    """Check for leaked state while clients are connected and everything is delivered. Raises Violation."""
    if _remembers(world):
        until_ms = world.now_ms + HOUSEKEEPING_MS + 100
        world.settle("what was given is forgotten", lambda: world.now_ms >= until_ms)
    for peer, machine in _machines(world):
        sessions = machine.parts.table.sessions.values()
        strangers = set(machine.parts.client_names._names) - {session.key for session in sessions}
        require(not strangers, f"{peer} knows the names of {len(strangers)} clients that are gone")
        for session in sessions:
            came = machine.parts.initial_delivery._last_live(session)
            for number, initial in session.subscriptions.initials.items():
                require(
                    number in session.subscriptions.held, f"{peer} knows what {session.client_id}'s {number} was given"
                )
                for publisher, sequences in initial._given.items():
                    late = [one for one in sequences if one <= came(publisher)]
                    require(
                        not late,
                        f"{peer} knows that it gave {late} of {publisher[0]} to {session.client_id}, and none can come",
                    )
        publishing = [session.publications.key for session in sessions if session.durable is not None]
        connected = sum(session.connection is not None for session in sessions if session.durable is not None)
        kept = len(machine.parts.publication_intake._registered)
        require(kept == connected, f"{peer} knows {kept} publishers with durable sessions: {publishing}")


def check_gone(world: World) -> None:
    """Check that no client state remains after all clients have left. Raises Violation."""
    for peer, machine in _machines(world):
        for name, kept in {
            "names": machine.parts.client_names._names,
            "publishers with durable sessions": machine.parts.publication_intake._registered,
            "publishers to be told of acknowledgements": machine.parts.publication_intake._deferred,
            "durable sessions": machine.parts.resident_sessions._sessions,
            "sessions that are to come": machine.parts.session_receiver._copies,
            "sessions that have come": machine.parts.session_receiver._owed_replies,
            "sessions that are to go": machine.parts.handovers.pending,
            "questions about homes": machine.parts.login._lookups,
        }.items():
            require(not kept, f"{len(kept)} {name} are left at {peer}: {list(kept)[:3]}")
        gauges = machine.gauges()
        for name in ("durable_sessions", "durable_queued", "durable_bytes", "durable_arriving"):
            require(gauges[name] == 0, f"{gauges[name]} {name} are left at {peer}")
    for peer, disk in world.assembly.session_disks.items():
        left = [one.session for one in disk.read().sessions]
        require(not left, f"sessions {left} are left on the disk of {peer}")
