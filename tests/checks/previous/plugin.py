"""A pytest plugin that runs exactly the tests of `selection.json`, and expects the failures that it lists.

It runs among the baseline's tests, so it cannot import the current ones.
"""

import importlib
import json
import sqlite3
import sys
from pathlib import Path
from unittest import mock

import pytest

SELECTION = json.loads(Path("selection.json").read_text())
TESTS = Path("tests").resolve()
problems = []
"""How the collected tests differ from the selection. They are reported at the end, so that the tests still run."""


class SelfClosing(sqlite3.Connection):
    """Closes without a ResourceWarning when it is collected, as all connections did on the baseline's Python."""

    def __del__(self):
        self.close()


def connect(*arguments, connect=sqlite3.connect, **options):
    """Open a database. Only a test may leave its connection open: a leak of the product still fails."""
    if sys._getframe(1).f_code.co_filename.startswith(str(TESTS)):
        options = {"factory": SelfClosing, "check_same_thread": False} | options  # any thread may collect it
    return connect(*arguments, **options)


@pytest.hookimpl(wrapper=True)
def pytest_load_initial_conftests():
    sqlite3.connect = connect
    result = yield  # the root's conftest.py prepares the environment, before anything else imports the product
    for path in SELECTION["removed"]:
        parent, _, name = path.rpartition(".")
        sys.modules[path] = mock.MagicMock(name=path)
        setattr(importlib.import_module(parent), name, sys.modules[path])
    return result


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_collection_modifyitems(items):
    selected, functions = set(SELECTION["tests"]), {item: item.nodeid.partition("[")[0] for item in items}
    problems.extend(f"{test} is selected, but was not found" for test in sorted(selected - set(functions.values())))
    items[:] = [item for item in items if functions[item] in selected]
    for test, reason in SELECTION["expected_failures"].items():
        cases = [item for item in items if test == functions[item] or ("[" in test and item.nodeid.startswith(test))]
        if not cases:
            problems.append(f"{test} is an expected failure, but is not selected")
        for item in cases:
            runs = not reason.partition(":")[0].endswith(", not run")
            item.add_marker(pytest.mark.xfail(reason=reason, strict=True, run=runs))
    result = yield  # applies the tiers, -m and -k
    if SELECTION["cases"] not in (None, len(items)):
        problems.append(f"{len(items)} cases are selected, but CASES in release.py has {SELECTION['cases']}")
    return result


def pytest_sessionfinish(session):
    if problems:
        session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter):
    for problem in problems:
        terminalreporter.line(f"FAILED: {problem}", red=True)
