"""Stores one record for each browser session, so that sessions survive a restart of the web server.

A session is valid while its record exists. The records are files in the data directory, or documents in the store if
the cluster has one. A name begins with the record's expiry time, so that expired records are deleted without being
read. `sessions.py` encrypts the content.

A full disk or an unreachable store must not lock the operator out. A record that cannot be written therefore counts as
existing until the process ends, and one that cannot be deleted counts as deleted, and is tried again.
"""

import asyncio
import contextlib
import logging
import re
import time
from collections.abc import Collection
from pathlib import Path
from typing import Final

from actors.broker.storage.database import StoreError
from actors.broker.storage.shared_store import open_store, read_document
from cluster.config import Config
from cluster.errors import RefusedError
from cluster.helpers.files import replace_file, sync_folder

FOLDER: Final = "web-sessions"
NAME: Final = re.compile(r"([0-9]{1,12})\.[\w.-]+", re.ASCII)
"""The name of a record: its expiry in Unix seconds, and an identifier."""
SYNC_S = 5.0
"""Interval for deleting expired records, and for noticing a logout at another web server of the cluster."""
FRESH_S = 1.0
"""Minimum interval between two listings, however many unknown tokens arrive."""

log = logging.getLogger("kittiwake.web")


class _Files:
    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def names(self) -> list[str]:
        try:
            return [path.name for path in self._folder.iterdir()]
        except FileNotFoundError:
            return []

    def read(self, name: str) -> bytes | None:
        try:
            return (self._folder / name).read_bytes()
        except FileNotFoundError:
            return None

    def write(self, name: str, content: bytes) -> None:
        self._folder.mkdir(mode=0o700, exist_ok=True)
        replace_file(self._folder / name, content)

    def delete(self, names: Collection[str]) -> None:
        with contextlib.suppress(FileNotFoundError):  # somebody has deleted the folder
            for name in names:
                (self._folder / name).unlink(missing_ok=True)
            sync_folder(self._folder)


class _Documents:
    PREFIX: Final = f"{FOLDER}/"

    def __init__(self, config: Config) -> None:
        self._config = config

    def names(self) -> list[str]:
        with open_store(self._config) as store:
            return [name.removeprefix(self.PREFIX) for name in store.documents.names(self.PREFIX)]

    def read(self, name: str) -> bytes | None:
        return read_document(self._config, self.PREFIX + name)

    def write(self, name: str, content: bytes) -> None:
        with open_store(self._config) as store:
            store.documents.put(self.PREFIX + name, content)

    def delete(self, names: Collection[str]) -> None:
        with open_store(self._config) as store:
            for name in names:
                store.documents.delete(self.PREFIX + name)


class SessionRecords:
    """The records of both pages' sessions. `name in records` needs no I/O, and is at most SYNC_S behind."""

    def __init__(self, config: Config) -> None:
        self._storage = _Files(config.directory / FOLDER) if config.store.url is None else _Documents(config)
        self._stored: set[str] = set()
        self._unwritten: set[str] = set()
        self._undeleted: set[str] = set()  # a subset of `_stored`
        self._listed_s = self._failed_s = float("-inf")  # the ends of the last listing, and of the last failed one
        self._turn = asyncio.Lock()
        """Orders the operations, or a slow listing could bring back a record that has been deleted since."""

    def __contains__(self, name: str) -> bool:
        return name in self._unwritten or (name in self._stored and name not in self._undeleted)

    async def add(self, name: str, content: bytes) -> None:
        async with self._turn:
            try:
                await asyncio.to_thread(self._storage.write, name, content)
                self._stored.add(name)
            except (OSError, StoreError) as error:
                log.warning("a login cannot be stored, so it will end when the web server restarts: %s", error)
                self._unwritten.add(name)

    async def read(self, name: str) -> bytes | None:
        """Return a record's content, or None if it does not exist. Raises RefusedError if that cannot be known."""
        try:
            async with self._turn:
                await self._list()
                return await asyncio.to_thread(self._storage.read, name) if name in self else None
        except (OSError, StoreError) as error:
            raise _unavailable("read") from error

    async def delete(self, names: Collection[str]) -> None:
        """Delete the records that exist. Raises RefusedError if they might return after a restart."""
        self._unwritten.difference_update(names)
        self._undeleted.update(self._stored.intersection(names))
        try:
            async with self._turn:
                await self._list()
                await self._delete(self._stored.intersection(names))
        except (OSError, StoreError) as error:
            raise _unavailable("deleted") from error

    async def run(self) -> None:
        """Delete the expired records, and follow the cluster's other web servers, until cancelled."""
        while True:
            is_idle = not self._stored and self._listed_s > float("-inf")
            if not is_idle:
                with contextlib.suppress(OSError, StoreError):  # `kittiwake status` reports a broken disk or store
                    async with self._turn:
                        await self._list()
                        await self._delete(self._undeleted | {name for name in self._stored if has_expired(name)})
            self._unwritten -= {name for name in self._unwritten if has_expired(name)}
            await asyncio.sleep(SYNC_S)

    async def _list(self) -> None:
        if time.monotonic() - self._failed_s < FRESH_S:  # otherwise each waiting request would try the store in turn
            raise OSError("the stored logins cannot be listed at the moment")
        if time.monotonic() - self._listed_s >= FRESH_S:
            try:
                names = await asyncio.to_thread(self._storage.names)
            except OSError, StoreError:
                self._failed_s = time.monotonic()
                raise
            self._stored = set(filter(NAME.fullmatch, names))
            self._undeleted &= self._stored
            self._listed_s = time.monotonic()

    async def _delete(self, names: set[str]) -> None:
        if names:
            self._undeleted |= names
            await asyncio.to_thread(self._storage.delete, names)
            self._stored -= names
            self._undeleted -= names


def has_expired(name: str) -> bool:
    return time.time() >= int(name.partition(".")[0])


def _unavailable(verb: str) -> RefusedError:
    return RefusedError(f"the stored logins cannot be {verb} now; try again in a few seconds", code="unavailable")
