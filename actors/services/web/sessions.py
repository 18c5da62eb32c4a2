"""Browser sessions of the map and the console: random tokens that stand for a user's login.

A session's credentials are checked again whenever the users change, so a user who is disabled or loses the secret is
locked out at the next request. Sessions are kept in memory, and end with the process.

One login opens a session on each page. The two have separate tokens, because the map's token is a cookie, which reaches
every port of the host, and therefore must not permit the console's changes.
"""

import math
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from aiohttp import web

from actors.services.web.users import KnownUsers
from cluster.errors import KittiwakeError, RefusedError
from cluster.users.gate import Gate, LoggedIn, LoginRefused, LoginRequest

LOGIN_S = 12 * 3600.0
RECHECK_S = 60.0
"""Interval for checking credentials while the users do not change, because the user directory may refuse them."""
SESSIONS_MAX: Final = 10_000
SESSIONS_PER_USER = 100
"""Beyond either limit, the oldest session ends. The limit per user keeps one user from logging out the others."""
UNDECIDED: Final = ("too_many", "unavailable")
"""The refusal codes that say nothing about the credentials."""


class AccessDenied(KittiwakeError):
    """The credentials or the token do not grant access."""


@dataclass(slots=True)
class WebSession:
    request: LoginRequest
    login: LoggedIn
    ends_s: float
    """When the session expires, in Unix seconds."""
    version: int
    """The version of the users against which the credentials were last checked."""
    checked_s: float
    partner: WebSession | None = None
    """The session that the same login has opened on the other page."""

    @property
    def user(self) -> str:
        return self.login.permission.user


class WebSessions:
    """Issues and validates session tokens. `authorise` raises AccessDenied for a login that may not have a session."""

    def __init__(
        self, users: KnownUsers, authorise: Callable[[LoggedIn], None], client: str, listener: str = ""
    ) -> None:
        self._client_id, self._listener = f"/{client}", listener
        self._users = users
        self._authorise = authorise
        self._sessions: dict[str, WebSession] = {}  # oldest first

    async def log_in(self, user: str, password: str, address: str) -> str:
        """Return the token of a new session. Raises AccessDenied, or RefusedError if the caller should try again."""
        request = LoginRequest(user, password, self._client_id, address, listener=self._listener)
        gate = await self._users.gate()
        version, login = gate.version, await self._check(gate, request)
        ends_s = min(time.time() + LOGIN_S, math.inf if login.ends_ms is None else login.ends_ms / 1000)
        own = [token for token, one in self._sessions.items() if one.user == login.permission.user]
        if len(own) >= SESSIONS_PER_USER or len(self._sessions) >= SESSIONS_MAX:
            self.discard(next(iter(own or self._sessions)))
        token = secrets.token_urlsafe(32)
        self._sessions[token] = WebSession(request, login, ends_s, version, time.monotonic())
        return token

    async def join(self, other: WebSessions, other_token: str) -> str:
        """Extend a new login on the other page to this one. Return its token, or "" if this page refuses the user."""
        first, gate = other._sessions[other_token], await self._users.gate()
        # A user whose `listeners` exclude this page must not be counted as a failed login.
        here = first.login._replace(listener=self._listener)
        if isinstance(gate.current(here, time.time_ns() // 1_000_000), LoginRefused):
            return ""
        try:
            token = await self.log_in(first.request.user, first.request.password, first.request.address)
        except AccessDenied, RefusedError:
            return ""  # the page shows its own login form, which gives the reason
        first.partner, self._sessions[token].partner = self._sessions[token], first
        return token

    async def find(self, token: str, users_age_s: float = 0.0) -> WebSession | None:
        """Return a token's session, or None if it is unknown or has ended. Raises RefusedError like `log_in`.

        `users_age_s` is how long a change of the users may go unnoticed.
        """
        gate, session = await self._users.gate(users_age_s), self._sessions.get(token)
        if session is None or time.time() >= session.ends_s:
            self.discard(token)
            return None
        version = gate.version
        has_ended = isinstance(gate.current(session.login, time.time_ns() // 1_000_000), LoginRefused)
        if has_ended or session.version != version or time.monotonic() - session.checked_s > RECHECK_S:
            try:
                session.login = await self._check(gate, session.request)
            except AccessDenied:
                self.discard(token)
                return None
            session.version, session.checked_s = version, time.monotonic()
        return session

    def log_out(self, token: str) -> None:
        """End a login on both pages."""
        if (session := self._sessions.pop(token, None)) and session.partner:
            session.partner.ends_s = 0

    def discard(self, token: str) -> None:
        self._sessions.pop(token, None)

    async def _check(self, gate: Gate, request: LoginRequest) -> LoggedIn:
        if gate.is_open:
            raise AccessDenied("this cluster has no users")
        outcome = await self._users.log_in(gate, request)
        if isinstance(outcome, LoginRefused):
            if outcome.code in UNDECIDED:
                raise RefusedError(outcome.reason, code=outcome.code)
            raise AccessDenied(outcome.reason)
        self._authorise(outcome)
        return outcome


CONSOLE_SESSIONS = web.AppKey("console_sessions", WebSessions)
