"""Benchmarks print their results without thresholds, which stay in the JSON and decide the exit status."""

import json

from bench.common.printing import exit_status, show


def test_only_the_json_has_thresholds(capsys):
    results = {"cpu": {"split": {"times": 0.4, "goal_at_most": 0.33}}, "goals": {"p99": 1.2}}
    show(results, as_json=False)
    assert capsys.readouterr().out.split(maxsplit=1) == ["cpu", "{'split': {'times': 0.4}}\n"]
    show(results, as_json=True)
    assert json.loads(capsys.readouterr().out) == results


def test_a_failed_check_is_named_apart_from_the_results(capsys):
    assert exit_status([]) == 0
    assert exit_status(["wills"]) == 1
    assert capsys.readouterr() == ("", "outside the accepted range: wills\n")
