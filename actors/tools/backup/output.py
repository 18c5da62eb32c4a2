"""Copies the matched output while the exit points append to it, seal it and compact it.

Segments never change, but compaction and retention delete them. Their copy can take minutes, so it proceeds in passes:
each pass reads the manifest, and adds the segments that are still missing. A slot's other files only grow, and are
copied up to the sizes that they had in the last pass.

The sizes are taken from the newest write-ahead file to the oldest, which leaves no gap between two files. The
publishers' watermarks come before the manifest, so that no row is marked as written unless the copy has it.
"""

import contextlib
import os
from pathlib import Path
from typing import IO, Final

from actors.broker.storage.output_storage import output_places
from actors.tools.backup.archive import ArchiveWriter, BackupError, chunks_of
from cluster.config import Config
from cluster.output.continuity import check_manifests
from cluster.output.disk import LocalDisk, ReadableDisk
from cluster.output.erasures import delivery_files, request_files
from cluster.output.identity import id_files
from cluster.output.manifest import Segment, newest, read_manifest, read_newest, slot_folder, slots_in
from cluster.output.pairing import check_pairing
from cluster.output.write_ahead import file_named

ATTEMPTS: Final = 20


class OutputCopy:
    """Adds a cluster's matched output to an archive, below `folder`. Its methods raise BackupError or OutputError."""

    def __init__(self, config: Config, archive: ArchiveWriter, folder: str, notes: list[str]) -> None:
        self._disk, self._local = output_places(config)  # the places of the segments and of the write-ahead files
        self._archive, self._folder, self._notes = archive, folder, notes
        self._manifests: ReadableDisk = self._disk
        self._unlisted: set[str] = set()  # segments in the archive that no copied manifest lists
        # Listed before the databases are copied, which must not have what a delivered erasure has deleted.
        self._deliveries = delivery_files(self._disk)
        if config.store.url is None:  # the copy would silently lack the segments that no manifest lists
            check_manifests(self._disk, self._local)
            check_pairing(self._disk, self._local)

    def log_name(self, config: Config) -> str:
        """Return the output's name in the store."""
        from actors.broker.storage.store_output import StoreOutput  # needs psycopg

        with contextlib.closing(StoreOutput(config, self._disk, self._local)) as output:
            return output.write_ahead.log

    def use_export(self, folder: Path) -> None:
        """Take the manifests and write-ahead files from the export of a store. The segments stay where they are."""
        self._manifests = self._local = LocalDisk(folder)

    def add_segments(self) -> None:
        """Add the present segments, so that little is left to do for `finish`."""
        for slot in slots_in(self._disk):
            for segment in read_newest(self._disk, slot).segments.values():
                with contextlib.suppress(FileNotFoundError):
                    self._add_segment(segment)

    def finish(self) -> None:
        """Add every row that has been written so far."""
        for slot in slots_in(self._manifests):
            missing = ""
            for _ in range(ATTEMPTS):
                try:
                    if self._add_slot(slot):
                        break
                except FileNotFoundError as error:
                    missing = f" ({error})"
            else:
                raise BackupError(
                    f"the matched output of slot {slot} cannot be copied{missing}; `kittiwake output verify` checks "
                    "it, and --without-output leaves it out"
                )
        for path, data in (id_files(self._disk) | request_files(self._disk) | self._deliveries).items():
            self._archive.add(f"{self._folder}/{path}", [data])
        for name in self._unlisted:
            del self._archive.files[name]

    def _add_segment(self, segment: Segment) -> None:
        name = f"{self._folder}/{segment.path}"
        if name not in self._archive.files:
            if self._archive.add(name, [self._disk.read(segment.path)]) != segment.checksum:
                self._notes.append(f"{name} was already damaged; see `kittiwake output verify`")
            self._unlisted.add(name)

    def _add_slot(self, slot: int) -> bool:
        """Add a slot's files, or return False if one was created or deleted while they were opened."""
        folder = slot_folder(slot)
        with contextlib.ExitStack() as stack:
            names = self._growing(folder)
            opened: list[tuple[str, IO[bytes], int]] = []
            for name in names:
                file = stack.enter_context((self._local.root / folder / name).open("rb"))
                opened.append((name, file, os.fstat(file.fileno()).st_size))
            manifest_name = newest(self._manifests.names(folder))
            if manifest_name is None:
                return True  # the slot's first writer is only just starting
            path = f"{folder}/{manifest_name}"
            text = self._manifests.read(path)
            if self._growing(folder) != names:
                return False
            manifest, _ = read_manifest(text, path)
            for segment in manifest.segments.values():
                self._add_segment(segment)
            self._unlisted.difference_update(f"{self._folder}/{listed}" for listed in manifest.segments)
            self._archive.add(f"{self._folder}/{path}", [text[: manifest.end]])
            for name, source, size in opened:
                self._archive.add(f"{self._folder}/{folder}/{name}", chunks_of(source, size))
        return True

    def _growing(self, folder: str) -> list[str]:
        """Return the write-ahead files, newest first, and then the files of client ids and of watermarks."""
        return sorted(filter(file_named, self._local.names(folder)), reverse=True)
