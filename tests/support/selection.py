"""A pytest plugin that selects tests by tier, and lists every test that did not run.

    pytest             the unmarked tests; of those with Ray or Spark, only the ones marked `quick`
    pytest --full      also those marked `full`; --slow and --soak each add a further tier
    pytest -m slow     one tier alone

A file or folder on the command line implies `--full`, and a test named as `FILE::TEST` runs up to `slow`. A single case
named as `FILE::TEST[CASE]` always runs.
"""

import re
from collections import Counter, defaultdict

import pytest

TIERS = ("default", "full", "slow", "soak")
HEAVY_FOLDERS = {"tests/live": "live", "tests/spark": "spark"}
"""The folders whose tests are in the full tier unless they are marked quick, each with the marker that they get."""
DESELECTED = pytest.StashKey[Counter]()
"""Number of deselected tests, by reason."""
TIER = pytest.StashKey[str]()
"""A test's tier."""
FILTERED = "excluded by -m, -k or --deselect"
ALLOWED_SKIPS = (
    "eclipse-paho/paho.mqtt.testing",
    "eclipse-mosquitto/mosquitto",
    "Madrid's files",
    "GRAFANA_SCHEMAS",
    "KITTIWAKE_KUBERAY_CRD",
    "install hadolint",
    "clone the whole history",
)
"""Parts of the only reasons that `--strict-skips` accepts: files and tools that `.ci/setup` does not install."""


def full(*values):
    """Return one case for `parametrize` that is marked full."""
    return pytest.param(*values, marks=pytest.mark.full)


def slow(*values):
    """Return one case for `parametrize` that is marked slow."""
    return pytest.param(*values, marks=pytest.mark.slow)


def soak(*values):
    """Return one case for `parametrize` that is marked soak."""
    return pytest.param(*values, marks=pytest.mark.soak)


def seeds(default, total):
    """Return the seeds below `total` for `parametrize`: `default` unmarked ones, five slow ones, and then soak."""
    further = range(default, total)
    return [*range(default), *map(slow, further[:5]), *map(soak, further[5:])]


def pytest_addoption(parser):
    for tier in TIERS[1:]:
        parser.addoption(f"--{tier}", action="store_true", help=f"run all tiers up to the tests marked {tier}")
    parser.addoption("--strict-skips", action="store_true", help="fail a test that is skipped for an unlisted reason")


def pytest_configure(config):
    for tier in TIERS[1:]:
        config.addinivalue_line("markers", f"{tier}(after=0): needs --{tier}, except for the first `after` cases")
    config.addinivalue_line("markers", "quick: runs by default, although it is in tests/live or tests/spark")
    config.stash[DESELECTED] = Counter()


def _tiers_of(items):
    """Return the index of each test's tier, which is the highest of its marks."""
    tiers, cases = {}, Counter()
    for item in items:
        function = item.nodeid.partition("[")[0]
        cases[function] += 1
        marks = [mark for mark in item.iter_markers() if mark.name in TIERS]
        applying = [mark.name for mark in marks if cases[function] > mark.kwargs.get("after", 0)]
        tiers[item] = max(map(TIERS.index, applying), default=0)
    return tiers


def _wanted_tiers(config):
    expression = config.option.markexpr
    if named := {index for index, tier in enumerate(TIERS) if re.search(rf"(?<!not )\b{tier}\b", expression)}:
        return named
    implied = int(config.args_source is pytest.Config.ArgsSource.ARGS)
    return range(max((TIERS.index(tier) for tier in TIERS[1:] if config.getoption(tier)), default=implied) + 1)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    for item in items:
        if marker := HEAVY_FOLDERS.get(item.nodeid.partition("/test_")[0]):
            item.add_marker(marker)
            if not item.get_closest_marker("quick"):
                item.add_marker("full")
    tiers, wanted = _tiers_of(items), _wanted_tiers(config)
    result = yield  # applies -m, -k and --deselect
    counts = config.stash[DESELECTED]
    counts[FILTERED] = len(tiers) - len(items)
    named = {argument.rpartition("::")[2] for argument in config.args if "::" in argument}
    selected, deselected = [], []
    for item in items:
        tier = item.stash[TIER] = TIERS[tiers[item]]
        if tiers[item] in wanted or item.name in named or (item.originalname in named and tier != "soak"):
            selected.append(item)
        else:
            deselected.append(item)
            counts[f"need `pytest --{tier}`" if tiers[item] > max(wanted) else FILTERED] += 1
    items[:] = selected
    config.hook.pytest_deselected(items=deselected)
    if hasattr(config, "workeroutput"):
        config.workeroutput["deselected"] = dict(counts)
    return result


def _reason_of(report):
    return report.longrepr[2].removeprefix("Skipped: ")


def _fail_unlisted_skip(report, config):
    if config.option.strict_skips and report.skipped and not hasattr(report, "wasxfail"):
        reason = _reason_of(report)
        if not any(allowed in reason for allowed in ALLOWED_SKIPS):
            report.outcome, report.longrepr = "failed", f"skipped for a reason that is not in ALLOWED_SKIPS: {reason}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return _fail_unlisted_skip((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector):
    return _fail_unlisted_skip((yield), collector.config)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node):
    """Take the counts from an xdist worker: the controller collects nothing, and every worker collects all tests."""
    node.config.stash[DESELECTED] |= Counter(getattr(node, "workeroutput", {}).get("deselected"))


def pytest_terminal_summary(terminalreporter, config):
    skipped = defaultdict(list)
    for report in terminalreporter.stats.get("skipped", ()):
        skipped[_reason_of(report)].append(report.nodeid.partition("::")[0])
    lines = [f"{len(files)} skipped in {', '.join(sorted(set(files)))}: {why}" for why, files in skipped.items()]
    lines += [f"{count} deselected: {why}" for why, count in config.stash[DESELECTED].items() if count]
    if lines:
        terminalreporter.section("not run")
        for line in lines:
            terminalreporter.line(line)
