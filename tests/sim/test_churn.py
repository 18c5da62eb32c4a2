"""Clients and slices that come and go leave nothing behind in the processes that stay."""

import pytest

from tests.sim.churn import VISITS, run


@pytest.mark.full
def test_closed_connections_and_ended_sessions_are_freed_without_a_garbage_collection():
    outcome = run(rounds=1)
    assert outcome.received["mqtt"] > 100
    assert not outcome.garbage


@pytest.mark.slow
def test_no_state_grows_with_the_number_of_past_clients_and_faults():
    outcome = run(rounds=24)
    assert min(outcome.received[kind] for kind in ("mqtt", "durable", VISITS[0], VISITS[2])) > 100
    assert not outcome.growing
    assert not outcome.garbage
