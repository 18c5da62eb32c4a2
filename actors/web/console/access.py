"""Authenticates console requests, by the console's secret key or as a user with the role `operator`.

A login returns a session token, which the page sends in a header. A cookie would leak to other local users' servers,
because browsers send cookies to every port of a host.
"""

from __future__ import annotations

import hmac
from typing import Final

from actors.web.console.key import read_key
from actors.web.sessions import AccessDenied, Session, Sessions
from actors.web.users import KnownUsers
from cluster.config import Config
from cluster.errors import RefusedError
from cluster.users.gate import Gate, LoggedIn, LoginRequest

ROLE: Final = "operator"


class Access:
    """Validates the console key, logins and session tokens."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._users = KnownUsers(config)
        self._sessions = Sessions(self._users, _require_operator)

    async def gate(self) -> Gate:
        return await self._users.gate()

    async def admit(self, token: str) -> Session | None:
        """Validate a token and return its session, or None if it is the console key. Raises AccessDenied."""
        key = read_key(self._config)
        if key is not None and token.isascii() and hmac.compare_digest(token, key):
            return None
        if (session := await self._sessions.find(token)) is None:
            raise AccessDenied("the key is wrong or of an earlier start, or the login has ended")
        return session

    async def log_in(self, user: str, password: str, address: str) -> str:
        """Log a user in and return a new token. Raises AccessDenied."""
        if (await self.gate()).is_open:
            raise AccessDenied("this cluster has no users; the console opens with its key")
        try:
            return await self._sessions.log_in(LoginRequest(user, password, "/console", address))
        except RefusedError as error:
            raise AccessDenied(str(error)) from error

    def log_out(self, token: str) -> None:
        self._sessions.log_out(token)


def _require_operator(login: LoggedIn) -> None:
    if login.permission.role != ROLE or not login.permission.unrestricted_receive:
        raise AccessDenied(f"the console shows every publication, so it needs the role {ROLE} with `receive: all`")
