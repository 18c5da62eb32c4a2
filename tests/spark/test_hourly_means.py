"""A logger's file is replayed as the guide says, and every reader finds the same hourly means."""

import asyncio
import io
import json
import re
import subprocess
import sys
import urllib.error
import urllib.request

import pandas as pd
import polars as pl
import pytest
import yaml
from deltalake import DeltaTable
from pyspark.sql import functions as F

from actors.services.web.console.key import read_key
from bench.common.brokers import command_process
from cluster.config import load_config
from cluster.spark import read_table
from tests.support import manual
from tests.support.output.pipeline_oracle import eventually

pytestmark = [pytest.mark.slow, pytest.mark.live]

TIMES = pd.date_range("2026-03-14 22:00", periods=13, freq="20min")  # local time, with readings on every full hour
LOG = "# Logger 7\nDate;Time;station;no2\n;;;µg/m³\n" + "".join(
    f"{at:%d.%m.%Y;%H:%M};Retiro;{number * number},5\n" for number, at in enumerate(TIMES)
)


def by_hour(starts, means):
    return {int(start.timestamp()): round(mean, 9) for start, mean in zip(starts, means, strict=True)}


def resampled(series):
    means = series.resample("1h").mean()
    return by_hour(means.index, means)


def test_the_table_the_chart_spark_and_pandas_agree(spark, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(manual.ROOT))
    (tmp_path / "log.csv").write_text(LOG, encoding="utf-8")
    frame = pd.read_csv(io.StringIO(LOG), sep=";", decimal=",", skiprows=[0, 2])
    times = pd.DatetimeIndex(pd.to_datetime(frame["Date"] + " " + frame["Time"], dayfirst=True))
    expected = resampled(frame["no2"].set_axis(times.tz_localize("Europe/Madrid")))
    assert len(expected) == 5
    steps = manual.marked("how-to/store-and-chart.md", "steps")
    (settings,), snippets = manual.blocks(steps, "yaml"), manual.blocks(steps, "python")

    def chart():
        address = re.search(r"the console: (\S+)", (tmp_path / "stderr").read_text())[1]
        key = read_key(load_config(tmp_path / "config.yaml"))
        body = json.dumps({"device": "Retiro", "names": ["no2"], "period": [min(expected), max(expected)]})
        headers = {"X-Kittiwake-Token": key, "Content-Type": "application/json"}
        try:
            with urllib.request.urlopen(
                urllib.request.Request(f"{address}/device-chart", body.encode(), headers)
            ) as got:
                (line,) = json.load(got)["lines"]
        except urllib.error.HTTPError:  # the device is not listed yet
            return []
        return pd.Series(line["values"], pd.to_datetime(line["times"], unit="s", utc=True))

    def aggregated():
        return DeltaTable.is_deltatable("lake/air_1h") and pl.read_delta("lake/air_1h")["readings"].sum()

    async def story():
        sections = yaml.safe_load(settings) | {"output": {"segment_age_s": 0.5}, "web": {"port": 0}}
        async with command_process("up", str(tmp_path), **sections) as (_, url):
            replay = [sys.executable, "-m", "actors.cli", "replay", "log.csv", "--timezone", "Europe/Madrid"]
            await asyncio.to_thread(subprocess.run, [*replay, "--url", url], check=True)
            await eventually(lambda: aggregated() == len(TIMES))
            await eventually(lambda: len(chart()) == len(TIMES))
            return chart()

    found = {"chart": resampled(asyncio.run(story()))}
    for reader, code in zip(("pandas", "duckdb"), snippets, strict=True):
        exec(code, names := {})
        hourly = names["hourly"] if reader == "pandas" else names["hourly"].df()
        found[f"the table in {reader}"] = by_hour(hourly["start"], hourly["mean"])
    windows = read_table(spark, "lake/air").groupBy(F.window("time", "1 hour")).agg(F.round(F.avg("no2"), 9).alias("m"))
    found["spark"] = dict(windows.select(F.unix_seconds("window.start"), "m").collect())
    assert found == dict.fromkeys(found, expected)
