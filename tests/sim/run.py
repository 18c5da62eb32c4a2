"""Runs one seed and summarises the result."""

from dataclasses import dataclass

from tests.sim.conditions import ConditionWorld
from tests.sim.plan import SCENARIOS
from tests.sim.processes import ProcessWorld
from tests.sim.world import World


@dataclass(frozen=True)
class Outcome:
    """The result of one run. If it failed, `failure` is the error message and `story` the end of the trace."""

    seed: int
    digest: str
    steps: int
    publications: int
    notifications: int
    view_changes: int
    failure: str | None
    story: str


def world_of(seed: int, scenario: str, without: frozenset[int] = frozenset()) -> World:
    """Create the `World`, or the subclass that the scenario needs."""
    if "placement" in SCENARIOS[scenario]:
        return ProcessWorld(seed, scenario, without)
    return (ConditionWorld if SCENARIOS[scenario].get("conditions") else World)(seed, scenario, without)


def play(seed: int, scenario: str = "mixed") -> Outcome:
    """Run one seed, and report any exception as its failure."""
    world = world_of(seed, scenario)
    failure = None
    story = ""
    try:
        world.run()
    except Exception as error:
        failure = f"{type(error).__name__}: {error}"
        words = [word.strip(",:;") for word in failure.split() if word.startswith("#")]
        story = world.trace.tail(f"{words[0]} " if words else "")
    notifications = sum(len(session.received) for client in world.clients for session in client.sessions)
    view_changes = sum(len(operation.steps) for operation in world.assembly.coordinator._operations.history)
    # A world has reference cycles. Free the matchers now, because each index reserves a lot of address space.
    world.assembly.roles.clear()
    return Outcome(
        seed,
        world.trace.digest(),
        world.trace.stamp,
        len(world.publications),
        notifications,
        view_changes,
        failure,
        story,
    )
