"""A local receiver for webhooks."""

import contextlib
import json
from collections.abc import AsyncIterator, Callable
from typing import Any

from aiohttp import web

from bench.common.servers import LOOPBACK


@contextlib.asynccontextmanager
async def webhook_receiver(record: Callable[[dict[str, Any]], None], host: str = LOOPBACK) -> AsyncIterator[str]:
    """Pass the JSON body of each request to `record`, and yield the receiver's URL."""

    async def handle(request: web.BaseRequest) -> web.Response:
        record(json.loads(await request.read()))
        return web.Response(status=204)

    runner = web.ServerRunner(web.Server(handle, access_log=None))
    await runner.setup()
    try:
        await web.TCPSite(runner, host, 0, backlog=1024).start()
        yield f"http://{host}:{runner.addresses[0][1]}/"
    finally:
        await runner.cleanup()
