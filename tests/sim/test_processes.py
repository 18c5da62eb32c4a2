"""Runs a range of seeds in which the slices share a process, are split and merged, and crash (`processes.py`)."""

import pytest

from cluster.config import Config, Flow
from tests.sim.plan import SCENARIOS
from tests.sim.program import Program
from tests.sim.run import play, world_of

NAMES = [name for name in SCENARIOS if name.startswith("processes")]


@pytest.mark.full(after=4)
@pytest.mark.parametrize("seed", range(10))
def test_no_promise_is_broken(seed):
    outcome = play(seed, NAMES[seed % len(NAMES)])
    assert outcome.failure is None, f"{outcome.story}\n--scenario 'processes*' --replay {seed}: {outcome.failure}"


def test_a_slow_durable_program_loses_nothing():
    assert play(984782877, "processes_durable").failure is None


def test_arrivals_are_checked_while_an_unread_stream_overflows(monkeypatch):
    """The programs read nothing until the healing, so the broker disconnects the one without a durable session."""
    monkeypatch.setattr("cluster.client.core.delivery.KEPT_WINDOWS", 1)
    config = Config(flow=Flow(queue_messages=2, stall_ms=200))
    load = {"config": config, "trouble": 0.0, "actions": 150, "act_weight": 0.1, "clients": 1}
    monkeypatch.setitem(SCENARIOS, "unread", SCENARIOS["processes"] | load)
    world = world_of(4, "unread")
    take = Program.take
    monkeypatch.setattr(Program, "take", lambda program: take(program) if world.healing else None)
    monkeypatch.setattr(Program, "unsubscribe", lambda program, number: None)
    world.run()
    assert any(one.protocol.delivery.dropped["unread"] for one in world.programs.all)


@pytest.mark.soak
def test_processes_and_the_coordinator_crash_in_every_phase():
    phases = dict.fromkeys(("split", "merge"), ("STARTING", "PREPARING", "COPYING", "SWITCHING", "RETIRING"))
    phases["recovery"] = ("STARTING", "CONNECTING", "REBUILDING")
    missing = {(who, kind, phase) for who in ("process", "coordinator") for kind in phases for phase in phases[kind]}
    for seed in range(1000):
        world = world_of(seed, "processes_crash")
        world.run()
        world.assembly.roles.clear()  # each matcher's index reserves much address space
        missing -= world.scaling.crashed_at  # type: ignore[attr-defined]
        if not missing:
            break
    assert not missing
