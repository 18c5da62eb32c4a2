"""Loads the users file, so that the web process can check logins and permissions as the cluster does."""

from __future__ import annotations

import asyncio
import secrets

from actors.storage.users_file import UsersReader
from cluster.config import Config
from cluster.errors import ConfigError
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
        self._reader = UsersReader(config.users_file)
        self._path = config.users_file
        self._expected = config.users is not None or any(port.needs_users for port in config.ports.values())
        self._gate = Gate(secrets.token_bytes(32))
        self._again_s = float("-inf")
        self._reading = asyncio.Lock()

    async def gate(self) -> Gate:
        """Return the login and permission checker, after reloading the users file if it has changed."""
        async with self._reading:
            now_s = asyncio.get_running_loop().time()
            if (self._expected or self._path.exists()) and (self._reader.has_changed or now_s > self._again_s):
                try:
                    self._install(await asyncio.to_thread(self._reader.read))
                except ConfigError:  # `kittiwake up` reports the error
                    if self._gate.is_open:
                        self._install(UsersDocument())
                self._again_s = now_s + AGAIN_S
        return self._gate

    def _install(self, document: UsersDocument) -> None:
        self._gate.install(Users(self._gate.version + 1, encode(document)))
