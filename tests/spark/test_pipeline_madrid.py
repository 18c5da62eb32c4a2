"""Madrid's year 2017 goes through a broker and the pipeline, and DuckDB computes the same days from the files."""

import asyncio
import itertools

import duckdb
import polars as pl
import pytest
from deltalake import DeltaTable

from bench.common.brokers import command_process
from cluster.client import connect
from cluster.config.pipeline import PipelineSettings, TableSettings
from cluster.output.reader import open_log
from cluster.readings.madrid import QUANTITIES, MadridYear
from cluster.spark.pipeline.rounds import Pipeline
from tests.support.outside import MADRID_2017, needs_madrid

HOURS = ", ".join(f"CASE WHEN V{hour:02} = 'V' THEN H{hour:02}::DOUBLE END" for hour in range(1, 25))
DAYS = f"""
    SELECT station::VARCHAR, magnitude, day, count(value), min(value), max(value), avg(value)
    FROM (
        SELECT ESTACION::INT AS station, MAGNITUD::INT AS magnitude, make_date(ANO::INT, MES::INT, DIA::INT) AS day,
            unnest([{HOURS}]) AS value
        FROM read_csv(?, delim = ';', header = true, all_varchar = true)
    )
    WHERE value IS NOT NULL GROUP BY ALL
"""


async def publish(folder):
    readings = iter(MadridYear(MADRID_2017))
    output = {"path": "output", "all": True}
    async with command_process("edge", str(folder), output=output) as (_, url), connect(url) as client:
        while some := list(itertools.islice(readings, 5000)):
            await client.publish_many(some)


@pytest.fixture
def compiling(spark):
    """The shared session with code generation, which pays off for a million rows."""
    settings = {"spark.sql.codegen.wholeStage": "true", "spark.sql.codegen.factoryMode": "FALLBACK"}
    before = {name: spark.conf.get(name) for name in settings}
    for name, value in settings.items():
        spark.conf.set(name, value)
    yield spark
    for name, value in before.items():
        spark.conf.set(name, value)


@pytest.mark.soak
@needs_madrid
def test_the_daily_aggregates_of_2017_equal_those_of_duckdb(compiling, tmp_path):
    asyncio.run(publish(tmp_path))
    table = TableSettings(key="station_id", every=("1d",), timezone="Europe/Madrid", stamps="end")
    settings = PipelineSettings(to=str(tmp_path / "lake"), tables={"air": table})
    pipeline = Pipeline(compiling, open_log(tmp_path / "output"), settings, batch_rows=700_000)
    while (status := pipeline.run_round()[0]).lag_rows:
        assert not status.error
    assert (status.error, status.rescued) == ("", 0)

    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        days = database.execute(DAYS, [str(MADRID_2017 / "*_mo17.csv.gz")]).fetchall()
        files = DeltaTable(tmp_path / "lake" / "air").file_uris()
        counts = database.execute("SELECT count(*), count(no2) FROM read_parquet(?, union_by_name = true)", [files])
        assert counts.fetchone() == (sum(one[3] for one in days), sum(one[3] for one in days if one[1] == 8))
    expected = {(station, QUANTITIES[magnitude][0], day): rest for station, magnitude, day, *rest in days}
    day = pl.col("start").dt.convert_time_zone("Europe/Madrid").dt.date()
    aggregates = pl.read_delta(tmp_path / "lake" / "air_1d").select(
        "key", "quantity", day, "readings", "min", "max", "mean"
    )
    found = {row[:3]: row[3:] for row in aggregates.iter_rows()}
    assert len(aggregates) == len(expected) > 50_000
    for window, (*exact, mean) in expected.items():
        assert found[window] == (*exact, pytest.approx(mean)), window
