"""Authenticates console requests, by the console's secret key or as a user with the role `operator`.

A login returns a random token, which the page sends in a header. A cookie would leak to other local users' servers,
because browsers send cookies to every port of a host. Logins are revalidated whenever the users change, so a user who
is disabled, or loses the role or the secret, is locked out at the next request.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import secrets
import time
from dataclasses import dataclass
from typing import Final

from actors.runtime.authenticating import ask_directory
from actors.web.console.key import read_key
from actors.web.users import KnownUsers
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.users.gate import DirectoryCheck, Gate, LoggedIn, LoginRefused, LoginRequest, PasswordCheck

log = logging.getLogger("kittiwake")

ROLE: Final = "operator"
LOGIN_S = 12 * 3600.0
LOGINS_MAX: Final = 1_000
"""Maximum number of active logins. Beyond it, the oldest is logged out."""
PENDING_MAX = 16
"""Maximum logins in progress; further ones are refused immediately. One address may use a quarter of them."""
REFUSAL_S = 1.0
"""Minimum duration of a refused login, so that timing does not reveal which user names exist."""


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
        self._pending: list[str] = []
        self._hashing = asyncio.Lock()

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
        if len(self._pending) >= PENDING_MAX or self._pending.count(address) >= PENDING_MAX // 4:
            raise AccessDenied("too many logins at once; try again in a few seconds")
        request, version = LoginRequest(user, password, "/console", address), gate.version
        refusal_s = time.monotonic() + REFUSAL_S
        self._pending.append(address)
        try:
            admitted = await self._validate(gate, request)
        except AccessDenied:
            await asyncio.sleep(refusal_s - time.monotonic())
            raise
        finally:
            self._pending.remove(address)
        ends_s = min(time.time() + LOGIN_S, float("inf") if admitted.ends_ms is None else admitted.ends_ms / 1000)
        token = secrets.token_urlsafe(32)
        self._logins[token] = OperatorLogin(admitted.permission.user, request, ends_s, version)
        if len(self._logins) > LOGINS_MAX:
            self.log_out(next(iter(self._logins)))
        return token

    def log_out(self, token: str) -> None:
        self._logins.pop(token, None)

    async def _validate(self, gate: Gate, request: LoginRequest) -> LoggedIn:
        now_ms = time.time_ns() // 1_000_000
        outcome = gate.login(request, now_ms)
        if isinstance(outcome, PasswordCheck):
            async with self._hashing:
                outcome = gate.checked(outcome, await asyncio.to_thread(outcome.run), now_ms)
        elif isinstance(outcome, DirectoryCheck):
            outcome = gate.checked(outcome, await ask_directory(outcome.hook, request), now_ms)
        if isinstance(outcome, LoginRefused):
            log.warning("the console refuses %r from %s: %s", request.user, request.address, outcome.logged_reason)
            raise AccessDenied(outcome.reason)
        if outcome.permission.role != ROLE or not outcome.permission.unrestricted_receive:
            raise AccessDenied(f"the console shows every publication, so it needs the role {ROLE} with `receive: all`")
        return outcome
