"""An outage of PostgreSQL raises no false `silent` alarm, and does not hide a device that has stopped."""

import asyncio
import contextlib
import time

import pytest

from bench.common.servers import PostgresServer
from cluster.client import connect
from tests.support.outside import needs_programs
from tests.support.processes import Up
from tests.support.waiting import WAIT_LIMIT_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

SILENT_S, INTERVAL_S, OUTAGE_S = 10, 4, 25
"""The outage also outlasts a notice of the coordinator, and the interval the time for readings in flight."""


@contextlib.contextmanager
def crashed(server):
    server.crash()
    yield
    server.start()


@pytest.mark.parametrize("outage", [crashed, PostgresServer.suspended])
def test_only_the_device_that_has_stopped_is_silent(outage, tmp_path):
    async def report(device, name):
        while True:
            await device.publish({"k": name})
            await asyncio.sleep(INTERVAL_S)

    def interrupt(server):
        with outage(server):
            time.sleep(OUTAGE_S)

    async def scenario(server, urls):
        async with contextlib.AsyncExitStack() as stack:
            archive = await stack.enter_async_context(connect(urls[0], client_id="archive", durable=True))
            await archive.subscribe("exists k")  # each acknowledgement now needs a commit
            clients = [await stack.enter_async_context(connect(url)) for url in urls]
            rules = [await one.subscribe(f"exists k then silent {SILENT_S}s per k") for one in clients]
            for n, one in enumerate(clients):
                stack.callback(asyncio.create_task(report(one, f"alive {n}")).cancel)
            await clients[0].publish({"k": "dead"})
            await asyncio.to_thread(interrupt, server)
            ended_s = time.monotonic()
            await clients[0].publish({"k": "last"})
            for results in rules:
                found = [await anext(results)]
                print(f"the first alarm came {time.monotonic() - ended_s:.1f} s after the outage")
                found.append(await anext(results))
                assert [(one.what, one.attributes["k"]) for one in found] == [("silent", "dead"), ("silent", "last")]

    needs_programs("initdb")
    with PostgresServer() as server:
        settings = {"layers": {"connection_points": 2}, "client_port": {"port": 0, "shared": False}}
        up = Up(tmp_path, store={"url": server.new_database()}, folding={"grace_ms": 3000}, **settings)
        try:
            urls = up.start().endpoints
            assert len(urls) == 2
            asyncio.run(asyncio.wait_for(scenario(server, urls), OUTAGE_S + 2 * SILENT_S + WAIT_LIMIT_S))
        finally:
            up.kill_everything()
