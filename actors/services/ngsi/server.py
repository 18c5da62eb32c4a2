"""Starts and stops the NGSI-v2 server, and runs the steps that all requests share: login, limits and errors."""

import asyncio
import contextlib
import re
import uuid
from collections.abc import AsyncIterator
from functools import partial
from typing import Any, Final

from aiohttp import web
from aiohttp.typedefs import Handler

from actors.broker.clients.service_login import internal_client
from actors.broker.storage.ngsi_key import ngsi_key
from actors.services.ngsi import entity_routes, subscription_routes
from actors.services.ngsi.entities import Entities
from actors.services.ngsi.request import Call, Route, json_response
from actors.services.ngsi.storage import Storage, SupersededError, open_storage
from actors.services.ngsi.subscriptions import Subscriptions
from actors.services.web import guard
from actors.services.web.api.forms import HttpError
from actors.services.web.api.logins import CHALLENGE, USERS_AGE_S, Logins
from actors.services.web.bodies import Bodies
from actors.services.web.listening import listen
from actors.services.web.runner import serve_app, tls_context
from actors.services.web.users import KnownUsers
from cluster.client import Client
from cluster.client.address import join_address
from cluster.config import Config
from cluster.errors import ConnectionLostError, KittiwakeError, RefusedError
from cluster.ngsi.errors import NgsiError
from cluster.quota import Quota
from cluster.users.budgets import PublishingBudget
from cluster.users.gate import Gate

PENDING_BYTES: Final = 32 << 20
"""Maximum total size of the updates in progress. Each counts as its body plus REQUEST_BYTES."""
REQUEST_BYTES: Final = 8 << 10
UPDATE_S = 30.0
"""How long a request waits for the cluster to acknowledge an update."""

_CORRELATOR: Final = re.compile(r"[\w.:-]{1,128}", re.ASCII)
_LOGIN_ERRORS: Final = {"too_many": "TooManyRequests", "unavailable": "ServiceUnavailable"}
_HTTP_ERRORS: Final = {
    403: "Forbidden",
    404: "NotFound",
    405: "MethodNotAllowed",
    413: "RequestEntityTooLarge",
    429: "TooManyRequests",
}
_HEADERS: Final = {401: CHALLENGE, 429: {"Retry-After": "1"}, 503: {"Retry-After": "1"}}


class Server:
    """A running NGSI-v2 server, as `serving` provides it."""

    def __init__(self, config: Config, url: str, storage: Storage, users: KnownUsers, gate: Gate, key: bytes) -> None:
        self.url = url
        self.subscriptions = Subscriptions(config, storage, gate, key)
        self.entities = Entities(storage, self.subscriptions)
        self._storage = storage
        self._users = users
        self._logins = Logins(config, users)
        self._budgets: dict[str, PublishingBudget] = {}
        self._updates: set[asyncio.Task[web.Response]] = set()
        self._bodies = Bodies()
        self._pending = Quota(PENDING_BYTES)
        self._settings = config.ngsi

    def make_app(self) -> web.Application:
        app = web.Application(middlewares=[_as_ngsi_response])
        guard.install(app, self._settings, "ngsi")
        for route in (*entity_routes.ROUTES, *subscription_routes.ROUTES):
            for path in (route.path, f"{route.path}/"):
                app.router.add_route(route.method, path, partial(self._handle, route))
        return app

    async def maintain(self) -> None:
        """Follow changes of the users, and delete expired entities. Raises KittiwakeError if the server must stop."""
        while True:
            await self._users.gate(USERS_AGE_S)
            now_ms = self._storage.now_us() // 1000
            self._budgets = {user: one for user, one in self._budgets.items() if not one.is_unused(now_ms)}
            try:
                await self._storage.verify()
                await self.subscriptions.follow_users()
                await self.entities.expire()
            except SupersededError:
                raise
            except KittiwakeError:
                if self._storage.writer.closed:  # raise the reason; other failures are retried in the next round
                    await self._storage.verify()
            await asyncio.sleep(USERS_AGE_S)

    async def close(self) -> None:
        for task in self._updates:
            task.cancel()
        await self.subscriptions.close()

    async def _handle(self, route: Route, request: web.Request) -> web.Response:
        try:
            caller = await self._logins.authenticate(request, guard.visitor_address(request, self._settings))
        except RefusedError as error:
            raise NgsiError(str(error), _LOGIN_ERRORS.get(error.code, "Unauthorized")) from None
        for name in request.query:
            if (name != "options" and name not in route.parameters) or len(request.query.getall(name)) > 1:
                known = ", ".join(("options", *route.parameters))
                raise NgsiError(f"the parameter {name[:64]!r} is unknown or repeated; this route takes {known}")
        async with self._bodies.read(request, caller.permission.user) as body:
            call = Call(request, body, caller, request[_CORRELATOR_KEY], self.entities, self.subscriptions)
            return await (self._update(route, call) if route.writes else route.handler(call))

    async def _update(self, route: Route, call: Call) -> web.Response:
        """Run an update in a task that outlives the request, so that memory and the cluster stay consistent."""
        user, size = call.permission.user, len(call.body) + REQUEST_BYTES
        budget, now_ms = self._budget(call), self._storage.now_us() // 1000
        if budget is not None and budget.available(now_ms)[0] == 0:
            raise NgsiError("this user exceeds the rate limit of the role; nothing was changed", "TooManyRequests")
        if not self._pending.take(user, size):
            raise NgsiError("too many updates are waiting for the cluster; nothing was changed", "TooManyRequests")
        if budget is not None:
            budget.publish(1, len(call.body), now_ms)

        def finished(task: asyncio.Task[web.Response]) -> None:
            self._pending.release(user, size)
            self._updates.remove(task)
            if budget is not None:  # the size of a batch is known only now, and one publication is charged already
                budget.publish(call.weight - 1, 0, self._storage.now_us() // 1000)
            if not task.cancelled():
                task.exception()  # after a timeout, nothing else retrieves it

        task = asyncio.create_task(route.handler(call))
        self._updates.add(task)
        task.add_done_callback(finished)
        try:
            async with asyncio.timeout(UPDATE_S):
                return await asyncio.shield(task)
        except (TimeoutError, ConnectionLostError) as error:
            reason = str(error) or f"the cluster has not responded within {UPDATE_S:g} s"
            raise NgsiError(f"{reason}; the update may still take effect", "ServiceUnavailable") from None

    def _budget(self, call: Call) -> PublishingBudget | None:
        user, limits = call.permission.user, call.permission.limits
        if limits.rates == (None, None):
            return None
        if user not in self._budgets or self._budgets[user].rates != limits.rates:
            self._budgets[user] = PublishingBudget(limits, self._storage.now_us() // 1000)
        return self._budgets[user]


@contextlib.asynccontextmanager
async def serving(config: Config, *, discard_unreadable: bool = False) -> AsyncIterator[Server]:
    """Load the entities and subscriptions from the cluster, and serve requests within the block.

    The caller runs `Server.maintain`. `discard_unreadable` deletes the subscriptions whose key is lost.
    """
    settings, users = config.ngsi, KnownUsers(config)
    context = None if settings.tls is None else tls_context(settings.tls, "ngsi.tls")

    def connect_internally(suffix: str, **options: Any) -> Client:
        return internal_client(config, f"ngsi{suffix}", **options)

    # Listen first, so that a server whose port is in use does not displace the running one.
    with listen(settings) as listener:
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(settings.host, settings.host)
        url = f"{'http' if context is None else 'https'}://{join_address(host, listener.getsockname()[1])}"
        async with open_storage(connect_internally) as storage:
            server = Server(config, url, storage, users, await users.gate(), await ngsi_key(config))
            try:
                await server.entities.load()
                await server.subscriptions.load(discard_unreadable=discard_unreadable)
                async with serve_app(server.make_app(), listener, context):
                    yield server
            finally:
                await server.close()


_CORRELATOR_KEY: Final = web.RequestKey("correlator", str)


@web.middleware
async def _as_ngsi_response(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Turn a failure into an NGSI error, and add `Fiware-Correlator` to every response."""
    match = _CORRELATOR.match(request.headers.get("Fiware-Correlator", ""))
    request[_CORRELATOR_KEY] = correlator = match[0] if match else str(uuid.uuid4())
    try:
        response = await handler(request)
    except web.HTTPException as error:
        has_no_route = error.status in (404, 405)
        reason = f"there is no route {request.method} {request.path[:256]!r}" if has_no_route else error.text
        response = _error_response(NgsiError(reason or "", _HTTP_ERRORS.get(error.status, "BadRequest")))
        if allowed := error.headers.get("Allow"):
            response.headers["Allow"] = allowed
    except HttpError as error:
        response = _error_response(NgsiError(str(error), _HTTP_ERRORS.get(error.status, "BadRequest")))
    except NgsiError as error:
        response = _error_response(error)
    except KittiwakeError as error:
        response = _error_response(NgsiError(str(error), "ServiceUnavailable"))
    response.headers["Fiware-Correlator"] = correlator
    return response


def _error_response(error: NgsiError) -> web.Response:
    return json_response({"error": error.code, "description": str(error)}, error.status, _HEADERS.get(error.status))
