"""Slow tests run only on request, and the summary lists every test that did not run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.selection import FILTERED, SLOW

SAMPLE = """
import pytest
from tests.support.selection import seeds

@pytest.mark.parametrize("seed", seeds(1, 3))
def test_seeded(seed): pass

@pytest.mark.skip(reason="needs a program: install it")
def test_skipped(): pass
"""
SKIPPED = "1 skipped in test_sample.py: needs a program: install it"


@pytest.mark.parametrize(
    ("arguments", "summary", "passed"),
    [
        (["-p", "xdist.plugin", "-n", "2"], [SKIPPED, f"2 deselected: {SLOW}"], 1),
        (["-k", "seeded"], [f"1 deselected: {FILTERED}", f"2 deselected: {SLOW}"], 1),
        (["--slow"], [SKIPPED], 3),
        (["-m", "slow"], [f"2 deselected: {FILTERED}"], 2),
        (["test_sample.py::test_seeded[2]"], [], 1),
    ],
)
def test_the_summary_precedes_the_closing_line(tmp_path, arguments, summary, passed):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    variables = {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "tests.support.selection", *arguments],
        cwd=tmp_path,
        env=os.environ | variables | {"PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
        check=True,
    )
    *lines, closing = done.stdout.splitlines()
    assert lines[len(lines) - len(summary) :] == summary
    assert ("not run" in done.stdout) == bool(summary)
    assert closing.startswith(f"{passed} passed")
