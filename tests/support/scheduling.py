"""Decides which tests may run at the same time. As a pytest plugin, it distributes the suite over two processes.

Files that failed in the previous run come first, and then the short tests. After those, one process runs the tests with
Spark and Ray. The other runs the simulations at the lowest priority, so that they get only the CPU time that is left.
"""

import contextlib
import enum
import os
from pathlib import Path

import pytest
from xdist.scheduler import LoadScopeScheduling

from bench.common.machine_lock import lock_machine

PROCESSES = 2
LOWEST_PRIORITY = 19
SHARED_CLUSTERS = {"large", "small"}
"""Fixtures of `tests/live` whose clusters run until the last live test has ended."""


class Load(enum.IntEnum):
    """What a test needs from the machine. Tests start in this order."""

    TIMELY = enum.auto()
    """Uses about one core, and may depend on heartbeats and timeouts in real time."""
    SPARK = enum.auto()
    """Uses every core."""
    RAY = enum.auto()
    """Uses every core, and needs timely processes."""
    SIMULATED = enum.auto()
    """Uses one core, at any speed."""


HEAVY = {Load.SPARK, Load.RAY}
FAILED_BEFORE = "failed before"
"""The scope of the files that failed in the previous run."""


LOADS = {
    "tests/live": Load.RAY,
    "tests/deployment/test_compose": Load.RAY,
    "tests/spark": Load.SPARK,
    "tests/properties/leaks": Load.TIMELY,
    "tests/properties/test_alarms": Load.TIMELY,
    "tests/properties/test_leaks": Load.TIMELY,
    "tests/properties/test_mqtt_clients": Load.TIMELY,
    "tests/properties/test_output_killed": Load.TIMELY,
    "tests/properties/test_ways_in": Load.TIMELY,
    "tests/properties": Load.SIMULATED,
    "tests/autoscale": Load.SIMULATED,
    "tests/sim": Load.SIMULATED,
}
"""By the prefix of a path. The first match counts, and all other tests are TIMELY."""


def load_of(path: str) -> Load:
    return next((load for prefix, load in LOADS.items() if path.startswith(prefix)), Load.TIMELY)


def may_overlap(*loads: Load) -> bool:
    """Return whether two tests may run at the same time, if simulations have the lowest priority."""
    return Load.SIMULATED in loads or HEAVY.isdisjoint(loads)


def take_lowest_priority() -> None:
    os.nice(LOWEST_PRIORITY)
    # Linux may share the CPU equally between sessions first, and some tests start Ray in another session.
    with contextlib.suppress(OSError):
        os.setsid()
    with contextlib.suppress(OSError):
        if os.getsid(0) == os.getpid():
            Path("/proc/self/autogroup").write_text(str(LOWEST_PRIORITY))


def _failed_files(config, names):
    """Return the files in which one of these tests failed when it last ran."""
    failed = config.cache.get("cache/lastfailed", {}) if hasattr(config, "cache") else {}
    return {name.partition("::")[0] for name in names if name in failed}


class LoadScheduling(LoadScopeScheduling):
    """Assigns whole files in collection order, and all those with Ray or Spark to the first process.

    These share clusters and a JVM, and the second process may already have the lowest priority. A process starts a
    test only when it knows the next one. So that this cannot block both, only the first waits with a test pending.
    """

    def schedule(self):
        self._failed = _failed_files(self.config, next(iter(self.registered_collections.values())))
        super().schedule()
        self._reschedule_all()

    def _split_scope(self, nodeid):
        file = nodeid.partition("::")[0]
        return FAILED_BEFORE if file in self._failed else file

    def _assign_work_unit(self, node):
        first = min(self.nodes, key=lambda one: one.gateway.id)
        light = (one for one in self.workqueue if one != FAILED_BEFORE and load_of(one) not in HEAVY)
        scope = next(iter(self.workqueue)) if node is first else next(light, None)
        if scope is None:
            node.shutdown()
        elif self._may_start(scope, node):
            self.workqueue.move_to_end(scope, last=False)
            super()._assign_work_unit(node)

    def _may_start(self, scope, node):
        if scope != FAILED_BEFORE and FAILED_BEFORE in self.workqueue:
            return False
        others = [tests for other, work in self.assigned_work.items() if other is not node for tests in work.values()]
        beside = {load_of(name) for tests in others for name, is_done in tests.items() if not is_done}
        return all(may_overlap(own, other) for own in set(map(load_of, self.workqueue[scope])) for other in beside)

    def mark_test_complete(self, node, item_index, duration=0):
        super().mark_test_complete(node, item_index, duration)
        work, scope = self.assigned_work[node], self._split_scope(self.collection[item_index])
        if all(work[scope].values()):
            del work[scope]  # xdist would count these tests again after every later one
            self._reschedule_all()

    def _reschedule_all(self):
        for one in 2 * self.nodes:  # twice, because a process starts a test only when it knows the next one
            self._reschedule(one)


def pytest_xdist_make_scheduler(config, log):
    config.option.loadscopereorder = False
    return LoadScheduling(config, log)


def pytest_xdist_auto_num_workers(config):
    """Run a part of the suite that is named on the command line in this process."""
    return 0 if config.args_source is pytest.Config.ArgsSource.ARGS else PROCESSES


def _is_second_process(config):
    return getattr(config, "workerinput", {}).get("workerid", "gw0") != "gw0"


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Collect backwards in the second process. In a new clone, each process then compiles only half of the modules."""
    report = yield
    if isinstance(collector, pytest.Directory) and _is_second_process(collector.config):
        report.result.reverse()
    return report


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    """Files that use SHARED_CLUSTERS follow the other live tests, some of which count processes or use fixed ports."""
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path)
    result = yield
    failed = _failed_files(config, [item.nodeid for item in items])
    sharing = {item.path for item in items if SHARED_CLUSTERS & set(item.fixturenames)}

    def rank(item):
        file = item.nodeid.partition("::")[0]
        return file not in failed, load_of(file), not file.startswith("tests/unit/"), item.path in sharing

    items.sort(key=rank)
    return result


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    # The priority cannot be raised again, but the second process gets only simulations from here on.
    if _is_second_process(item.config) and load_of(item.nodeid) == Load.SIMULATED and os.nice(0) < LOWEST_PRIORITY:
        take_lowest_priority()


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session):
    if session.config.pluginmanager.has_plugin("dsession"):
        lock_machine()  # before xdist starts its processes


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session):
    if not session.config.option.collectonly:
        lock_machine(shared=all(load_of(item.nodeid) not in HEAVY for item in session.items))
