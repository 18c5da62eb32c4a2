"""The backup's file format: a ZIP archive with the files of a data directory, and an index with their checksums.

The index is the last member. Members that the index does not list are ignored: they are segments of the matched output
that were merged or deleted while the backup ran.
"""

import contextlib
import hashlib
import os
import zipfile
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Annotated, Final

import msgspec

from cluster.errors import KittiwakeError, newer_format

FORMAT: Final = 1
INDEX: Final = "backup.json"
CONFIG_FILE: Final = "broker.yaml"
CHUNK_BYTES: Final = 1 << 20
INDEX_BYTES: Final = 256 << 20
_DAMAGE: Final = (zipfile.BadZipFile, zlib.error, EOFError, KeyError, ValueError, RuntimeError, msgspec.DecodeError)


class BackupError(KittiwakeError):
    """A backup cannot be made, or is damaged, or cannot be restored."""

    code = "backup"


class ArchivedFile(msgspec.Struct, frozen=True):
    bytes: Annotated[int, msgspec.Meta(ge=0)]
    sha256: str


class _Versioned(msgspec.Struct):
    format: int


class BackupContents(msgspec.Struct):
    """What a backup contains."""

    format: int
    cluster: str
    time: str
    """When the databases were copied, in ISO 8601."""
    notes: list[str]
    """What the backup lacks."""
    files: dict[str, ArchivedFile]
    """The files by their path below the restored data directory."""

    @property
    def bytes(self) -> int:
        return sum(one.bytes for one in self.files.values())


def chunks_of(file: IO[bytes], size: int | None = None) -> Iterator[bytes]:
    """Yield a file's content, or only its first `size` bytes."""
    left = os.fstat(file.fileno()).st_size if size is None else size
    while left and (chunk := file.read(min(left, CHUNK_BYTES))):
        left -= len(chunk)
        yield chunk


class ArchiveWriter:
    """Adds files to a ZIP archive, and records their checksums in `files`."""

    def __init__(self, archive: zipfile.ZipFile) -> None:
        self._archive = archive
        self.files: dict[str, ArchivedFile] = {}

    def add(self, name: str, chunks: Iterable[bytes]) -> int:
        """Add a file, and return its CRC-32."""
        assert name not in self.files, f"{name} is added twice"
        digest = hashlib.sha256()
        # A ZipInfo selects no compression. Parquet is compressed already.
        entry = zipfile.ZipInfo(name) if name.endswith(".parquet") else name
        with self._archive.open(entry, "w", force_zip64=True) as member:
            for chunk in chunks:
                member.write(chunk)
                digest.update(chunk)
        written = self._archive.getinfo(name)
        self.files[name] = ArchivedFile(written.file_size, digest.hexdigest())
        return written.CRC

    def add_file(self, name: str, path: Path) -> None:
        with path.open("rb") as file:
            self.add(name, chunks_of(file))

    def finish(self, cluster: str, time: str, notes: list[str]) -> None:
        index = BackupContents(FORMAT, cluster, time, notes, self.files)
        self._archive.writestr(INDEX, msgspec.json.format(msgspec.json.encode(index)))


class ArchiveReader:
    """A backup whose index is valid. `open_archive` creates it."""

    def __init__(self, archive: zipfile.ZipFile, path: Path) -> None:
        self._archive, self._path = archive, path
        if INDEX not in archive.namelist():
            raise BackupError(f"{path} is not a backup of Kittiwake: it has no {INDEX}")
        with archive.open(INDEX) as member:
            text = member.read(INDEX_BYTES)
        if (found := msgspec.json.decode(text, type=_Versioned).format) > FORMAT:
            raise BackupError(f"{path}: {newer_format(found, FORMAT)}")
        self.index = msgspec.json.decode(text, type=BackupContents)
        if CONFIG_FILE not in self.index.files:
            raise BackupError(f"{path} is damaged: it has no {CONFIG_FILE}")
        for name in self.index.files:
            if not name.isprintable() or not {"", ".", ".."}.isdisjoint(name.split("/")):
                raise BackupError(f"{path} is damaged: {name!r} is not a path inside a data directory")

    def chunks(self, name: str) -> Iterator[bytes]:
        """Yield a file's content. Raises BackupError, at the latest after the last chunk, if it is damaged."""
        listed, digest = self.index.files[name], hashlib.sha256()
        with _damage_in(self._path, f"{name}: "), self._archive.open(name) as member:
            for chunk in chunks_of(member, listed.bytes):
                digest.update(chunk)
                yield chunk
        if digest.hexdigest() != listed.sha256:
            raise BackupError(f"{self._path} is damaged: {name} does not match its checksum")

    def verify(self) -> None:
        for name in self.index.files:
            for _ in self.chunks(name):
                pass


@contextlib.contextmanager
def _damage_in(path: Path, where: str = "") -> Iterator[None]:
    try:
        yield
    except (*_DAMAGE, OSError) as error:
        raise BackupError(f"{path} is damaged or incomplete, or is not a backup: {where}{error}") from error


@contextlib.contextmanager
def open_archive(path: Path) -> Iterator[ArchiveReader]:
    """Open a backup. Raises BackupError."""
    with path.open("rb") as file:
        with _damage_in(path):
            reader = ArchiveReader(zipfile.ZipFile(file), path)
        yield reader
