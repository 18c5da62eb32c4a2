"""The ID of a log, by which a reader detects that its saved offsets belong to another log.

    _kittiwake/id-ID           empty; the first writer creates it
    _kittiwake/former-ID       an ID from before a restore, with the next offset of each slot in the backup, as JSON

Object storage has no lock, so exit points that start together may each create an ID. The ID is therefore the file's
name, and all of them are valid: with one file name, a late writer would replace an ID that a reader has already saved.

A restored log reuses the offsets that the original log assigned after the backup. It gets a new ID, and accepts a
former ID only for the rows that both logs share.
"""

import secrets
from collections.abc import Iterable, Mapping

import msgspec

from cluster.output.disk import Disk, ReadableDisk, write_whole
from cluster.output.errors import OutputError
from cluster.output.manifest import FOLDER, read_newest, slots_in

_CURRENT, _FORMER = "id-", "former-"


def log_ids(disk: ReadableDisk) -> list[str]:
    """Return the log's IDs in ascending order. A log that only a release without IDs has written has none."""
    return ids_among(disk.names(FOLDER))


def ids_among(names: Iterable[str]) -> list[str]:
    return [name.removeprefix(_CURRENT) for name in names if name.startswith(_CURRENT)]


def ensure_id(disk: Disk) -> None:
    """Give the log an ID, unless it has one."""
    if not log_ids(disk):
        write_whole(disk, FOLDER, f"{_CURRENT}{secrets.token_hex(8)}", b"")


def id_files(disk: ReadableDisk) -> dict[str, bytes]:
    """Return the contents, by path, of the files that a copy of the log needs to keep its IDs."""
    paths = [f"{FOLDER}/{name}" for name in disk.names(FOLDER) if name.startswith((_CURRENT, _FORMER))]
    return {path: disk.read(path) for path in paths}


def retire_ids(disk: Disk) -> None:
    """Limit the IDs of a restored log to its present rows. The next writer creates a new ID."""
    ends = msgspec.json.encode({slot: read_newest(disk, slot).next for slot in slots_in(disk)})
    for one in log_ids(disk):
        write_whole(disk, FOLDER, f"{_FORMER}{one}", ends)
        disk.remove(f"{FOLDER}/{_CURRENT}{one}")


def shared_ends(disk: ReadableDisk, former_id: str) -> Mapping[int, int] | None:
    """Return the offset in each slot below which this log equals the log with that ID, or None if it is unrelated."""
    name = f"{_FORMER}{former_id}"
    if name not in disk.names(FOLDER):
        return None
    try:
        return msgspec.json.decode(disk.read(f"{FOLDER}/{name}"), type=dict[int, int])
    except msgspec.DecodeError as error:
        raise OutputError(f"is damaged: {error}", file=f"{FOLDER}/{name}") from error
