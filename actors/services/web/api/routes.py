"""The table of the HTTP API's routes, and the steps that they share: login, parameters, body and errors.

Every failure is a JSON `Problem`. A request is authenticated before its body is read.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, Final

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from actors.services.web.api import forms
from actors.services.web.api.clients import SharedClients
from actors.services.web.api.forms import HttpError, Problem
from actors.services.web.api.logins import CHALLENGE, Caller, Logins
from actors.services.web.api.openapi import EVENT_STREAM, Route, openapi_document
from actors.services.web.api.publishing import Publishing
from actors.services.web.api.receiving import Receiving, failed_stream
from actors.services.web.bodies import Bodies
from actors.services.web.console.devices.directory import Directories
from actors.services.web.console.routes import DIRECTORIES
from actors.services.web.guard import visitor_address
from actors.services.web.site import Site
from cluster.errors import ConnectionLostError, FilterNotPermittedError, KittiwakeError

_STATUS: Final = {
    **dict.fromkeys(("login", "expired"), 401),
    **dict.fromkeys(("permission", "client_id"), 403),
    **dict.fromkeys(("too_many", "busy"), 429),
    **dict.fromkeys(("unavailable", "config", "error"), 503),
    "filter": 400,
}
"""The HTTP status for an error code. Other refusals get 422, and lost connections 503."""
_RETRY: Final = {"Retry-After": "1"}
_HEADERS: Final = {401: CHALLENGE, 429: _RETRY, 503: _RETRY}

_READING: Final = {"type": "object", "examples": [{"station": 28, "no2": 41.5}]}
_UPLINK: Final = {"application/json": {"type": "object"}}

ROUTES: Final = (
    Route(
        "POST",
        "/v1/publish",
        "readings",
        "Publish a JSON object, an array of objects, or JSON lines.",
        forms.PublishParameters,
        forms.Published,
        {
            "application/json": {"anyOf": [_READING, {"type": "array", "items": _READING}]},
            "application/x-ndjson": {"type": "string"},
        },
    ),
    Route(
        "POST",
        "/v1/topics/{topic}",
        "message",
        "Publish a payload on an MQTT topic. The topic may contain slashes.",
        forms.TopicParameters,
        forms.Published,
        {"application/octet-stream": {"type": "string", "format": "binary"}},
    ),
    Route(
        "POST",
        "/v1/things-stack",
        "things_stack",
        "Publish an uplink from a webhook of The Things Stack.",
        forms.AckParameters,
        forms.Published,
        _UPLINK,
        ignores=True,
    ),
    Route(
        "POST",
        "/v1/chirpstack",
        "chirpstack",
        "Publish an uplink from the HTTP integration of ChirpStack 4.",
        forms.ChirpStackParameters,
        forms.Published,
        _UPLINK,
        ignores=True,
    ),
    Route(
        "GET",
        "/v1/latest",
        "latest",
        "Return the retained readings that match, or with `current` the devices that match now.",
        forms.LatestParameters,
        forms.Readings,
    ),
    Route(
        "GET",
        "/v1/events",
        "events",
        "Stream the matching readings, or a rule's results, as server-sent events.",
        forms.EventsParameters,
        EVENT_STREAM,
    ),
    Route(
        "POST",
        "/v1/tickets",
        "ticket",
        "Issue a ticket for a browser's EventSource, which cannot send a login.",
        forms.Parameters,
        forms.Ticket,
    ),
)

_Handler = Callable[[web.Request, Caller, Any, bytes], Awaitable[Any]]


def install(app: web.Application, site: Site) -> None:
    """Add the routes under `/v1/`."""
    api = _Api(site, app[DIRECTORIES])
    document = msgspec.json.encode(openapi_document(ROUTES))

    async def describe(_: web.Request) -> web.Response:
        return web.Response(body=document, content_type="application/json")

    routes = web.Application(middlewares=[_as_problem])
    routes.router.add_get("/openapi.json", describe)
    for route in ROUTES:
        path = route.path.removeprefix("/v1").replace("{topic}", r"{topic:[\s\S]+}")
        if route.name == "things_stack":
            path += "{event_path:(?:/.*)?}"  # a webhook appends the path that is configured for each event type
        resource = routes.router.add_resource(path)
        resource.add_route(route.method, api.handler(route))
        resource.add_route("OPTIONS", partial(_preflight, route.method))
    routes.cleanup_ctx.append(api.running)
    routes.on_response_prepare.append(_allow_origin)
    app.add_subapp("/v1", routes)


class _Api:
    def __init__(self, site: Site, directories: Directories) -> None:
        self._settings = site.config.web
        self._logins = Logins(site.config)
        self._clients = SharedClients(site.connect)
        self._publishing = Publishing(site.config, self._clients)
        self._receiving = Receiving(site.config, self._logins, self._clients, site.connect, directories)
        self._bodies = Bodies()

    async def running(self, _: web.Application) -> AsyncIterator[None]:
        task = asyncio.create_task(self._clients.close_idle())
        yield
        task.cancel()
        await asyncio.wait([task])

    def handler(self, route: Route) -> Handler:
        act: _Handler = getattr(self._publishing if route.bodies else self._receiving, route.name)

        async def handle(request: web.Request) -> web.StreamResponse:
            if route.result == EVENT_STREAM and (ticket := request.query.get("ticket")):
                caller = await self._receiving.ticket_holder(ticket)
            else:
                caller = await self._logins.authenticate(request, visitor_address(request, self._settings))
            parameters = _parameters(request, route.parameters)
            if route.bodies:
                async with self._bodies.read(request, caller.permission.user) as body:
                    result = await act(request, caller, parameters, body)
            else:
                async with self._bodies.read(request, caller.permission.user):
                    pass  # a stream must not hold a body for as long as it lasts
                result = await act(request, caller, parameters, b"")
            if isinstance(result, web.StreamResponse):
                return result
            return web.Response(status=204) if result is None else _json(200, result)

        return handle


def _parameters(request: web.Request, kind: type[forms.Parameters]) -> forms.Parameters:
    if not request.query_string:
        return kind()
    given = dict(request.query)
    known = kind.__struct_fields__
    for name in given:
        if name not in known:
            raise HttpError(400, "parameter", f"unknown parameter {name[:64]!r}; known: {', '.join(known) or 'none'}")
        if len(request.query.getall(name)) > 1:
            raise HttpError(400, "parameter", f"the parameter {name} is given more than once")
    try:
        return msgspec.convert(given, kind, strict=False)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise HttpError(400, "parameter", str(error).replace("$.", "")) from None


@web.middleware
async def _as_problem(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except HttpError as error:
        status, problem = error.status, error.problem
    except KittiwakeError as error:
        code = "permission" if str(error).startswith(FilterNotPermittedError.PREFIX) else error.code
        status = _STATUS.get(code, 503 if isinstance(error, ConnectionLostError) else 422)
        problem = Problem(str(error), code)
    except web.HTTPMethodNotAllowed as error:
        response = _json(405, Problem(f"this route takes only {error.headers['Allow']}", "method"))
        response.headers["Allow"] = error.headers["Allow"]
        return response
    except web.HTTPNotFound:
        return _json(404, Problem("there is no such route; /v1/openapi.json lists them", "route"))
    if status in (429, 503) and request.path == "/v1/events" and (last_id := request.headers.get("Last-Event-ID")):
        return failed_stream(last_id, problem)
    return _json(status, problem)


def _json(status: int, document: object) -> web.Response:
    headers = {"Cache-Control": "no-store", **_HEADERS.get(status, {})}
    body = msgspec.json.encode(document)
    return web.Response(status=status, body=body, content_type="application/json", headers=headers)


async def _preflight(method: str, _: web.Request) -> web.Response:
    allowed = {
        "Allow": f"{method},OPTIONS",
        "Access-Control-Allow-Headers": "Authorization, Content-Type, Last-Event-ID",
    }
    return web.Response(status=204, headers=allowed)


async def _allow_origin(request: web.Request, response: web.StreamResponse) -> None:
    """Let the calling site read the response. `web/guard.py` has refused the sites outside `web.names`."""
    if origin := request.headers.get("Origin"):
        response.headers["Access-Control-Allow-Origin"] = origin
        response.headers["Vary"] = "Origin"
