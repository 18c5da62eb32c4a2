"""A large table on a standalone cluster whose executors have Kittiwake. `REBUILT_ROWS` chooses another size."""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

import pytest

from bench.common.process import process_tree, tree_cpu_s
from bench.spark import meters
from bench.spark.lakes import Lake
from tests.spark.clusters import Installation

ROWS = int(os.environ.get("REBUILT_ROWS", "1300000"))
IDLE_S = 300
HOURS = "SELECT count(*), sum(readings), sum(hash(key, quantity, start, min, max, round(increase, 6))) FROM t"


def processes(name):
    found = []
    for pid in process_tree(os.getpid()):
        with suppress(OSError):
            found += [pid] if name.encode() in Path(f"/proc/{pid}/cmdline").read_bytes() else []
    return found


def wait_until(is_true):
    deadline = time.monotonic() + IDLE_S
    while not is_true():
        assert time.monotonic() < deadline
        time.sleep(0.5)


@pytest.mark.soak
def test_a_rebuild_runs_on_the_executors_survives_a_killed_worker_and_then_frees_the_cores(tmp_path):
    with Installation(tmp_path / "spark").standalone() as master:
        lake, workers = Lake(tmp_path, spark=master), processes("deploy.worker.Worker")
        with lake.running():
            meters.append_in_order(lake.log, ROWS)
            lake.catch_up()
            hours = lake.query("_1h", HOURS)
            assert hours[0][1] == ROWS * len(meters.QUANTITIES)

            before_s = sum(map(tree_cpu_s, workers))
            driver_s = lake.catch_up("rebuild").cpu_s
            workers_s = sum(map(tree_cpu_s, workers)) - before_s
            print(f"CPU time of the rebuild: driver {driver_s:.0f} s, workers {workers_s:.0f} s")
            assert processes("pyspark.daemon"), "the executors have run no Python"

            lake.begin("rebuild")
            busy_s = tree_cpu_s(workers[0])
            wait_until(lambda: tree_cpu_s(workers[0]) > busy_s + 2)
            os.killpg(workers[0], signal.SIGKILL)
            lake.wait()
            assert lake.query("", "SELECT count(*), count(DISTINCT _offset) FROM t") == [(ROWS, ROWS)]
            assert lake.query("_1h", HOURS) == hours
            wait_until(lambda: not processes("CoarseGrainedExecutorBackend"))
