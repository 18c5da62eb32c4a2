"""`bench.peers`: its arithmetic, and a small run of each broker."""

import json

import pytest

from bench import peers
from bench.sweep.trial import Round
from tests.support.outside import needs_programs

SMALL = "--devices 50 --rounds 1 --seconds 0.3 --warm-up 0 --java-warm-up 0 --json"


def rounds(*cpu_us):
    return [Round(1000, {"worker": [us]}, 1, 0) for us in cpu_us]


def test_a_ratio_compares_the_rounds_of_one_turn():
    results = peers.summarise({"kittiwake": rounds(100, 300, 400), "rabbitmq": rounds(200, 300, 100)})
    assert results["rabbitmq"]["kittiwake_against"] == [1, 0.5, 4]
    assert "| rabbitmq | 200 (100 to 300) | 1.00 (0.50 to 4.00) | 1,000 (" in peers.table(results)


def test_a_missing_peer_is_an_error(monkeypatch):
    monkeypatch.setitem(peers.PROGRAMS, "rabbitmq", "absent-server")
    with pytest.raises(SystemExit, match="absent-server is not installed"):
        peers.main(["--peers", "rabbitmq"])


@pytest.mark.parametrize(
    ("names", "programs"),
    [
        pytest.param("mosquitto", ["mosquitto"], marks=pytest.mark.full),
        pytest.param("rabbitmq artemis", ["rabbitmq-server", "java", "mvn"], marks=pytest.mark.slow),
    ],
)
def test_every_broker_delivers_the_production_load(names, programs, capsys):
    needs_programs(*programs)
    peers.main(f"{SMALL} --peers {names}".split())
    brokers = json.loads(capsys.readouterr().out)["brokers"]
    assert list(brokers) == ["kittiwake", *names.split()]
    assert all(one["cpu_us"][0] > 0 and one["warm_up_us"] for one in brokers.values())
