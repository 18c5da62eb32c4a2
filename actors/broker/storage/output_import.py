"""Copies a stopped cluster's local matched output to the store and `output.path`, for `kittiwake store import`.

Files are copied byte for byte, whatever their format version, and the local folder is left as it is. The next exit
point recovers the copied write-ahead files as it would after a crash. An interrupted import can be repeated.
"""

import zlib
from contextlib import closing
from pathlib import Path

from actors.broker.storage.database import StoreError
from actors.broker.storage.output_storage import OTHER_OUTPUTS, output_places
from actors.broker.storage.store_output import StoreOutput
from cluster.config import Config
from cluster.helpers.files import exists
from cluster.output.continuity import check_manifests
from cluster.output.disk import Disk, LocalDisk, write_whole
from cluster.output.erasures import delivery_files, request_files
from cluster.output.errors import OutputError
from cluster.output.identity import id_files
from cluster.output.manifest import FOLDER, newest, read_newest, slot_folder, slots_in
from cluster.output.pairing import check_pairing
from cluster.output.write_ahead import PAYLOADS_FILE, file_named, read_wal


def import_output(config: Config, folder: Path | None = None) -> list[str]:
    """Import the matched output, check the copy, and return lines that describe it. Blocking.

    Args:
        folder: The cluster's previous `output.path`, if that was a folder. By default it is searched for in the data
            directory, which also holds the write-ahead files of a cluster whose `output.path` was already a URI.

    Raises:
        OutputError: The local output is damaged, or `output.path` already holds another log.
        StoreError, OSError: The copy failed.
    """
    source = _find_source(config, folder)
    if source is None:
        return []
    if config.output.path is None:
        return [f"not imported, because output.path is not set: the matched output in {source}"]
    disk, local = output_places(config)
    with closing(StoreOutput(config, disk, local)) as output:
        if output.is_registered():
            raise OutputError("is already written through this store", file=str(disk))
        output.check_writer()
        slots = slots_in(source)
        for slot in slots:
            _check_same_log(source, disk, slot)
        check_pairing(source if any(newest(source.names(slot_folder(one))) for one in slots) else disk, source)
        for path, data in (id_files(source) | request_files(source) | delivery_files(source)).items():
            _copy(disk, path, data)
        files: dict[str, bytes] = {}
        rows = waiting = 0  # the rows in Parquet segments, and those that are only in write-ahead files
        for slot in slots:
            _copy_committed(source, disk, slot)
            manifest = read_newest(disk, slot)
            rows += sum(one.rows for one in manifest.segments.values())
            for file in read_wal(source, slot, manifest.next):
                waiting += sum(one.matched.rows for one in file.rows if one.offset >= manifest.next)
            for name in source.names(slot_folder(slot)):
                if file_named(name.removeprefix("damaged-")) or name == PAYLOADS_FILE:
                    files[f"{slot_folder(slot)}/{name}"] = source.read(f"{slot_folder(slot)}/{name}")
        check_manifests(disk, source)
        output.register(files)
        for path, data in files.items():
            if output.write_ahead.read(path) != data:
                raise StoreError(f"the store's copy of {source}/{path} differs from the file")
    return [f"{rows + waiting:,} rows of matched output, of which {rows:,} are in {disk} and {waiting:,} in the store"]


def _find_source(config: Config, folder: Path | None) -> LocalDisk | None:
    if folder is not None:
        if not exists(folder / FOLDER):
            raise OutputError(f"no matched output: there is no folder {FOLDER} in it", file=str(folder))
        return LocalDisk(folder)
    folders = {
        one.parent.resolve() for one in config.directory.rglob(FOLDER) if one.parent.parent.name != OTHER_OUTPUTS
    }
    if config.output.path is not None and isinstance(disk := output_places(config)[0], LocalDisk) and slots_in(disk):
        folders = {disk.root}
    if len(folders) > 1:
        raise OutputError(f"choose one matched output with --output: {', '.join(sorted(map(str, folders)))}")
    return LocalDisk(folders.pop()) if folders else None


def _check_same_log(source: LocalDisk, disk: Disk, slot: int) -> None:
    """Raise OutputError unless the slot's write-ahead files continue the log that `disk` will hold."""
    folder = slot_folder(slot)
    ours, theirs = newest(source.names(folder)), newest(disk.names(folder))
    if ours is None and theirs is None and any(map(file_named, source.names(folder))):
        reason = f"has no manifest for the files in {source}/{folder}: keep the cluster's previous output.path"
        raise OutputError(reason, file=str(disk))
    if ours and theirs and (ours != theirs or source.read(f"{folder}/{ours}") != disk.read(f"{folder}/{theirs}")):
        raise OutputError(f"already holds another log of slot {slot}: choose an empty output.path", file=str(disk))


def _copy_committed(source: LocalDisk, disk: Disk, slot: int) -> None:
    """Copy a slot's segments, and then its manifest, unless `disk` already has that manifest."""
    name = newest(source.names(slot_folder(slot)))
    if name is None or name in disk.names(slot_folder(slot)):
        return
    for segment in read_newest(source, slot).segments.values():
        data = source.read(segment.path)
        if zlib.crc32(data) != segment.checksum:
            raise OutputError("is damaged: its checksum differs from the manifest's", file=f"{source}/{segment.path}")
        _copy(disk, segment.path, data)
    path = f"{slot_folder(slot)}/{name}"
    _copy(disk, path, source.read(path))


def _copy(disk: Disk, path: str, data: bytes) -> None:
    folder, _, name = path.rpartition("/")
    write_whole(disk, folder, name, data)
    if disk.read(path) != data:
        raise OutputError("differs from the file that was copied there", file=f"{disk}/{path}")
