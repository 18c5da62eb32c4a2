"""The file system interface of the output log. Paths are relative to the log's folder, separated by `/`.

The interface is small so that tests can substitute a fake (`tests/support/output/disks.py`) that crashes at every
operation.

LocalDisk is a local folder. The other implementations are in `remote_disk.py`, `s3.py` and, for PostgreSQL,
`actors/broker/storage/store_disk.py`. They are imported only when needed, so that taking a lock does not load pyarrow.
"""

import contextlib
import fcntl
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Protocol
from urllib.parse import unquote

from cluster.helpers.files import exists, replace_file, sync_file, sync_folder

if TYPE_CHECKING:
    from cluster.output.remote_disk import RemoteDisk

GROUP_MARK = "_group_readable"
"""While this file exists in a local log's folder, every process that adds a file lets the group read it."""

Watch = Callable[[], contextlib.AbstractContextManager[None]]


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


class ReadableDisk(Protocol):
    def read(self, path: str) -> bytes:
        """Return a file's bytes. Raises FileNotFoundError."""

    def names(self, folder: str) -> list[str]:
        """Return the sorted names in a folder, or an empty list if it does not exist."""


class Disk(ReadableDisk, Protocol):
    def create(self, path: str) -> File:
        """Create or truncate a file, creating its parent folders if needed."""

    def append(self, path: str) -> File:
        """Open a file for appending, creating it if needed."""

    def rename(self, path: str, to: str) -> None:
        """Rename a file, atomically replacing any file at the destination."""

    def sync_folder(self, path: str) -> None:
        """Flush a folder's directory entries to stable storage."""

    def remove(self, path: str) -> None:
        """Delete a file if it exists."""

    def size(self, path: str) -> int:
        """Return a file's size in bytes, or -1 if it does not exist."""

    def locked(self, path: str) -> contextlib.AbstractContextManager[None]:
        """Hold an exclusive inter-process lock, which is released if the process dies."""


class _LocalFile:
    def __init__(self, path: Path, flags: int, syncing: Watch) -> None:
        self._syncing = syncing
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | flags, 0o600)
        self.position = os.fstat(self._descriptor).st_size

    def write(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            written = os.write(self._descriptor, rest)
            self.position += written
            rest = rest[written:]

    def sync(self) -> None:
        with self._syncing():
            sync_file(self._descriptor, data_only=True)

    def cut(self, position: int) -> None:
        os.ftruncate(self._descriptor, position)
        self.position = position

    def close(self) -> None:
        os.close(self._descriptor)


def _let_group_read(path: Path, readable: bool) -> None:
    with contextlib.suppress(FileNotFoundError):  # another process may have deleted it
        mode = stat.S_IMODE(path.stat().st_mode)
        bits = stat.S_IRGRP | stat.S_IXGRP if path.is_dir() else stat.S_IRGRP
        if (wanted := mode | bits if readable else mode & ~bits) != mode:
            path.chmod(wanted)


class LocalDisk:
    """A local folder, or a mounted one with POSIX semantics."""

    def __init__(self, root: str | Path) -> None:
        self.root = Path(root)
        self.syncing: Watch = contextlib.nullcontext
        """The context of each sync, through which a writer notices a hung disk."""

    def __str__(self) -> str:
        return str(self.root)

    def create(self, path: str) -> File:
        return self._open(path, os.O_TRUNC)

    def append(self, path: str) -> File:
        return self._open(path, 0)

    def _open(self, path: str, flags: int) -> File:
        full = self.root / path
        try:
            file = _LocalFile(full, flags, self.syncing)
        except FileNotFoundError:
            self._make(full.parent)
            file = _LocalFile(full, flags, self.syncing)
        if exists(self.root / GROUP_MARK):
            for one in (Path(path), *Path(path).parents):
                _let_group_read(self.root / one, True)
        return file

    def set_group_readable(self, readable: bool) -> None:
        """Grant or withdraw the group's permission to read all present and future files."""
        mark = self.root / GROUP_MARK
        if readable:
            self._make(self.root)
            mark.touch()
        elif not exists(mark):
            return
        for one in (self.root, *self.root.rglob("*")):
            _let_group_read(one, readable)
        if not readable:
            mark.unlink(missing_ok=True)

    def make_root(self) -> None:
        """Create the disk's own folder if it is missing, so that only its owner can enter it.

        As the mere parent of another folder it would follow the umask. An existing folder keeps its mode.
        """
        if not exists(self.root):
            self._make(self.root)

    def _make(self, folder: Path) -> None:
        """Create a folder and its parents durably, by syncing the parent of each new folder."""
        if folder != self.root:
            self.make_root()
        missing = [folder]
        while not exists(missing[-1].parent):
            missing.append(missing[-1].parent)
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        for made in missing:
            sync_folder(made.parent)

    def rename(self, path: str, to: str) -> None:
        target = self.root / to
        try:
            os.replace(self.root / path, target)
        except FileNotFoundError:
            self._make(target.parent)
            os.replace(self.root / path, target)

    def sync_folder(self, path: str) -> None:
        with self.syncing():
            sync_folder(self.root / path)

    def read(self, path: str) -> bytes:
        return (self.root / path).read_bytes()

    def remove(self, path: str) -> None:
        (self.root / path).unlink(missing_ok=True)

    def names(self, folder: str) -> list[str]:
        try:
            return sorted(os.listdir(self.root / folder))
        except FileNotFoundError, NotADirectoryError:
            return []

    def size(self, path: str) -> int:
        try:
            return (self.root / path).stat().st_size
        except FileNotFoundError:
            return -1

    def try_lock(self, path: str, *, shared: bool = False) -> contextlib.ExitStack | None:
        """Try to take an exclusive or `shared` file lock without blocking.

        Returns a context that releases the lock when closed, or None if another process holds it.
        """
        try:
            return self._lock(path, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except BlockingIOError:
            return None

    @contextlib.contextmanager
    def locked(self, path: str) -> Iterator[None]:
        with self._lock(path, fcntl.LOCK_EX):
            yield

    def _lock(self, path: str, operation: int) -> contextlib.ExitStack:
        full = self.root / path
        self.make_root()
        full.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        with contextlib.ExitStack() as lock:
            descriptor = os.open(full, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            lock.callback(os.close, descriptor)
            fcntl.flock(descriptor, operation)
            return lock.pop_all()


def write_whole(disk: Disk, folder: str, name: str, data: bytes) -> None:
    """Write a file atomically and durably: write a temporary file, sync it, and rename it."""
    from cluster.output.s3 import S3Disk

    if isinstance(disk, S3Disk):
        disk.upload(f"{folder}/{name}", data)  # an upload is atomic, whereas a rename would copy the object
        return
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


def write_shared(disk: Disk, folder: str, name: str, data: bytes) -> None:
    """Like `write_whole`, for a file that several processes and accounts write. A local disk needs no pyarrow."""
    if isinstance(disk, LocalDisk):
        disk.make_root()
        (disk.root / folder).mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(disk.root / folder / name, data, mode=0o644, keeps_owner=True)
    else:
        write_whole(disk, folder, name, data)


def local_folder(place: str) -> Path | None:
    """Return the folder that a path or a `file://` URI names, or None for any other URI."""
    if place.startswith("file://"):
        path = unquote(place.removeprefix("file://"))
        return Path(path.removeprefix("localhost") if path.startswith("localhost/") else path)
    return None if "://" in place else Path(place).expanduser()


def open_disk(place: str | Path) -> LocalDisk | RemoteDisk:
    """Open a local path or a URI, using fsspec for schemes that pyarrow does not support.

    Raises:
        ValueError: The URI scheme is unknown.
        ImportError: The library for the scheme is not installed.
    """
    text = str(place)
    if (folder := local_folder(text)) is not None:
        return LocalDisk(folder)
    import pyarrow.fs as pafs

    from cluster.output.remote_disk import RemoteDisk
    from cluster.output.s3 import S3Disk

    if text.startswith("s3://"):
        return S3Disk(text)
    try:
        system, path = pafs.FileSystem.from_uri(text)
    except ValueError, OSError:
        import fsspec  # optional dependency

        # Disable the directory cache, or a reader that follows the log would not see new files.
        other, path = fsspec.core.url_to_fs(text, use_listings_cache=False)
        system = pafs.PyFileSystem(pafs.FSSpecHandler(other))
    return RemoteDisk(system, path)
