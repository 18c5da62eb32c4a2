"""Writes the readings of a fleet of electricity meters as segments of the matched output.

    append_in_order(log, 1_300_000)                          the first 65 steps of 20,000 meters
    append_in_order(log, 110, first=1_300_000)               the next readings
    append(log, readings([7], range(96)))                    one meter's first day, again or as a backlog

A *step* is a quarter of an hour. The values depend only on the meter and the step, so the order of arrival changes no
result. `kwh` is a counter, and `wh` is its increase during the step.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from cluster.output.disk import LocalDisk
from cluster.output.manifest import Claim
from cluster.output.schema import SCHEMA
from cluster.output.slot_log import SlotLog

METERS = 20_000
KEY = "meter"
QUANTITIES = ("kwh", "wh", "volts", "status")
START = datetime(2025, 1, 1, tzinfo=UTC)
"""The start of step 0. A reading has the time at which its step ends, in Unix seconds."""
STEP_S = 900
SEGMENT_ROWS = 60_000
LATENCY_US = 1_000_000

type Numbers = Sequence[int] | NDArray[np.int64]

_MAPS = {"numbers": pa.float64(), "integers": pa.int64(), "strings": pa.string(), "flags": pa.bool_()}


def readings(meters: Numbers, steps: Numbers) -> pa.Table:
    """Return a reading for each pair of a meter's number and a step. A single number stands for all rows."""
    meter, step = np.broadcast_arrays(np.asarray(meters, np.int64), np.asarray(steps, np.int64))
    total_wh = _total_wh(meter, step)
    distinct, places = np.unique(meter, return_inverse=True)
    return pa.table(
        {
            KEY: pa.array([f"m{one}" for one in distinct], pa.string()).take(places),
            "time": int(START.timestamp()) + (step + 1) * STEP_S,
            "kwh": total_wh / 1000,
            "wh": total_wh - _total_wh(meter, step - 1),
            "volts": (2250 + _noise(meter + 1, step) % 100) / 10,
            "status": (_noise(meter + 2, step) % 500 == 0).astype(np.int64),
        }
    )


def append_in_order(folder: Path, rows: int, *, first: int = 0, meters: int = METERS) -> None:
    """Append `rows` of the readings that a punctual fleet sends, starting with the one at position `first`."""
    log = SlotLog(LocalDisk(folder), 0, Claim())
    for start in range(first, first + rows, SEGMENT_ROWS):
        steps, numbers = np.divmod(np.arange(start, min(start + SEGMENT_ROWS, first + rows)), meters)
        _seal(log, readings(numbers, steps))


def append(folder: Path, attributes: pa.Table) -> None:
    """Append a publication for each row, such as those of `readings` with changed values.

    Each is accepted just after its `time`, but not before the log's earlier rows.
    """
    log = SlotLog(LocalDisk(folder), 0, Claim())
    for start in range(0, len(attributes), SEGMENT_ROWS):
        _seal(log, attributes.slice(start, SEGMENT_ROWS))


def _total_wh(meter: NDArray[np.int64], step: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the counter at the end of a step. The noise is less than a step's use, so that the counter never falls."""
    return 5_000_000 + 997 * meter + (100 + meter % 150) * step + _noise(meter, step) % 100


def _noise(meter: NDArray[np.int64], step: NDArray[np.int64]) -> NDArray[np.int64]:
    mixed = (meter * 1_000_003 + step + 1) * 48_271 % 2_147_483_647
    return mixed * mixed % 2_147_483_647


def _seal(log: SlotLog, attributes: pa.Table) -> None:
    count, first = len(attributes), log.manifest.next
    offsets = np.arange(first, first + count)
    earliest_us = 1 + max((one.time_last_us for one in log.manifest.segments.values()), default=0)
    due_us = np.asarray(attributes["time"]) * 10**6 + LATENCY_US
    accepted_us = np.maximum.accumulate(np.maximum(due_us, earliest_us))
    columns: dict[str, Any] = {"offset": offsets, "sequence": offsets, "publisher": attributes[KEY]}
    columns |= dict.fromkeys(("slot", "epoch", "instance"), np.zeros(count, np.int64))
    columns |= dict.fromkeys(("time_published", "time_accepted", "time_released"), accepted_us)
    columns |= {name: _as_map(attributes, kind, SCHEMA.field(name).type.item_type) for name, kind in _MAPS.items()}
    for name in ("nulls", "subscriptions", "clients"):
        columns[name] = pa.nulls(count, SCHEMA.field(name).type).fill_null([])
    log.seal(pa.table(columns).select(SCHEMA.names).cast(SCHEMA), first + count)


def _as_map(attributes: pa.Table, kind: pa.DataType, stored_as: pa.DataType) -> pa.Array:
    """Return the columns of one type as a map for each row."""
    names, count = [one.name for one in attributes.schema if one.type == kind], len(attributes)
    by_column = pa.chunked_array([chunk for name in names for chunk in attributes[name].chunks], kind).combine_chunks()
    rows, places = np.divmod(np.arange(count * len(names)), max(len(names), 1))
    keys, items = pa.array(names, pa.string()).take(places), by_column.take(places * count + rows).cast(stored_as)
    return pa.MapArray.from_arrays(np.arange(count + 1, dtype=np.int32) * len(names), keys, items)
