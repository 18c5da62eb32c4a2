"""`.ci/release` resumes and keeps failures on record, and `.ci/soak` ends by itself."""

import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.checks import plan, runner
from tests.checks.__main__ import main
from tests.checks.plan import Chunk
from tests.checks.record import Source, open_record
from tests.support.manual import ROOT

SIMULATOR = """
import os, sys, time
name = sys.argv[1]
print(*sys.argv[1:], file=open("../ran", "a"), flush=True)
if name == os.environ.get("EDITS"):
    open("product.py", "w")
if name == os.environ.get("HANGS"):
    time.sleep(600)
sys.exit("a violation" if name == os.environ.get("FAILS") else 0)
"""


@pytest.fixture
def check(monkeypatch, tmp_path):
    """Run a command in a checkout with the simulators a and b; return its result, and the chunks that ran."""
    subprocess.run(["git", "init", "-q", tmp_path / "checkout"], check=True)
    monkeypatch.chdir(tmp_path / "checkout")
    Path("fake.py").write_text(SIMULATOR)
    Path(".gitignore").write_text("__pycache__")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(plan, "seed_chunks", lambda first: [Chunk(f"fake {name} {first}") for name in "ab"])
    monkeypatch.setattr(plan, "marked_chunks", lambda tier: [Chunk("fake soak")] if tier == "soak" else [])

    def invoke(command, **environment):
        (tmp_path / "ran").write_text("")
        result = CliRunner().invoke(main, command, env=environment, catch_exceptions=False)
        return result, sorted((tmp_path / "ran").read_text().splitlines())

    return invoke


def test_every_simulator_with_seeds_is_listed():
    programs = [*ROOT.glob("tests/sim/**/__main__.py"), ROOT / "tests/sim/replay.py"]
    modules = {str(path.relative_to(ROOT).with_suffix("")).replace("/", ".") for path in programs}
    assert {name.removesuffix(".__main__") for name in modules} <= set(plan.SIMULATORS)


def test_a_failing_range_is_printed_and_fails_the_run_without_stopping_it(check):
    result, ran = check("release seeds --first 7", FAILS="a")
    assert (result.exit_code, ran) == (1, ["a 7", "b 7"])
    assert "python -m fake a 7\n    a violation\n" in result.output


def test_an_interrupted_run_resumes_and_a_changed_source_gets_new_seeds(check, monkeypatch, tmp_path):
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
    Path("product.py").touch()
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
    Path("product.py").touch()
    result, ran = check("release --first 8")
    assert (result.exit_code, ran) == (0, ["a 7", "a 8", "b 8"])


def test_a_pass_during_an_edit_does_not_count(check):
    result, _ = check("release --first 7", EDITS="a")
    assert (result.exit_code, "source has changed" in result.output) == (1, True)
    Path("product.py").unlink()
    assert "a 7" in check("release --first 7")[1]


def test_a_changed_test_module_affects_only_its_own_chunks(check):
    before = Source()
    Path("test_a.py").touch()
    chunks = map(Chunk, ["pytest -m slow test_a.py", "test_a --seeds 1", "pytest -m slow test_b.py", "fake"])
    assert [Source().hash_for(one) != before.hash_for(one) for one in chunks] == [True, True, False, False]


def test_a_chunk_that_hangs_fails(check, monkeypatch):
    monkeypatch.setattr(runner, "SEEDS_TIMEOUT_S", 0)
    result, _ = check("release", HANGS="a")
    assert (result.exit_code, "not ended within" in result.output) == (1, True)


def test_a_second_run_is_refused(check):
    with open_record():
        result, ran = check("release")
    assert (result.exit_code, ran, "is running" in result.output) == (1, [], True)


def test_a_soak_runs_new_seeds_until_its_time_is_over_and_its_failures_block_a_release(check, monkeypatch):
    ended = []
    with monkeypatch.context() as patch:
        patch.setattr(runner, "_print_result", ended.append)
        patch.setattr("time.monotonic", lambda: 10 * len(ended))
        result, ran = check("soak 1 --first 0", FAILS="a")
    assert (result.exit_code, ran) == (1, ["a 0", "a 300", "b 0", "b 300", "soak", "soak"])
    assert check("release")[0].exit_code == 1
