"""Runs public MQTT test suites against an in-process cluster. Every failure must be listed in `differences.py`."""

from pathlib import Path

import pytest

from tests.suites import paho, sequences
from tests.suites.broker import with_broker
from tests.suites.differences import reason_for
from tests.support.outside import SHARED, needs_folder

SEQUENCES = SHARED / "cases" / "mqtt-sequences" / "mosquitto"


def failures(tests, run):
    """Run tests against a new cluster; return `NAME: FAILURE` for each test that fails."""
    outcomes = with_broker(lambda address: [(test.name, run(address, test)) for test in tests])
    return [f"{name}: {failure}" for name, failure in outcomes if failure]


@pytest.mark.full
@needs_folder(SEQUENCES, "a checkout of eclipse-mosquitto/mosquitto")
def test_mosquittos_packet_sequences():
    tests = list(sequences.read(SEQUENCES))
    assert len(tests) > 1800
    assert [one for one in failures(tests, sequences.run) if not reason_for(one)] == []


def test_the_quickest_of_pahos_tests(pytestconfig):
    if pytestconfig.option.paho is None:
        pytest.skip("check out eclipse-paho/paho.mqtt.testing and run `pytest tests/suites --paho=FOLDER`")
    tests = [one for one in paho.read(Path(pytestconfig.option.paho)) if str(one) in paho.QUICKEST]
    assert len(tests) == len(paho.QUICKEST)
    assert failures(tests, paho.run) == []
