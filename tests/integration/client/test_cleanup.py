"""Timeouts during the cleanup of a cancelled task."""

import asyncio
import contextlib
import socket

import pytest

from cluster.client import connect
from cluster.errors import ConnectionLostError
from tests.support.brokers.edge import edge_broker


async def be_cancelled():
    asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.Future()


def test_close_returns_at_its_timeout_in_a_cancelled_task(tmp_path):
    async def main():
        async with edge_broker(tmp_path) as broker:
            client = await connect(broker.url)
        publishing = asyncio.create_task(client.publish({"n": 1}))
        await asyncio.sleep(0)
        await be_cancelled()
        await client.close(timeout_s=0.01)
        with pytest.raises(ConnectionLostError):
            await publishing

    asyncio.run(main())


def test_connect_reports_its_timeout_in_a_cancelled_task():
    async def main(port):
        await be_cancelled()
        with pytest.raises(ConnectionLostError, match="no connection"):
            await connect(f"127.0.0.1:{port}", connect_timeout_s=0.01)

    with socket.create_server(("127.0.0.1", 0)) as silent:
        asyncio.run(main(silent.getsockname()[1]))
