"""Keeps write-ahead files with their own log.

    _kittiwake/slot-00003/log-ID-PLACE      names the log of the slot's write-ahead files, and contains its place
    _kittiwake/slot-00003/writer-TERM       in the log: that writer has write-ahead files elsewhere; contains where

The write-ahead files of a log at a URI are in the data directory, where they stay if `output.path` changes. The ID
recognises a log that was moved or restored, and the checksum of the place one that has lost its ID. The name is not in
the files' own header, so that their format stays the same. Files without a name, as of earlier releases, fit any log.

The locks of such a log are in the data directory too, so a command that reaches the log in another way cannot see
them. The log itself therefore records its writer, until that has sealed all rows and closed.
"""

import zlib
from contextlib import suppress

from cluster.output.disk import Disk, ReadableDisk, write_whole
from cluster.output.errors import OutputError
from cluster.output.identity import log_ids, shared_ends
from cluster.output.manifest import read_newest, slot_folder, slots_in

_PREFIX, _WRITER = "log-", "writer-"


def check_pairing(disk: ReadableDisk, local: ReadableDisk) -> None:
    """Raise OutputError if a write-ahead file in `local` has rows of another log than `disk`."""
    for slot in slots_in(local):
        _is_foreign(disk, local, slot)


def remove_foreign(disk: ReadableDisk, local: Disk, slot: int) -> None:
    """Delete a slot's files of another log, which would pass on its offsets. Raises OutputError if they have rows."""
    if _is_foreign(disk, local, slot):
        from cluster.output.write_ahead import file_named

        for name in filter(file_named, local.names(slot_folder(slot))):
            local.remove(f"{slot_folder(slot)}/{name}")


def name_log(disk: ReadableDisk, local: Disk, slot: int) -> None:
    """Record that a slot's write-ahead files belong to `disk` from now on."""
    folder, former = slot_folder(slot), _names(local, slot)
    name = f"{_PREFIX}{min(log_ids(disk), default='')}-{_place(disk)}"
    if name not in former:
        write_whole(local, folder, name, str(disk).encode(errors="replace"))
    for other in set(former) - {name}:
        local.remove(f"{folder}/{other}")


def record_writer(disk: Disk, local: ReadableDisk, slot: int, term: int) -> None:
    """Record in the log that the writer of this term, whose files exist in `local`, has replaced all earlier ones."""
    if disk is not local:
        write_whole(disk, slot_folder(slot), f"{_WRITER}{term}", str(local).encode(errors="replace"))
    for earlier in _writers(disk, slot):
        if earlier < term:
            remove_writer(disk, slot, earlier)


def remove_writer(disk: Disk, slot: int, term: int) -> None:
    disk.remove(f"{slot_folder(slot)}/{_WRITER}{term}")


def check_writer(disk: ReadableDisk, local: ReadableDisk, slot: int) -> None:
    """Raise OutputError if the slot has a writer whose files are not in `local`, whose locks then prove nothing."""
    from cluster.output.write_ahead import file_named

    folder = slot_folder(slot)
    evidence = {term: f"{folder}/{_WRITER}{term}" for term in _writers(disk, slot)}
    if disk is not local:  # the writer may know the same place as a local folder
        for name in disk.names(folder):
            if (parts := file_named(name)) and parts.kind == "wal" and parts.term == read_newest(disk, slot).term:
                evidence[parts.term] = f"{folder}/{name}"
    if not evidence:
        return
    term, own = max(evidence), [] if _is_foreign(disk, local, slot) else local.names(folder)
    if not any(parts.term == term for parts in map(file_named, own) if parts):
        place = "the log's own folder"
        with suppress(FileNotFoundError):
            place = disk.read(f"{folder}/{_WRITER}{term}").decode(errors="replace")
        raise OutputError(
            f"the slot's writer is running or has crashed, and has its write-ahead files in {place}: use that "
            "cluster's --config without a URI, or delete this file if that cluster will never run again",
            file=evidence[term],
        )


def _writers(disk: ReadableDisk, slot: int) -> list[int]:
    terms = [name.removeprefix(_WRITER) for name in disk.names(slot_folder(slot)) if name.startswith(_WRITER)]
    return [int(term) for term in terms if term.isdecimal()]


def _is_foreign(disk: ReadableDisk, local: ReadableDisk, slot: int) -> bool:
    names = _names(local, slot)
    for name in names:
        log_id, _, place = name.removeprefix(_PREFIX).partition("-")
        if place == _place(disk) or log_id in log_ids(disk) or shared_ends(disk, log_id) is not None:
            return False
    if not names:
        return False
    from cluster.output.write_ahead import read_wal  # it loads numpy, which the launcher does without

    if file := next((one for one in read_wal(local, slot, 0) if one.rows), None):
        former = "another place"
        with suppress(OSError):
            former = local.read(f"{slot_folder(slot)}/{names[0]}").decode(errors="replace")
        raise OutputError(
            f"has rows of the log at {former}, but output.path is {disk}: start and stop the broker once with the "
            "former output.path, or delete the file to discard its rows",
            file=f"{local}/{file.path}",
        )
    return True


def _names(local: ReadableDisk, slot: int) -> list[str]:
    return [name for name in local.names(slot_folder(slot)) if name.startswith(_PREFIX)]


def _place(disk: ReadableDisk) -> str:
    return f"{zlib.crc32(str(disk).encode(errors='replace')):08x}"
