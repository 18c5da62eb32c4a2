"""The replay benchmark, at a small size."""

import json

import pytest

from bench import replay
from tests.support.outside import needs_programs


@pytest.mark.slow
def test_both_brokers_deliver_exactly(capsys):
    needs_programs("nats-server")
    assert replay.main(["--readings", "5000", "--runs", "1", "--edge", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["jetstream"]["is_exact"]
