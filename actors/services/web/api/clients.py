"""The connections through which the HTTP API publishes and searches for its callers.

Requests with the same credentials share one client, so a request costs no login at the cluster, and concurrent
requests travel in one frame.
"""

import asyncio
import contextlib
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

from actors.broker.process.tasks import Tasks
from actors.services.web.api.forms import HttpError
from actors.services.web.api.logins import Caller
from cluster.client import Client
from cluster.users.names import HTTP_PREFIX
from cluster.wire.mqtt_state import GuestLogin

IDLE_S = 60.0
CLIENTS_MAX = 1_000
"""Maximum number of clients. Beyond it, the client that has been idle for longest is closed."""
REQUESTS_MAX = 256
"""Maximum number of one user's requests that wait for acknowledgements, and thus of its busy clients."""


type _Login = tuple[str, str, GuestLogin | None]
"""A user, its password, and the role that a token or the authentication hook granted."""


@dataclass(slots=True)
class _SharedClient:
    client: Client
    requests: int = 0
    used_s: float = 0.0


class SharedClients:
    """A pool of cluster clients, one for each login. `connect` takes the arguments of `local_client`."""

    def __init__(self, connect: Callable[..., Client]) -> None:
        self._connect = connect
        self._clients: dict[_Login, _SharedClient] = {}  # least recently used first
        self._waiting: Counter[str] = Counter()  # by user, who may log in with many tokens
        self._closing = Tasks()

    @contextlib.asynccontextmanager
    async def client_of(self, caller: Caller) -> AsyncIterator[Client]:
        """Yield the caller's connected client. Raises HttpError at a limit, and KittiwakeError if it cannot connect."""
        user = caller.permission.user
        if self._waiting[user] >= REQUESTS_MAX:
            raise HttpError(429, "too_many", f"{REQUESTS_MAX} requests of this user are waiting; nothing was published")
        login = user, caller.request.password if user else "", caller.guest
        shared = self._clients.pop(login, None)
        if shared is None or shared.client.closed:
            if len(self._clients) >= CLIENTS_MAX:
                self._close_least_used()
            shared = _SharedClient(self._connect(**caller.client_options(f"{HTTP_PREFIX}{secrets.token_hex(4)}")))
        self._clients[login] = shared
        self._waiting[user] += 1
        shared.requests += 1
        try:
            yield await shared.client
        finally:
            self._waiting[user] -= 1
            if not self._waiting[user]:
                del self._waiting[user]
            shared.requests -= 1
            shared.used_s = time.monotonic()

    async def close_idle(self) -> None:
        """Close the clients that are no longer used, until cancelled. Then close all of them."""
        try:
            while True:
                await asyncio.sleep(IDLE_S / 4)
                for login, shared in list(self._clients.items()):
                    if not shared.requests and time.monotonic() - shared.used_s > IDLE_S:
                        self._close(login)
        finally:
            for login in list(self._clients):
                self._close(login)
            await asyncio.gather(*self._closing)

    def _close_least_used(self) -> None:
        login = next((login for login, shared in self._clients.items() if not shared.requests), None)
        if login is None:
            raise HttpError(429, "too_many", f"{CLIENTS_MAX:,} users have requests in progress; nothing was published")
        self._close(login)

    def _close(self, login: _Login) -> None:
        self._closing.start(self._clients.pop(login).client.close(timeout_s=1))
