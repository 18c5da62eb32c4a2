"""Measure what the pipeline's work on a fleet of meters costs in CPU time, beside a baseline and DuckDB.

    uv run python -m bench.spark.billing --rows 1300000 --baseline ../released

Each checkout loads the same log of 20,000 meters into a table with hourly and daily aggregates. It then gets small
rounds in order, and the backlogs of single meters, which send a day's readings again. Finally, 100 devices are erased,
or one by the baseline. This checkout also imports the same rows from Parquet and CSV into new tables.
"""

import argparse
import json
import statistics
import tempfile
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq

from bench.common.brokers import THIS_CHECKOUT, is_checkout
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.spark import meters
from bench.spark.lakes import Lake

PARTS = ("load", "erase", "import")
SMALL_ROWS = 110
"""Five seconds of the fleet's readings."""
DAY_STEPS = timedelta(days=1) // timedelta(seconds=meters.STEP_S)
ROUNDS = 5


def loading(lake: Lake, rows: int, fleet: int) -> dict[str, float]:
    """Measure the load in a warm JVM's first large round, and the medians of small rounds."""
    small, backlogs = [], []
    with lake.running():
        meters.append_in_order(lake.log, SMALL_ROWS, meters=fleet)
        lake.catch_up()
        meters.append_in_order(lake.log, rows - SMALL_ROWS, first=SMALL_ROWS, meters=fleet)
        load = lake.catch_up()
        steps = range(max(rows // fleet - DAY_STEPS, 0), rows // fleet)
        for number in range(ROUNDS):
            meters.append_in_order(lake.log, SMALL_ROWS, first=rows + number * SMALL_ROWS, meters=fleet)
            small.append(lake.catch_up().cpu_s)
            meters.append(lake.log, meters.readings([fleet * number // ROUNDS], steps))
            backlogs.append(lake.catch_up().cpu_s)
    found = {"load_cpu_s": load.cpu_s, "load_python_s": load.python_s, "rows_per_cpu_s": rows / load.cpu_s}
    return found | {"small_round_cpu_s": statistics.median(small), "backlog_cpu_s": statistics.median(backlogs)}


def erasing(lake: Lake, fleet: int, devices: int) -> dict[str, float]:
    names = [f"m{one}" for one in range(0, fleet, fleet // devices)]
    used_s = lake.command("erase", *names)
    for suffix, column in (("", meters.KEY), ("_1h", "key"), ("_1d", "key")):
        assert lake.query(suffix, f"SELECT count(DISTINCT {column}) FROM t") == [(fleet - len(names),)]
    return {"erased_devices": len(names), "erase_cpu_s": used_s}


def importing(folder: Path, rows: int, fleet: int) -> dict[str, float]:
    """Measure the CPU time of an import from Parquet and from CSV, in a pipeline that has already started Spark."""
    steps, numbers = np.divmod(np.arange(SMALL_ROWS, rows), fleet)
    readings = meters.readings(numbers, steps)
    times = readings["time"].cast(pa.timestamp("s", "UTC"))
    readings, found = readings.drop_columns("time").append_column("time", times), {}
    for kind, write in (("parquet", pq.write_table), ("csv", pyarrow.csv.write_csv)):
        lake = Lake(folder / kind)
        write(readings, path := folder / f"readings.{kind}")
        with lake.running():
            meters.append_in_order(lake.log, SMALL_ROWS, meters=fleet)
            lake.catch_up()
            found[f"import_{kind}_cpu_s"] = lake.catch_up(f"import {path}").cpu_s
        assert lake.query("_1d", "SELECT sum(readings) FROM t") == [(rows * len(meters.QUANTITIES),)]
    return found


def in_duckdb(log: Path, folder: Path, rows: int) -> dict[str, float]:
    """Measure a typed copy and both aggregates, without repeats, time zones and counters."""
    maps = {"kwh": "numbers", "volts": "numbers", "wh": "integers", "status": "integers"}
    columns = ", ".join(f"{one}['{name}']::DOUBLE AS {name}" for name, one in maps.items())
    typed = f"SELECT strings['meter'] AS key, make_timestamp(integers['time']::BIGINT * 1000000) AS time, {columns}"
    begun_s = time.process_time()
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        database.read_parquet(str(log / "date=*" / "*.parquet")).create_view("log")
        database.sql(f"{typed} FROM log").write_parquet(str(folder / "rows.parquet"), compression="zstd")
        database.read_parquet(str(folder / "rows.parquet")).create_view("typed")
        for period in ("hour", "day"):
            database.sql(
                f"""SELECT key, quantity, date_trunc('{period}', time) AS start, count(*), avg(value), min(value),
                    max(value), sum(value), arg_min(value, time), arg_max(value, time)
                FROM typed UNPIVOT (value FOR quantity IN ({", ".join(maps)})) GROUP BY ALL"""
            ).write_parquet(str(folder / f"{period}.parquet"), compression="zstd")
    used_s = time.process_time() - begun_s
    return {"load_cpu_s": used_s, "rows_per_cpu_s": rows / used_s}


def measure(work: Path, options: argparse.Namespace) -> dict[str, Any]:
    rows, fleet = options.rows, options.meters
    sides = {"ours": THIS_CHECKOUT} | ({"baseline": options.baseline} if options.baseline else {})
    found: dict[str, dict[str, float]] = {name: {} for name in sides}
    for name, checkout in sides.items() if {"load", "erase"} & set(options.parts) else ():
        found[name] |= loading(lake := Lake(work / name, checkout), rows, fleet)
        if name == "ours":
            found["duckdb"] = in_duckdb(lake.log, work, rows)
        if "erase" in options.parts:
            found[name] |= erasing(lake, fleet, 100 if name == "ours" else 1)
    if "import" in options.parts:
        found["ours"] |= importing(work, rows, fleet)
    return {side: {name: round(one, 2) for name, one in own.items()} for side, own in found.items()}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.spark.billing", description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=PARTS, help="`erase` includes `load` (default: all)")
    add("--rows", type=int, default=1_300_000, help="readings in the log (default: %(default)s)")
    add("--meters", type=int, default=meters.METERS, help="at least 200 (default: %(default)s)")
    add("--baseline", type=Path, metavar="DIR", help="another checkout to measure in the same run")
    options = parser.parse_args(arguments)
    if options.baseline and not is_checkout(options.baseline):
        parser.error(f"--baseline: {options.baseline} is not a checkout of Kittiwake")
    with tempfile.TemporaryDirectory() as work:
        print(json.dumps(measure(Path(work), options) | {"environment": environment()}, indent=2))


if __name__ == "__main__":
    run_alone(main)
