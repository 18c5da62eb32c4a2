"""Serves the HTTP API in front of a real broker on the test's event loop."""

import asyncio
import base64
import contextlib
import io
import json
from dataclasses import dataclass

import aiohttp
import pytest
import yaml

from actors.broker.storage.users_file import write_users
from actors.services.web import users
from actors.services.web.api import logins
from actors.services.web.site import Site
from cluster import connect
from cluster.users.secrets import stored_secret
from tests.support.brokers.edge import edge_broker
from tests.support.web.browser import served

OTHER_SECRET = {"secrets": [str(stored_secret("another"))]}


def set_users(folder, roles, **changes):
    """Write one user for each role. A user has the name of its role, and the secret `NAME-secret`."""
    people = {name: {"role": name, "secrets": [str(stored_secret(f"{name}-secret"))]} for name in roles}
    for name, change in changes.items():
        people[name] |= change
    write_users(folder / "users.yaml", yaml.safe_dump({"roles": roles, "users": people}))


def login(user, secret=None):
    if user is None:
        return {}
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:{secret or user + '-secret'}".encode()).decode()}


@dataclass
class ServedApi:
    broker: object
    url: str
    http: aiohttp.ClientSession

    def connect(self, user=None, **options):
        return connect(self.broker.url, user=user, password=user and f"{user}-secret", **options)

    async def request(self, method, path, status=200, user=None, headers=None, **options):
        async with self.http.request(method, f"/v1/{path}", headers=login(user) | (headers or {}), **options) as got:
            assert got.status == status, await got.text()
            return await got.json() if got.status != 204 else None

    async def post(self, path, body, status=200, **options):
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        return await self.request("POST", path, status, data=io.BytesIO(data), **options)

    async def get(self, path, status=200, user=None, **parameters):
        return await self.request("GET", path, status, user, params=parameters)

    @contextlib.asynccontextmanager
    async def events(self, user=None, last_id=None, **parameters):
        headers = login(user) | ({} if last_id is None else {"Last-Event-ID": last_id})
        async with self.http.get("/v1/events", params=parameters, headers=headers) as response:
            assert response.status == 200, await response.text()
            yield EventReader(response)


class EventReader:
    """Reads server-sent events as (name, data), and tracks the last id."""

    def __init__(self, response):
        self.response = response
        self.last_id = None

    async def next(self):
        while True:
            block = (await self.response.content.readuntil(b"\n\n")).decode()
            assert block, "the stream has ended"
            fields = dict(line.split(": ", 1) for line in block.splitlines() if ": " in line)
            self.last_id = fields.get("id", self.last_id)
            if "data" in fields:
                return fields.get("event", "message"), json.loads(fields["data"])

    async def values(self, name, count):
        return [(await self.next())[1]["attributes"][name] for _ in range(count)]


@contextlib.asynccontextmanager
async def api_of(folder, web=None, **sections):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(users, "REFUSAL_S", 0)
        patch.setattr(logins, "USERS_AGE_S", 0)
        async with edge_broker(folder, web={"api": True, **(web or {})}, **sections) as broker:
            site = Site(broker.config, lambda **options: connect(broker.url, **options), admin=broker.admin)
            async with served(site) as url, aiohttp.ClientSession(url) as http:
                yield ServedApi(broker, url, http)
            await asyncio.sleep(0)
