"""The aggregates and their copy in PostgreSQL, compared with a plain model. No test needs a Spark session."""

import random
import secrets
import subprocess
import time
from collections import defaultdict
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
from cluster.rules.counters import counter_step
from cluster.spark.pipeline import aggregates, files, scanning, windows
from cluster.spark.pipeline.changes import read_changes
from cluster.spark.pipeline.columns import FIXED
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.periods import Grid
from cluster.spark.pipeline.state import CHANGES_MAX, State, add_changes
from tests.spark.support import query
from tests.support.output.pipeline_oracle import rows_of

HOUR, DAY = 3600, 86_400
T0 = int(time.time()) // DAY * DAY - 10 * DAY
LENGTHS = {"15m": 900, "1h": HOUR, "1d": DAY}
MEASURES = ("readings", "min", "max", "sum", "first", "last", "increase")


def arrow(readings):
    """Convert (station, seconds after T0, kwh) to rows."""
    stations, seconds, values = zip(*readings, strict=True)
    times = pa.array([None if one is None else (T0 + one) * 10**6 for one in seconds], pa.timestamp("us", "UTC"))
    return pa.table({"time": times, "station": stations, "kwh": pa.array(values, pa.float64())})


class Meters:
    def __init__(self, folder, period="1h", **settings):
        self.to, self.period, self.settings = str(folder), period, TableSettings(**{"stamps": "end"} | settings)
        self.source, self.target = (Table(open_disk(folder), name) for name in ("air", f"air_{period}"))
        if not self.source.refresh():
            self.source.reset(FIXED | {"station": "string", "kwh": "double"}, State(generation="a", definition={}))

    def load(self, *readings):
        batch = self.source.state.batch + 1
        file = self.source.write_arrow(arrow(readings).append_column("_batch", [[batch] * len(readings)]))
        self.source.commit(replace(self.source.state, batch=batch), [file])
        self.update()

    def update(self, rows_max=10**6, **settings):
        self.settings = replace(self.settings, **settings)
        for _ in range(200):
            aggregates.update(self.source, self.target, self.settings, self.period, rows_max, lambda _: None)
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
        groups, latest = defaultdict(list), {}
        rows = [(one["station"], one["time"], one[quantity]) for one in rows_of(self.to, "air")]
        for key, at, value in sorted(one for one in rows if None not in one):
            moment = at.timestamp() - (self.settings.stamps == "end")
            clock = moment + at.astimezone(ZoneInfo(self.settings.timezone)).utcoffset().total_seconds()
            groups[key, moment - clock % LENGTHS[self.period] - T0].append(
                (value, counter_step(latest.get(key), value))
            )
            latest[key] = value
        expected = []
        for window, pairs in groups.items():
            values, steps = zip(*pairs, strict=True)
            expected.append(
                (*window, len(values), min(values), max(values), sum(values), values[0], values[-1], sum(steps))
            )
        assert self.found() == expected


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


def test_a_step_is_that_of_the_rules():
    pairs = list(product([-100.0, -95.0, -1.0, 0.0, 1.0, 89.0, 90.0, 100.0], repeat=2))
    before, after = np.array(pairs).T
    assert list(after - before + windows.resets(before, after)) == [counter_step(*one) for one in pairs]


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
        monkeypatch.setattr(scanning, "PART_WINDOWS", 10)
        monkeypatch.setattr(aggregates, "PART_WINDOWS", 10)
        monkeypatch.setattr(files, "AGGREGATE_FILE_ROWS", 10)
    rng = random.Random(seed)
    meters = Meters(tmp_path, [*LENGTHS][seed % 3], timezone="Asia/Kolkata", stamps=rng.choice(["start", "end"]))
    for _ in range(10):
        times = [rng.choice([0, 1800, 3 * DAY]) + rng.choice([1, 100, 900, 9000]) * rng.randrange(6) for _ in range(40)]
        values = [None, -5, 0, 3, 50, 95, 100, 104]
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
        assert (sum(one[2] for one in found), sum(one[-1] for one in found)) == (400, 399)
    meters.load(("a", 1000, 1.5))
    assert (sum(one[2] for one in meters.found()), sum(one[-1] for one in meters.found())) == (401, 399)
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
    assert [aggregates.erase(meters.target, "a") for _ in range(2)] == [1, 0]
    assert copied(copy, store_url) == meters.found() == everything[3:]


@pytest.mark.full
@pytest.mark.parametrize("is_owner", [True, False])
def test_released_tables_gain_the_columns_and_publish_nothing_again(tmp_path, copy, store_url, caplog, is_owner):
    archive = Path(__file__).parents[1] / "released/ee18fc1-0.12.2/data/lake.tar.gz"
    subprocess.run(["tar", "xf", archive, "-C", tmp_path], check=True)
    meters = Meters(tmp_path / "lake", timezone="Europe/Madrid", fallback=False)
    assert copied(copy, store_url) == meters.found()
    execute(store_url, "ALTER TABLE kittiwake_aggregates DROP first, DROP last, DROP increase")
    before = read_changes(meters.to, "air_1h", None).position
    released = rows_of(meters.to, "air_1h")
    meters.update(publish=True)
    assert rows_of(meters.to, "air_1h") == released
    if is_owner:
        meters.source.commit(replace(meters.source.state, generation="rebuilt"), [])
    meters.update(publish=is_owner)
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
    meters.load(("s0", 5, 1))
    meters.load(("s0", HOUR + 5, 1))
    opened, plain = [], Table.open
    monkeypatch.setattr(Table, "open", lambda table, file: opened.append(file.rows) or plain(table, file))
    for hour in range(2, 14):
        for second in (10, 30, 20):
            before = set(meters.target.files())
            meters.load(("s0", hour * HOUR + second, 100 - second), (f"new{hour}", hour * HOUR + second, 1))
            assert sum(one.size for one in set(meters.target.files()) - before) < 15_000
    assert max(opened) < files.OPEN_FILE_ROWS
    assert len(meters.target.files()) <= files.MERGED_FILES + 2
    meters.check()


def test_a_released_table_keeps_its_utc_hours(tmp_path):
    meters = Meters(tmp_path, timezone="Asia/Kolkata")
    meters.source.commit(replace(meters.source.state, is_released=True), [])
    meters.load(("a", 600, 1), ("a", 3000, 2))
    assert [one[:3] for one in meters.found()] == [("a", 0, 2)]
