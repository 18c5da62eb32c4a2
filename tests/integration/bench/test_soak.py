"""The soak's checks, and the soak at a small size."""

import json

import pytest

from bench.soak import usage
from bench.soak.__main__ import main
from bench.soak.fleet import Receiver
from tests.support.outside import needs_programs


def test_steady_growth_is_reported_and_a_spike_is_not():
    samples = [
        {"memory_mb": 900 if at == 35 else 100, "descriptors": 50 + at, "disk_mb": min(at, 15)} for at in range(40)
    ]
    assert usage.still_growing(usage.quarters(samples)) == ["descriptors"]


def test_a_receiver_counts_gaps_and_duplicates():
    receiver = Receiver()
    for number in (1, 2, 2, 5):
        receiver.add("sdk-1", number)
    assert receiver.problems == {"duplicates of sdk trucks": 1, "skipped": 2}


@pytest.mark.slow
def test_a_short_soak_loses_nothing(capsys):
    needs_programs("initdb")
    main(["--minutes", "0.5", "--fault-s", "3", "--json"])
    found = json.loads(capsys.readouterr().out)
    assert found["is_correct"]
    assert found["readings"]
    assert found["faults"]["kill"]
