"""The file with the users, on the machine of `kittiwake up`: read, written, and handed to the coordinator.

Whoever changes the file, or hands it over, holds a lock on its folder meanwhile. So two commands at the same time lose
nothing, and the coordinator never gets an older version after a newer one.

`kittiwake up` looks each second at the time stamps of the file and of the files that it names. It also notices when the
coordinator has another version than it was given, which brings a change to a coordinator that was away when
`kittiwake user` made it.

The last good texts of the named files are stored beside the file, in `.NAME.last-good`.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec

from actors.storage.locks import UNSUPPORTED
from cluster.admin import Admin
from cluster.config import Config
from cluster.errors import ConfigError, KittiwakeError
from cluster.users.document import UsersDocument, encode, read_users, users_from
from cluster.users.named_files import NamedFiles
from cluster.users.permission import role_warnings

LOCK_S = 20.0
"""How long to wait for others who change the file."""
LOOK_S = 1.0
AGAIN_S = 0.1
"""Between two attempts to reach a coordinator that starts."""

Stamp = tuple[int, int, int] | None


class UsersReader:
    """Reads the users' file, with the last good text in place of a damaged file that it names.

    damage: a message for each such file, as of the last reading.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._copy = path.with_name(f".{path.name}.last-good")
        self._last_good: dict[str, str] = {}
        self._stamps: dict[Path, Stamp] = {path: None}
        self._is_saved = True
        self.damage: list[str] = []

    @property
    def has_changed(self) -> bool:
        """Whether the file, or one that it names, has changed since the last reading."""
        return any(stamp_of(path) != stamp for path, stamp in self._stamps.items())

    def read(self, text: str | None = None, *, is_strict: bool = False) -> UsersDocument:
        """Return the users. Raises ConfigError.

        text: to be read in place of the file's own. is_strict: as in NamedFiles.
        """
        named = NamedFiles(self._last_good | (self._stored() if self._is_saved else {}), is_strict)
        # Taken before the reading, so that a change during it is noticed. A new file is simply read once more.
        before = {path: stamp_of(path) for path in self._stamps}
        try:
            if text is None:
                document = read_users(self._path, named)
            else:
                document = users_from(text.encode(), str(self._path), self._path.parent, named)
        finally:
            self._stamps = {path: before.get(path) for path in (self._path, *map(Path, named.paths))}
        self._last_good, self.damage = named.last_good, named.damage
        return document

    def save(self) -> None:
        """Store the last good texts for other processes. The caller holds the lock."""
        try:
            if self._last_good != self._stored():
                write_users(self._copy, msgspec.json.encode(self._last_good).decode())
        except OSError:
            self._is_saved = False  # a read-only folder: this process has newer texts than the copy
        else:
            self._is_saved = True

    def _stored(self) -> dict[str, str]:
        try:
            return msgspec.json.decode(self._copy.read_bytes(), type=dict[str, str])
        except (OSError, ValueError, msgspec.DecodeError):
            return {}


class UsersFile:
    """Keeps the coordinator up to date with the file of a cluster that starts here.

    say: called with a line for people when the file has changed, or cannot be read any more.
    """

    def __init__(self, config: Config, say: Callable[[str], None]) -> None:
        self._port = config.client_port
        self._path = config.users_file
        self._must_be_there = config.users is not None
        self._say = say
        self._reader = UsersReader(self._path)
        self._version: int | None = None
        self._failed = ""
        self._is_refused = False
        self._is_due = False
        self._warnings: list[str] = []

    def check(self) -> None:
        """Raise ConfigError if the cluster must not start: for a mistake in the file, or for want of it."""
        if self._path.exists():
            self._reader.read(is_strict=True)
        elif self._must_be_there:
            raise ConfigError(
                f"users: {self._path} is not there; `kittiwake user add NAME --role ROLE` makes it, with a first user"
            )
        elif self._port.needs_users:
            accepted = "true" if self._port.insecure else "no-users"
            raise ConfigError(
                f"client_port.host: {self._port.host} is open to others and there are no users: run "
                f'"kittiwake user add NAME --role ROLE", or set client_port.insecure: {accepted}'
            )

    async def begin(self, admin: Admin, patience_s: float) -> None:
        """Tell a coordinator that has just started who the users are.

        Raises: ConfigError if the file has got a mistake meanwhile; KittiwakeError if nobody answers for so long.
        """
        deadline = time.monotonic() + patience_s
        while True:
            self.check()
            try:
                if self._path.exists():
                    await self._hand_over(admin)
                else:
                    self._version = (await admin.users(b""))["version"]
                break
            except KittiwakeError:
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(AGAIN_S)
        if self._is_refused:
            raise ConfigError(self._failed)

    async def keep(self, admin: Admin) -> None:
        """Hand over each change of the file; never returns."""
        while True:
            await asyncio.sleep(LOOK_S)
            try:
                await self._look(admin)
            except (KittiwakeError, OSError):
                self._is_due = True  # the coordinator is being replaced, or the folder is away

    async def _look(self, admin: Admin) -> None:
        if not self._version and stamp_of(self._path) is None:
            return  # there are no users
        state = await admin.users()
        known = state["version"] == self._version and state["failed"] == self._failed
        if not known or self._is_due or self._reader.has_changed:
            await self._hand_over(admin)

    async def _hand_over(self, admin: Admin) -> None:
        async with locked(self._path):
            try:
                document = await asyncio.to_thread(self._reader.read)
            except Exception as error:  # whatever a file causes, later changes must still be handed over
                reason = str(error) if isinstance(error, ConfigError) else f"{self._path}: {error!r}"
                self._is_refused = True
                self._report(reason, "the users stay as they were: ")
                state = await admin.users(failed=self._failed)
            else:
                self._is_refused = False
                self._reader.save()
                self._warn(document)
                self._report("\n".join(self._reader.damage))
                state = await admin.users(encode(document), failed=self._failed)
                if self._version is not None and state["version"] != self._version:
                    self._say(f"{self._path} has changed, and its users hold from here on")
        self._version, self._is_due = state["version"], False

    def _warn(self, document: UsersDocument) -> None:
        former, self._warnings = self._warnings, role_warnings(document.roles)
        for warning in self._warnings:
            if warning not in former:
                self._say(f"{self._path}: {warning}")

    def _report(self, failed: str, prefix: str = "") -> None:
        """Record what is wrong with the files, "" for nothing, and report it if it is new."""
        if failed and failed != self._failed:
            self._say(prefix + failed)
        self._failed = failed


def stamp_of(path: Path) -> Stamp:
    """Return what changes when the file does; None if it is not there."""
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size, found.st_ino


@contextlib.asynccontextmanager
async def locked(path: Path) -> AsyncIterator[None]:
    """Keep others from changing the file, or from handing it over. Raises KittiwakeError if they take too long."""
    folder = os.open(path.resolve().parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        deadline = time.monotonic() + LOCK_S
        while True:
            try:
                fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() > deadline:
                    raise KittiwakeError(f"{path} has been in use by another command for {LOCK_S:g} s") from None
                await asyncio.sleep(0.02)
            except OSError as error:
                if error.errno not in UNSUPPORTED:
                    raise
                break  # a file system without locks
        yield
    finally:
        os.close(folder)


def write_users(path: Path, text: str) -> None:
    """Put the text there, whole or not at all, readable by the file's owner alone."""
    path = path.resolve()
    aside = path.with_name(f".{path.name}.new")
    aside.unlink(missing_ok=True)
    try:
        with os.fdopen(os.open(aside, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            owner = (path if path.exists() else path.parent).stat()
            if owner.st_uid != os.geteuid():
                os.fchown(file.fileno(), owner.st_uid, owner.st_gid)  # root writes for the broker's own account
            file.write(text.encode())
            file.flush()
            os.fsync(file.fileno())
        aside.replace(path)
    except BaseException:
        aside.unlink(missing_ok=True)
        raise
