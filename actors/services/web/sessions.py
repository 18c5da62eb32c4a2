"""Browser sessions of the map and the console: random tokens that stand for a user's login.

A session's credentials are checked again whenever the users change, and after a restart, so a user who is disabled or
loses the secret is locked out at the next request.

A token is `EXPIRY.ID.SECRET`. The web server connects to the cluster as the user, so it needs the password after a
restart too. It stores the credentials encrypted with a key that is derived from SECRET, which only the browser keeps.
Neither the stored record nor the token reveals them, or lets anybody test guesses, without the other.

One login opens a session on each page. The two tokens share `EXPIRY.ID`, the *login id*, which is enough to log out of
both. Their secrets differ, because the map's token is a cookie, which reaches every port of the host, and therefore
must not permit the console's changes.
"""

import contextlib
import hashlib
import math
import re
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Literal, get_args

import msgspec
from aiohttp import web
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from actors.services.web.session_records import SessionRecords, has_expired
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
LOGIN_ID: Final = re.compile(r"[0-9]{1,12}\.[0-9a-f]{32}")
TOKEN: Final = re.compile(rf"{LOGIN_ID.pattern}\.[\w-]{{43}}", re.ASCII)
NONCE: Final = bytes(12)  # it may be constant, because each key encrypts one record
PADDED_BYTES: Final = 512
"""A record is padded to a multiple of this size, to hide the length of the password."""

Page = Literal["map", "console"]


class AccessDenied(KittiwakeError):
    """The credentials or the token do not grant access."""


class _Credentials(msgspec.Struct):
    """The content of a session's record."""

    user: str
    password: str
    address: str


@dataclass(slots=True)
class WebSession:
    request: LoginRequest
    login: LoggedIn
    version: int
    """The version of the users against which the credentials were last checked."""
    checked_s: float

    @property
    def user(self) -> str:
        return self.login.permission.user


class WebSessions:
    """Issues and validates one page's tokens. `authorise` raises AccessDenied for a login that the page refuses."""

    def __init__(
        self,
        users: KnownUsers,
        records: SessionRecords,
        authorise: Callable[[LoggedIn], None],
        page: Page,
        listener: str = "",
    ) -> None:
        self._page, self._listener = page, listener
        self._users = users
        self._records = records
        self._authorise = authorise
        self._sessions: dict[str, WebSession] = {}
        """The sessions that this process has opened or restored, by token, oldest first."""

    async def log_in(self, user: str, password: str, address: str) -> str:
        """Return the token of a new session. Raises AccessDenied, or RefusedError if the caller should try again."""
        session = await self._open(_Credentials(user, password, address))
        ends_ms = session.login.ends_ms
        ends_s = min(time.time() + LOGIN_S, math.inf if ends_ms is None else ends_ms / 1000)
        return await self._issue(session, f"{int(ends_s)}.{secrets.token_hex(16)}")

    async def join(self, other: WebSessions, other_token: str) -> str:
        """Extend a new login on the other page to this one. Return its token, or "" if this page refuses the user."""
        first, gate = other._sessions[other_token], await self._users.gate()
        # A user whose `listeners` exclude this page must not be counted as a failed login.
        here = first.login._replace(listener=self._listener)
        if isinstance(gate.current(here, time.time_ns() // 1_000_000), LoginRefused):
            return ""
        try:
            session = await self._open(_credentials_of(first.request))
        except AccessDenied, RefusedError:
            return ""  # the page shows its own login form, which gives the reason
        return await self._issue(session, _login_id(other_token))

    async def find(self, token: str, users_age_s: float = 0.0) -> WebSession | None:
        """Return a token's session, or None if it is unknown or has ended. Raises RefusedError like `log_in`.

        `users_age_s` is how long a change of the users may go unnoticed.
        """
        if not TOKEN.fullmatch(token):
            return None
        name = self._record_name(token)
        try:
            session = None if has_expired(name) else self._sessions.get(token) or await self._restore(token)
            if session is not None and name in self._records:
                await self._recheck(session, await self._users.gate(users_age_s))
        except AccessDenied:
            await self._end(token)
            return None
        if session is None or name not in self._records:  # it may have been logged out during the check
            self._sessions.pop(token, None)
            return None
        return session

    async def log_out(self, token: str) -> None:
        """End a login on both pages, given a token or its login id. Raises RefusedError if it must be repeated."""
        self._sessions.pop(token, None)
        if LOGIN_ID.fullmatch(login_id := _login_id(token)):
            await self._records.delete([f"{login_id}.{page}" for page in get_args(Page)])

    async def discard(self, token: str) -> None:
        """End a session on this page only."""
        if TOKEN.fullmatch(token):
            await self._end(token)

    async def _end(self, token: str) -> None:
        self._sessions.pop(token, None)
        with contextlib.suppress(RefusedError):  # the records try again
            await self._records.delete([self._record_name(token)])

    def _record_name(self, token: str) -> str:
        return f"{_login_id(token)}.{self._page}"

    async def _issue(self, session: WebSession, login_id: str) -> str:
        token = f"{login_id}.{secrets.token_urlsafe(32)}"
        await self._records.add(self._record_name(token), _encrypt(_credentials_of(session.request), token))
        await self._keep(token, session)
        return token

    async def _restore(self, token: str) -> WebSession | None:
        """Return the session of a token from another process, or None. Raises like `log_in`."""
        record = await self._records.read(self._record_name(token))
        if record is None or (credentials := _decrypt(record, token)) is None:
            return None
        session = await self._open(credentials)
        if token not in self._sessions:  # a concurrent request may have restored it
            await self._keep(token, session)
        return session

    async def _keep(self, token: str, session: WebSession) -> None:
        own = [other for other, one in self._sessions.items() if one.user == session.user]
        self._sessions[token] = session
        if len(own) >= SESSIONS_PER_USER:
            await self._end(own[0])
        elif len(self._sessions) > SESSIONS_MAX:
            await self._end(next(iter(own or self._sessions)))

    async def _open(self, given: _Credentials) -> WebSession:
        request = LoginRequest(given.user, given.password, f"/{self._page}", given.address, listener=self._listener)
        gate = await self._users.gate()
        version, login = gate.version, await self._check(gate, request)
        return WebSession(request, login, version, time.monotonic())

    async def _recheck(self, session: WebSession, gate: Gate) -> None:
        version = gate.version
        has_ended = isinstance(gate.current(session.login, time.time_ns() // 1_000_000), LoginRefused)
        if has_ended or session.version != version or time.monotonic() - session.checked_s > RECHECK_S:
            session.login = await self._check(gate, session.request)
            session.version, session.checked_s = version, time.monotonic()

    async def _check(self, gate: Gate, request: LoginRequest) -> LoggedIn:
        if gate.is_open:
            raise AccessDenied("this cluster has no users")
        if self._users.are_unknown:  # a refusal would end every session that is restored meanwhile
            raise RefusedError("the users cannot be read now; try again in a few seconds", code="unavailable")
        outcome = await self._users.log_in(gate, request)
        if isinstance(outcome, LoginRefused):
            if outcome.code in UNDECIDED:
                raise RefusedError(outcome.reason, code=outcome.code)
            raise AccessDenied(outcome.reason)
        self._authorise(outcome)
        return outcome


def view_digest(terms: object) -> str:
    """Return a short name for what a user may see. It is the same in every process, so that a page outlives one."""
    return hashlib.sha256(msgspec.json.encode(terms)).hexdigest()[:16]


def _login_id(token: str) -> str:
    return ".".join(token.split(".")[:2])


def _credentials_of(request: LoginRequest) -> _Credentials:
    return _Credentials(request.user, request.password, request.address)


def _cipher(token: str) -> AESGCM:
    return AESGCM(hashlib.sha256(token.encode()).digest())  # a secret of 256 random bits needs no slow hash


def _encrypt(credentials: _Credentials, token: str) -> bytes:
    plain = msgspec.json.encode(credentials)
    return _cipher(token).encrypt(NONCE, plain + b" " * (-len(plain) % PADDED_BYTES), None)


def _decrypt(record: bytes, token: str) -> _Credentials | None:
    try:
        return msgspec.json.decode(_cipher(token).decrypt(NONCE, record, None), type=_Credentials)
    except InvalidTag:
        return None


CONSOLE_SESSIONS = web.AppKey("console_sessions", WebSessions)
