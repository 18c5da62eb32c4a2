"""Tests of the Prometheus rules in configs/rules. promtool simulates a firing and a quiet case for each alert."""

import re
import shutil
import subprocess
from typing import Any

import pytest

from tests.support.metrics.queries import names_in, problems
from tests.support.metrics.rules import ALERTS, RECORDED, ROOT, RULES, rules

TESTS = sorted((ROOT / "tests" / "alerts").glob("*.yml"))
PROMTOOL = shutil.which("promtool")

needs_promtool = pytest.mark.skipif(PROMTOOL is None, reason="promtool (Debian package prometheus) is not installed")


def promtool(*arguments: str) -> str:
    """Run promtool and return its output. Fail the test if promtool reports an error."""
    assert PROMTOOL is not None
    done = subprocess.run([PROMTOOL, *arguments], capture_output=True, text=True, cwd=ROOT, timeout=240, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@needs_promtool
def test_promtool_takes_the_rules() -> None:
    said = promtool("check", "rules", "--lint=all", "--lint-fatal", *map(str, sorted(RULES.glob("*.yml"))))
    assert f"{len(ALERTS)} rules found" in said


@pytest.mark.full
@needs_promtool
def test_alerts_fire_when_they_should_and_only_then() -> None:
    said = promtool("test", "rules", *map(str, TESTS))
    assert said.count("SUCCESS") == len(TESTS)


@pytest.mark.parametrize("rule", ALERTS, ids=[rule["alert"] for rule in ALERTS])
def test_an_alert_explains_what_is_wrong_and_what_to_do(rule: dict[str, Any]) -> None:
    assert rule["labels"]["severity"] in ("page", "ticket")
    assert 20 < len(rule["annotations"]["summary"]) < 120
    assert len(rule["annotations"]["description"]) > 100
    assert any(rule["alert"] in path.read_text(encoding="utf-8") for path in TESTS), "no test fires it"
    text = (RULES / "alerts.yml").read_text(encoding="utf-8")
    assert re.search(rf"^ +# .+\n +- alert: {rule['alert']}$", text, re.MULTILINE), "its threshold is not explained"


@pytest.mark.parametrize("expr", sorted({rule["expr"] for rule in [*ALERTS, *rules("recording.yml")]}))
def test_rules_ask_for_what_is_exported(expr: str) -> None:
    assert not problems(expr, RECORDED)


def test_what_is_recorded_is_asked_for() -> None:
    boards = (ROOT / "configs" / "grafana" / "dashboards").glob("*.json")
    asked = " ".join([*(rule["expr"] for rule in ALERTS), *(path.read_text(encoding="utf-8") for path in boards)])
    assert names_in(asked) >= RECORDED
