"""Measure `kittiwake analyse series` beside the same query in plain Spark.

    uv run python -m bench.spark.series --rows 1300000 13000000

Each side is a process of its own, and its CPU time includes its start and its JVM. The plain query knows the meters'
attributes and their types, and assumes that no reading is repeated. Both must give the same hourly and daily tables.
"""

import argparse
import json
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

import duckdb

from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.process import command_cpu_s
from bench.spark import meters

ROOT = Path(__file__).parents[2]
TIMEZONE = "Europe/Madrid"
TABLES = {"series_hours": "start", "series_days": "day"}
"""The tables of both sides, with the column that names their window."""


def commands(log: Path, work: Path) -> dict[str, list[object]]:
    conventions = ["--station", meters.KEY, "--timezone", TIMEZONE, "--stamps", "end", "--interval", meters.STEP_S]
    return {
        "ours": ["actors.cli", "analyse", "series", "--input", log, "--to", work / "ours", *conventions],
        "plain": ["bench.spark.plain_series", log, work / "plain", TIMEZONE],
    }


def cpu_s_of(words: list[object]) -> float:
    return command_cpu_s([sys.executable, "-m", *map(str, words)], cwd=ROOT)


def equal_windows(work: Path) -> int:
    """Return the number of rows that each side has written. Raises RuntimeError if they differ."""
    is_close = " AND ".join(f"abs(a.{one} - b.{one}) < 1e-6" for one in ("mean", "max", "p95", "readings", "coverage"))
    total = 0
    with duckdb.connect(config={"autoinstall_known_extensions": False, "temp_directory": str(work)}) as database:
        for table, window in TABLES.items():
            joined = f'read_parquet(?) a FULL JOIN read_parquet(?) b USING (station, quantity, "{window}")'
            files = [str(work / side / table / "*" / "*.parquet") for side in ("ours", "plain")]
            [(rows, equal)] = database.execute(f"SELECT count(*), count_if({is_close}) FROM {joined}", files).fetchall()
            if rows != equal:
                raise RuntimeError(f"{table}: {rows - equal:,} of {rows:,} rows differ from those of plain Spark")
            total += rows
    return total


def measure(work: Path, rows: int, repeats: int) -> dict[str, Any]:
    meters.append_in_order(work / "log", rows)
    sides = commands(work / "log", work)
    runs = [{side: round(cpu_s_of(words), 1) for side, words in sides.items()} for _ in range(repeats)]
    found = {side: [run[side] for run in runs] for side in sides}
    ratio = round(statistics.median(found["ours"]) / statistics.median(found["plain"]), 2)
    return {"rows": rows, "windows": equal_windows(work), "cpu_s": found, "ratio": ratio}


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.spark.series", description=__doc__.splitlines()[0])
    parser.add_argument("--rows", type=int, nargs="+", default=[1_300_000], help="sizes of the log (default: 1300000)")
    parser.add_argument("--repeats", type=int, default=3, help="runs of each side (default: %(default)s)")
    options, sizes = parser.parse_args(arguments), []
    for rows in options.rows:
        with tempfile.TemporaryDirectory() as work:
            sizes.append(measure(Path(work), rows, options.repeats))
    print(json.dumps({"sizes": sizes, "environment": environment()}, indent=2))


if __name__ == "__main__":
    run_alone(main)
