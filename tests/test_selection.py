"""Each test is in one tier, the summary lists those that did not run, and no test starves or blocks others."""

import os
import subprocess
import sys

import pytest

from tests.support.manual import ROOT
from tests.support.scheduling import LOWEST_PRIORITY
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
import os, pathlib, time, pytest

@pytest.mark.parametrize("case", range({cases}))
def test_it(case):
    folder = pathlib.Path(__file__).parent.name
    for event in "+-":
        with open("log", "a") as log:
            print(event, folder, os.nice(0), file=log)
        time.sleep(0.02)
    assert not pathlib.Path(f"{{folder}}-fails").exists()
"""
SCHEDULED = "-p xdist.plugin -p tests.support.scheduling -n 2 --full"


def write_suite(folder, cases):
    for name, count in {"integration": 3, "live": 1, "sim": 3, "spark": 2, "unit": 1}.items():
        (folder / "tests" / name).mkdir(parents=True)
        for number in range(count):
            (folder / "tests" / name / f"test_{name}_{number}.py").write_text(LOGGING.format(cases=cases))


def started_in_order(folder):
    """Return the folder of each test that ran, after checking that Ray and Spark had the machine."""
    running, started = [], []
    for event, name, niceness in map(str.split, (folder / "log").read_text().splitlines()):
        if name == "sim" and int(niceness) == LOWEST_PRIORITY:
            continue
        assert int(niceness) == os.nice(0)
        (running.append if event == "+" else running.remove)(name)
        assert len(running) < 2 or not {"live", "spark"} & set(running)
        started += [name] * (event == "+")
    (folder / "log").unlink()
    return started


@pytest.mark.full
@pytest.mark.parametrize("cases", [1, 4])
def test_short_tests_run_first_and_only_simulations_at_the_lowest_priority_run_beside_ray_or_spark(tmp_path, cases):
    write_suite(tmp_path, cases)
    assert f"{10 * cases} passed" in run_pytest(tmp_path, SCHEDULED).stdout
    started = [name for name in started_in_order(tmp_path) if name != "sim"]
    assert started[4 * cases :] == 2 * cases * ["spark"] + cases * ["live"]


@pytest.mark.full
@pytest.mark.parametrize("cases", [1, 4])
def test_the_files_that_failed_before_run_first(tmp_path, cases):
    write_suite(tmp_path, cases)
    (tmp_path / "live-fails").touch()
    assert f"{cases} failed" in run_pytest(tmp_path, SCHEDULED).stdout
    started_in_order(tmp_path)
    assert f"{cases} failed, {9 * cases} passed" in run_pytest(tmp_path, SCHEDULED).stdout
    assert started_in_order(tmp_path)[:cases] == cases * ["live"]


HANGING = """
import asyncio, time, pytest
from tests.support import time_limit
time_limit.LIMITS_S["default"] = time_limit.REPEAT_S = 0.2

@pytest.fixture
def hanging_teardown():
    yield
    time.sleep(600)

def test_in_a_callback_and_in_the_teardown(hanging_teardown):
    async def main():
        asyncio.get_running_loop().call_soon(time.sleep, 600)
        await asyncio.Event().wait()
    asyncio.run(main())

@pytest.mark.full
def test_a_higher_tier_has_more_time():
    time.sleep(0.3)
"""


@pytest.mark.full
def test_a_test_that_hangs_fails_and_the_others_run(tmp_path):
    (tmp_path / "test_sample.py").write_text(HANGING)
    done = run_pytest(tmp_path, "-p tests.support.time_limit --full")
    assert done.stdout.splitlines()[-1].startswith("1 failed, 1 passed, 1 error")
    assert "the test hangs: it has not ended within 0.2 s" in done.stdout
