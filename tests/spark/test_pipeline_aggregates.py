"""The aggregates and their copy in PostgreSQL, compared with a plain model. Only one test needs Spark."""

import random
import secrets
import subprocess
import time
from datetime import datetime
from itertools import pairwise, product
from pathlib import Path
from zoneinfo import ZoneInfo

import numpy as np
import psycopg
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, write_deltalake
from msgspec.structs import replace

from actors.services.pipeline.postgres import PostgresCopy
from cluster.config import config_from
from cluster.config.pipeline import TableSettings
from cluster.errors import ConfigError
from cluster.output.disk import open_disk
from cluster.spark.pipeline import aggregates, distributing, draft, files, scanning
from cluster.spark.pipeline.changes import read_changes
from cluster.spark.pipeline.columns import AGGREGATE, FIXED
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.periods import Grid
from cluster.spark.pipeline.state import CHANGES_MAX, State, add_changes, with_changes
from tests.spark.support import query
from tests.support.output.aggregates_model import modelled_windows
from tests.support.output.pipeline_oracle import rows_of

HOUR, DAY = 3600, 86_400
T0 = int(time.time()) // DAY * DAY - 10 * DAY
LENGTHS = {"15m": 900, "1h": HOUR, "1d": DAY}
MEASURES = ("readings", "min", "max", "sum", "first", "last", "increase", "resets", "strays", "gap_s")
INCREASE = 2 + MEASURES.index("increase")


def arrow(readings):
    """Convert (station, seconds after T0, kwh) to rows."""
    stations, seconds, values = zip(*readings, strict=True)
    times = pa.array([None if one is None else (T0 + one) * 10**6 for one in seconds], pa.timestamp("us", "UTC"))
    return pa.table({"time": times, "station": stations, "kwh": pa.array(values, pa.float64())})


class Meters:
    spark = None

    def __init__(self, folder, period="1h", **settings):
        self.to, self.period, self.settings = str(folder), period, TableSettings(**{"stamps": "end"} | settings)
        self.source, self.target = (Table(open_disk(folder), name) for name in ("air", f"air_{period}"))
        if not self.source.refresh():
            self.source.reset(FIXED | {"station": "string", "kwh": "double"}, State(generation="a", definition={}))

    def load(self, *readings):
        batch = self.source.state.batch + 1
        file = self.source.write_arrow(
            arrow(readings)
            .append_column("_batch", [[batch] * len(readings)])
            .append_column("_offset", [[*range(batch * 10**6, batch * 10**6 + len(readings))]])
        )
        self.source.commit(replace(self.source.state, batch=batch), [file])
        self.update()

    def update(self, rows_max=10**6, **settings):
        self.settings = replace(self.settings, **settings)
        for _ in range(200):
            aggregates.update(
                self.source, self.target, self.settings, self.period, rows_max, lambda _: None, self.spark
            )
            if aggregates.is_current(self.source, self.target, self.settings):
                return
        pytest.fail("the aggregates make no progress")

    def other(self, name="air"):
        return DeltaTable(f"{self.to}/{name}")

    def follow(self):
        self.source.refresh()
        state, batch = self.source.state, self.source.state.batch + 1
        changes = add_changes(state.changes, batch, self.source.changed_ranges())
        self.source.commit(replace(state, batch=batch, changes=changes), [])
        self.update()

    def found(self):
        rows = rows_of(self.to, self.target.name)
        return sorted((one["key"], one["start"].timestamp() - T0, *map(one.get, MEASURES)) for one in rows)

    def check(self, quantity="kwh"):
        rows = sorted(rows_of(self.to, "air"), key=lambda one: (one["_batch"] or 0, one["_offset"] or 0))
        readings = [
            (one["station"], one["time"].timestamp(), one[quantity])
            for one in rows
            if one["time"] and one[quantity] is not None
        ]

        def window_of(at):
            moment = at - (self.settings.stamps == "end")
            offset_s = datetime.fromtimestamp(at, ZoneInfo(self.settings.timezone)).utcoffset().total_seconds()
            start = moment - (moment + offset_s) % LENGTHS[self.period]
            return start, start + LENGTHS[self.period]

        expected = modelled_windows(readings, window_of)
        assert self.found() == [(key, start - T0, *map(one.get, MEASURES)) for (key, start), one in expected.items()]


@pytest.fixture
def copy(store_url, tmp_path):
    copy = PostgresCopy(config_from({"pipeline": {"to": str(tmp_path / "lake"), "postgres": {"url": store_url}}}))
    yield copy
    copy._connection.close()


def copied(copy, url):
    copy.send("air_1h")
    columns = f"key, extract(epoch FROM start)::float8 - {T0}, {', '.join(MEASURES)}"
    return sorted(query(url, f"SELECT {columns} FROM kittiwake_aggregates"))


def execute(url, statements):
    with psycopg.connect(url) as connection:
        connection.execute(statements)


@pytest.mark.parametrize(
    ("zone", "period", "start", "minutes"),
    [
        ("Asia/Kolkata", "1h", "2025-01-01T10:00", [60, 60]),
        ("Asia/Kathmandu", "10m", "2025-01-01T10:00", [10, 10]),
        ("Europe/Madrid", "1h", "2025-10-26T01:00", [60, 60, 60, 60]),
        ("Europe/Madrid", "6h", "2025-10-26T00:00", [420, 360]),
        ("America/Havana", "1d", "2025-03-08T00:00", [1440, 1380, 1440]),
        ("America/Havana", "1d", "2025-11-02T00:00", [1500, 1440]),
        ("Australia/Lord_Howe", "1h", "2025-10-05T01:00", [60, 30, 60]),
    ],
)
def test_windows_follow_the_local_clock(zone, period, start, minutes):
    first_s = int(datetime.fromisoformat(start).replace(tzinfo=ZoneInfo(zone)).timestamp())
    grid, borders = Grid(period, zone), (first_s + 60 * np.cumsum([0, *minutes])) * 10**6
    assert list(grid.starts(np.arange(borders[0], borders[-1], 60 * 10**6))) == list(np.repeat(borders[:-1], minutes))
    for low, high in pairwise(borders.tolist()):
        assert (grid.floor(high - 1), grid.ceiling(low), grid.ceiling(low + 1)) == (low, low, high)


def test_a_table_may_be_named_like_a_period_that_is_not_in_use():
    config_from({"pipeline": {"to": "lake", "tables": {"air": {"every": ["1h"]}, "air_15m": {}}}})
    with pytest.raises(ConfigError, match="needs the name air_15m"):
        config_from({"pipeline": {"to": "lake", "tables": {"air": {"every": ["15m"]}, "air_15m": {}}}})


def test_old_changes_are_merged_and_never_lost():
    changes = []
    for batch in range(50):
        changes = add_changes(changes, batch, [(batch, batch)])
    assert len(changes) == CHANGES_MAX
    assert all(any(one.first_us <= at <= min(one.last_us, one.batch) for one in changes) for at in range(50))


@pytest.mark.parametrize("seed", [pytest.param(n, marks=pytest.mark.slow if n else pytest.mark.full) for n in range(6)])
def test_any_order_gives_the_same_aggregates_as_computing_them_again(tmp_path, monkeypatch, seed):
    if seed % 2:
        monkeypatch.setattr(scanning, "SLICE_CELLS", 100)
        monkeypatch.setattr(scanning, "PART_VALUES", 10)
        monkeypatch.setattr(files, "AGGREGATE_FILE_ROWS", 10)
    rng = random.Random(seed)
    meters = Meters(tmp_path, [*LENGTHS][seed % 3], timezone="Asia/Kolkata", stamps=rng.choice(["start", "end"]))
    for _ in range(10):
        times = [rng.choice([0, 1800, 3 * DAY]) + rng.choice([1, 100, 900, 9000]) * rng.randrange(6) for _ in range(40)]
        values = [None, -5, 0, 3, 50, 95, 100, 100, 100, 101, 101, 104, 2000]
        meters.load(*((rng.choice("aab"), at, rng.choice(values)) for at in times[: rng.choice([1, 3, 40])]))
        meters.check()
    before = read_changes(meters.to, meters.target.name, None).position
    meters.source.commit(replace(meters.source.state, generation="rebuilt"), [])
    meters.update(rows_max=20)
    assert not list(read_changes(meters.to, meters.target.name, before).batches())
    meters.update(rows_max=20, timezone="UTC")
    meters.check()


@pytest.mark.full
def test_the_aggregates_and_postgresql_follow_other_programs(tmp_path, copy, store_url):
    meters = Meters(tmp_path / "lake")

    def check():
        meters.follow()
        meters.check()
        assert copied(copy, store_url) == meters.found()

    meters.load(("anna", 5, 1), ("bob", 5, 94))
    meters.load(("bob", 2 * HOUR, 9999))
    meters.load(("bob", DAY, 98))
    check()
    version = meters.source.version
    meters.other().update({"kwh": "95"}, predicate="kwh = 9999")
    check()
    meters.other().delete("kwh = 95")
    check()
    meters.other().restore(version)
    check()
    write_deltalake(meters.other(), arrow([("bob", -DAY, 90), ("bob", None, 1)]), mode="append", schema_mode="merge")
    check()
    before = meters.target.files()
    meters.other().optimize.compact()
    check()
    assert meters.target.files() == before
    meters.other().delete("station = 'anna'")
    meters.other("air_1h").delete("key = 'anna' OR max = 98")
    check()
    execute(store_url, "TRUNCATE kittiwake_aggregates")
    assert copied(copy, store_url) == meters.found() != []
    meters.other().delete()
    check()


@pytest.mark.slow
@pytest.mark.parametrize(("period", "stamps"), list(product(["1h", "1d"], [("start", "end"), ("end", "start")])))
def test_aggregates_outlive_their_rows_and_count_each_reading_once(tmp_path, period, stamps):
    meters = Meters(tmp_path, period, stamps=stamps[0])
    readings, count = [("a", 900 * one, one) for one in range(400)], 192 + (stamps[0] == "end")
    meters.load(*readings[:count])
    old, expired = meters.found(), meters.source.files()
    meters.load(*readings[count:])
    state = replace(meters.source.state, expired_us=(T0 + 2 * DAY) * 10**6 + (stamps[0] == "end"), generation="rebuilt")
    meters.source.commit(state, [], expired)
    for settings in ({}, {"timezone": "Asia/Kolkata"}, {"stamps": stamps[1]}, {"timezone": "America/Lima"}):
        meters.update(**settings)
        found = meters.found()
        assert found[: len(old)] == old
        assert (sum(one[2] for one in found), sum(one[INCREASE] for one in found)) == (400, 399)
    meters.load(("a", 1000, 1.5))
    assert (sum(one[2] for one in meters.found()), sum(one[INCREASE] for one in meters.found())) == (401, 399)
    meters.source.commit(replace(meters.source.state, expired_us=None, generation="discarded"), [])
    meters.update()
    meters.check()


@pytest.mark.full
def test_retention_and_erasure_reach_postgresql(tmp_path, copy, store_url):
    meters = Meters(tmp_path / "lake")
    meters.load(*((key, day * DAY + 5, day) for key in "ab" for day in (0, 9)))
    copy.send("air_1h", only_known=True)
    assert not query(store_url, "SELECT * FROM kittiwake_aggregates")
    everything = copied(copy, store_url)
    meters.update(aggregates_retention_s=5 * DAY)
    meters.load(("c", 5, 1))
    assert copied(copy, store_url) == meters.found() == everything[1::2]
    assert [aggregates.erase(meters.target, ["a"]) for _ in range(2)] == [1, 0]
    assert copied(copy, store_url) == meters.found() == everything[3:]


@pytest.mark.full
@pytest.mark.parametrize("is_owner", [True, False])
def test_released_tables_gain_the_columns_and_publish_nothing_again(tmp_path, copy, store_url, caplog, is_owner):
    archive = Path(__file__).parents[1] / "released/ee18fc1-0.12.2/data/lake.tar.gz"
    subprocess.run(["tar", "xf", archive, "-C", tmp_path], check=True)
    meters = Meters(tmp_path / "lake", timezone="Europe/Madrid", fallback=False)
    assert copied(copy, store_url) == meters.found()
    execute(store_url, "ALTER TABLE kittiwake_aggregates DROP first, DROP last, DROP increase, DROP resets, DROP gap_s")
    before = read_changes(meters.to, "air_1h", None).position
    meters.update(publish=True)
    meters.check("no2")
    assert not list(read_changes(meters.to, "air_1h", before)._replace(replaced_us=None).batches())
    if not is_owner:
        role = f"writer_{secrets.token_hex(4)}"
        execute(store_url, f"CREATE ROLE {role} IN ROLE pg_read_all_data, pg_write_all_data")
        copy._connection.execute(f"SET ROLE {role}")
        copy.send("air_1h")
        assert query(store_url, "SELECT version FROM kittiwake_positions") == [(meters.target.version,)]
        execute(store_url, caplog.messages[-1].partition("runs: ")[2])
    assert copied(copy, store_url) == meters.found()


@pytest.mark.slow
def test_windows_of_rows_deleted_before_an_upgrade_stay_and_take_late_readings(tmp_path):
    meters = Meters(tmp_path)
    meters.load(("unset clock", 5 - T0, 1), *(("a", day * DAY + 5, day) for day in range(4)))
    before, released = meters.found(), {"source": "a", "stamps": "end", "timezone": "UTC"}
    meters.target.commit(replace(meters.target.state, definition=released), [])
    meters.other().delete("station = 'a' AND kwh < 2")
    meters.source.refresh()
    meters.source.commit(replace(meters.source.state, expired_us=5 * 10**6), [])
    meters.update()
    assert meters.found() == before
    added = arrow([("b", 2 * HOUR, 1), ("a under a new key", 5, 0)])
    write_deltalake(meters.other(), added, mode="append", schema_mode="merge")
    meters.follow()
    meters.source.commit(replace(meters.source.state, generation="b", rebuilt_batch=meters.source.state.batch), [])
    meters.load(("a", 6, 0))
    assert [one[2] for one in meters.found()] == [2, 1, 1, 1, 1, 1]
    meters.other("air_1h").optimize.compact()
    meters.update()
    assert not meters.target.is_foreign


@pytest.mark.slow
def test_timestamps_of_sparks_default_type_are_read(tmp_path):
    meters = Meters(tmp_path)
    meters.load(("a", 5, 1), ("a", 6, 3))
    (path,), expected = meters.other().file_uris(), meters.found()
    pq.write_table(pq.read_table(path), path, use_deprecated_int96_timestamps=True, store_schema=False)
    meters.update(stamps="start")
    assert meters.found() == expected


@pytest.mark.slow
def test_a_small_round_reads_and_writes_little_of_an_old_table(tmp_path, monkeypatch):
    meters = Meters(tmp_path)
    meters.load(*((f"s{key}", 5 - hour * HOUR, hour % 7) for key in range(50) for hour in range(1, 900)))
    for hour in range(5):  # a counter's steps depend on the windows before them
        meters.load(("s0", hour * HOUR + 5, 1), ("new", 5, 1))
    opened, plain = [], Table.open
    monkeypatch.setattr(Table, "open", lambda table, file: opened.append(file.rows) or plain(table, file))
    for hour in range(5, 17):
        for second in (10, 30, 20):
            before = set(meters.target.files())
            meters.load(("s0", hour * HOUR + second, 100 - second), (f"new{hour}", hour * HOUR + second, 1))
            assert sum(one.size for one in set(meters.target.files()) - before) < 15_000
    assert max(opened) < files.OPEN_FILE_ROWS
    assert len(meters.target.files()) <= files.MERGED_FILES + 2
    meters.check()


def test_the_reading_that_was_accepted_last_wins_unless_it_is_dated_by_its_arrival(tmp_path):
    meters = Meters(tmp_path)
    meters.source.add_columns({"wh": "double", "edge.time": "double"})
    at_us = (T0 + 600) * 10**6
    rows = [
        {"station": "corrected", "_accepted": at_us + 9, "_offset": 0, "kwh": 1.0},
        {"station": "corrected", "_accepted": at_us + 8, "_offset": 1, "kwh": 2.0, "wh": 7.0},
        *({"station": "one batch", "_accepted": at_us + 8, "_offset": one, "kwh": 10.0 - one} for one in (3, 2)),
        *({"station": "undated", "_accepted": at_us, "kwh": one} for one in (1.0, 2.0)),
        *(
            {"station": "gateway", "_accepted": at_us + 10**6, "edge.time": T0 + 600.0, "kwh": one}
            for one in (3.0, 4.0)
        ),
    ]
    names = ("station", "_accepted", "_offset", "kwh", "wh", "edge.time")
    columns = {name: [one.get(name) for one in rows] for name in names}
    fixed = {name: [value] * len(rows) for name, value in (("time", at_us), ("_slot", 0), ("_batch", 1))}
    meters.source.commit(replace(meters.source.state, batch=1), [meters.source.write_arrow(pa.table(columns | fixed))])
    meters.update()
    assert {(one["key"], one["quantity"]): one["sum"] for one in rows_of(meters.to, "air_1h")} == {
        ("corrected", "kwh"): 1,
        ("corrected", "wh"): 7,
        ("one batch", "kwh"): 7,
        ("undated", "kwh"): 3,
        ("gateway", "kwh"): 7,
    }


def test_a_file_that_is_sent_again_does_not_double_windows_whose_rows_have_expired(tmp_path, caplog):
    meters, readings = Meters(tmp_path, "1d"), [("a", HOUR * (one + 1), one) for one in range(24)]
    meters.load(*readings[:12])
    meters.source.commit(replace(meters.source.state, expired_us=(T0 + DAY) * 10**6 + 1), [], meters.source.files())
    meters.load(*readings)
    assert meters.found() == [("a", 0, 24, 0, 23, 276, 0, 23, 23, 0, 0, HOUR)]
    assert "12 readings repeat" in caplog.text


def test_a_backlog_and_a_change_of_one_key_leave_the_files_of_other_keys_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "AGGREGATE_FILE_ROWS", 100)
    meters = Meters(tmp_path)
    meters.load(*((f"s{key}", hour * HOUR + 5, hour) for key in range(40) for hour in range(26)))
    before = set(meters.target.files())
    meters.load(*(("s20", hour * HOUR + 5, 2 * hour) for hour in range(12)))
    meters.other().delete("station = 's20' AND kwh = 6")
    meters.source.refresh()
    meters.source.commit(with_changes(meters.source.state, meters.source.changed_ranges(), ["s20"]), [])
    meters.update()
    meters.check()
    assert 0 < len(before - set(meters.target.files())) <= 3 < len(before) // 2


def test_windows_of_format_2_are_corrected_or_keep_their_increase_if_their_rows_have_expired(tmp_path):
    meters = Meters(tmp_path, stamps="start")
    meters.load(("a", DAY + 5, 200), ("a", DAY + 6, 201), ("a", DAY + 7, 0), ("a", DAY + 8, 202))
    meters.source.commit(replace(meters.source.state, expired_us=(T0 + DAY) * 10**6), [])
    times = [pa.array([(T0 + one) * 10**6, (T0 + DAY + one) * 10**6], pa.timestamp("us", "UTC")) for one in (0, 5, 8)]
    released = {
        "key": ["a", "a"],
        "quantity": ["kwh", "kwh"],
        "readings": [4, 4],
        "version": [1, 1],
        **dict(zip(("start", "_first_time", "_last_time"), times, strict=True)),
        "mean": [175.0, 150.75],
        "min": [1.0, 0.0],
        "max": [300.0, 202.0],
        "sum": [700.0, 603.0],
        "first": [200.0, 200.0],
        "last": [199.0, 202.0],
        "increase": [299.0, 204.0],
        "_resets": [300.0, 201.0],
    }
    columns = {name: AGGREGATE.get(name, "double") for name in released}
    file = meters.target.write_arrow(pa.table(released))
    meters.target.reset(columns, replace(meters.target.state, format=2), added=[file])
    meters.target.close()
    meters.update()
    assert [one[INCREASE:] for one in meters.found()] == [(299, None, None, None), (3, 0, 1, DAY - 3)]


@pytest.mark.slow
def test_the_executors_compute_the_same_windows_as_the_driver(spark, tmp_path, monkeypatch):
    monkeypatch.setattr(distributing, "TASK_ROWS", 10)
    monkeypatch.setattr(distributing, "whole_cores", lambda: 3)
    in_driver, plain = [], distributing.Computation.run
    monkeypatch.setattr(distributing.Computation, "run", lambda self: in_driver.append(self) or plain(self))
    meters, rng = Meters(tmp_path), random.Random(1)
    meters.spark = spark
    for keys in ("abcdefgh", "abcdefgh", "abc"):  # the last round's tasks share files with keys that do not change
        meters.load(*((rng.choice(keys), 900 * rng.randrange(30), rng.choice([0, 99, 100])) for _ in range(100)))
        meters.check()
    meters.update(rows_max=10, timezone="Asia/Kolkata")
    meters.check()
    assert not in_driver


def test_the_oldest_windows_keep_their_steps_from_expired_ones_until_those_are_corrected(tmp_path):
    meters = Meters(tmp_path, "1d", stamps="start")
    meters.load(*(("a", day * DAY + 5, value) for day, value in enumerate([100, 101, 0, 103, 104], 3)))
    meters.update(aggregates_retention_s=5 * DAY)
    meters.source.commit(replace(meters.source.state, generation="rebuilt"), [])
    meters.update()
    assert [one[INCREASE] for one in meters.found()] == [0, 2, 1]
    meters.load(("a", 5 * DAY + 5, 102))
    assert [one[INCREASE] for one in meters.found()] == [0, 1, 1]


def test_a_large_batch_writes_its_daily_windows_once(tmp_path, monkeypatch):
    monkeypatch.setattr(scanning, "PART_VALUES", 24)
    meters = Meters(tmp_path, "1d")
    meters.load(*((f"m{one}", hour * HOUR, hour) for one in range(50) for hour in range(1, 25)))
    assert len(list(tmp_path.glob("air_1d/data-*/*"))) == len(meters.target.files())


def test_a_new_quantity_reads_none_of_the_old_windows(tmp_path, monkeypatch):
    meters = Meters(tmp_path)
    meters.load(*(("a", hour * HOUR + 5, hour) for hour in range(100)))
    meters.source.add_columns({"wh": "double"})
    rows = arrow([("a", 200 * HOUR, 1)]).rename_columns(["time", "station", "wh"]).append_column("_batch", [[2]])
    meters.source.commit(replace(meters.source.state, batch=2), [meters.source.write_arrow(rows)])
    monkeypatch.setattr(draft, "windows_of", lambda *_: pytest.fail("a window was read"))
    meters.update()
    assert len(meters.found()) == 101


def test_rows_with_nulls_from_another_program_do_not_stop_the_aggregates(tmp_path):
    meters = Meters(tmp_path)
    meters.load(("a", 5, 1), ("b", 5, 1), ("c", 5, 1))
    meters.other("air_1h").update({"version": "NULL"}, predicate="key = 'b'")
    meters.other("air_1h").update({"key": "NULL"}, predicate="key = 'c'")
    meters.load(("a", 6, 2))
    meters.check()


def test_a_released_table_keeps_its_utc_hours(tmp_path):
    meters = Meters(tmp_path, timezone="Asia/Kolkata")
    meters.source.commit(replace(meters.source.state, is_released=True), [])
    meters.load(("a", 600, 1), ("a", 3000, 2))
    assert [one[:3] for one in meters.found()] == [("a", 0, 2)]
