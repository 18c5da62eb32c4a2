"""A pytest plugin that leaves out tests marked `slow` by default, and lists every test that did not run.

    pytest             the default tests
    pytest -m slow     only the slow tests
    pytest --slow      both

A slow test that is named on the command line (`FILE::TEST`) also runs. When you mark a test slow, keep a smaller case
of the same behaviour in the default run.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict

import pytest

DESELECTED = pytest.StashKey[Counter]()
"""Number of deselected tests, by reason."""
SLOW = "marked slow; run them with `pytest -m slow`, or all tests with `pytest --slow`"
FILTERED = "excluded by -m, -k or --deselect"


def slow(*values):
    """Return one case for `parametrize` that is marked slow."""
    return pytest.param(*values, marks=pytest.mark.slow)


def seeds(default, total):
    """Return the seeds below `total` for `parametrize`; all but the first `default` seeds are marked slow."""
    return [*range(default), *map(slow, range(default, total))]


def pytest_addoption(parser):
    parser.addoption("--slow", action="store_true", help="also run the tests that are marked slow")


def pytest_configure(config):
    config.addinivalue_line("markers", "slow: a soak run; left out unless --slow or -m slow is given")
    config.addinivalue_line("markers", "full: part of the full suite")
    config.stash[DESELECTED] = Counter()


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    collected = len(items)
    result = yield  # applies -m, -k and --deselect
    config.stash[DESELECTED][FILTERED] = collected - len(items)
    if not (config.option.slow or re.search(r"\bslow\b", config.option.markexpr)):
        named = {argument.rpartition("::")[2] for argument in config.args if "::" in argument}
        selected, deselected = [], []
        for item in items:
            runs = not item.get_closest_marker("slow") or named & {item.name, item.name.partition("[")[0]}
            (selected if runs else deselected).append(item)
        items[:] = selected
        config.hook.pytest_deselected(items=deselected)
        config.stash[DESELECTED][SLOW] = len(deselected)
    if hasattr(config, "workeroutput"):
        config.workeroutput["deselected"] = dict(config.stash[DESELECTED])
    return result


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node):
    """Take the counts from an xdist worker: the controller collects nothing, and every worker collects all tests."""
    node.config.stash[DESELECTED] |= Counter(getattr(node, "workeroutput", {}).get("deselected"))


def pytest_terminal_summary(terminalreporter, config):
    skipped = defaultdict(list)
    for report in terminalreporter.stats.get("skipped", ()):
        skipped[report.longrepr[2].removeprefix("Skipped: ")].append(report.nodeid.partition("::")[0])
    lines = [f"{len(files)} skipped in {', '.join(sorted(set(files)))}: {why}" for why, files in skipped.items()]
    lines += [f"{count} deselected: {why}" for why, count in config.stash[DESELECTED].items() if count]
    if lines:
        terminalreporter.section("not run")
        for line in lines:
            terminalreporter.line(line)
