"""The pipeline's tables, compared with an independent computation from the log."""

import json
import os
import random
import shutil
import time
from pathlib import Path

import polars as pl
import pytest
from deltalake import DeltaTable

from cluster.config.pipeline import TableSettings
from cluster.output.reader import open_log
from cluster.spark.pipeline import files, loading, tuning, typed
from cluster.spark.pipeline.changes import Position, read_changes
from cluster.spark.pipeline.columns import FIXED
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.status import read_status
from cluster.spark.segments import read_segments
from cluster.spark.storage import SparkStorage
from cluster.wire.content import CONTENT
from cluster.wire.results import DERIVED_ATTRIBUTE, SCOPE_ATTRIBUTE
from tests.spark.support import Lake
from tests.support.output.rows import NOON_US, compact, expire
from tests.support.output.s3 import no_ambient_credentials  # noqa: F401

NOON_S = NOON_US // 10**6
AIR = TableSettings(expect={"plausible": "no2 < 2000"}, every=("1h", "1d"), timezone="Europe/Madrid")


@pytest.fixture
def lake(spark, tmp_path):
    return Lake(spark, tmp_path)


def changed(changes):
    return [(row["start"].hour, row["readings"]) for batch in changes.batches() for row in batch.to_pylist()]


@pytest.mark.quick
def test_columns_appear_and_late_readings_correct_the_aggregates(lake):
    lake.publish({"station": 7, "no2": 20, "time": NOON_S - 7200}, {"station": "7", "no2": 21.5})
    lake.start(air=TableSettings(expect=AIR.expect, every=("1h",), stamps="end"))
    lake.run()
    first = read_changes(lake.to, "air_1h", None)
    assert (first.is_whole, changed(first)) == (True, [(9, 1), (12, 1)])
    late = {"station": 7.0, "no2": "90.0", "time": NOON_S - 7201, "door": True}
    lake.publish(late, {"no2": "n/a"}, {"no2": "9000", "note": None}, {"no2": 1, DERIVED_ATTRIBUTE: "air_1h"}, slot=2)
    status = lake.run()
    assert (status.rows, status.rescued, status.rejected) == (4, 1, 1)
    assert [(row["no2"], row["door"], row["_rescued"]) for row in lake.rows()[2:]] == [
        (90.0, True, None),
        (None, None, [("no2", "n/a")]),
    ]
    assert json.loads(lake.rows("air_rejected")[0]["attributes"]) == {"no2": "9000", "note": None}
    second = read_changes(lake.to, "air_1h", first.position)
    assert (second.is_whole, changed(second)) == (False, [(9, 2)])
    assert changed(read_changes(lake.to, "air_1h", None, first.position)) == changed(first)
    assert read_changes(lake.to, "air_1h", None, Position("other", 99)).position == second.position
    lake.check()


def test_the_short_query_gives_the_general_result_or_marks_the_row(lake):
    times = [NOON_S, NOON_S - 0.25, NOON_S * 1000 - 1, "2017-01-01T13:00:00.5+01:00"]
    plain = [{"station": 7, "no2": 1, "count": "3", "door": True, CONTENT: "x"}, {"no2": 1.5, "gone": None}]
    plain += [{"time": one} for one in times]
    odd = [{"no2": one} for one in ("n/a", True, 2**53, float("nan"))] + [{"new": 1}, {"door": 1}, {"count": 0.5}]
    odd += [{"time": one} for one in (NOON_S * 10**6, NOON_S + 10**6, "2017/1/1", 12)]
    lake.publish(*plain, *odd)
    log, table = open_log(lake.log), TableSettings(columns={"no2": "double", "count": "long", "door": "boolean"})
    rows, converter = (
        read_segments(SparkStorage(lake.spark, log.disk), log, log.segments()),
        typed.Converter(lake.spark, table),
    )
    given = rows, converter.layout(FIXED, {}), typed.shape_of(rows, table), 1
    short, general = (converter.typed_rows(*given, is_trial=one).collect() for one in (True, False))
    assert short[: len(plain)] == general[: len(plain)]
    assert all(row["_rescued"] for row in short[len(plain) :])


@pytest.mark.slow
def test_the_first_rows_do_not_decide_a_type_and_clean_batches_are_written_once(lake, monkeypatch):
    write, writes = Table.write, []
    monkeypatch.setattr(Table, "write", lambda *given: writes.append(lake.count) or write(*given))
    monkeypatch.setattr(typed, "SAMPLE_VALUES", 1)
    monkeypatch.setattr(tuning, "INTERPRETED_ROWS", 0)
    monkeypatch.setattr(loading, "GENERAL_BATCHES", 1)
    lake.publish({"no2": "n/a"}, {"no2": 1, "late": True})
    lake.start()
    lake.run()
    for value in ("2", "n/a", "n/a", 5):
        lake.publish({"no2": value})
        lake.run()
    assert [row["no2"] for row in lake.rows()] == [None, 1, 2, None, None, 5]
    assert writes == [2, 2, 3, 4, 4, 5, 6]
    lake.check()


@pytest.mark.slow
@pytest.mark.parametrize("ansi", ["true", "false"])
def test_no_value_is_lost(lake, ansi):
    odd = [2**53 + 1, 2**64 - 1, -(2**63), 1e300, float("nan"), -float("inf"), "1" * 20, " 12 ", "1e3", "", True, 2.5]
    names = ["Temp", "a b", "a`b", "", "_batch", "TIME", "n" * 5000]
    clocks = ["0001-01-01T00:00:00Z", "1500-03-01T10:00:00Z", "yesterday", 12, NOON_S + 10**6, 10**8, "2017-13-45"]
    lake.publish(
        {"temp": 1, "word": "a", "door": False, "a.b": 1, "offset": 2, "value0": 3, "é/ü": 4, "slot": "x", "sum": 1},
        *(dict.fromkeys(("temp", "word", "door", "count", "label", "station"), one) for one in odd),
        *({name: 1} for name in names),
        *({"time": one, "temp": 2} for one in clocks),
        {"temp": 3, CONTENT: "payload"},
        {"temp": 4, SCOPE_ATTRIBUTE: ""},
        {},
        *(dict.fromkeys(("time", "time_offset", "edge.time"), one) for one in (1e300, 2**64 - 1, -(2**63))),
    )
    before = lake.spark.conf.get("spark.sql.ansi.enabled")
    lake.spark.conf.set("spark.sql.ansi.enabled", ansi)
    try:
        lake.start(air=TableSettings(columns={"count": "long"}, every=("1h", "1d")))
        lake.run()
    finally:
        lake.spark.conf.set("spark.sql.ansi.enabled", before)
    rows = lake.rows()
    assert [row["temp"] for row in rows[1:13]] == [None] * 3 + [1e300] + [None] * 3 + [12, None, None, None, 2.5]
    assert [row["count"] for row in rows[1:13]] == [2**53 + 1, None, -(2**63), *[None] * 4, 12, *[None] * 4]
    assert (rows[0]["word"], rows[12]["word"]) == (None, 2.5)
    assert dict(rows[2]["_rescued"])["temp"] == str(2**64 - 1)
    assert [row["_rescued"] for row in rows[13:20]] == [*[None] * 6, [(names[-1], "1")]]
    assert [bool(row["_rescued"]) for row in rows[20:29]] == [True, False, True, True, True, False, True, False, False]
    assert pl.scan_delta(f"{lake.to}/air").filter(pl.col("a.b") == 1).collect().height == 1
    lake.check()


@pytest.mark.slow
def test_many_attributes_and_wrong_clocks_make_few_columns_and_files(lake):
    noons = range(1200 * 86_400 + 43_200, 4200 * 86_400, 86_400)  # from 1973 to 1981
    lake.publish({f"a{one:03}": one for one in range(1020)}, *({"time": noon} for noon in noons))
    lake.start(batch_rows=10_000, air=TableSettings(every=("1d",)))
    assert lake.run().rescued == 21  # the key is a column too
    assert len(DeltaTable(f"{lake.to}/air").file_uris()) == 1
    lake.check()


class Killed(BaseException):
    pass


@pytest.mark.slow
def test_a_kill_at_every_commit_changes_nothing(lake, monkeypatch):
    rng, commit, survived = random.Random(1), Table._commit, set()

    def dying(table, state, action, **details):
        """Die once before and once after each commit."""
        if (table.name, table.version) not in survived:
            survived.add((table.name, table.version))
            raise Killed
        commit(table, state, action, **details)
        raise Killed

    def reading():
        value = rng.choice([rng.randrange(2500), rng.random(), "7", "n/a"])
        late = {"time": NOON_S - rng.choice([0, 1, 3600, rng.randrange(7 * 86_400)])}
        return {"station": rng.randrange(3), "no2": value, f"new{lake.count // 30}": 1} | late

    monkeypatch.setattr(Table, "_commit", dying)
    monkeypatch.setattr(files, "MERGED_FILES", 2)
    monkeypatch.setattr(files, "AGGREGATE_FILE_ROWS", 10)
    lake.publish({"no2": 1}, {"no2": 5000})
    for turn in range(200):
        if turn < 24 and rng.random() < 0.3:  # so that the repeated batch is not the interrupted one
            slot = rng.randrange(3)
            lake.publish(*(reading() for _ in range(8)), slot=slot)
            compact(lake.log, slot)
        try:
            lake.start(batch_rows=40, air=AIR)
            if not lake.run().lag_rows and turn >= 24:
                break
        except Killed:
            pass
    lake.check()
    assert {name for name, version in survived if version >= 0} == {"air", "air_rejected", "air_1h", "air_1d"}


@pytest.mark.slow
def test_of_two_processes_one_commits_and_the_other_plans_again(lake):
    lake.publish({"no2": 1})
    other = lake.start(air=AIR)
    lake.run()
    for step in ("table air: loading", "table air_1h: aggregating"):
        lake.publish({"no2": 2}, {"no2": 5000})
        racing = lake.start(report=lambda text, step=step: text.startswith(step) and other.run_round(), air=AIR)
        assert not racing.run_round()[0].error
    lake.run()
    lake.check()


@pytest.mark.slow
def test_a_batch_that_compaction_always_overtakes_is_loaded_without_the_newer_rows(lake, monkeypatch):
    lake.publish({"no2": 1})
    lake.publish({"no2": 2})
    split = typed.Converter.split

    def interrupted(*given):
        lake.publish({"no2": 3})
        compact(lake.log, 0)
        return split(*given)

    monkeypatch.setattr(typed.Converter, "split", interrupted)
    lake.start()
    status = lake.run()
    assert (status.rows, status.lag_rows) == (2, 1)


@pytest.mark.slow
def test_changed_settings_gaps_rebuilds_and_a_new_log(lake):
    lake.publish({"no2": 1}, {"no2": 2}, {"no2": 5000})
    lake.start(air=AIR)
    lake.run()
    shutil.rmtree(Path(lake.to, "air_rejected"))
    lake.run()
    assert not lake.rows("air_rejected")
    before = read_changes(lake.to, "air_1h", None).position
    narrow = TableSettings(filter="no2 > 1", every=("1h",), columns={"no2": "long"})
    broken, working = lake.start(air=narrow, all=TableSettings()).run_round()
    assert "columns.no2" in broken.error
    assert "pipeline rebuild air" in read_status(open_log(lake.log), lake.settings)[0].error
    assert (working.error, working.rows) == ("", 3)
    lake.rebuild("air", discard_history=True)  # only the log still has the rejected row
    lake.run()
    lake.check()
    assert read_changes(lake.to, "air_1h", before).position != before
    assert not lake.rows("air_rejected")

    lake.publish({"no2": 3}, {"no2": 4})
    lake.publish({"no2": 5})
    lake.start(air=narrow)
    (waiting,) = read_status(open_log(lake.log), lake.settings, retention_age_s=60)
    assert (waiting.lag_rows, round(waiting.lag_s + waiting.overtaken_in_s)) == (3, 60)
    expire(lake.log, 0, 5)
    status = lake.run()
    assert (status.rows, status.gaps, status.lag_rows) == (3, 2, 0)

    shutil.rmtree(lake.log)
    lake.publish({"no2": 6})
    lake.run()
    assert [row["no2"] for row in lake.rows()] == [2, 5000, 5, 6]
    lake.rebuild("air", discard_history=True)
    assert lake.run().rows == 1
    lake.check()


@pytest.mark.slow
def test_maintenance_keeps_the_rows_and_the_position(lake):
    lake.publish({"no2": 0})
    lake.start()
    for value in range(21):
        lake.publish({"no2": value, "station": value % 2})
        lake.run()
    folder = Path(lake.to, "air")
    assert len(DeltaTable(folder).file_uris()) < files.MERGED_FILES
    orphan = folder / "data-0123456789abcdef" / "_temporary" / "0" / "part.parquet"
    orphan.parent.mkdir(parents=True)
    orphan.write_bytes(b"half")
    for path in folder.rglob("*"):
        os.utime(path, (time.time() - 7200,) * 2)
    lake.start()
    lake.run()
    assert not (folder / "data-0123456789abcdef").exists()
    assert not (folder / "_delta_log" / f"{0:020}.json").exists()

    DeltaTable(folder).optimize.compact()  # another program's commit has no state
    DeltaTable(folder).create_checkpoint()
    lake.publish({"no2": 99})
    lake.start(air=TableSettings(every=("1h",)))
    lake.run()
    lake.check()


@pytest.mark.slow
def test_tables_on_s3(lake, s3, tmp_path):
    keys = tmp_path / "keys"
    keys.write_text(f"[default]\naws_access_key_id={s3.access_key}\naws_secret_access_key={s3.secret_key}\n")
    lake.to = f"s3://city/{tmp_path.name}?endpoint_override={s3.endpoint}&region=us-east-1&credentials_file={keys}"
    lake.publish({"no2": 1}, {"no2": 5000})
    other = lake.start(air=AIR)
    lake.run()
    lake.publish({"no2": 2, "new": "x"})
    racing = lake.start(report=lambda _: other.run_round(), air=AIR)
    assert not racing.run_round()[0].error
    lake.run()
    lake.check()
    assert sum(count for _, count in changed(read_changes(lake.to, "air_1h", None))) == 2


@pytest.mark.slow
def test_numeric_text_does_not_escape_an_expectation_with_expressions(lake):
    good = {"station": 7, "a": 2, "b": "1", "cells.0": "4"}
    lake.publish(good, good | {"b": "3"}, good | {"cells.1": "1"}, good | {"a": 20})
    lake.start(air=TableSettings(filter="abs(a) < 9", expect={"order": "a > b", "charged": "all(cells) > 3"}))
    status = lake.run()
    assert (status.rows, status.rejected) == (1, 2)
