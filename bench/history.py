"""Measure how fast the web history index is built, and compare a chart query with a scan of the matched output.

    uv run python -m bench.history --readings 20000 --json

The output contains generated readings of 24 stations, by default as many as Madrid records in a year. The baseline
reads one station's last seven days from the output files with PyArrow, and both results must be equal. Event loop lag
is measured while the index is being built.
"""

import argparse
import asyncio
import contextlib
import statistics
import tempfile
import time
from itertools import islice

import pyarrow.compute as pc

from actors.services.web.history import History
from actors.services.web.portal.quantities import Quantities
from actors.services.web.users import KnownUsers, Visitor
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from cluster.config import Config, config_from
from cluster.output.disk import LocalDisk
from cluster.output.manifest import Claim
from cluster.output.reader import open_log
from cluster.output.rows import Row, table_of
from cluster.output.slot_log import SlotLog
from cluster.readings import CityGenerator
from cluster.readings.limits import Limits, load_limits

STATION, QUANTITY = "Airport", "no2"
ACCEPTED_US = 4_000_000_000_000_000
"""The fake broker timestamp given to all generated readings.

It is far in the future, so that no reading's own time is ahead of it.
"""


def write_output(config: Config, count: int, seed: int) -> None:
    """Write `count` readings as matched output, in segments of 100,000."""
    log = SlotLog(LocalDisk(config.directory / "output"), 0, Claim())
    readings = enumerate(CityGenerator(count, seed=seed))
    rows = (Row(n, 1, "city", 1, n + 1, None, ACCEPTED_US, ACCEPTED_US, one, [], []) for n, one in readings)
    while table := table_of(0, islice(rows, 100_000)):
        log.seal(table, log.manifest.next + len(table))


def scanned_week(config: Config) -> list[float]:
    """Return the station's values of its last seven days, from the output's files."""
    log = open_log(config.directory / "output")
    found: dict[int, float] = {}
    for table in log.rows(0, *log.slots()[0], ["strings", "numbers", "integers"]):
        own = table.filter(pc.equal(pc.map_lookup(table["strings"], "station", "first"), STATION))
        times = pc.map_lookup(own["integers"], "time", "first").to_pylist()
        values = pc.map_lookup(own["numbers"], QUANTITY, "first").to_pylist()
        found |= {int(time_s): value for time_s, value in zip(times, values, strict=True) if value is not None}
    after_s = max(found) - 7 * 86_400
    return [value for time_s, value in sorted(found.items()) if time_s > after_s]


async def measure(config: Config, history: History, repeats: int) -> dict[str, float]:
    expected = scanned_week(config)
    began, began_processor = time.perf_counter(), time.process_time()
    filling, waits = asyncio.create_task(history.catch_up()), []
    while not filling.done():
        due = time.perf_counter() + 0.01
        await asyncio.sleep(0.01)
        waits.append(time.perf_counter() - due)
    await filling
    results = {
        "fill_s": time.perf_counter() - began,
        "fill_processor_s": time.process_time() - began_processor,
        "loop_wait_ms_p99": sorted(waits)[len(waits) * 99 // 100] * 1000,
        "index_mb": sum(file.stat().st_size for file in config.directory.glob("history/*")) / 1e6,
    }
    for name, days in (("year", 365), ("week", 7)):
        times = []
        for _ in range(repeats):
            began = time.perf_counter()
            chart = await history.chart(STATION, QUANTITY, days)
            times.append(time.perf_counter() - began)
        results[f"{name}_ms"] = statistics.median(times) * 1000
    assert [point.value for point in chart.points] == expected, "the index and the scan differ"
    began = time.perf_counter()
    scanned_week(config)
    results["scan_ms"] = (time.perf_counter() - began) * 1000
    return results | {"times_as_fast": results["scan_ms"] / results["week_ms"], "week_points": len(expected)}


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--readings", type=int, default=1_300_000)
    parser.add_argument("--repeats", type=int, default=21)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as folder:
        config = config_from({"data_directory": folder, "output": {"path": "output"}})
        write_output(config, options.readings, options.seed)
        quantities = Quantities(limit.quantity for limit in load_limits().limits)
        visitor = Visitor(KnownUsers(config), config.web.user)
        with contextlib.closing(History(config, quantities, visitor, Limits())) as history:
            results = asyncio.run(measure(config, history, options.repeats))
    show({**{name: round(value, 2) for name, value in results.items()}, **environment()}, as_json=options.json)
    return 0


if __name__ == "__main__":
    raise SystemExit(run_alone(main))
