"""Writes matched-output test data directly, without an exit point."""

from collections.abc import Iterable

from cluster.output.disk import Disk
from cluster.output.manifest import Claim, Segment
from cluster.output.rows import Row, table_of
from cluster.output.slot_log import SlotLog


def write_rows(disk: Disk, slot: int, rows: Iterable[Row]) -> list[Segment]:
    """Append rows to a slot's log and commit them, in one segment per day of `time_accepted`.

    The rows get new offsets that continue the log.
    """
    log = SlotLog(disk, slot, Claim("", 0))
    table = table_of(slot, [row._replace(offset=offset) for offset, row in enumerate(rows, log.manifest.next)])
    return log.seal(table, log.manifest.next + len(table))
