"""Keeps write-ahead files with their own log.

The write-ahead files of a log at a URI are in the data directory, where they stay if `output.path` changes. Their
header therefore names the log. The ID recognises a log that was moved or restored, and the place one that lost its ID.
"""

from __future__ import annotations

from contextlib import suppress

from cluster.output.disk import ReadableDisk
from cluster.output.errors import OutputError
from cluster.output.identity import log_ids, shared_ends
from cluster.output.manifest import slot_folder, slots_in
from cluster.output.write_ahead import Rows, file_named, head_of, scan


def foreign_files(disk: ReadableDisk, local: ReadableDisk, slot: int) -> list[str]:
    """Return a slot's write-ahead files in `local` that belong to another log than `disk`, and have no rows.

    Raises:
        OutputError: Such a file has rows.
    """
    folder, found = slot_folder(slot), []
    for name in local.names(folder):
        if (parts := file_named(name)) is None or parts.kind != "wal":
            continue
        with suppress(FileNotFoundError):  # a writer has sealed it
            head = head_of(data := local.read(f"{folder}/{name}"))
            if head is None or not head.log_id or head.log_place == str(disk):
                continue
            if head.log_id in log_ids(disk) or shared_ends(disk, head.log_id) is not None:
                continue
            if any(isinstance(one.record, Rows) for one in scan(data).whole):
                raise OutputError(
                    f"has rows of the log at {head.log_place}, but output.path is {disk}: start and stop the broker "
                    "once with the former output.path, or delete the file to discard its rows",
                    file=f"{local}/{folder}/{name}",
                )
            found.append(f"{folder}/{name}")
    return found


def check_pairing(disk: ReadableDisk, local: ReadableDisk) -> None:
    """Raise OutputError if a write-ahead file in `local` has rows of another log than `disk`."""
    for slot in slots_in(local):
        foreign_files(disk, local, slot)
