"""Forces the simulator's small batches through the large-batch code paths, with crashes and view changes."""

import pytest

from cluster.connection_point.delivery import notification_intake, notification_shares
from cluster.exit_point import join, small_join
from tests.sim.run import play

SEEDS = 3


@pytest.mark.full(after=2)
@pytest.mark.parametrize("scenario", ["crash", "exit_points", "moves_crash", "output_all", "users_crash", "failover"])
def test_no_promise_is_broken(scenario, monkeypatch):
    monkeypatch.setattr(small_join, "NOTIFICATIONS_MAX", 0)
    monkeypatch.setattr(notification_shares, "MANY", 0)
    monkeypatch.setattr(notification_shares, "MANY_EACH", 0)
    monkeypatch.setattr(notification_intake, "LONG_RUN", 0)
    for seed in range(SEEDS):
        monkeypatch.setattr(join, "SHARED_FROM", seed % 3 / 2)
        outcome = play(seed, scenario)
        assert outcome.failure is None, f"{outcome.story}\n{scenario}, seed {seed}: {outcome.failure}"
