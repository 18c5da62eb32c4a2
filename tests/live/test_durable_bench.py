"""The durable benchmark counts each kind of error, and runs against every broker."""

import json

import pytest

from bench.durable.clients import reading
from bench.durable.command import CASES, main
from bench.durable.load import Tally
from tests.support.outside import needs_programs


def test_repeated_and_overtaken_readings_are_counted():
    tally = Tally()
    for n in (0, 1, 30, 10, 10, 30, 11):
        tally.receive(reading(7, n))
    assert (tally.distinct, tally.duplicated, tally.out_of_order) == (5, 2, 1)


@pytest.mark.slow
@pytest.mark.live
def test_every_case_delivers_everything(capsys):
    needs_programs("nats-server")
    assert main(["--seconds", "0.2", "--runs", "1", "--json"]) == 0
    results = json.loads(capsys.readouterr().out)
    assert all(results[case]["stream"]["per_second"] > 0 for case in CASES)
    assert results.keys() >= {"postgres_to_sqlite", "tls_to_plain"}
