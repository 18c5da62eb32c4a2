"""The file system interface of the output log. Paths are relative to the log's folder, separated by `/`.

The interface is small so that tests can substitute a fake (`tests/properties/disks.py`) that crashes at every
operation.

LocalDisk is a local folder. RemoteDisk wraps any pyarrow or fsspec file system, which has no fsync or append: a file
appears whole when synced or closed, and appending rewrites it. Write-ahead files are therefore always local.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import unquote

import pyarrow.fs as pafs


class File(Protocol):
    """A file open for appending. `position` is its size in bytes."""

    position: int

    def write(self, data: bytes) -> None:
        """Append bytes. They survive a process crash, but not a power failure until `sync`."""

    def sync(self) -> None:
        """Flush all written bytes to stable storage."""

    def cut(self, position: int) -> None:
        """Truncate the file to `position` bytes."""

    def close(self) -> None:
        """Close the file."""


class Disk(Protocol):
    def create(self, path: str) -> File:
        """Create or truncate a file, creating its parent folders if needed."""

    def append(self, path: str) -> File:
        """Open a file for appending, creating it if needed."""

    def rename(self, path: str, to: str) -> None:
        """Rename a file, atomically replacing any file at the destination."""

    def sync_folder(self, path: str) -> None:
        """Flush a folder's directory entries to stable storage."""

    def read(self, path: str) -> bytes:
        """Return a file's bytes. Raises FileNotFoundError."""

    def remove(self, path: str) -> None:
        """Delete a file if it exists."""

    def names(self, folder: str) -> list[str]:
        """Return the sorted names in a folder, or an empty list if it does not exist."""

    def size(self, path: str) -> int:
        """Return a file's size in bytes, or -1 if it does not exist."""

    def locked(self, path: str) -> contextlib.AbstractContextManager[None]:
        """Hold an exclusive inter-process lock, which is released if the process dies."""


class _LocalFile:
    def __init__(self, path: Path, flags: int) -> None:
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | flags, 0o600)
        self.position = os.fstat(self._descriptor).st_size

    def write(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            written = os.write(self._descriptor, rest)
            self.position += written
            rest = rest[written:]

    def sync(self) -> None:
        os.fdatasync(self._descriptor)

    def cut(self, position: int) -> None:
        os.ftruncate(self._descriptor, position)
        self.position = position

    def close(self) -> None:
        os.close(self._descriptor)


class LocalDisk:
    """A local folder, or a mounted one with POSIX semantics."""

    def __init__(self, root: str | Path) -> None:
        self.root = Path(root)

    def __str__(self) -> str:
        return str(self.root)

    def create(self, path: str) -> File:
        return self._open(path, os.O_TRUNC)

    def append(self, path: str) -> File:
        return self._open(path, 0)

    def _open(self, path: str, flags: int) -> File:
        full = self.root / path
        try:
            return _LocalFile(full, flags)
        except FileNotFoundError:
            self._make(full.parent)
            return _LocalFile(full, flags)

    def _make(self, folder: Path) -> None:
        """Create a folder and its parents durably, by syncing the parent of each new folder."""
        missing = [folder]
        while not missing[-1].parent.exists():
            missing.append(missing[-1].parent)
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        for made in missing:
            _sync_folder(made.parent)

    def rename(self, path: str, to: str) -> None:
        target = self.root / to
        try:
            os.replace(self.root / path, target)
        except FileNotFoundError:
            self._make(target.parent)
            os.replace(self.root / path, target)

    def sync_folder(self, path: str) -> None:
        _sync_folder(self.root / path)

    def read(self, path: str) -> bytes:
        return (self.root / path).read_bytes()

    def remove(self, path: str) -> None:
        (self.root / path).unlink(missing_ok=True)

    def names(self, folder: str) -> list[str]:
        try:
            return sorted(os.listdir(self.root / folder))
        except (FileNotFoundError, NotADirectoryError):
            return []

    def size(self, path: str) -> int:
        try:
            return (self.root / path).stat().st_size
        except FileNotFoundError:
            return -1

    def owned(self, path: str, *, shared: bool = False) -> contextlib.ExitStack | None:
        """Try to take an exclusive or `shared` file lock without blocking.

        Returns a context that releases the lock when closed, or None if another process holds it.
        """
        held = contextlib.ExitStack()
        full = self.root / path
        full.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        descriptor = os.open(full, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        held.callback(os.close, descriptor)
        try:
            fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except BlockingIOError:
            held.close()
            return None
        except OSError:
            held.close()
            raise
        return held

    @contextlib.contextmanager
    def locked(self, path: str) -> Iterator[None]:
        full = self.root / path
        full.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        descriptor = os.open(full, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)


def _sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class _RemoteFile:
    """Buffers writes in memory, and uploads the whole file on sync or close."""

    def __init__(self, system: Any, path: str, start: bytes) -> None:
        self._system = system
        self._path = path
        self._data = bytearray(start)
        self._clean = False
        self.position = len(start)

    def write(self, data: bytes) -> None:
        self._data += data
        self.position = len(self._data)
        self._clean = False

    def sync(self) -> None:
        if not self._clean:
            with self._system.open_output_stream(self._path) as stream:
                stream.write(bytes(self._data))
            self._clean = True

    def cut(self, position: int) -> None:
        del self._data[position:]
        self.position = position
        self._clean = False

    def close(self) -> None:
        self.sync()


class RemoteDisk:
    """A folder on a pyarrow file system, such as an object store."""

    def __init__(self, system: pafs.FileSystem, root: str) -> None:
        self.system: Any = system
        self.root = root.rstrip("/")

    def __str__(self) -> str:
        return f"{self.system.type_name}:{self.root}"

    def _full(self, path: str) -> str:
        return f"{self.root}/{path}" if path else self.root

    def create(self, path: str) -> File:
        full = self._full(path)
        self.system.create_dir(full.rpartition("/")[0], recursive=True)
        return _RemoteFile(self.system, full, b"")

    def append(self, path: str) -> File:
        try:
            start = self.read(path)
        except FileNotFoundError:
            return self.create(path)
        return _RemoteFile(self.system, self._full(path), start)

    def rename(self, path: str, to: str) -> None:
        full = self._full(to)
        self.system.create_dir(full.rpartition("/")[0], recursive=True)
        self.system.move(self._full(path), full)

    def sync_folder(self, path: str) -> None:
        """Do nothing, because remote file systems make a new file durable at once."""

    def read(self, path: str) -> bytes:
        with self.system.open_input_stream(self._full(path)) as stream:
            data: bytes = stream.read()
        return data

    def remove(self, path: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            self.system.delete_file(self._full(path))

    def names(self, folder: str) -> list[str]:
        selector = pafs.FileSelector(self._full(folder), allow_not_found=True)
        return sorted(info.base_name for info in self.system.get_file_info(selector))

    def size(self, path: str) -> int:
        info = self.system.get_file_info(self._full(path))
        return -1 if info.type == pafs.FileType.NotFound else int(info.size)

    @contextlib.contextmanager
    def locked(self, path: str) -> Iterator[None]:
        """Do nothing, because remote file systems have no locks. Each writer uses its own file names instead."""
        yield


def write_whole(disk: Disk, folder: str, name: str, data: bytes) -> None:
    """Write a file atomically and durably: write a temporary file, sync it, and rename it."""
    aside = f"{folder}/_{name}"
    file = disk.create(aside)
    try:
        file.write(data)
        file.sync()
    except OSError:
        with contextlib.suppress(OSError):
            disk.remove(aside)  # do not leave a partial file on a full disk
        raise
    finally:
        file.close()
    disk.rename(aside, f"{folder}/{name}")
    disk.sync_folder(folder)


def open_disk(place: str | Path) -> LocalDisk | RemoteDisk:
    """Open a local path or a URI, using fsspec for schemes that pyarrow does not support.

    Raises:
        ValueError: The URI scheme is unknown.
        ImportError: The library for the scheme is not installed.
    """
    text = str(place)
    if "://" not in text:
        return LocalDisk(Path(text).expanduser())
    if text.startswith("file://"):
        path = unquote(text.removeprefix("file://"))
        return LocalDisk(path.removeprefix("localhost") if path.startswith("localhost/") else path)
    try:
        system, path = pafs.FileSystem.from_uri(text)
    except (ValueError, OSError):
        import fsspec  # optional dependency

        # Disable the directory cache, or a reader that follows the log would not see new files.
        other, path = fsspec.core.url_to_fs(text, use_listings_cache=False)
        system = pafs.PyFileSystem(pafs.FSSpecHandler(other))
    return RemoteDisk(system, path)
