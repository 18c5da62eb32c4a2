"""An import gives the rows that loading gives, once, and reaches no subscriber."""

import asyncio
import contextlib
import json
import shlex
import time
from datetime import datetime
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from actors.cli import main
from actors.services.pipeline.places import settings_of
from actors.services.pipeline.publishing import AggregatePublisher
from cluster.config.pipeline import TableSettings
from cluster.output.disk import LocalDisk
from cluster.output.reader import open_log
from cluster.readings import ReadingsError
from cluster.readings.formats import list_inputs
from cluster.spark.pipeline import ledger, parts
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.staging import ImportOptions, request_import
from tests.spark.support import Lake, logged
from tests.support import manual
from tests.support.brokers.edge import edge_broker
from tests.support.output.erasing import erase
from tests.support.output.pipeline_oracle import rows_of
from tests.support.output.s3 import no_ambient_credentials  # noqa: F401

AIR = TableSettings(every=("1d",))
HEADER = "station,time,x\n"


@pytest.fixture
def lake(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    lake.publish({"station": "live", "x": 1})
    return lake


def request(lake, *texts, table="air", suffix="csv", **options):
    paths = [lake.log.with_name(f"{number}.{suffix}") for number in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_text(text)
    files = list_inputs(paths).files
    request_import(open_log(lake.log), lake.settings, table, files, ImportOptions(**options), lambda _: None)


def sums(to, name="air_1d"):
    return sorted((row["key"], row["sum"]) for row in rows_of(to, name))


def waiting(lake):
    return list(Path(lake.to, "air", ledger.FOLDER).glob("*.parquet"))


def test_the_guide_works_before_the_cluster_has_ever_run(spark, tmp_path, monkeypatch):
    guide = manual.marked("how-to/import-old-data.md", "import")
    (config,), (export,), (line,), (said,) = (manual.blocks(guide, one) for one in ("yaml", "csv", "sh", "text"))
    monkeypatch.chdir(tmp_path)
    Path("cluster.yaml").write_text(f"data_directory: .\n{config}")
    Path("exports").mkdir()
    Path("exports/2025-02.csv").write_text(export)

    def run(*more):
        result = CliRunner().invoke(main, [*shlex.split(line)[1:], *more], catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return result.output

    assert set(said.splitlines()) <= set(run().splitlines())
    assert sums("lake", "meters_1d") == [("m7", 9901.5), ("m8", 55)]
    correction = {"meter": ["m7", "m7"], "time": [datetime(2025, 2, 13, 0, 30)] * 2, "wh": [97, 98]}
    pq.write_table(pa.table(correction), "correction.parquet")
    assert "2025-02.csv: skipped" in run("correction.parquet")
    assert "imported 0 rows" in run()
    assert sums("lake", "meters_1d") == [("m7", 199.5), ("m8", 55)]
    assert "imported 3 rows" in run("--force")
    assert sums("lake", "meters_1d") == [("m7", 9901.5), ("m8", 55)]


@pytest.mark.slow
def test_imported_rows_equal_loaded_ones(lake):
    readings = [
        {"station": 28, "at": "2016-01-01T10:00:00.25Z", "x": 2, "note": "ok", "door": True},
        {"station": "b", "at": "1968-05-01T00:00:00Z", "x": "n/a", "n": "12", "huge": 2**63},
        {"station": "c", "at": 1_400_000_000, "x": 200.5, "gone": None},
        {"station": "live", "at": 1_400_000_000, "x": 3},
    ]
    table = TableSettings(time="at", filter='station is number or station != "live"', expect={"low": "x < 100"})
    table = replace(table, columns={"n": "long"}, derive={"twice": "2 * x"})
    lake.start(air=table)
    request(lake, "\n".join(map(json.dumps, readings)), suffix="jsonl")
    lake.run()
    lake.publish(*readings)
    lake.start(loaded=table).run_round()

    def content(name):
        origin = ("_publisher", "_accepted", "_slot", "_offset", "_batch", "attributes")
        return [{column: one for column, one in row.items() if column not in origin} for row in lake.rows(name)]

    assert (content("air"), content("air_rejected")) == (content("loaded"), content("loaded_rejected"))
    origins = [(row["_publisher"], row["_slot"], row["_offset"]) for row in lake.rows() + lake.rows("air_rejected")]
    assert origins == [("import/0.jsonl", -1, number) for number in (1, 2, 3)]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("station,x\na,1\n", "no reading has time"),
        (f"{HEADER}a,17,1\n", "time is 17, which is a count and no date"),
        (f"{HEADER}a,2020-01-01,1\na,,2\n", "reading 2 has no time"),
        ("Station,time,x\na,2020-01-01,1\n", "no column is called 'station', which is the table's key"),
    ],
)
def test_one_unclear_file_refuses_the_whole_import(lake, text, reason):
    lake.start(air=AIR)
    with pytest.raises(ReadingsError, match=rf"1\.csv: {reason}"):
        request(lake, f"{HEADER}a,2020-01-01,1\n", text)
    (table := Table(lake.pipeline._lake, "air")).refresh()
    assert (table.state.imports.ledger, waiting(lake)) == ("", [])


class Killed(BaseException):
    pass


@pytest.mark.slow
def test_an_import_survives_kills_a_rebuild_and_expiry_but_not_an_erasure(lake, monkeypatch):
    table = replace(AIR, expect={"low": "x < 100"}, publish=True)
    lake.start(air=table)
    files = [f"{HEADER}anna,2020-01-01,1\nbo,2020-01-01,{x}\nbo,2020-01-0{x},200\n" for x in (2, 3)]
    request(lake, *files)
    erase(LocalDisk(lake.log), "anna", until_us=time.time_ns() // 1000)
    commit, seen = Table._commit, set()

    def dying(table, *given, **more):
        if (table.name, table.version) in seen:
            commit(table, *given, **more)
        seen.add((table.name, table.version))
        raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(Table, "_commit", dying)
        for _ in range(100):
            with contextlib.suppress(Killed):
                lake.start(batch_rows=3, air=table)
                if not (status := lake.run()).task:
                    break
    assert (status.rows, status.rejected, status.lag_rows, sums(lake.to)) == (3, 2, 0, [("bo", 3), ("live", 1)])
    monkeypatch.setattr(ledger, "KEPT_HOURS", 0)
    lake.start(air=table)
    lake.rebuild("air")
    assert (lake.run().rows, sums(lake.to), waiting(lake)) == (3, [("bo", 3), ("live", 1)], [])
    lake.start(air=replace(table, rows_retention_s=86_400))
    assert lake.run().rows == 0
    request(lake, *files)
    request(lake, files[1].replace("anna", "cy"))
    lake.run()
    assert sums(lake.to) == [("bo", 3), ("cy", 1), ("live", 1)]


@pytest.mark.slow
def test_a_file_whose_parts_are_lost_can_be_imported_again(lake):
    lake.start(air=AIR)
    request(lake, text := f"{HEADER}a,2020-01-01,5\n")
    waiting(lake)[0].unlink()
    assert "an import is incomplete" in lake.pipeline.run_round()[0].error
    request(lake, text)
    assert (lake.run().task, sums(lake.to)) == ("", [("a", 5), ("live", 1)])


@pytest.mark.slow
def test_on_s3_only_the_aggregates_of_live_readings_are_published(lake, s3, tmp_path, monkeypatch):
    monkeypatch.setattr(parts, "PART_CELLS", 1)
    (keys := tmp_path / "keys").write_text(
        f"[default]\naws_access_key_id={s3.access_key}\naws_secret_access_key={s3.secret_key}\n"
    )
    place = {"to": f"s3://city/{tmp_path.name}", "endpoint": s3.endpoint, "region": "us-east-1"}

    def load(config):
        lake.to = settings_of(config).to
        lake.start(batch_rows=1, air=replace(AIR, publish=True))
        request(lake, f"{HEADER}old,2020-01-01,1\n", f"{HEADER}older,2019-01-01,1\n")
        assert lake.run().task == "importing"
        AggregatePublisher(config).send("air_1d")
        for station in ("during", "after"):
            lake.publish({"station": station, "x": 1})
            lake.run()
        AggregatePublisher(config).send("air_1d")

    async def serve():
        async with edge_broker(tmp_path / "broker", pipeline=place | {"credentials_file": str(keys)}) as broker:
            await asyncio.to_thread(load, broker.config)
        return broker.config

    assert sorted(one["key"] for one in logged(asyncio.run(serve()))) == ["after", "during", "live"]
    assert [key for key, _ in sums(lake.to)] == ["after", "during", "live", "old", "older"]
