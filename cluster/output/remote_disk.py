"""Implements the output log's file system interface (`disk.py`) on any pyarrow or fsspec file system.

These file systems have no fsync or append: a file appears whole when it is synced or closed, and appending rewrites it.
They therefore never hold write-ahead files.
"""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pyarrow.fs as pafs

type FileVersion = tuple[int, int | None]
"""A file's size in bytes, and the time of its last change in nanoseconds."""


class RemoteFile:
    """Buffers writes in memory, and uploads the whole file on sync or close."""

    def __init__(self, upload: Callable[[bytes], None], start: bytes) -> None:
        self._upload = upload
        self._data = bytearray(start)
        self._clean = False
        self.position = len(start)

    def write(self, data: bytes) -> None:
        self._data += data
        self.position = len(self._data)
        self._clean = False

    def sync(self) -> None:
        if not self._clean:
            self._upload(bytes(self._data))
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

    def _make_parent(self, path: str) -> None:
        self.system.create_dir(self._full(path).rpartition("/")[0], recursive=True)

    def upload(self, path: str, data: bytes) -> None:
        """Create or replace a file in an existing folder."""
        with self.system.open_output_stream(self._full(path)) as stream:
            stream.write(data)

    def create(self, path: str) -> RemoteFile:
        self._make_parent(path)
        return RemoteFile(partial(self.upload, path), b"")

    def append(self, path: str) -> RemoteFile:
        try:
            start = self.read(path)
        except FileNotFoundError:
            return self.create(path)
        return RemoteFile(partial(self.upload, path), start)

    def rename(self, path: str, to: str) -> None:
        self._make_parent(to)
        self.system.move(self._full(path), self._full(to))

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

    def versions(self, folder: str) -> dict[str, FileVersion]:
        """Return all files in a folder and its subfolders, by path."""
        inside = self._full(folder)
        found = self.system.get_file_info(pafs.FileSelector(inside, allow_not_found=True, recursive=True))
        # fsspec may add a leading slash to the paths.
        return {folder + one.path.partition(inside)[2]: (one.size, one.mtime_ns) for one in found if one.is_file}

    def size(self, path: str) -> int:
        info = self.system.get_file_info(self._full(path))
        return -1 if info.type == pafs.FileType.NotFound else int(info.size)

    @contextlib.contextmanager
    def locked(self, path: str) -> Iterator[None]:
        """Do nothing, because remote file systems have no locks. Each writer uses its own file names instead."""
        yield
