"""The stable schema of the matched output. Each matched publication (each publication, with `output.all`) is one row.

    offset         position in the slot's log, consecutive from 0 and never reused
    slot           the exit point that wrote the row; (slot, offset) identifies the row
    epoch          the view in which the publication was released
    publisher, instance, sequence
                   the publisher's name, instance id (a uint64, stored as a decimal) and sequence number, which
                   together identify the publication
    time_published the publisher's timestamp, or null if it sent none
    time_accepted  when the connection point accepted the publication
    time_released  when the exit point released it, or later if order needs that (`exit_point/release_clock.py`); all
                   times are UTC microseconds
    numbers, integers, strings, flags
                   the attributes by type: floats, integers (-2**63 to 2**64 - 1, as decimals), text, booleans
    nulls          the names of the null attributes, for which `exists` is true
    subscriptions  the sorted ids of the matching subscriptions (client << 20 | the client's subscription number)
    clients        the sorted, distinct ids of their clients

With `output.payloads`, `strings` also has the content of an MQTT message, as one entry (see `wire/content.py`).
In other rows, that entry is absent or only a mark, such as that of a will.

A row whose publisher is NO_PUBLISHER is the placeholder of an erased publication (`redacting.py`).

Each attribute appears in only one column. The partition column `date`, the UTC day of time_accepted, is stored in the
folder name instead of the file.
"""

from datetime import date, timedelta

import pyarrow as pa

_TIME = pa.timestamp("us", tz="UTC")
INTEGER = pa.decimal128(20, 0)


def _map(value: pa.DataType) -> pa.DataType:
    return pa.map_(pa.string(), pa.field("value", value, nullable=False))


def _list(value: pa.DataType) -> pa.DataType:
    return pa.list_(pa.field("element", value, nullable=False))


SCHEMA = pa.schema(
    [
        pa.field("offset", pa.int64(), nullable=False),
        pa.field("slot", pa.int32(), nullable=False),
        pa.field("epoch", pa.int64(), nullable=False),
        pa.field("publisher", pa.string(), nullable=False),
        pa.field("instance", INTEGER, nullable=False),
        pa.field("sequence", pa.int64(), nullable=False),
        pa.field("time_published", _TIME, nullable=True),
        pa.field("time_accepted", _TIME, nullable=False),
        pa.field("time_released", _TIME, nullable=False),
        pa.field("numbers", _map(pa.float64()), nullable=False),
        pa.field("integers", _map(INTEGER), nullable=False),
        pa.field("strings", _map(pa.string()), nullable=False),
        pa.field("flags", _map(pa.bool_()), nullable=False),
        pa.field("nulls", _list(pa.string()), nullable=False),
        pa.field("subscriptions", _list(pa.int64()), nullable=False),
        pa.field("clients", _list(pa.string()), nullable=False),
    ]
)

NO_PUBLISHER = ""

PLAIN = SCHEMA.names[: SCHEMA.names.index("numbers")]
"""The names of the scalar columns."""

DAY_US = 86_400_000_000
_EPOCH = date(1970, 1, 1)


def date_of(time_us: int) -> str:
    """Return the UTC day of a time in microseconds since 1970, as YYYY-MM-DD."""
    return (_EPOCH + timedelta(days=time_us // DAY_US)).isoformat()


def folder_of(day: str) -> str:
    """Return the partition folder for a day's segments, relative to the log."""
    return f"date={day}"
