"""An NGSI server on the test's event loop, a client for it, and an endpoint that records notifications."""

import asyncio
import contextlib
import io
import json
from typing import NamedTuple

import aiohttp
from aiohttp import web
from msgspec.structs import replace
from yarl import URL

from actors.services.ngsi.server import serving
from tests.support.brokers.edge import edge_broker
from tests.support.waiting import WAIT_LIMIT_S, deadline


class Reply(NamedTuple):
    status: int
    body: object
    headers: object


class Api:
    """Sends requests: `await api("POST /v2/entities", {...}, Fiware_Service="city")`."""

    def __init__(self, session, url, server=None):
        self.session, self.url, self.server = session, url, server
        self.maintenance = None

    async def __call__(self, line, body=None, **headers):
        method, path = line.split(" ", 1)
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        if body is not None:
            headers.setdefault("Content-Type", "application/json")
            body = io.BytesIO(body if isinstance(body, bytes) else json.dumps(body).encode())
        async with self.session.request(method, URL(self.url + path), data=body, headers=headers) as response:
            text = await response.text()
            return Reply(response.status, json.loads(text) if text else None, response.headers)

    async def ok(self, line, body=None, **headers):
        reply = await self(line, body, **headers)
        assert reply.status < 300, reply
        return reply.body

    async def upsert(self, id, type="Room", headers=(), **values):
        await self.ok("POST /v2/entities?options=upsert,keyValues", {"id": id, "type": type, **values}, **dict(headers))

    async def subscribe(self, url, condition=None, headers=(), notification=(), **fields):
        """Subscribe to all entities in the keyValues format, and return the subscription's path."""
        subject = {"entities": [{"idPattern": ".*"}], **({"condition": condition} if condition else {})}
        notification = {**({"http": {"url": url}} if url else {}), "attrsFormat": "keyValues", **dict(notification)}
        body = {"subject": subject, "notification": notification, **fields}
        reply = await self("POST /v2/subscriptions", body, **dict(headers))
        assert reply.status == 201, reply
        return reply.headers["Location"]


@contextlib.asynccontextmanager
async def ngsi_api(config, discard_unreadable=False, **settings):
    """Serve NGSI on a free port, for the running broker with this configuration."""
    config = replace(config, ngsi=replace(config.ngsi, **{"port": 0, "endpoints": ["http://127.0.0.1:*"], **settings}))
    async with serving(config, discard_unreadable=discard_unreadable) as server, aiohttp.ClientSession() as session:
        api = Api(session, server.url, server)
        api.maintenance = asyncio.create_task(server.maintain())
        try:
            yield api
        finally:
            api.maintenance.cancel()
            await asyncio.gather(api.maintenance, return_exceptions=True)


class Received(NamedTuple):
    method: str
    url: URL
    headers: object
    body: bytes

    @property
    def entity(self):
        return json.loads(self.body)["data"][0]


class Endpoint:
    """Responds with `status`, or not at all if that is None. Requests that get status 200 are queued in `received`."""

    def __init__(self):
        self.status, self.port, self.url = 200, 0, ""
        self.received = asyncio.Queue()
        self.attempted = asyncio.Event()

    async def handle(self, request):
        body, status = await request.read(), self.status
        self.attempted.set()
        if status is None:
            await asyncio.Future()
        if status == 200:
            self.received.put_nowait(Received(request.method, request.rel_url, request.headers, body))
        return web.Response(status=status)

    async def next(self):
        return await asyncio.wait_for(self.received.get(), WAIT_LIMIT_S)

    async def values(self, name, count):
        """Return an attribute of the entities in the next `count` notifications."""
        return [(await self.next()).entity[name] for _ in range(count)]


@contextlib.asynccontextmanager
async def endpoint():
    receiver = Endpoint()
    runner = web.ServerRunner(
        web.Server(receiver.handle, handler_cancellation=True, access_log=None), shutdown_timeout=0.01
    )
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        receiver.port = runner.addresses[0][1]
        receiver.url = f"http://127.0.0.1:{receiver.port}/notify"
        yield receiver
    finally:
        await runner.cleanup()


def scenario(test):
    """Turn `async def test(api, hook, broker)` into a test with a broker, an NGSI server and an endpoint."""

    async def run(directory):
        async with edge_broker(directory) as broker, endpoint() as hook, ngsi_api(broker.config) as api:
            await asyncio.wait_for(test(api, hook, broker), 2 * WAIT_LIMIT_S)

    def wrapper(tmp_path):
        asyncio.run(run(tmp_path))

    wrapper.__name__ = test.__name__
    return wrapper


async def eventually(condition):
    """Wait until an asynchronous function returns a true value, and return that value."""
    async with deadline():
        while not (value := await condition()):
            await asyncio.sleep(0.01)
    return value
