"""The folds benchmark runs at a small size, and every rule emits notifications."""

import json

import pytest

from bench import folds


@pytest.mark.slow
def test_each_rule_is_measured(capsys: pytest.CaptureFixture[str]) -> None:
    status = folds.main(["--matches", "3000", "--keys", "10", "--repeats", "1", "--commit", "1500", "--json"])
    figures = json.loads(capsys.readouterr().out)
    assert status == 0
    assert all(figures[f"{name}_us"] > 0 for name in folds.RULES)
    assert all(figures[f"{name}_commit_ms"] > 0 for name in ("plain", *folds.RULES))
    silent = {name for name in folds.RULES if not figures[f"{name}_told"]}
    assert silent == {"silent", "when_lasting", "show_every"}, "nothing lasts long enough in three seconds"


@pytest.mark.slow
def test_growth_is_measured_for_each_number_of_keys(capsys) -> None:
    assert folds.main(["--growth", "50,200", "--repeats", "1", "--json"]) == 0
    results = json.loads(capsys.readouterr().out)
    assert results["200_top_ratio"] > 0
    assert 0.6 < results["200_silent_bytes"] / results["50_silent_bytes"] < 1.2
