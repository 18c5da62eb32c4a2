"""Reads the log of matched publications for the web process, without blocking its event loop.

Files are read and decoded in threads, where pyarrow releases the GIL. Pure Python work runs on the loop in short
slices, because a thread holding the GIL would delay every socket write by the interpreter's switch interval.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from itertools import pairwise
from typing import TYPE_CHECKING

from cluster.config import Config
from cluster.language.normal import Value
from cluster.payloads.erasures import ErasedDevices
from cluster.wire.results import PER_ATTRIBUTE

if TYPE_CHECKING:
    import pyarrow as pa

    from cluster.output.disk import Disk, ReadableDisk
    from cluster.output.listing import SharedListing
    from cluster.output.reader import Log

ATTRIBUTE_COLUMNS = ["numbers", "integers", "strings", "flags", "nulls"]
ROWS_AT_ONCE = 256
"""Number of rows converted to Python objects in one step, which blocks the event loop for about 3 ms."""

_listings: dict[str, SharedListing] = {}
"""The listing of each output on object storage, by URI. All histories and the console share it, and its connection."""


def open_output(config: Config, max_age_s: float = 0.0) -> Log | None:
    """Return a snapshot of the committed part of the log of matched publications, or None if there is no log.

    The snapshot of a log on object storage may be up to `max_age_s` old. Blocks, and imports pyarrow on the first call.
    Raises OutputError or OSError.
    """
    if config.output.path is None:
        return None
    from cluster.output.manifest import FOLDER
    from cluster.output.reader import Log

    disk, listing = _disk_and_listing(config, max_age_s)
    if not listing.names(FOLDER):
        return None
    log = Log(disk)
    log.refresh(listing)
    return log


def erased_devices(config: Config, max_age_s: float = 0.0) -> ErasedDevices:
    """Return the log's erased devices, without reading its manifests. Blocks and raises as `open_output`."""
    if config.output.path is None:
        return ErasedDevices()
    from cluster.output.erasures import read_erasures

    _, listing = _disk_and_listing(config, max_age_s)
    return read_erasures(listing).devices


def _disk_and_listing(config: Config, max_age_s: float) -> tuple[Disk, ReadableDisk]:
    """Return where to read the log's segments, and where to read its own folder."""
    from actors.broker.storage.output_storage import output_location, output_places
    from cluster.output.listing import SharedListing
    from cluster.output.remote_disk import RemoteDisk

    location = output_location(config)
    if (listing := _listings.get(location)) is None:
        disk, _ = output_places(config)
        if not isinstance(disk, RemoteDisk):
            return disk, disk
        listing = _listings.setdefault(location, SharedListing(disk))
    listing.update(max_age_s)
    return listing.disk, listing


async def tables_of(log: Log, slot: int, offsets: range, columns: list[str]) -> AsyncIterator[pa.Table]:
    """Yield the rows at these offsets as tables, running `Log.rows` in a thread."""
    tables = log.rows(slot, offsets.start, offsets.stop, columns)
    while (table := await asyncio.to_thread(next, tables, None)) is not None:
        yield table


def attributes_in(table: pa.Table, *, with_content: bool = False) -> Iterable[dict[str, Value]]:
    """Yield the attributes of each row, like `attributes_of`. `device_messages.py` needs them `with_content`.

    Whole columns are converted at once, which is more than twice as fast as converting row by row.
    """
    for batch in table.select(ATTRIBUTE_COLUMNS).to_batches(ROWS_AT_ONCE):
        rows: list[dict[str, Value]] = [{} for _ in range(len(batch))]
        for kind in ATTRIBUTE_COLUMNS:
            bounds = batch[kind].offsets.to_pylist()
            first = bounds[0]
            if entries := _entries(kind, batch[kind].values[first : bounds[-1]]):
                for row, (begin, end) in zip(rows, pairwise(bounds), strict=True):
                    row.update(entries[begin - first : end - first])
        for row in () if with_content else rows:
            row.pop(PER_ATTRIBUTE, None)
        yield from rows


def _entries(kind: str, entries: pa.Array) -> list[tuple[str, Value]]:
    """Convert the Arrow entries of one attribute column to (name, value) pairs."""
    if kind == "nulls":
        return [(name, None) for name in entries.to_pylist()]
    names, values = entries.flatten()
    # Integers are stored as decimals, and converting them via strings is fastest.
    converted = map(int, values.cast("string").to_pylist()) if kind == "integers" else values.to_pylist()
    return list(zip(names.to_pylist(), converted, strict=True))


def microseconds_in(table: pa.Table, column: str) -> list[int]:
    """Return a timestamp column as Unix microseconds, with 0 for null."""
    return [time_us or 0 for time_us in table[column].cast("int64").to_pylist()]
