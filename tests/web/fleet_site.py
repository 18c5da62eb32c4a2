"""Serves the map for a real broker with two customers, their trucks and two conditions."""

import asyncio
import contextlib
import json
from dataclasses import dataclass

import aiohttp
import pytest

from actors.broker.storage.users_file import write_users
from actors.services.web import conditions, feed, users, visitors
from actors.services.web.history import follower
from actors.services.web.site import Site
from cluster.client import connect
from cluster.users.secrets import stored_secret
from tests.support.brokers.edge import edge_broker
from tests.support.waiting import deadline
from tests.support.web.browser import served

ROLES = {
    "customer": {"receive": 'customer == "{user}"', "past": "all"},
    "public": {"receive": 'customer == "city"'},
    "operator": {"publish": "all", "receive": "all", "define": "all", "past": "all"},
}
USERS = {"acme": "customer", "bolt": "customer", "portal": "public", "boss": "operator"}
WARM = "temp is number then when temp > 8 per customer, truck"
QUICK = [
    *((users, "REFUSAL_S", 0), (users, "POLL_S", 0.02), (users, "USERS_LAG_S", 1.2), (follower, "POLL_S", 0.05)),
    *((visitors, "USERS_AGE_S", 0), (visitors, "WATCH_S", 0.02), (conditions, "FRESH_S", 0)),
    *((conditions, "RENEW_MIN_S", 0.05), (feed, "REFUSED_RETRY_S", 0.5)),
]


def set_users(folder, roles=(), sections=(), **changes):
    """Write the users, whose secrets are their names backwards. `changes` updates a user's entry."""
    listed = {name: {"role": role, "secrets": [str(stored_secret(name[::-1]))]} for name, role in USERS.items()}
    listed |= {name: listed.get(name, {}) | entry for name, entry in changes.items()}
    write_users(folder / "users.yaml", json.dumps({"roles": ROLES | dict(roles), "users": listed, **dict(sections)}))


def truck(name, temp, **others):
    """Return a reading of a truck such as `acme-1`, whose name begins with its customer."""
    place = {"lat": 48 + int(name[-1]) / 100, "lon": 11 + ord(name[0]) / 100}
    return {"truck": name, "customer": name.split("-")[0], "temp": temp, **place, **others}


@dataclass
class Fleet:
    broker: object
    url: str
    boss: object
    stack: contextlib.AsyncExitStack

    async def visitor(self, user=None):
        """Return an HTTP session with a cookie jar, logged in as the user if there is one."""
        session = aiohttp.ClientSession(self.url, cookie_jar=aiohttp.CookieJar(unsafe=True))
        http = await self.stack.enter_async_context(session)
        if user is not None:
            answer = await http.post("/login", json={"user": user, "password": user[::-1]})
            assert answer.status == 200, await answer.text()
        return http


async def json_when(http, path, holds):
    """Request a document until it satisfies the predicate."""
    document = None
    with contextlib.suppress(TimeoutError):
        async with deadline():
            while not holds(document := await (await http.get(path)).json()):
                await asyncio.sleep(0.02)
    assert holds(document), document
    return document


@contextlib.asynccontextmanager
async def fleet_of(folder, sections=(), **web):
    folder.mkdir(exist_ok=True)
    set_users(folder)
    web = {"readings": {"station": "truck"}, "quantities": ["temp"], **web}
    with pytest.MonkeyPatch.context() as patch:
        for module, name, value in QUICK:
            patch.setattr(module, name, value)
        async with contextlib.AsyncExitStack() as stack:
            broker = await stack.enter_async_context(edge_broker(folder, web=web, **dict(sections)))

            def client(user="portal", password="latrop", **options):
                return connect(broker.url, user=user, password=password, **options)

            boss = await stack.enter_async_context(client("boss", "ssob"))
            url = await stack.enter_async_context(served(Site(broker.config, client, admin=broker.admin)))
            yield Fleet(broker, url, boss, stack)
