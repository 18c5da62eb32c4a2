"""A pytest plugin that runs exactly the tests of `selection.json`, and expects the failures that it lists.

It runs among the earlier release's tests, so it cannot import the current ones.
"""

import json
import pkgutil
from pathlib import Path

import pytest

SELECTION = json.loads(Path("selection.json").read_text())
problems = []
"""How the collected tests differ from the selection. They are reported at the end, so that the tests still run."""


def pytest_sessionstart():
    for old, new in SELECTION["moved"].items():
        module, _, name = old.rpartition(".")
        setattr(pkgutil.resolve_name(module), name, pkgutil.resolve_name(new))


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
            item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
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
