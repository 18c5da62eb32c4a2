"""The earlier release's tests are selected by their code, and none can drop out of the check unnoticed."""

import subprocess

import pytest
from click.testing import CliRunner

from tests.checks.previous import __main__ as command
from tests.checks.previous.public import Code

HELPERS = """
from cluster.testing import LocalCluster
from cluster.view import View
def start(): return LocalCluster(View())._assembly
"""
HEADER = """
import cluster.matcher
from cluster import connect
from cluster.view import View as Internal
from tests.sim.run import simulate
from tests.support.helpers import start
LIMIT = Internal.SIZE
def helper(): return LIMIT
def fixture(): return helper()
def test_another(): Internal()
"""


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.mark.parametrize(
    ("code", "is_selected"),
    [
        ("(): connect()", True),
        ("(): start()", True),
        ("(broker): pass", True),
        ("(): run(['kittiwake', 'status'])", True),
        ("(): connect().result._replace(a=1)", True),
        ("(): pass", False),
        ("(): connect(Internal())", False),
        ("(): connect(cluster.matcher.Matcher)", False),
        ("(): connect()._core", False),
        ("(): connect(helper())", False),
        ("(fixture): connect()", False),
        ("(): connect(simulate())", False),
        ("(monkeypatch): connect(monkeypatch.setattr('cluster.view.SIZE', 1))", False),
    ],
)
def test_a_test_is_selected_if_its_own_code_uses_only_public_names(tmp_path, code, is_selected):
    conftest = "from tests.support.helpers import start\ndef broker(): return start()"
    files = {"conftest.py": conftest, "support/helpers.py": HELPERS, "a/test_a.py": f"{HEADER}def test_it{code}"}
    write(tmp_path / "tests", files)
    assert Code(tmp_path).is_public("tests/a/test_a.py::test_it") == is_selected


TESTS = """
import pytest
from json import moved
@pytest.mark.parametrize("value", ["same", "changed"])
def test_public(value): assert moved(value) == '"same"'
def test_internal(): assert False
"""
PUBLIC = "test_a.py::test_public"


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    ("tests", "failures", "cases", "status", "printed"),
    [
        ([PUBLIC], [f"{PUBLIC}[cha"], 2, 0, "1 passed, 1 xfailed"),
        ([PUBLIC], [], 2, 1, "1 failed, 1 passed"),
        ([PUBLIC], [PUBLIC], 2, 1, "XPASS(strict)"),
        ([PUBLIC], [f"{PUBLIC}[cha", f"{PUBLIC}[gone]"], 2, 1, "is an expected failure, but is not selected"),
        ([PUBLIC, "test_a.py::test_gone"], [f"{PUBLIC}[cha"], 2, 1, "is selected, but was not found"),
        ([PUBLIC], [f"{PUBLIC}[cha"], 3, 1, "2 cases are selected"),
    ],
)
def test_only_the_expected_results_pass(tmp_path, monkeypatch, capfd, tests, failures, cases, status, printed):
    write(tmp_path, {"test_a.py": TESTS})
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setattr(command, "MOVED", {"json.moved": "json.dumps"})
    assert command.run(tmp_path, tests, dict.fromkeys(failures, "why"), cases, []) == status
    assert printed in capfd.readouterr().out


def test_a_clone_without_the_commit_fails_with_advice(tmp_path, monkeypatch):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    monkeypatch.setattr(command, "ROOT", tmp_path)
    result = CliRunner().invoke(command.main, "tests/unit")
    assert (result.exit_code, "git fetch --unshallow" in result.output) == (1, True)
