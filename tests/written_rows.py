"""Writes matched-output test data directly, without an exit point."""

from __future__ import annotations

from collections.abc import Iterable

from cluster.output.disk import Disk
from cluster.output.manifest import Claim, Segment
from cluster.output.rows import Row, RowColumns
from cluster.output.slot_log import SlotLog


def write_rows(disk: Disk, slot: int, rows: Iterable[Row]) -> list[Segment]:
    """Append rows to a slot's log and commit them, in one segment per day of `time_accepted`.

    The rows get new offsets that continue the log.
    """
    log = SlotLog(disk, slot, Claim("", 0))
    columns = RowColumns(slot)
    offset = log.manifest.next
    for row in rows:
        columns.add(row._replace(offset=offset))
        offset += 1
    return log.seal(columns.table(), offset)
