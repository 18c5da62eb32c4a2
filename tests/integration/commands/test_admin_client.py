"""The admin client: abandoned requests, and a coordinator that has moved."""

import asyncio
import gc
import os
import socket
from typing import Any

import pytest

from actors.broker.clients.admin_client import admin_of
from actors.broker.runtime.transport import LaneProtocol
from actors.broker.startup.run_files import RunFile
from actors.broker.storage.lease import CoordinatorAddress, run_id, write_alive_file
from bench.common.servers import unused_port
from cluster.config import ClientPort, Config, MqttSettings, RaySettings
from cluster.errors import KittiwakeError
from tests.support.brokers.shells import LOOPBACK, PATIENT, SECRET, Sockets
from tests.support.conversation import conversation


@conversation
async def test_a_request_cancelled_while_connecting_causes_no_warning() -> None:
    warned: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: warned.append(context))
    tasks: list[asyncio.Task[Any]] = []
    lost = asyncio.Event()
    made, gone = LaneProtocol.connection_made, LaneProtocol.connection_lost

    def connection_made(self: LaneProtocol, transport: Any) -> None:
        made(self, transport)
        tasks[0].cancel()

    def connection_lost(self: LaneProtocol, exc: Exception | None) -> None:
        gone(self, exc)
        lost.set()

    server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
    run = RunFile("lab", 1, "127.0.0.1", server.sockets[0].getsockname()[1], "00" * 32, [])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LaneProtocol, "connection_made", connection_made)
        patch.setattr(LaneProtocol, "connection_lost", connection_lost)
        async with server:
            tasks.append(asyncio.create_task(admin_of(run).status()))
            with pytest.raises(asyncio.CancelledError):
                await tasks[0]
            await lost.wait()
    tasks.clear()
    gc.collect()
    await asyncio.sleep(0)
    assert warned == []


@conversation
async def test_a_killed_cluster_is_distinguished_from_a_slow_one() -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed:
        port = closed.getsockname()[1]
    with pytest.raises(KittiwakeError, match=r"the coordinator of 'lab' does not answer"):
        await admin_of(RunFile("lab", os.getpid(), "127.0.0.1", port, "00" * 32, [])).status()
    with pytest.raises(KittiwakeError, match=r"cluster 'lab' does not run: process \d+, which ran it, has exited"):
        await admin_of(RunFile("lab", os.getpid(), "127.0.0.1", port, "00" * 32, [], started=1)).status()


@conversation
async def test_without_a_store_a_coordinator_that_has_moved_is_found_in_the_shared_directory(tmp_path):
    config = Config(
        data_directory=str(tmp_path), client_port=ClientPort(port=0), mqtt=MqttSettings(False), timing=PATIENT
    )
    cluster = Sockets(config, tmp_path)
    await cluster.start()
    try:
        run = RunFile("lab", os.getpid(), LOOPBACK, unused_port(), SECRET.hex(), [])
        admin = admin_of(run, config=Config(data_directory=str(tmp_path), ray=RaySettings(address="auto")))
        with pytest.raises(KittiwakeError, match="does not answer"):
            await admin.status()
        write_alive_file(tmp_path, run_id(SECRET), "node", CoordinatorAddress(2, *cluster._address))
        assert (await admin.status())["state"] == "serving"
    finally:
        await cluster.close()
