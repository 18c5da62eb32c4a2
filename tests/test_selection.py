"""Each test is in one tier, the summary lists those that did not run, and heavy tests do not starve others."""

import os
import subprocess
import sys

import pytest

from tests.support.manual import ROOT
from tests.support.selection import FILTERED

SAMPLE = """
import pytest
from tests.support.selection import slow, soak

@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", [0, 1, 2, slow(3), soak(4)])
def test_seeded(seed): pass

@pytest.mark.skip(reason="needs a program: install it")
def test_skipped(): pass
"""
SKIPPED = "1 skipped in test_sample.py: needs a program: install it"
FULL = "2 deselected: need `pytest --full`"
SLOW = "1 deselected: need `pytest --slow`"
SOAK = "1 deselected: need `pytest --soak`"


def run_pytest(folder, arguments):
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.support.selection", *arguments.split()]
    return subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, timeout=120)


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    ("arguments", "summary", "passed"),
    [
        ("-k seeded", [f"1 deselected: {FILTERED}", FULL, SLOW, SOAK], 1),
        ("-p xdist.plugin -n 2", [SKIPPED, FULL, SLOW, SOAK], 1),
        ("-m full", [f"2 deselected: {FILTERED}", SLOW, SOAK], 2),
        ("--full", [SKIPPED, SLOW, SOAK], 3),
        ("test_sample.py", [SKIPPED, SLOW, SOAK], 3),
        ("--slow", [SKIPPED, SOAK], 4),
        ("-m slow", [f"5 deselected: {FILTERED}"], 1),
        ("test_sample.py::test_seeded", [SOAK], 4),
        ("test_sample.py::test_seeded[4]", [], 1),
    ],
)
def test_the_summary_precedes_the_closing_line(tmp_path, arguments, summary, passed):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    done = run_pytest(tmp_path, arguments)
    *lines, closing = done.stdout.splitlines()
    assert (done.returncode, lines[len(lines) - len(summary) :]) == (0, summary)
    assert ("not run" in done.stdout) == bool(summary)
    assert closing.startswith(f"{passed} passed")


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    ("text", "fails"),
    [
        (SAMPLE, True),
        ("import pytest\ndef test_it(): pytest.skip('no server')", True),
        ("import pytest\npytest.importorskip('absent')", True),
        (SAMPLE.replace("install it", "install hadolint"), False),
    ],
    ids=["mark", "call", "module", "listed"],
)
def test_an_unlisted_skip_fails_a_strict_run(tmp_path, text, fails):
    (tmp_path / "test_sample.py").write_text(text)
    done = run_pytest(tmp_path, "--strict-skips")
    assert (bool(done.returncode), "not in ALLOWED_SKIPS" in done.stdout) == (fails, fails)


LOGGING = """
import pathlib, time, pytest

@pytest.mark.parametrize("case", range({cases}))
def test_it(case):
    for event in "+-":
        with open("log", "a") as log:
            print(event + pathlib.Path(__file__).parent.name, file=log)
        time.sleep(0.02)
"""


@pytest.mark.full
@pytest.mark.parametrize("cases", [1, 4])
def test_ray_runs_alone_and_spark_only_beside_simulations(tmp_path, cases):
    files = {"integration": 3, "live": 1, "sim": 1, "spark": 2}
    for name, count in files.items():
        (tmp_path / "tests" / name).mkdir(parents=True)
        for number in range(count):
            (tmp_path / "tests" / name / f"test_{name}_{number}.py").write_text(LOGGING.format(cases=cases))
    done = run_pytest(tmp_path, "-p xdist.plugin -p tests.support.scheduling -n 2 --full")
    assert f"{7 * cases} passed" in done.stdout
    running = []
    for event in (tmp_path / "log").read_text().split():
        (running.append if event[0] == "+" else running.remove)(event[1:])
        assert "live" not in running or running == ["live"]
        assert "spark" not in running or sorted(running) in (["spark"], ["sim", "spark"])
