"""Compares the pipeline's tables with a computation from the log in plain Python, which shares no Spark code."""

import asyncio
import contextlib
import inspect
import json
import math
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import psycopg
import pyarrow as pa
from deltalake import DeltaTable

from cluster.errors import KittiwakeError
from cluster.language.filter import parse
from cluster.output.disk import open_disk
from cluster.output.reader import open_log
from cluster.output.rows import attributes_of
from cluster.payloads.device_messages import FALLBACKS, device_name
from cluster.payloads.reading_time import YEAR_1_S, reading_time_s
from cluster.payloads.text import number_if_obvious
from cluster.readings.reading import ReadingColumns, readings_of, station_name
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.status import read_status
from cluster.spark.storage import delta_location
from cluster.wire.reserved import RECORD_ATTRIBUTES
from cluster.wire.results import DERIVED_ATTRIBUTE, SCOPE_ATTRIBUTE
from tests.support.waiting import deadline

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
NO_READING = {SCOPE_ATTRIBUTE, DERIVED_ATTRIBUTE, *RECORD_ATTRIBUTES}


def delta_table(to: str | Path, name: str) -> DeltaTable:
    uri, options = delta_location(open_disk(to), name)
    return DeltaTable(uri, storage_options=options)


def rows_of(to: str | Path, name: str) -> list[dict]:
    return pa.table(delta_table(to, name).scan()).to_pylist()


def _number(value):
    try:
        return (int if value.isdigit() else float)(value) if isinstance(value, str) else value
    except ValueError:
        return value


def _failed(table, expected, attributes):
    tested = {name: one if table.columns.get(name) == "string" else _number(one) for name, one in attributes.items()}
    return next((name for name, one in expected.items() if one.evaluate(tested) is False), None)


def _start(time, table, period):
    time = max(time, EPOCH + timedelta(seconds=YEAR_1_S, microseconds=1))
    time -= timedelta(microseconds=table.stamps == "end")
    if period == "1h":
        return time.replace(minute=0, second=0, microsecond=0)
    return time.astimezone(ZoneInfo(table.timezone)).replace(hour=0, minute=0, second=0, microsecond=0).astimezone(UTC)


def _check_row(row, attributes, accepted_s, table, sources):
    """Check that each value is either in its columns or rescued."""
    assert abs(row["time"].timestamp() - reading_time_s(attributes, accepted_s, name=table.time)) < 1e-4, row
    fixed = {"time", "_publisher", "_accepted", "_slot", "_offset", "_batch", "_rescued"}
    stored = [(sources.get(name, name), one) for name, one in row.items() if name not in fixed and one is not None]
    rescued = dict(row["_rescued"] or ())
    sent = {name for name, value in attributes.items() if value is not None and not name.startswith("\0")}
    assert not dict(stored).keys() & rescued.keys(), row
    assert (dict(stored).keys() | rescued.keys()) - {table.time} == sent - {table.time}, (row, attributes)
    for name, value in stored:
        given = attributes[name]
        if isinstance(value, str) and isinstance(given, float):  # Java and Python spell numbers differently
            value, given = repr(float(value)), repr(given)
        assert value == (station_name(given) if isinstance(value, str) else _number(given)), (name, row)


def _measured(name, value, table):
    """Return a value as a number if the aggregates count it, and else as anything but a number."""
    kind = table.columns.get(name)
    if name not in FALLBACKS:
        is_declared = kind == "double" or (kind == "long" and str(value).isdigit())
        value = _number(value) if is_declared else number_if_obvious(value)
    if type(value) not in (int, float):
        return value
    is_exact = type(value) is float or abs(value) < 2**53 or (kind == "long" and -(2**63) <= value < 2**63)
    return value if is_exact and math.isfinite(value) and kind != "string" and name not in table.keys else str(value)


def assert_equals_batch_run(log_location, settings) -> None:
    """Assert that the tables have read the whole log, and have exactly its rows, aggregates and counts."""
    log, publications = open_log(log_location), {}
    for slot, there in log.slots().items():
        for batch in log.rows(slot, *there):
            for row in batch.to_pylist():
                if not NO_READING & (attributes := attributes_of(row)).keys():
                    publications[slot, row["offset"]] = attributes, row["time_accepted"].timestamp()
    for status in read_status(log, settings):
        assert (status.error, status.lag_rows, status.aggregates_lag_s) == ("", 0, 0), status
        _check_table(settings.to, settings.tables[status.name], status, publications)


def _check_table(to, table, status, publications) -> None:
    selection, expected = parse(table.selection), {name: parse(text) for name, text in table.expect.items()}
    failures = {
        place: _failed(table, expected, attributes)
        for place, (attributes, _) in publications.items()
        if selection.matches(attributes)
    }
    rows, rejected = rows_of(to, status.name), rows_of(to, f"{status.name}_rejected") if expected else []
    found = [((row["_slot"], row["_offset"]), row.get("expectation")) for row in rejected]
    found += [((row["_slot"], row["_offset"]), None) for row in rows]
    assert sorted(found, key=lambda one: one[0]) == sorted(failures.items())
    rescued = sum(len(row["_rescued"] or ()) for row in rows)
    assert (status.rows, status.rejected, status.rescued) == (len(rows), len(rejected), rescued)
    for row in rejected:
        assert json.loads(row["attributes"]).keys() == publications[row["_slot"], row["_offset"]][0].keys()
    windows = {period: defaultdict(dict) for period in table.every}
    columns = ReadingColumns(station=table.keys[-1], time=table.time)
    (opened := Table(open_disk(to), status.name)).refresh()
    for row in sorted(rows, key=lambda one: (one["_accepted"], one["_slot"], one["_offset"])):
        attributes, accepted_s = publications[row["_slot"], row["_offset"]]
        _check_row(row, attributes, accepted_s, table, opened.state.sources)
        measured = {name: _measured(name, one, table) for name, one in attributes.items()}
        keys = {name: row[name] for name in table.keys}  # as Java spells numbers
        device = device_name(attributes | keys, table.keys, fallback=table.fallback is not False)
        is_undated = reading_time_s(attributes, accepted_s, name=table.time) == reading_time_s(
            attributes, accepted_s, name="\0"
        )
        identity = (row["_slot"], row["_offset"]) if is_undated or not device else row["time"]
        for period, values in windows.items():
            start = _start(row["time"].astimezone(UTC), table, period)
            for one in readings_of(measured, columns, 0):
                values[device or "", one.quantity, start][identity] = one.value
    for period, values in windows.items():
        aggregates = rows_of(to, f"{status.name}_{period}")
        assert sorted((row["key"], row["quantity"], row["start"]) for row in aggregates) == sorted(values)
        for row in aggregates:
            ones = values[row["key"], row["quantity"], row["start"]].values()
            assert (row["readings"], row["min"], row["max"]) == (len(ones), min(ones), max(ones)), row
            assert math.isclose(row["mean"], math.fsum(ones) / len(ones), abs_tol=1e-9 * max(map(abs, ones))), row


async def eventually(read):
    """Return the first true result of a blocking function or a coroutine function."""
    async with deadline():
        while True:
            with contextlib.suppress(KittiwakeError, psycopg.OperationalError, psycopg.errors.UndefinedTable):
                if found := await (read() if inspect.iscoroutinefunction(read) else asyncio.to_thread(read)):
                    return found
            await asyncio.sleep(0.1)
