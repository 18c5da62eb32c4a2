"""Compare publishing a pandas, Polars or Arrow table with publishing its rows as dicts.

    uv run python -m bench.tables [--rows 200000] [--repeats 3]

One client publishes to `kittiwake edge` in another process, and waits for all acknowledgements. The time includes the
conversion. A subscription checks every thousandth row. Each table is measured with and without its column of times,
which is the most expensive one in a dict.
"""

import argparse
import asyncio
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa

from bench.common.brokers import command_process
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from cluster import Client, connect

CHECK_EVERY = 1000
LIBRARIES: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "pandas": (pd.DataFrame, lambda table: table.to_dict("records")),
    "polars": (pl.from_pandas, pl.DataFrame.to_dicts),
    "arrow": (pa.table, pa.Table.to_pylist),
}
"""How each library's table is made from a pandas DataFrame, and how it gives its rows."""


def readings(rows: int) -> Any:
    rng = np.random.default_rng(1)
    return pd.DataFrame(
        {
            "time": pd.date_range("2025-06-01", periods=rows, freq="s", tz="UTC"),
            "station": [f"station-{row % 24}" for row in range(rows)],
            "n": np.arange(rows),
            **{name: rng.uniform(0, 90, rows) for name in ("no2", "lat", "lon")},
            "checked": np.arange(rows) % CHECK_EVERY == 0,
        }
    )


async def compare(client: Client, table: Any, to_dicts: Callable[[Any], Any], repeats: int) -> dict[str, Any]:
    ways: dict[str, Callable[[Any], Any]] = {"dicts": to_dicts, "table": lambda rows: rows}
    rates: dict[str, list[int]] = {way: [] for way in ways}
    cpu_us: dict[str, list[float]] = {way: [] for way in ways}
    async with client.subscribe("checked == true") as stream:
        for rows in [table[:10_000], *[table] * repeats]:  # the first round warms up
            received = {}
            for way, convert in ways.items():
                began_s, began_cpu_s = time.perf_counter(), time.process_time()
                count = await client.publish_many(convert(rows))
                rates[way].append(round(count / (time.perf_counter() - began_s)))
                cpu_us[way].append((time.process_time() - began_cpu_s) / count * 1e6)
                async with asyncio.timeout(60):
                    received[way] = [(await anext(stream)).payload for _ in range(0, len(rows), CHECK_EVERY)]
            assert received["table"] == received["dicts"], "the table and its rows were delivered differently"
    medians = {way: statistics.median(rates[way][1:]) for way in ways}
    return {
        **{f"{way}_per_s": f"{medians[way]} ({min(rates[way][1:])} to {max(rates[way][1:])})" for way in ways},
        **{f"{way}_client_us": round(statistics.median(cpu_us[way][1:]), 2) for way in ways},
        "ratio": round(medians["table"] / medians["dicts"], 1),
    }


async def measure(rows: int, repeats: int, directory: str) -> dict[str, Any]:
    timed = readings(rows)
    async with command_process("edge", directory) as (_, url), connect(url) as client:
        return {
            f"{library} {kind}": await compare(client, make(frame), to_dicts, repeats)
            for kind, frame in (("with times", timed), ("without times", timed.drop(columns="time")))
            for library, (make, to_dicts) in LIBRARIES.items()
        }


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.tables", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rows", type=int, default=200_000)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if min(options.rows, options.repeats) < 1:
        parser.error("every number must be positive")
    with tempfile.TemporaryDirectory(prefix="kittiwake-tables-") as directory:
        results = asyncio.run(measure(options.rows, options.repeats, directory))
    show({"rows": options.rows, **results, **environment()}, as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(run_alone(main))
