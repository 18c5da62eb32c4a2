"""Rebuilds, erasures, retention and other programs change exactly the rows that they should."""

import contextlib
import os
import tarfile
import time
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pyarrow as pa
import pytest
import yaml
from click.testing import CliRunner
from deltalake import DeltaTable, write_deltalake
from msgspec.structs import replace

from actors.tools.commands import pipeline as commands
from actors.tools.commands import pipeline_waiting
from cluster.config import load_config
from cluster.config.pipeline import TableSettings
from cluster.health.pipeline_status import PipelineReport, TableStatus
from cluster.output.disk import open_disk
from cluster.output.reader import open_log
from cluster.spark.pipeline import distributing, erasing, files
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.status import read_status
from tests.spark.support import Lake, aggregates, copied
from tests.support.output.erasing import erase
from tests.support.output.pipeline_oracle import assert_equals_batch_run, rows_of
from tests.support.output.rows import NOON_US, expire

NOON_S = NOON_US // 10**6
AIR = TableSettings(expect={"ok": "x < 100"}, every=("1d",))


@pytest.fixture
def lake(spark, tmp_path):
    return Lake(spark, tmp_path)


def settled(lake):
    for _ in range(30):
        if not ((status := lake.run()).task or status.lag_rows):
            return status
    pytest.fail(str(status))


def values(lake, name="air"):
    return sorted(row["x"] for row in rows_of(lake.to, name))


def sums(lake, name="air_1d"):
    return sorted((row["key"], row["sum"]) for row in rows_of(lake.to, name) if row["quantity"] == "x")


def other(lake, name="air"):
    return DeltaTable(Path(lake.to, name))


def clean_log(lake, name="air"):
    other(lake, name).alter.set_table_description("mine")
    other(lake, name).create_checkpoint()
    for path in Path(lake.to, name).rglob("*"):
        os.utime(path, (1e9, 1e9))
    other(lake, name).cleanup_metadata()


def command(lake, *words, **more):
    path = lake.log.with_name("config.yaml")
    pipeline = yaml.safe_load(msgspec.json.encode(lake.settings)) | more
    output = {"path": str(lake.log), "retention_age_s": 4 * 86_400}
    path.write_text(yaml.dump({"data_directory": str(path.with_name("data")), "output": output, "pipeline": pipeline}))
    return CliRunner().invoke(commands.pipeline, [*words, "--config", str(path)], catch_exceptions=False)


def test_the_aggregates_and_the_counts_follow_other_programs(lake, monkeypatch):
    lake.publish({"station": "anna", "x": 1}, {"station": "anna", "x": "n/a"}, {"station": "bo", "x": 99})
    lake.start(air=replace(AIR, expect={}))
    assert lake.run().rescued == 1
    other(lake).delete("station = 'anna'")
    clean_log(lake)
    status = lake.run()
    assert (status.rows, status.rescued, sums(lake)) == (1, 0, [("bo", 99)])
    before = other(lake).version()
    other(lake).update({"x": "2"})
    old = {"time": [datetime(2001, 1, 1, 5, tzinfo=UTC)], "station": ["old"], "x": [5.0], "tags": [["a"]]}
    write_deltalake(other(lake), pa.table(old), mode="append", schema_mode="merge")
    lake.publish({"station": "bo", "x": 1})
    monkeypatch.setattr(files, "MERGED_FILES", 3)
    assert (lake.run().rows, sums(lake), len(other(lake).file_uris())) == (3, [("bo", 3), ("old", 5)], 1)
    assert pa.table(other(lake).scan(predicate="_batch IS NULL"))["tags"].to_pylist() == [["a"]]
    other(lake).restore(before)
    assert (lake.run().rows, sums(lake)) == (1, [("bo", 99)])


@pytest.mark.slow
def test_a_table_stops_alone_and_a_lost_race_is_no_failure(lake):
    tables = dict.fromkeys(("air", "checked", "damaged"), TableSettings())
    lake.publish({"x": 1})
    lake.start(**tables).run_round()
    other(lake, "checked").alter.add_constraint({"positive": "x > 0"})
    max(Path(lake.to, "damaged", "_delta_log").glob("*.json")).write_text("{")
    lake.publish({"x": -30})
    racing = lake.start(report=lambda _: other(lake).delete("x = 1"), **tables).run_round()[0]
    assert (racing.error, racing.lag_rows) == ("", 1)
    for air, checked, damaged in (lake.start(**tables).run_round(), read_status(open_log(lake.log), lake.settings)):
        assert (air.error, checked.lag_rows, "positive" in checked.error, bool(damaged.error)) == ("", 1, True, True)
    assert (values(lake), values(lake, "checked")) == ([-30], [1])
    other(lake, "checked").alter.drop_constraint("positive")
    assert lake.pipeline.run_round()[1].rows == 2


@pytest.mark.slow
def test_settings_apply_from_now_on_and_a_rebuild_keeps_the_history(lake):
    lake.publish({"x": 1}, {"x": 50}, {"x": 200}, {"x": -1})
    lake.publish({"x": 2}, {"x": -2}, {"x": 7}, {"x": 8})
    lake.start(air=replace(AIR, filter="x > 0"))
    lake.run()
    expire(lake.log, 0, 4)
    other(lake).delete("x = 7")
    other(lake).update({"x": "9"}, predicate="x = 8")
    lake.publish({"x": -3}, {"x": 50})
    lake.start(batch_rows=4, air=replace(AIR, filter="x < 0 or x > 2", expect={"ok": "x != 50"}))
    assert (lake.run().rejected, values(lake)) == (2, [-3, 1, 2, 9, 50])
    lake.rebuild("air")
    assert (lake.run().task, values(lake)) == ("rebuilding", [-3, 1, 2, 9, 50])
    staged = set(Path(lake.to).rglob("part-*"))
    assert command(lake, "rebuild", "air", "--cancel").exit_code == 0
    assert (lake.run().task, set(Path(lake.to).rglob("part-*")) < staged) == ("", True)
    lake.rebuild("air")
    status = settled(lake)
    assert (status.rows, status.rejected, values(lake), sums(lake)) == (5, 2, [-3, -2, 1, 9, 200], [("", 205)])
    lake.rebuild("air", discard_history=True)
    assert (settled(lake).rejected, values(lake), sums(lake)) == (1, [-3, -2, 7, 8], [("", 10)])


@pytest.mark.slow
def test_the_executors_erase_in_a_large_table(lake, monkeypatch):
    for stations in (["anna", "bo"], ["anna"], ["bo", "cy"]):
        lake.publish(*({"station": name, "x": 1} for name in stations))
        lake.start(air=AIR)
        lake.run()
    monkeypatch.setattr(erasing, "TASK_ROWS", 1)
    monkeypatch.setattr(distributing, "whole_cores", lambda: 2)
    in_driver, plain = [], erasing.Redactor.redact
    monkeypatch.setattr(erasing.Redactor, "redact", lambda self, file: in_driver.append(file) or plain(self, file))
    erase(open_disk(lake.log), "anna", until_us=NOON_US + 100)
    assert (lake.run().rows, sums(lake), in_driver) == (3, [("bo", 2), ("cy", 1)], [])
    assert sorted(row["station"] for row in lake.rows("air")) == ["bo", "bo", "cy"]


class Killed(BaseException):
    pass


@pytest.mark.slow
def test_an_erasure_and_a_rebuild_survive_a_kill_at_every_commit(lake, monkeypatch):
    lake.publish(*({"station": name, "room": "hall", "x": x} for name in ("anna", "bo") for x in (1, 200)))
    lake.publish({"station": "anna", "room": "hall", "x": 5})  # accepted after the request
    lake.start(air=AIR)
    lake.run()
    expire(lake.log, 0, 4)
    changed = replace(AIR, key="room", expect={"ok": "x > 1"}, columns={"x": "long"})
    assert "pipeline rebuild air" in lake.start(air=changed).run_round()[0].error
    lake.rebuild("air")
    assert "kittiwake reload" in lake.start(air=AIR).run_round()[0].error
    erase(open_disk(lake.log), "anna", until_us=NOON_US + 3)
    commit, seen = Table._commit, set()

    def dying(table, *given, **more):
        if (table.name, table.version) in seen:
            commit(table, *given, **more)
        else:
            seen.add((table.name, table.version))
        raise Killed

    monkeypatch.setattr(Table, "_commit", dying)
    for _ in range(50):
        with contextlib.suppress(Killed):
            lake.start(air=changed)
            status = lake.run()
            break
    assert (status.rows, status.rejected, values(lake), sums(lake)) == (2, 1, [5, 200], [("hall", 205)])
    assert "bo" in lake.rows("air_rejected")[0]["attributes"]


@pytest.mark.slow
def test_the_command_erases_a_device_everywhere_and_for_good(lake, store_url):
    lake.publish(*({"station": name, "room": "7", "x": x} for name in (7, 8) for x in (1, 200)))
    lake.start(air=AIR, rooms=TableSettings(key="room", every=("1d",)))
    assert "--key" in command(lake, "erase", "7").output
    postgres = {"url": store_url}
    misspelt = command(lake, "erase", "typo", "--key", "station", postgres=postgres)
    assert "air: erased 0 rows; it had none of 'typo'" in misspelt.output
    assert len({row[0] for row in copied(store_url, "air_1d")}) == 2
    lake.publish({"station": 7, "x": 3})
    result = command(lake, "erase", "7", "--key", "station", postgres=postgres)
    assert result.exit_code == 0, result.output
    for text in ("air: erased 2 rows", "old versions of air_rejected: 1 hour and", "have left the files"):
        assert text in result.output
    assert (sums(lake), sums(lake, "rooms_1d"), len(lake.rows("air_rejected"))) == ([("8", 1)], [("7", 201)], 1)
    assert copied(store_url, "air_1d") == aggregates(lake.to, "air_1d")
    lake.start(air=AIR, new=TableSettings())
    lake.rebuild("air", discard_history=True)
    assert (lake.run().rejected, values(lake), values(lake, "new")) == (1, [1], [1, 200])


@pytest.mark.slow
def test_the_command_reports_only_an_error_of_a_later_round(lake, monkeypatch):
    lake.publish({"x": 1})
    lake.start()
    tables, polls = [TableStatus(name="air", error="broken")], iter([False, False, True])
    report = PipelineReport(state="running", tables=tables, failing_s={"air": 500}, time_s=900, round_at_s=400)
    monkeypatch.setattr(pipeline_waiting, "FAILING_S", 0)
    monkeypatch.setattr(pipeline_waiting, "POLL_S", 0)
    monkeypatch.setattr(pipeline_waiting, "reported", lambda _: (next(polls) and lake.run(), report)[1])
    assert "table air has 1 rows" in command(lake, "rebuild", "air").output
    monkeypatch.setattr(pipeline_waiting, "reported", lambda _: replace(report, round_at_s=900))
    assert "Error: broken" in command(lake, "rebuild", "air").output


@pytest.mark.slow
def test_a_request_that_an_earlier_release_stored_in_the_lake_keeps_its_effect(lake):
    lake.publish({"station": "anna", "x": 1})
    lake.start(air=TableSettings(), theirs=TableSettings())
    settled(lake)
    (folder := Path(lake.to, "_erased")).mkdir()
    (folder / "1-00.json").write_text(f'{{"device":"anna","keys":["station"],"until_us":{NOON_US + 1},"rows":0}}')
    (folder / "theirs-1-00.json").touch()  # another cluster's table
    lake.publish({"station": "anna", "x": 2}, {"station": "anna", "x": 3})
    lake.start(air=TableSettings(), theirs=TableSettings(), new=TableSettings())
    settled(lake)
    assert (values(lake), values(lake, "new"), values(lake, "theirs")) == ([3], [3], [1, 2, 3])


@pytest.mark.slow
@pytest.mark.parametrize("fallback", [True, False])
def test_all_requests_take_one_pass_which_finds_every_form_of_a_name(lake, monkeypatch, fallback):
    named = [{"station": "it's ${a}"}, {"station": 7.0}, {"device": 8}, {"topic": "a/b"}, {}, {"station": "bo"}]
    lake.publish({"station": "bo", "x": 1})
    lake.start(air=TableSettings(every=("1d",), fallback=fallback))
    for publications in (named, [{"topic": "c"}, *named], [{"station": 7, "strings": "later"}]):
        lake.run()
        lake.publish(*(one | {"x": 1} for one in publications))
    lake.run()
    before, redact, searched = set(other(lake).file_uris()), erasing.Redactor.redact, []
    monkeypatch.setattr(erasing.Redactor, "redact", lambda self, file: searched.append(file) or redact(self, file))
    for names in (["it's ${a}", "7"], ["8", "a/b"], ["station-5"]):  # the last is the publisher of both `{}`
        erase(open_disk(lake.log), *names, until_us=NOON_US + 13)
    assert (settled(lake).rows, len(searched)) == (5, len(before))
    assert (len(after := set(other(lake).file_uris())), len(before & after)) == (4, 2)
    assert sums(lake) == sorted([("7", 1), ("bo", 3), ("c" if fallback else "", 1)])
    lake.check()


@pytest.mark.slow
def test_rows_expire_and_their_aggregates_stay_until_the_device_is_erased(lake):
    lake.publish(*({"station": "a", "x": x, "time": NOON_S - 5 * 86_400} for x in (1, 200)), {"station": "b", "x": 2})
    table = replace(AIR, rows_retention_s=time.time() - NOON_S + 86_400)
    lake.start(air=table)
    status = lake.run()
    assert (status.rows, status.rejected, values(lake)) == (1, 0, [2])
    lake.start(air=replace(table, timezone="Asia/Kolkata"))
    lake.rebuild("air")
    lake.publish({"station": "a", "x": 3, "time": NOON_S - 5 * 86_400 + 1})
    assert (settled(lake).rows, sums(lake)) == (1, [("a", 4), ("b", 2)])
    write_deltalake(Path(lake.to, "air_15m"), pa.table({"mine": [1]}))
    erase(open_disk(lake.log), "a", until_us=NOON_US + 9)
    assert (lake.run().rows, sums(lake)) == (1, [("b", 2)])


@pytest.mark.slow
@pytest.mark.parametrize("early", [("air",), ("air_rejected", "air_1h"), ("air", "air_rejected", "air_1h")])
def test_a_released_lake_survives_log_cleanup_before_and_after_the_upgrade(lake, tmp_path, early):
    with tarfile.open(Path(__file__).parents[1] / "released/ee18fc1-0.12.2/data/lake.tar.gz") as archive:
        archive.extractall(tmp_path)
    lake.log, lake.to = tmp_path / "data" / "output", str(tmp_path / "lake")
    for cleaned in (early, ("air", "air_rejected", "air_1h")):
        for name in cleaned:
            clean_log(lake, name)
        lake.start(air=(air := load_config(tmp_path / "config.yaml").pipeline.tables["air"]))
        settled(lake)
        # Without `stamps`, the aggregates keep the windows of that release.
        assert_equals_batch_run(lake.log, replace(lake.settings, tables={"air": replace(air, stamps="end")}))
