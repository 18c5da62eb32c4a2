"""Decides which tests may run at the same time. As a pytest plugin, it distributes the suite over two processes."""

from __future__ import annotations

import enum

import pytest
from xdist.scheduler import LoadScopeScheduling

PROCESSES = 2
SHARED_CLUSTERS = {"large", "small"}
"""Fixtures of `tests/live` whose clusters run until the last live test has ended."""


class Load(enum.IntEnum):
    """What a test needs from the machine. Tests start in this order."""

    RAY = enum.auto()
    """Uses every core, and needs timely processes."""
    SPARK = enum.auto()
    """Uses every core."""
    SIMULATED = enum.auto()
    """Uses one core, at any speed."""
    TIMELY = enum.auto()
    """Uses about one core, and may depend on heartbeats and timeouts in real time."""


LOADS = {
    "tests/live": Load.RAY,
    "tests/deployment/test_compose": Load.RAY,
    "tests/spark": Load.SPARK,
    "tests/properties/leaks": Load.TIMELY,
    "tests/properties/test_alarms": Load.TIMELY,
    "tests/properties/test_leaks": Load.TIMELY,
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
    """Return whether two tests may run at the same time."""
    return Load.RAY not in loads and (Load.SPARK not in loads or Load.SIMULATED in loads)


class LoadScheduling(LoadScopeScheduling):
    """Assigns whole files in collection order. A process waits while its next file may not run beside the other's."""

    def _split_scope(self, nodeid):
        load = load_of(nodeid)
        # These tests share clusters or a JVM, so each of their folders counts as one file.
        return "/".join(nodeid.split("/")[:2]) if load <= Load.SPARK else nodeid.partition("::")[0]

    def _assign_work_unit(self, node):
        load = load_of(next(iter(self.workqueue)))
        # Only the two heavy folders can make a process wait, and their own process never waits.
        if all(
            all(work.get(scope, {}).values()) or may_overlap(load, load_of(scope))
            for other, work in self.assigned_work.items()
            for scope in ("tests/live", "tests/spark")
            if other is not node
        ):
            super()._assign_work_unit(node)

    def mark_test_complete(self, node, item_index, duration=0):
        super().mark_test_complete(node, item_index, duration)
        if load_of(self.collection[item_index]) <= Load.SPARK:
            for one in 2 * self.nodes:  # twice, because a process starts a test only when it knows the next one
                self._reschedule(one)


def pytest_xdist_make_scheduler(config, log):
    config.option.loadscopereorder = False
    return LoadScheduling(config, log)


def pytest_xdist_auto_num_workers(config):
    """Run a part of the suite that is named on the command line in this process."""
    return 0 if config.args_source is pytest.Config.ArgsSource.ARGS else PROCESSES


def pytest_collection_modifyitems(items):
    """Files that use SHARED_CLUSTERS follow the other live tests, some of which count processes or use fixed ports."""
    sharing = {item.path for item in items if SHARED_CLUSTERS & set(item.fixturenames)}
    items.sort(key=lambda item: (load_of(item.nodeid), item.path in sharing))
