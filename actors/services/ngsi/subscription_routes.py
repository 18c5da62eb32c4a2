"""The NGSI-v2 routes for subscriptions, and those that describe the server."""

from importlib.metadata import version
from typing import Final

from aiohttp import web

from actors.services.ngsi.request import Call, Route
from cluster.ngsi.errors import unsupported
from cluster.ngsi.syntax import ALL_PATHS

ORION_VERSION: Final = "4.0.0"
"""The release of Orion whose API is followed. Clients read it from `/version` to decide what they may send."""


async def create_subscription(call: Call) -> web.Response:
    id = await call.subscriptions.create(call.caller, call.service, call.paths or (ALL_PATHS,), call.record())
    return web.Response(status=201, headers={"Location": f"/v2/subscriptions/{id}"})


async def list_subscriptions(call: Call) -> web.Response:
    found = call.subscriptions.visible(call.permission, call.service)
    if call.paths not in ((), (ALL_PATHS,)):
        found = [one for one in found if one.subscription.paths == call.paths]
    return await call.page(found, call.subscriptions.shown)


async def get_subscription(call: Call) -> web.Response:
    trigger = call.subscriptions.get(call.permission, call.service, call.request.match_info["id"])
    return call.reply(call.subscriptions.shown(trigger))


async def update_subscription(call: Call) -> web.Response:
    await call.subscriptions.update(call.permission, call.service, call.request.match_info["id"], call.record())
    return web.Response(status=204)


async def delete_subscription(call: Call) -> web.Response:
    await call.subscriptions.delete(call.permission, call.service, call.request.match_info["id"])
    return web.Response(status=204)


async def list_registrations(call: Call) -> web.Response:
    """Return an empty list. Clients look for registrations before they delete an entity."""
    return await call.page([], str)


async def create_registration(_: Call) -> web.Response:
    raise unsupported("registrations; for commands, start the IoT Agent with IOTA_CMD_MODE=notification")


async def entry_points(call: Call) -> web.Response:
    return call.reply(
        {f"{name}_url": f"/v2/{name}" for name in ("entities", "types", "subscriptions", "registrations")}
    )


async def versions(call: Call) -> web.Response:
    return call.reply({"orion": {"version": ORION_VERSION}, "kittiwake": {"version": version("kittiwake")}})


ROUTES: Final = (
    Route("GET", "/v2/subscriptions", list_subscriptions, ("limit", "offset")),
    Route("POST", "/v2/subscriptions", create_subscription),
    Route("GET", "/v2/subscriptions/{id}", get_subscription),
    Route("PATCH", "/v2/subscriptions/{id}", update_subscription),
    Route("DELETE", "/v2/subscriptions/{id}", delete_subscription),
    Route("GET", "/v2/registrations", list_registrations, ("limit", "offset")),
    Route("POST", "/v2/registrations", create_registration),
    Route("GET", "/v2", entry_points),
    Route("GET", "/version", versions),
)
