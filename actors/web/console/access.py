"""Authenticates console requests, by the console's secret key or as a user with the role `operator`.

A login returns a random token, which the page sends in a header. A cookie would leak to other local users' servers,
because browsers send cookies to every port of a host. Logins are revalidated whenever the users change, so a user who
is disabled, or loses the role or the secret, is locked out at the next request.
"""

from __future__ import annotations

import hmac
import secrets
import time
from dataclasses import dataclass
from typing import Final

from actors.web.console.key import read_key
from actors.web.users import KnownUsers
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.users.gate import Gate, LoggedIn, LoginRefused, LoginRequest

ROLE: Final = "operator"
LOGIN_S = 12 * 3600.0
LOGINS_MAX: Final = 1_000
"""Maximum number of active logins. Beyond it, the oldest is logged out."""


class AccessDenied(KittiwakeError):
    """The key, token or login does not grant access to the console."""


@dataclass(slots=True)
class OperatorLogin:
    user: str
    request: LoginRequest
    ends_s: float
    """When the login expires, in Unix seconds."""
    version: int
    """The version of the user list against which this login was last validated."""


class Access:
    """Validates the console key, logins and login tokens."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._users = KnownUsers(config)
        self._logins: dict[str, OperatorLogin] = {}

    async def gate(self) -> Gate:
        return await self._users.gate()

    async def admit(self, token: str) -> OperatorLogin | None:
        """Validate a token and return its login, or None if it is the console key. Raises AccessDenied."""
        key = read_key(self._config)
        if key is not None and token.isascii() and hmac.compare_digest(token, key):
            return None
        login, gate = self._logins.get(token), await self.gate()
        try:
            if login is None or time.time() >= login.ends_s:
                raise AccessDenied("the key is wrong or of an earlier start, or the login has ended")
            if login.version != (version := gate.version):
                await self._validate(gate, login.request)
                login.version = version
        except AccessDenied:
            self.log_out(token)
            raise
        return login

    async def log_in(self, user: str, password: str, address: str) -> str:
        """Log a user in and return a new token. Raises AccessDenied."""
        gate = await self.gate()
        if gate.is_open:
            raise AccessDenied("this cluster has no users; the console opens with its key")
        request, version = LoginRequest(user, password, "/console", address), gate.version
        admitted = await self._validate(gate, request)
        ends_s = min(time.time() + LOGIN_S, float("inf") if admitted.ends_ms is None else admitted.ends_ms / 1000)
        token = secrets.token_urlsafe(32)
        self._logins[token] = OperatorLogin(admitted.permission.user, request, ends_s, version)
        if len(self._logins) > LOGINS_MAX:
            self.log_out(next(iter(self._logins)))
        return token

    def log_out(self, token: str) -> None:
        self._logins.pop(token, None)

    async def _validate(self, gate: Gate, request: LoginRequest) -> LoggedIn:
        outcome = await self._users.log_in(gate, request)
        if isinstance(outcome, LoginRefused):
            raise AccessDenied(outcome.reason)
        if outcome.permission.role != ROLE or not outcome.permission.unrestricted_receive:
            raise AccessDenied(f"the console shows every publication, so it needs the role {ROLE} with `receive: all`")
        return outcome
