"""A small run of the hostile-client benchmark: every attack ends, and the well-behaved client loses nothing."""

import json
import sys

import pytest

from bench.hostile.attacks import ATTACKS
from tests.support.processes import printed

pytestmark = pytest.mark.live


@pytest.mark.slow
def test_the_victim_of_a_small_attack_loses_nothing() -> None:
    command = [sys.executable, "-m", "bench.hostile", "--seconds", "10", "--scale", "0.02", "--rate", "200", "--json"]
    figures = json.loads(printed(command))
    assert (figures["lost"], figures["doubled"], figures["out_of_order"], figures["dropped"]) == (0, 0, 0, 0)
    assert figures["lost_roles"] == 0
    assert figures["logins_failed"] == 0
    assert figures["victim_reconnections"] == 0
    assert figures["attacks"].keys() == ATTACKS.keys()
    assert all(row["connections"] > 0 for row in figures["attacks"].values())
    for row in figures["attacks"].values():
        assert row["p99_ratio"] == round(row["victim_ms"]["p99"] / row["victim_before_ms"]["p99"], 2)
    ends = {name: set(row["ends"]) for name, row in figures["attacks"].items()}
    assert "damaged" not in set().union(*ends.values()), "the broker's own frames are whole"
    assert {"malformed", "too_large"} <= ends["random bytes"]
    assert ends["bombs"] == {"malformed"}
    # If the broker grants credit faster than the attacker writes, the attacker never exceeds it.
    assert ends["over credit"] <= {"over_credit", "reset", "held"}
    assert figures["attacks"]["bad publications"]["rejected_publications"] > 0
    assert max(figures["rss_growth_mb"].values()) < 40.0, "what is held is bounded; bench.hostile has the figures"
    print(f"\np99 {figures['p99_before_ms']} ms undisturbed, {figures['p99_during_ms']} ms under attack")
