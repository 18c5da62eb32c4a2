"""`.ci/release` repeats only what an edit affects and keeps failures on record, and `.ci/soak` ends by itself."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.checks import plan, runner
from tests.checks.__main__ import main
from tests.checks.plan import Chunk
from tests.checks.record import Result, open_record
from tests.checks.work_tree import WorkTree
from tests.support.manual import ROOT
from tests.support.scheduling import Load

SIMULATOR = """
import os, subprocess, sys, time
import product
name = sys.argv[1]
print(*sys.argv[1:], file=open(os.environ["RAN"], "a"), flush=True)
if name == "a":
    import tests.helper
    subprocess.run(["cat", "manual/changelog.md"], check=True)
if name == "b":
    os.listdir("manual")
if name == os.environ.get("EDITS"):
    open(os.environ["CHECKOUT"] + "/product.py", "w").write("raise SystemExit('broken')")
if name == os.environ.get("HANGS"):
    time.sleep(600)
sys.exit("a violation" if name == os.environ.get("FAILS") else 0)
"""
FILES = {
    "fake.py": SIMULATOR,
    "product.py": "",
    "tests/helper.py": "",
    "manual/changelog.md": "",
    "manual/guide.md": "",
    "pyproject.toml": "[project]\nversion = '1.0.0'\n",
    ".gitignore": "__pycache__\n.venv",
    ".ci/setup": f'#!/bin/sh\ncd "${{0%/*}}/.."; mkdir -p .venv/bin; ln -sf "{sys.executable}" .venv/bin/python',
}


def edit(name, text="# edited\n"):
    Path(name).parent.mkdir(exist_ok=True)
    with open(name, "a") as file:
        file.write(text)


@pytest.fixture
def check(monkeypatch, tmp_path):
    """Run a command in a checkout with the simulators a and b; return its result, and the chunks that ran."""
    subprocess.run(["git", "init", "-q", tmp_path / "checkout"], check=True)
    monkeypatch.chdir(tmp_path / "checkout")
    for name, text in FILES.items():
        edit(name, text)
    Path(".ci/setup").chmod(0o700)
    subprocess.run("git add . && git -c user.name=test -c user.email= commit -qm first", shell=True, check=True)
    for name, path in {"XDG_STATE_HOME": tmp_path, "RAN": tmp_path / "ran", "CHECKOUT": Path.cwd()}.items():
        monkeypatch.setenv(name, str(path))
    monkeypatch.setattr(plan, "seed_chunks", lambda first: [Chunk(f"fake {name} {first}") for name in "ab"])
    monkeypatch.setattr(plan, "CASES", {})
    monkeypatch.setattr(plan, "marked_chunks", lambda tier, _: [Chunk("fake soak")] if tier == "soak" else [])

    def invoke(command, **environment):
        (tmp_path / "ran").write_text("")
        result = CliRunner().invoke(main, command, env=environment, catch_exceptions=False)
        return result, sorted((tmp_path / "ran").read_text().splitlines())

    return invoke


def test_every_simulator_with_seeds_is_listed():
    programs = [*ROOT.glob("tests/sim/**/__main__.py"), ROOT / "tests/sim/replay.py"]
    modules = {str(path.relative_to(ROOT).with_suffix("")).replace("/", ".") for path in programs}
    assert {name.removesuffix(".__main__") for name in modules} <= {one.split()[0] for one in plan.SIMULATORS}


def test_a_failing_range_is_printed_and_fails_the_run_without_stopping_it(check):
    result, ran = check("release seeds --first 7", FAILS="a")
    assert (result.exit_code, ran) == (1, ["a 7", "b 7"])
    assert "python -m fake a 7\n    a violation\n" in result.output


@pytest.mark.full
def test_an_interrupted_run_resumes_and_only_a_new_version_gets_new_seeds(check, monkeypatch, tmp_path):
    def interrupt(_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(runner, "_print_result", interrupt)
        assert check("release", HANGS="b")[0].exit_code == 1
    with (tmp_path / "kittiwake-checks/results.jsonl").open("a") as file:
        file.write('{"command": "torn')
    result, (resumed,) = check("release")
    assert (result.exit_code, resumed[0]) == (0, "b")
    assert check("release")[1] == []
    edit("product.py")
    assert resumed in check("release")[1]
    Path("pyproject.toml").write_text("[project]\nversion = '1.0.1'")
    assert len(set(check("release")[1]) - {resumed}) == 2


def test_a_failure_is_repeated_only_on_request_and_stays_on_record(check):
    _, (failed, _) = check("release", FAILS="a")
    result, ran = check("release")
    assert (result.exit_code, ran) == (1, [])
    assert check("release --retry")[1] == [failed]
    result, _ = check("release")
    assert result.exit_code == 0
    assert f"FAILED, and passed a retry: python -m fake {failed}" in result.output


def test_other_seeds_or_another_source_do_not_replace_a_failed_range(check):
    check("release --first 7", FAILS="a")
    assert check("release --first 8")[0].exit_code == 1
    edit("product.py")
    result, ran = check("release --first 8")
    assert (result.exit_code, ran) == (0, ["a 7", "a 8", "b 8"])


@pytest.mark.full
def test_an_edit_during_the_run_neither_disturbs_it_nor_counts_as_checked(check, monkeypatch):
    monkeypatch.setattr("tests.checks.__main__.PROCESSES", 1)
    result, ran = check("release --first 7", EDITS="a")
    assert (result.exit_code, ran) == (0, ["a 7", "b 7"])
    assert check("release --first 7")[0].output.count("    broken") == 2


@pytest.mark.full
def test_an_edit_repeats_only_the_chunks_that_used_the_file(check):
    check("release --first 7")
    for name, repeated in [
        ("manual/changelog.md", "a"),  # read by a subprocess that is not Python
        ("manual/guide.md", ""),
        ("manual/new.md", "b"),
        ("tests/test_new.py", ""),
        ("tests/helper.py", "a"),
        ("product.py", "ab"),  # by now, read only as bytecode
        (".ci/environment", "ab"),
    ]:
        edit(name)
        assert "".join(one[0] for one in check("release --first 7")[1]) == repeated, name


@pytest.mark.full
def test_without_access_times_every_edit_repeats_all_chunks(check, monkeypatch):
    used = WorkTree.used

    def without_access_times(tree):
        tree.reset_access_times()
        with monkeypatch.context() as patch:
            patch.setattr(Path, "read_bytes", lambda _: b"")
            return used(tree)

    monkeypatch.setattr(WorkTree, "used", without_access_times)
    check("release --first 7")
    edit("manual/guide.md")
    assert check("release --first 7")[1] == ["a 7", "b 7"]


def test_earlier_failures_run_first_and_then_the_shortest_chunks(check, monkeypatch, tmp_path):
    monkeypatch.setattr("tests.checks.__main__.PROCESSES", 1)
    monkeypatch.setattr(plan, "seed_chunks", lambda first: [Chunk(f"fake {name} --first {first}") for name in "abc"])
    with open_record() as record:
        for name, first, has_passed, seconds in [("a", 1, True, 50), ("b", 1, True, 5), ("c", 7, False, 500)]:
            record.add(Result(f"fake {name} --first {first}", "another source", has_passed, seconds, "log"))
    check("release --first 7")
    assert [line[0] for line in (tmp_path / "ran").read_text().splitlines()] == ["c", "b", "a"]


def test_a_simulation_runs_beside_ray_at_the_lowest_priority(check, monkeypatch):
    edit("ray_test.py", "import os, time\nwhile not os.path.getsize(os.environ['RAN']): time.sleep(0.01)")
    edit("simulation.py", "import os\nprint(os.nice(0), file=open(os.environ['RAN'], 'a'))")
    monkeypatch.setattr(plan, "seed_chunks", lambda _: [Chunk("simulation"), Chunk("ray_test")])
    monkeypatch.setattr(plan, "load_of", {"simulation": Load.SIMULATED, "ray_test": Load.RAY}.get)
    result, ran = check("release")
    assert (result.exit_code, ran) == (0, ["19"])


def test_a_chunk_does_not_inherit_nohup(check, monkeypatch):
    edit("hangup.py", "import signal\nassert signal.getsignal(signal.SIGHUP) == signal.SIG_DFL")
    monkeypatch.setattr(plan, "seed_chunks", lambda _: [Chunk("hangup")])
    former = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        result, _ = check("release")
    finally:
        signal.signal(signal.SIGHUP, former)
    assert (result.exit_code, "1 passed" in result.output) == (0, True)


def test_a_chunk_that_hangs_fails(check, monkeypatch):
    monkeypatch.setattr(runner, "TIMEOUT_S", 0)
    result, _ = check("release", HANGS="a")
    assert (result.exit_code, "not ended within" in result.output) == (1, True)


def test_a_second_run_that_skips_the_machines_lock_is_refused(check):
    with open_record():
        result, ran = check("release")
    assert (result.exit_code, ran, "is running" in result.output) == (1, [], True)


def test_a_soak_runs_new_seeds_until_its_time_is_over_and_its_failures_block_a_release(check, monkeypatch):
    ended = []
    with monkeypatch.context() as patch:
        patch.setattr(runner, "_print_result", ended.append)
        patch.setattr("time.monotonic", lambda: 10 * len(ended))
        result, ran = check("soak 1 --first 0", FAILS="a")
    assert (result.exit_code, ran) == (1, ["a 0", "a 466", "b 0", "b 466", "soak", "soak"])
    assert check("release")[0].exit_code == 1


def test_the_previous_releases_tests_are_a_part_whose_chunks_have_the_load_of_their_files(check, monkeypatch):
    edit("earlier.py", SIMULATOR)
    monkeypatch.setattr(plan, "PREVIOUS", "earlier")
    monkeypatch.setattr(plan, "CASES", {"tests/live": 1, "tests/unit": 1})
    assert [one.load for one in plan.previous_chunks()] == [Load.RAY, Load.TIMELY]
    result, ran = check("release previous", FAILS="tests/live")
    assert (result.exit_code, ran) == (1, ["tests/live", "tests/unit"])
    monkeypatch.setattr(plan, "CASES", {"tests/unit": 1})
    assert check("release previous")[0].exit_code == 0


def test_the_scheduled_workflow_runs_every_part_of_the_release_checks():
    workflow = (Path(__file__).parents[2] / ".github/workflows/slow-checks.yml").read_text()
    parts = [part for line in workflow.splitlines() for part in line.partition(".ci/release")[2].split()]
    assert sorted(parts) == sorted(plan.PARTS)
