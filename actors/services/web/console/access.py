"""Authenticates console requests, by the console's secret key or as a user, and says what the caller may do.

A login returns a session token, which the page sends in a header. A cookie would leak to other local users' servers,
because browsers send cookies to every port of a host.
"""

import hmac
import secrets
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, Final

from actors.broker.clients.service_login import internal_client
from actors.broker.storage.database import StoreError
from actors.services.web.console.key import read_key
from actors.services.web.session_records import SessionRecords
from actors.services.web.sessions import AccessDenied, WebSession, WebSessions, view_digest
from actors.services.web.site import Site
from actors.services.web.users import KnownUsers, Visitor
from cluster.client import Client
from cluster.errors import FilterError, KittiwakeError, RefusedError, RejectedError
from cluster.users.gate import WRONG, Gate, LoggedIn
from cluster.users.names import INTERNAL_USER
from cluster.users.permission import EVERYTHING_ALLOWED, Permission

ROLE: Final = "operator"


class Forbidden(KittiwakeError):
    """The caller is known, but may not make this request."""


class Unavailable(KittiwakeError):
    """The request cannot be answered now, for a reason that any caller may learn."""


@dataclass(slots=True)
class Caller:
    """Who makes a request: a logged-in user, or the holder of the console key, who may do everything."""

    site: Site
    users: KnownUsers
    session: WebSession | None
    """None for the console key."""
    has_users: bool

    @property
    def name(self) -> str:
        return "the console key" if self.session is None else self.session.user

    @property
    def permission(self) -> Permission:
        return EVERYTHING_ALLOWED if self.session is None else self.session.login.permission

    @property
    def is_operator(self) -> bool:
        """Whether the caller may see the whole cluster, with the clients, sinks and errors of all tenants."""
        return self.session is None or _is_operator(self.permission)

    @property
    def may_operate(self) -> bool:
        """Whether the caller may also send data to the cluster's destinations."""
        return self.is_operator and self.permission.unrestricted_publish

    @property
    def scope(self) -> Hashable:
        """A key for cached answers. It differs between users, and changes with a user's permission."""
        permission, guest = self.permission, self.session and self.session.login.guest
        rights = permission.receives, permission.past, permission.defines, permission.acknowledges
        return self.has_users, permission.user, permission.identity, guest, permission.role, rights

    @property
    def view_id(self) -> str:
        """Stands for `scope` in the page, which reloads when it changes."""
        return view_digest(self.scope)

    @property
    def visitor(self) -> Visitor:
        """The caller, for the parts that the console shares with the map."""
        if self.session is None:
            return Visitor(self.users, INTERNAL_USER, is_logged_in=True)
        return Visitor(self.users, self.session.user, self.session.login.guest, is_logged_in=True)

    def connect(self, name: str = "console", **options: Any) -> Client:
        """Return a client with the caller's permission, which the cluster enforces. `options` are those of `Client`."""
        name = f"{name}-{secrets.token_hex(4)}"
        if self.session is not None:
            return self.site.connect(client_id=f"/{name}", user=self.name, password=self._password, **options)
        if self.has_users:
            return internal_client(self.site.config, name, **options)
        return self.site.connect(client_id=name, **options)

    async def _password(self) -> str:
        assert self.session is not None, "only logins have a password"
        return self.session.request.password


class Access:
    def __init__(self, site: Site, records: SessionRecords) -> None:
        self._site = site
        self._users = KnownUsers(site.config)
        self.sessions = WebSessions(self._users, records, self._authorise, "console")

    async def gate(self) -> Gate:
        return await self._users.gate()

    async def admit(self, token: str) -> Caller:
        """Return who holds a token or the key. Raises AccessDenied, or another error if that cannot be known now."""
        session = await self.sessions.find(token)
        if session is None and not self._is_key(token):
            raise AccessDenied("the key is wrong or has been replaced, or the login has ended")
        return Caller(self._site, self._users, session, session is not None or not (await self.gate()).is_open)

    def _is_key(self, token: str) -> bool:
        try:
            key = read_key(self._site.config) if token else None
        except StoreError as error:
            raise Unavailable("the key cannot be checked, because the store does not answer") from error
        return key is not None and token.isascii() and hmac.compare_digest(token, key)

    async def log_in(self, user: str, password: str, address: str) -> str:
        """Log a user in and return a new token. Raises AccessDenied."""
        if (await self.gate()).is_open:
            raise AccessDenied("this cluster has no users; the console opens with its key")
        try:
            return await self.sessions.log_in(user, password, address)
        except RefusedError as error:
            raise AccessDenied(str(error)) from error

    def _authorise(self, login: LoggedIn) -> None:
        if login.is_anonymous:
            raise AccessDenied(WRONG)
        if not login.permission.receive_form:
            raise AccessDenied("this user's role receives nothing, so the console has nothing to show")
        if self._site.config.web.login == "none" and not _is_operator(login.permission):
            raise AccessDenied(f"web.login is `none`, so the console needs the role {ROLE} with `receive: all`")


def error_text(error: Exception, caller: Caller | None) -> str:
    """Describe an error to a caller. Only operators learn the cluster's paths, addresses and processes."""
    is_public = isinstance(error, Forbidden | Unavailable | FilterError | RefusedError | RejectedError)
    if is_public or (caller is not None and caller.is_operator):
        return str(error)
    return "the broker cannot answer now; its operator can see why"


def _is_operator(permission: Permission) -> bool:
    return permission.role == ROLE and permission.unrestricted_receive
