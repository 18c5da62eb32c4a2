"""Authenticates HTTP requests by their `Authorization` header: Basic with a name and secret, or Bearer with a token.

The cluster checks the login again when the server connects as the caller. The first check is still needed: it counts
failed logins against the caller's address, which the cluster does not see.
"""

import base64
import time
from functools import lru_cache
from typing import Final, NamedTuple

from aiohttp import web

from actors.services.web.users import KnownUsers
from cluster.client.credentials import PASSWORD_BYTES_MAX
from cluster.config import Config
from cluster.errors import RefusedError
from cluster.helpers.loopback import is_loopback
from cluster.messages import HTTP_LISTENER
from cluster.users.gate import LoggedIn, LoginRefused, LoginRequest
from cluster.users.permission import Permission
from cluster.wire.mqtt_state import GuestLogin

USERS_AGE_S = 0.5
"""How long a change of the users may go unnoticed. Looking for one at every request would cost a system call each."""
CHALLENGE: Final = {"WWW-Authenticate": 'Basic realm="kittiwake", charset="UTF-8"'}
"""The header of a response with status 401."""


class Caller(NamedTuple):
    """The authenticated sender of a request."""

    request: LoginRequest
    login: LoggedIn

    @property
    def permission(self) -> Permission:
        return self.login.permission

    @property
    def guest(self) -> GuestLogin | None:
        """The role that a token or the authentication hook granted."""
        return self.login.guest

    def client_options(self, name: str) -> dict[str, str | None]:
        """Return the arguments with which `local_client` connects as this caller, under the client id `USER/name`."""
        if not self.permission.user:
            return {"client_id": name}
        return {"user": self.permission.user, "password": self.request.password or None, "client_id": f"/{name}"}


class Logins:
    """Authenticates the requests of one HTTP server against the cluster's users."""

    def __init__(self, config: Config, users: KnownUsers | None = None) -> None:
        self._users = users or KnownUsers(config)
        self._is_public = config.client_port.insecure in (True, "no-users")

    async def authenticate(self, request: web.BaseRequest, address: str) -> Caller:
        """Return the sender of a request. `address` is the sender's IP address, as `visitor_address` returns it.

        Raises:
            RefusedError: The code is "login" or "expired" for wrong credentials (status 401), "too_many" if too many
                logins are in progress (429), and "unavailable" if the user directory does not respond (503).
        """
        user, password = _credentials(request.headers.get("Authorization", ""))
        return await self.check(LoginRequest(user, password, "/http", address, listener=HTTP_LISTENER))

    async def check(self, request: LoginRequest) -> Caller:
        """Check credentials against the current users. Raises RefusedError like `authenticate`."""
        gate = await self._users.gate(USERS_AGE_S)
        if gate.is_open and not self._is_public and not _is_local(request.address):
            raise RefusedError("this cluster has no users, so it accepts requests only from its machine", code="login")
        outcome = await self._users.log_in(gate, request)
        if isinstance(outcome, LoginRefused):
            raise RefusedError(outcome.reason, code=outcome.code)
        return Caller(request, outcome)

    async def confirm(self, caller: Caller) -> None:
        """Raise RefusedError if a caller's login has ended. Unlike `check`, this never asks the user directory."""
        found = (await self._users.gate(USERS_AGE_S)).current(caller.login, time.time_ns() // 1_000_000)
        if isinstance(found, LoginRefused):
            raise RefusedError(found.reason, code=found.code)


@lru_cache(maxsize=256)
def _is_local(address: str) -> bool:
    return is_loopback(address) or address == "::/64"  # `visitor_address` reduces ::1 to its network


def _credentials(header: str) -> tuple[str, str]:
    """Return the user name and password in an Authorization header. Both are empty without the header."""
    scheme, _, value = header.strip().partition(" ")
    try:
        if len(value) > 2 * PASSWORD_BYTES_MAX or not value.isascii():
            raise ValueError
        match scheme.lower():
            case "" | "bearer":
                return "", value.strip()
            case "basic":
                user, password = base64.b64decode(value.strip(), validate=True).decode().split(":", 1)
                return user, password
        raise ValueError
    except ValueError:
        reason = "the Authorization header must be `Basic` with NAME:SECRET in base64, or `Bearer` with a token"
        raise RefusedError(reason, code="login") from None
