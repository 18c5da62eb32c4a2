"""Public suites for MQTT brokers against a cluster in this process: each difference has a reason that is known."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest

from tests.suites import paho, sequences
from tests.suites.broker import with_broker
from tests.suites.differences import reason_for

SUITES = Path(__file__).parents[2].parent / "shared" / "suites"

pytestmark = pytest.mark.skipif(not SUITES.is_dir(), reason=f"the public suites are not in {SUITES}")


def failures(tests: Iterable[Any], run: Callable[[tuple[str, int], Any], str]) -> tuple[int, list[str]]:
    """Run tests against a new cluster; return how many there were, and `NAME: REASON` of those that fail."""
    outcomes = with_broker(lambda address: [(test.name, run(address, test)) for test in tests])
    return len(outcomes), [f"{name}: {reason}" for name, reason in outcomes if reason]


def test_mosquittos_packet_sequences() -> None:
    count, failed = failures(sequences.read(SUITES), sequences.run)
    assert count > 1800
    assert [one for one in failed if not reason_for(one)] == []


def test_the_quickest_of_pahos_tests() -> None:
    tests = [one for one in paho.read(SUITES) if str(one) in paho.QUICKEST]
    assert len(tests) == len(paho.QUICKEST)
    # A second try, as Paho's client waits only 0.5 s for CONNACK, and may stop reading before its last PUBCOMP.
    assert failures(tests, lambda address, one: paho.run(address, one) and paho.run(address, one)) == (len(tests), [])
