"""Reads and writes the users file on the machine that launched the cluster, and sends it to the coordinator.

A process locks the file's folder while it edits or sends the file. Concurrent commands therefore lose no changes, and
the coordinator never receives an older version after a newer one.

`kittiwake up` polls the timestamps of the file, and of the files that it references, once a second. It also resends the
file if the coordinator has a different version, for example because it was down when `kittiwake user` made a change.

The last valid contents of the referenced files are cached next to the users file, in `.NAME.last-good`.
"""

import asyncio
import contextlib
import fcntl
import os
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec

from actors.broker.process.beat import until_next
from actors.broker.storage.listed_users import ListedUsers
from actors.broker.storage.locks import UNSUPPORTED
from cluster.admin import Admin, acting_for
from cluster.config import Config
from cluster.errors import ConfigError, KittiwakeError
from cluster.helpers.files import Stamp, exists, replace_file, stamp_of
from cluster.helpers.text_files import read_text
from cluster.messages import HTTP_LISTENER, MAIN_LISTENER, SDK_LISTENER
from cluster.rules.hints import filter_hints
from cluster.users.document import UsersDocument, encode, read_users, users_from
from cluster.users.named_files import NamedFiles
from cluster.users.permission import attribute_warnings, role_warnings
from cluster.users.template import tree_of
from cluster.users.weak_logins import login_warnings

LOCK_S = 20.0
POLL_S = 1.0
AGAIN_S = 0.1


class UsersReader:
    """Reads the users file and the files that it refers to. For a damaged one of those, it uses the last valid text."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.name = str(path)
        self._last_good_path = path.with_name(f".{path.name}.last-good")
        self._last_good: dict[str, str] = {}
        self._stamps: dict[Path, Stamp] = {path: None}
        self._is_saved = True
        self.damage: list[str] = []
        """One message for each damaged file found by the last read."""

    @property
    def exists(self) -> bool:
        return exists(self._path)

    def text(self) -> str:
        return read_text(self._path) if self.exists else ""

    @property
    def has_changed(self) -> bool:
        """Whether the users file, or a file that it references, has changed since the last read."""
        return any(stamp_of(path) != stamp for path, stamp in self._stamps.items())

    def read(self, text: str | None = None, *, is_strict: bool = False) -> UsersDocument:
        """Parse the users file, or `text` in its place. Raises ConfigError if it is invalid."""
        named = NamedFiles(self._last_good | (self.saved_files() if self._is_saved else {}), is_strict)
        # Take the timestamps first, so that a change during the read is detected. A new file is just read again.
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
        """Back up the last valid content of each referenced file. The caller must hold the lock on the users file."""
        try:
            if self._last_good != self.saved_files():
                replace_file(self._last_good_path, msgspec.json.encode(self._last_good), keeps_owner=True)
        except OSError:
            self._is_saved = False  # read-only folder: the in-memory contents are newer than the saved copy
        else:
            self._is_saved = True

    def saved_files(self) -> dict[str, str]:
        """Return the contents that `save` has backed up."""
        try:
            return msgspec.json.decode(self._last_good_path.read_bytes(), type=dict[str, str])
        except OSError, ValueError, msgspec.DecodeError:
            return {}


class UsersFile:
    """Keeps the coordinator in sync with the users file. `say` receives messages about changes and errors."""

    def __init__(self, config: Config, say: Callable[[str], None]) -> None:
        self._config = config
        self._path = config.users_file
        self._say = say
        self._reader = UsersReader(self._path)
        self._listed = ListedUsers(config)
        self._version: int | None = None  # the coordinator's version of the users after the last send
        self._error = ""  # the current error in the file or in those that it references
        self._is_file_invalid = False  # whether that error kept the file from being sent
        self._must_resend = False  # whether a poll has failed, so that the next one must send the file
        self._warnings: list[str] = []

    def check(self) -> UsersDocument | None:
        """Return the users file's content, or None. Raises ConfigError if it is invalid, or required but missing."""
        if exists(self._path):
            return self._reader.read(is_strict=True)
        check_may_be_open(self._config)
        return None

    async def begin(self, admin: Admin, timeout_s: float) -> None:
        """Send the users to a coordinator that has just started.

        Raises:
            ConfigError: The file has become invalid since it was checked.
            KittiwakeError: The coordinator did not respond within `timeout_s`.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            self.check()
            try:
                if exists(self._path):
                    await self._send(admin)
                else:
                    self._version = (await admin.users(b""))["version"]
                break
            except KittiwakeError:
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(AGAIN_S)
        if self._is_file_invalid:
            raise ConfigError(self._error)

    async def keep(self, admin: Admin) -> None:
        """Send every change of the file to the coordinator, until cancelled."""
        while True:
            await asyncio.sleep(until_next(POLL_S))
            try:
                await self._poll(admin)
            except KittiwakeError, OSError:
                self._must_resend = True  # the coordinator is being replaced, or the folder is unavailable

    async def _poll(self, admin: Admin) -> None:
        if not self._version and stamp_of(self._path) is None:
            return  # there are no users
        state = await admin.users()
        is_in_sync = state["version"] == self._version and state["failed"] == self._error
        is_due = self._listed.is_due and not self._is_file_invalid  # an invalid file may still list the missing user
        if not is_in_sync or self._must_resend or self._reader.has_changed or is_due:
            await self._send(admin)

    async def _send(self, admin: Admin) -> None:
        async with locked(self._path):
            try:
                document = await asyncio.to_thread(self._reader.read)
            except Exception as error:  # no error in a file may stop later changes from being sent
                reason = str(error) if isinstance(error, ConfigError) else f"{self._path}: {error!r}"
                self._is_file_invalid = True
                self._report(reason, "the users are unchanged: ")
                state = await admin.users(failed=self._error)
            else:
                self._is_file_invalid = False
                self._reader.save()
                self._warn(document)
                self._report("\n".join(self._reader.damage))
                document, warnings = await asyncio.to_thread(self._listed.update, document)
                for warning in warnings:
                    self._say(f"{self._path}: {warning}")
                with acting_for(f"an edit of {self._path}"):
                    state = await admin.users(encode(document), failed=self._error)
        self._version, self._must_resend = state["version"], False

    def _warn(self, document: UsersDocument) -> None:
        former, self._warnings = self._warnings, users_warnings(document, self._config)
        for warning in self._warnings:
            if warning not in former:
                self._say(f"{self._path}: {warning}")

    def _report(self, failed: str, prefix: str = "") -> None:
        """Record the current error ("" for none), and report it if it is new."""
        if failed and failed != self._error:
            self._say(prefix + failed)
        self._error = failed


def check_may_be_open(config: Config) -> None:
    """Raise ConfigError if the configuration does not allow the cluster to run without users."""
    if config.users is not None:
        raise ConfigError(
            f"users: {config.users_file} is not there; `kittiwake user add NAME --role ROLE` makes it, "
            "with a first user"
        )
    for key, port in config.ports.items():
        if port.needs_users:
            accepted = "true" if port.insecure else "no-users"
            raise ConfigError(
                f"{key}.host: {port.host} is open to others and there are no users: run "
                f'"kittiwake user add NAME --role ROLE", or set {key}.insecure: {accepted}'
            )


def users_warnings(document: UsersDocument, config: Config) -> list[str]:
    """Return the warnings about doubtful roles and weak logins."""
    listeners = {SDK_LISTENER, MAIN_LISTENER, HTTP_LISTENER, *(one.label for one in config.mqtt.listeners)}
    unworkable = [
        f"roles.{name}.{key}: {hint}"
        for name, role in document.roles.items()
        for key in ("publish", "receive")
        if (filter := tree_of(getattr(role, key))) is not None
        for hint in filter_hints(filter)
    ]
    return (
        unworkable + role_warnings(document.roles) + attribute_warnings(document) + login_warnings(document, listeners)
    )


@contextlib.asynccontextmanager
async def locked(path: Path) -> AsyncIterator[None]:
    """Lock the users file against other processes. Raises KittiwakeError after LOCK_S."""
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
                break  # the file system does not support locks
        yield
    finally:
        os.close(folder)


def write_users(path: Path, text: str) -> None:
    """Durably replace the users file, or the file that it links to. Raises OSError."""
    replace_file(path.resolve(), text.encode(), keeps_owner=True)
