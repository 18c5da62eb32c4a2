"""`bench.headlines` measures named benchmarks again, and adds the peers to the production row."""

import json
import subprocess

import pytest

from bench import headlines

CPU_US = {"kittiwake": 81, "rabbitmq": 158, "artemis": 87, "mosquitto": 29}
PEERS = {"brokers": {name: {"cpu_us": [us, 0, 1000]} for name, us in CPU_US.items()}}


@pytest.fixture
def saved(tmp_path, monkeypatch):
    """A copy of the saved results, on a machine like theirs on which every benchmark prints PEERS."""
    path = tmp_path / "results.json"
    path.write_text(text := headlines.RESULTS.read_text("utf-8"))
    monkeypatch.setattr(headlines, "environment", lambda: json.loads(text)["environment"])
    monkeypatch.setattr(headlines, "command_of", lambda name: [name])
    monkeypatch.setattr(subprocess, "run", lambda words, **_: subprocess.CompletedProcess(words, 0, json.dumps(PEERS)))
    return path


def test_a_named_benchmark_replaces_only_its_own_results(saved, capsys):
    before = json.loads(saved.read_text())["runs"]
    assert headlines.main(["peers", "--to", str(saved)]) == 0
    assert json.loads(saved.read_text())["runs"] == before | {"peers": {"command": "bench.peers", "output": PEERS}}
    (row,) = [line for line in capsys.readouterr().out.splitlines() if "RabbitMQ" in line]
    for part in ("every reading stored", "takes 81 µs", "RabbitMQ 160 µs", "Artemis 87 µs", "Mosquitto 29 µs"):
        assert part in row


def test_a_failed_benchmark_is_an_error_although_it_has_saved_results(saved, monkeypatch):
    monkeypatch.setattr(subprocess, "run", lambda words, **_: subprocess.CompletedProcess(words, 1, ""))
    assert headlines.main(["production", "--to", str(saved)]) == 1


def test_the_results_of_two_machines_are_not_mixed(saved, monkeypatch):
    other = headlines.environment() | {"processor": "another"}
    monkeypatch.setattr(headlines, "environment", lambda: other)
    with pytest.raises(SystemExit, match="differs from this machine in processor"):
        headlines.main(["peers", "--to", str(saved)])
