"""Clusters that are shared by the live tests, because startup takes seconds.

A test may stop `large` or `small`. The next test that needs the cluster starts it again.
"""

import gc
import warnings
from collections.abc import Iterator
from typing import Any

import pytest

from actors.broker.startup.run_files import forget_run_file, running
from bench.common.process import free_ports
from tests.live.ray_nodes import ray_cluster
from tests.support.installed import account, installation, wheel  # noqa: F401 (fixtures)
from tests.support.processes import Up


@pytest.fixture(scope="module", autouse=True)
def _collected() -> Iterator[None]:
    """Garbage-collect Ray's leftovers here, so that their ResourceWarnings do not fail an unrelated test."""
    yield
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        gc.collect()


@pytest.fixture(scope="module")
def raylets() -> Iterator[Any]:
    """A Ray cluster of three nodes, shared by a module. A test that shuts Ray down needs its own `ray_cluster`."""
    with ray_cluster(head_cpus=1, workers=2) as cluster:
        yield cluster


@pytest.fixture(scope="module", autouse=True)
def _unlisted() -> Iterator[None]:
    """Unlist detached clusters. One that another machine has stopped stays listed, and a later command would use it."""
    yield
    for one in running():
        forget_run_file(one.config)


@pytest.fixture(scope="package")
def _large(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Up]:
    """Several slices of every layer, on fixed ports."""
    up = Up(
        tmp_path_factory.mktemp("large"),
        name="large",
        layers={"connection_points": 2, "access_points": 2, "matchers": 3, "exit_points": 2},
        client_port={"port": free_ports(2), "shared": False},  # so that a test can choose its connection point
    )
    try:
        yield up
    finally:
        up.kill_everything()


@pytest.fixture(scope="package")
def _small(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Up]:
    """A shared process on fixed ports, with a standby coordinator and a one-second client heartbeat."""
    up = Up(
        tmp_path_factory.mktemp("small"),
        name="small",
        client_port={"port": free_ports(3) + 2},  # skip the ports of `large`, which may not be running yet
        timing={"client_heartbeat_ms": 1000},
        ray={"spares": 1},
        metrics={"port": 0},
    )
    try:
        yield up
    finally:
        up.kill_everything()


@pytest.fixture
def large(_large: Up) -> Up:
    return _large.start() if _large.ended else _large


@pytest.fixture
def small(_small: Up) -> Up:
    return _small.start() if _small.ended else _small
