"""The health verdict."""

import pytest

from cluster.health.verdict import Flow, broker_faults, faults_of, sink_flow, verdict_lines


@pytest.mark.parametrize(
    ("flow", "max_cut_s", "causes"),
    [
        (Flow("sink", "db", stalled_s=59, error="refused"), None, []),
        (Flow("sink", "db", stalled_s=60), None, ["stalled"]),
        (Flow("condition", "warm", stalled_s=60), None, ["stalled"]),
        (Flow("sink", "db", last_loss_s=899), None, ["lost"]),
        (Flow("sink", "db", last_loss_s=900), None, []),
        (Flow("uplink", "up", last_loss_s=80_000), None, ["lost"]),
        (Flow("uplink", "up", cut_s=600), None, []),
        (Flow("uplink", "up", cut_s=3601), None, ["stalled"]),
        (Flow("uplink", "up", cut_s=600, stalled_s=600), None, ["stalled"]),
        (Flow("uplink", "up", cut_s=600, stalled_s=600), 3600, []),
        (Flow("link", "up", cut_s=2), 1, ["stalled"]),
        (Flow("link", "up", cut_s=0.01, stalled_s=400), 300, ["stalled"]),
        (Flow("link", "up", stalled_s=60), 3600, ["stalled"]),
        (Flow("link", "up", problems=["the disk is full"]), 3600, ["problem"]),
        (sink_flow("db", {"state": "paused", "error": "gone"}), None, ["problem"]),
        (sink_flow("db", {"state": "failed", "has_queue": False}), None, ["problem"]),
        (sink_flow("db", {"state": "failed", "has_queue": True, "stalled_s": 5}), None, []),
    ],
)
def test_verdict_on_a_flow(flow, max_cut_s, causes):
    assert [one.cause for one in faults_of([flow], max_cut_s)] == causes


def test_a_fault_gives_the_cause_and_the_next_step():
    cause, step = verdict_lines(faults_of([Flow("sink", "db", stalled_s=180, error="connection refused")]))
    assert cause.startswith("UNHEALTHY: sink db has made no progress for 3")
    assert cause.endswith("connection refused")
    assert "kittiwake sink test db" in step
    assert verdict_lines([]) == ["healthy"]


def test_verdict_on_the_broker():
    member = {"layer": "matcher", "slot": 0, "state": "serving"}
    assert broker_faults({"state": "serving", "members": [member]}, {"dead_letters": 900}) == []
    status = {"state": "recovering", "members": [member | {"state": "lost"}], "coordinator": {"disk_full": 1}}
    names = [one.name for one in broker_faults(status, {"dead_letters": 5})]
    assert names == ["state", "slices", "disk_full", "dead_letters"]
