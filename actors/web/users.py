"""Loads the users file, so that the web process can check logins and permissions as the cluster does."""

from __future__ import annotations

import asyncio
import secrets

from actors.storage.database import StoreError
from actors.storage.shared_store import cached_document
from actors.storage.stored_users import users_reader
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.messages import Users
from cluster.users.document import UsersDocument, encode
from cluster.users.gate import Gate

AGAIN_S = 60.0
"""Interval for rereading the users file even if it looks unchanged, since `chmod` does not change its timestamp."""


class KnownUsers:
    """Keeps the web process's copy of the users file up to date.

    If the file becomes unreadable, its last valid version applies. If there is no such version, nobody has access.
    """

    def __init__(self, config: Config) -> None:
        self._reader = users_reader(config, cached_document)
        self._expected = config.users is not None or any(port.needs_users for port in config.ports.values())
        self._gate = Gate(secrets.token_bytes(32))
        self._is_locked_out = False
        self._again_s = float("-inf")
        self._reading = asyncio.Lock()

    async def gate(self) -> Gate:
        """Return the login and permission checker, after reloading the users file if it has changed."""
        async with self._reading:
            now_s = asyncio.get_running_loop().time()
            try:
                if (self._expected or self._reader.exists) and (self._reader.has_changed or now_s > self._again_s):
                    self._again_s = now_s + AGAIN_S
                    self._install(await asyncio.to_thread(self._reader.read))
                elif self._is_locked_out and not self._expected and not self._reader.exists:
                    self._gate.install(Users(0, b""))  # the store responds again, and has no users
                    self._is_locked_out = False
            except KittiwakeError as error:  # `kittiwake up` and `kittiwake status` report the error
                if self._gate.is_open:
                    self._install(UsersDocument())
                    self._is_locked_out = isinstance(error, StoreError)
        return self._gate

    def _install(self, document: UsersDocument) -> None:
        self._gate.install(Users(self._gate.version + 1, encode(document)))
