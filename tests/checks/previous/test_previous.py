"""The baseline's tests are selected by their code, and none can drop out of the check unnoticed."""

import subprocess

import click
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
from json import dumps, gone
from json.lost import name
@pytest.mark.parametrize("value", ["same", "changed"])
def test_public(value): assert dumps(value) == '"same"'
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
    monkeypatch.setattr(command, "REMOVED", ("json.gone", "json.lost"))
    assert command.run(tmp_path, tests, dict.fromkeys(failures, "why"), cases, []) == status
    assert printed in capfd.readouterr().out


def test_moved_modules_get_their_new_names_wherever_they_are_written(tmp_path, monkeypatch):
    monkeypatch.setattr(command, "MOVED", {"actors.web": "actors.services.web"})
    moved = r"""from {0}.site import Site; patch("{0}.users.LIMIT"); kittiwake.{0}; b'\0{0}\0'"""
    others = "; import tests.unit.actors.web, actors.webhooks"
    write(tmp_path, {"tests/test_a.py": moved.format("actors.web") + others})
    command.follow_moves(tmp_path)
    assert (tmp_path / "tests/test_a.py").read_text() == moved.format("actors.services.web") + others


LEAKS = """
import gc, sqlite3, product
def test_own(): sqlite3.connect(":memory:"); gc.collect()
def test_product(): product.leak(); gc.collect()
"""


@pytest.mark.full
def test_only_a_test_may_leave_a_database_open(tmp_path, monkeypatch, capfd):
    write(tmp_path, {"tests/test_a.py": LEAKS, "product.py": "import sqlite3\ndef leak(): sqlite3.connect(':memory:')"})
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setattr(command, "REMOVED", ())
    tests = ["tests/test_a.py::test_own", "tests/test_a.py::test_product"]
    assert command.run(tmp_path, tests, {}, 2, ["-Werror"]) == 1
    printed = capfd.readouterr().out
    assert "FAILED tests/test_a.py::test_product" in printed
    assert "1 failed, 1 passed" in printed


def test_every_expected_failure_has_an_accepted_reason(tmp_path, monkeypatch):
    command.expected_failures()
    monkeypatch.setattr(command, "HERE", tmp_path)
    for text, error in {"[[added]]": "added is not one of", '[[upgraded]]\nstep = "Pray"': "no upgrade step"}.items():
        write(tmp_path, {"expected_failures.toml": text})
        with pytest.raises(click.ClickException, match=error):
            command.expected_failures()


def test_a_clone_without_the_commit_fails_with_advice(tmp_path, monkeypatch):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    monkeypatch.setattr(command, "ROOT", tmp_path)
    result = CliRunner().invoke(command.main, "tests/unit")
    assert (result.exit_code, "git fetch --unshallow" in result.output) == (1, True)
