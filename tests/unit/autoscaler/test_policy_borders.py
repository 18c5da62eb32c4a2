"""Boundary values of scaling policies: the last valid value is accepted, and the next one is rejected."""

import copy
from typing import Any

import msgspec
import pytest

from autoscaler.policy import ScalingPolicy
from autoscaler.policy_check import contradictions

NIGHT = {"cron": "0 22 * * *", "layer": "matcher", "min_replicas": 2, "for_s": 3600}
BURN = {"fast": {"window_s": 60, "factor": 10}, "slow": {"window_s": 900, "factor": 2}}
OBJECTIVE = {"name": "delay", "target": 100, "budget": 0.1, "burn_rate": BURN}
BASE: dict[str, Any] = {
    "apiVersion": "kittiwake/v1",
    "kind": "ScalingPolicy",
    "metadata": {"name": "borders"},
    "metrics_interval_s": 10,
    "evaluate_interval_s": 20,
    "slo": [OBJECTIVE],
    "cost": {"replica_hour": {"matcher": 2, "exit_point": 1}},
    "forecast": {"method": "linear", "schedule": [NIGHT]},
    "fallback": {"replicas": {"matcher": 3}},
    "layers": {
        "matcher": {"min_replicas": 2, "max_replicas": 6, "triggers": [{"type": "utilization", "target": 0.5}]},
        "exit_point": {"min_replicas": 3, "max_replicas": 3, "triggers": [{"type": "queue", "target_per_replica": 9}]},
        "connection_point": {"triggers": [{"type": "connections", "target_per_replica": 10}]},
    },
}
FAST, SLOW = "slo.0.burn_rate.fast", "slo.0.burn_rate.slow"
TRIGGERS, OTHERS = "layers.matcher.triggers", "layers.exit_point.triggers"
USE, SLO = {"type": "utilization", "target": 0.5}, {"type": "slo", "name": "delay"}
SPLIT = {"type": "split_merge", "split_above_ms": 4, "merge_below_ms": 1, "min_window_s": 20}
HELD, RESIDENT = (
    {"type": "memory", "target_per_replica": 9, "metric": each} for each in ("subscriptions", "rss_bytes")
)
RATIO = {"type": "ratio", "one_per": 4}


def complaints(*changes: tuple[str, Any]) -> list[str]:
    """Apply these changes to BASE and return the keys that fail validation."""
    document = copy.deepcopy(BASE)
    for key, value in changes:
        *path, last = (int(step) if step.isdecimal() else step for step in key.split("."))
        place: Any = document
        for step in path:
            place = place[step] if isinstance(step, int) else place.setdefault(step, {})
        place[last] = value
    return [".".join(map(str, path)) for path, _ in contradictions(msgspec.convert(document, ScalingPolicy))]


def test_the_policy_that_all_this_changes_is_right() -> None:
    assert complaints() == []


@pytest.mark.parametrize(
    ("key", "allowed", "refused", "told"),
    [
        ("evaluate_interval_s", 10, 9.9, ""),
        ("look_back_period_s", 10, 9.9, ""),
        ("timezone", "Europe/Madrid", "Europe/Atlantis", ""),
        ("timezone", "UTC", "../UTC", ""),
        (f"{FAST}.window_s", 899, 900, ""),
        (f"{FAST}.factor", 2, 1.9, ""),
        (f"{FAST}.factor", 10, 10.1, ""),
        (f"{SLOW}.factor", 10, 10.1, f"{FAST}.factor {SLOW}.factor"),
        (f"{FAST}.window_s", 10, 9, ""),
        ("slo.0.window_s", 10, 9, ""),
        ("slo", [OBJECTIVE, OBJECTIVE | {"name": "other"}], [OBJECTIVE, OBJECTIVE], "slo.1.name"),
        ("layers.matcher.min_replicas", 3, 4, "fallback.replicas.matcher"),
        ("layers.exit_point.min_replicas", 3, 4, ""),
        ("layers.matcher.initial_replicas", 2, 1, ""),
        ("layers.matcher.initial_replicas", 6, 7, ""),
        (TRIGGERS, [USE | {"min": 0.5}], [USE | {"min": 0.51}], f"{TRIGGERS}.0.min"),
        (TRIGGERS, [USE | {"max": 0.5}], [USE | {"max": 0.49}], f"{TRIGGERS}.0.max"),
        (TRIGGERS, [SPLIT | {"merge_below_ms": 1.9}], [SPLIT | {"merge_below_ms": 2}], f"{TRIGGERS}.0.merge_below_ms"),
        (TRIGGERS, [SPLIT | {"max_window_s": 20}], [SPLIT | {"max_window_s": 19}], f"{TRIGGERS}.0.min_window_s"),
        (TRIGGERS, [SPLIT | {"min_window_s": 10}], [SPLIT | {"min_window_s": 9}], f"{TRIGGERS}.0.min_window_s"),
        (TRIGGERS, [USE, SPLIT, HELD, HELD], [USE, SPLIT, USE], f"{TRIGGERS}.2"),
        (TRIGGERS, [SPLIT], [SPLIT, USE, SPLIT], f"{TRIGGERS}.2"),
        (TRIGGERS, [USE, SLO], [SLO], TRIGGERS),
        (TRIGGERS, [USE, SLO], [USE, SLO | {"name": "late"}], f"{TRIGGERS}.1.name"),
        (TRIGGERS, [RATIO | {"of": "exit_point"}], [RATIO | {"of": "matcher"}], f"{TRIGGERS}.0.of"),
        (OTHERS, [SLO], [USE, SPLIT], f"{OTHERS}.1.type"),  # an objective is harmless on a fixed-size layer
        (OTHERS, [RESIDENT], [HELD], f"{OTHERS}.0.metric"),
        ("layers.connection_point.triggers", [RESIDENT], [HELD], "layers.connection_point.triggers.0.metric"),
        ("cost.budget_per_hour", 7, 6.9, ""),
        ("forecast.schedule.0.min_replicas", 6, 7, ""),
        ("forecast.schedule.0.layer", "exit_point", "access_point", ""),
        ("forecast.schedule.0.cron", "0 0 29 2 *", "0 0 30 2 *", ""),
        ("guards.excluded_periods", ["22:00-06:00"], ["22:00-06:00", "22:00"], "guards.excluded_periods.1"),
        ("fallback.replicas.matcher", 2, 1, ""),
        ("fallback.replicas.matcher", 6, 7, ""),
        ("fallback.replicas.exit_point", 3, 2, ""),
    ],
)
def test_the_last_value_is_allowed_and_the_first_beyond_it_is_not(
    key: str, allowed: Any, refused: Any, told: str
) -> None:
    assert complaints((key, allowed)) == []
    assert complaints((key, refused)) == (told or key).split()


def test_prices_are_needed_for_what_is_reckoned_with_them() -> None:
    for key in ("cost.budget_per_hour", "cost.max_per_million_notifications"):
        assert complaints((key, 100)) == []
        assert complaints((key, 100), ("cost.replica_hour", {})) == [key]


@pytest.mark.parametrize(
    ("method", "alone", "with_schedule"),
    [
        ("none", [], ["forecast.schedule"]),
        ("linear", [], []),
        ("holt_winters", [], []),
        ("schedule", ["forecast.method"], []),
    ],
)
def test_every_method_of_forecast_can_be_used(method: str, alone: list[str], with_schedule: list[str]) -> None:
    assert complaints(("forecast", {"method": method})) == alone
    assert complaints(("forecast", {"method": method, "schedule": [NIGHT]})) == with_schedule


def test_a_season_has_at_least_four_measurements_where_one_is_asked_for() -> None:
    for method in ("linear", "holt_winters"):
        assert complaints(("forecast", {"method": method, "season_s": 40})) == []
        told = ["forecast.season_s"] if method == "holt_winters" else []
        assert complaints(("forecast", {"method": method, "season_s": 39})) == told


def test_a_cycle_of_floors_is_reported_for_each_layer_in_it() -> None:
    ring = [(f"layers.{layer}.triggers", [RATIO | {"of": of}]) for layer, of in (("matcher", "exit_point"),)]
    assert complaints(*ring) == []
    assert complaints(*ring, (OTHERS, [RATIO | {"of": "matcher"}])) == [f"{TRIGGERS}.0.of", f"{OTHERS}.0.of"]
    second = (OTHERS, [RATIO | {"of": "connection_point"}, RATIO | {"of": "matcher"}])
    assert complaints(*ring, second) == [f"{TRIGGERS}.0.of", f"{OTHERS}.1.of"]
    through = (OTHERS, [RATIO | {"of": "connection_point"}])
    assert complaints(*ring, through) == []
