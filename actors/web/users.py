"""The cluster's users as the web process knows them: from their file, judged by the same gate as in the cluster."""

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
"""Between two readings of files whose time stamps have not changed: a wrong mode may have been corrected."""


class KnownUsers:
    """Follows the file with the users. If it cannot be read, the last version holds; without one nobody is known."""

    def __init__(self, config: Config) -> None:
        self._reader = UsersReader(config.users_file)
        self._path = config.users_file
        self._expected = config.users is not None or config.client_port.needs_users
        self._gate = Gate(secrets.token_bytes(32))
        self._again_s = float("-inf")
        self._reading = asyncio.Lock()

    async def gate(self) -> Gate:
        """Return the gate, up to date with the file."""
        async with self._reading:
            now_s = asyncio.get_running_loop().time()
            if (self._expected or self._path.exists()) and (self._reader.has_changed or now_s > self._again_s):
                try:
                    self._install(await asyncio.to_thread(self._reader.read))
                except ConfigError:  # `kittiwake up` reports the mistake
                    if self._gate.is_open:
                        self._install(UsersDocument())
                self._again_s = now_s + AGAIN_S
        return self._gate

    def _install(self, document: UsersDocument) -> None:
        self._gate.install(Users(self._gate.version + 1, encode(document)))
