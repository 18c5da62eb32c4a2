"""Sends commands to an IoT Agent's devices through `kittiwake ngsi`, which is killed and restarted halfway."""

import asyncio
import contextlib
import json
import os
import signal
from pathlib import Path

import aiohttp
import pytest

from tests.ngsi.support import processes
from tests.support.brokers.listeners import free_ports
from tests.support.outside import NODE, PREFIX

MODULES = PREFIX / "node_modules"
DEVICES = [f"lamp{number}" for number in range(24)]
LEVELS = list(range(10))
SCOPE = {"Fiware-Service": "city", "Fiware-ServicePath": "/lights"}


@contextlib.asynccontextmanager
async def running_agent(broker_url):
    """Provide the agent's process and URL."""
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    settings = {
        "NODE_PATH": str(MODULES),
        "IOTA_CMD_MODE": "notification",
        "IOTA_CB_URL": broker_url,
        "IOTA_CB_NGSI_VERSION": "v2",
        "IOTA_NORTH_PORT": str(port),
        "IOTA_PROVIDER_URL": url,
    }
    script = Path(__file__).parent / "clients" / "commanded_agent.js"
    agent = await asyncio.create_subprocess_exec(
        NODE, script, stdout=asyncio.subprocess.PIPE, env=os.environ | settings
    )
    try:
        while (line := await agent.stdout.readline()) != b"ready\n":
            assert line, "the agent has exited"
        yield agent, url
    finally:
        with contextlib.suppress(ProcessLookupError):
            agent.kill()
        await agent.communicate()


async def check(directory):
    async with (
        asyncio.timeout(180),
        processes(directory) as (_, server, api),
        running_agent(api.url) as (agent, agent_url),
        aiohttp.ClientSession(headers=SCOPE, connector=aiohttp.TCPConnector(force_close=True)) as http,
    ):

        async def call(method, url, body=None):
            async with http.request(method, url, json=body) as response:
                assert response.ok, await response.text()
                return await response.json(content_type=None)

        async def send(device, name, value, query=""):
            body = {name: {"type": "command", "value": value}}
            await call("PATCH", f"{api.url}/v2/entities/Lamp:{device}/attrs{query}", body)

        async def received(devices, last):
            """Return each device's values of `dim`, up to a `ping` with the value `last`."""
            levels, waiting = {device: [] for device in devices}, set(devices)
            for device in devices:
                await send(device, "ping", last)
            while waiting:
                device, name, value = json.loads(await agent.stdout.readline())
                if name == "dim":
                    levels[device].append(value)
                elif value == last:
                    waiting.discard(device)
            return levels

        commands = [{"name": name, "type": "command"} for name in ("dim", "ping")]
        for device in DEVICES:
            lamp = {"device_id": device, "entity_name": f"Lamp:{device}", "entity_type": "Lamp", "commands": commands}
            await call("POST", f"{agent_url}/iot/devices", {"devices": [lamp]})
        assert len(await call("GET", f"{api.url}/v2/subscriptions?limit=100")) == len(DEVICES)
        # The agent subscribes before it creates the entity, so it is notified of its own initial values.
        assert await received(DEVICES, "provisioned") == {device: [None] for device in DEVICES}

        for level in LEVELS:
            if level == 3:
                agent.send_signal(signal.SIGSTOP)  # so that commands are queued and in flight at the kill
            if level == 6:
                await server.kill()
                agent.send_signal(signal.SIGCONT)
                server.arguments += ("--port", api.url.rpartition(":")[2])
                await server.start()
            for device in DEVICES:
                await send(device, "dim", level)
        levels = await received(DEVICES, "sent")
        assert all(list(dict.fromkeys(one)) == LEVELS and one[-1] == LEVELS[-1] for one in levels.values()), levels

        await send("lamp0", "dim", LEVELS[-1])
        assert await received(["lamp0"], "unchanged") == {"lamp0": []}
        await send("lamp0", "dim", LEVELS[-1], "?options=forcedUpdate")
        assert await received(["lamp0"], "forced") == {"lamp0": LEVELS[-1:]}

        for device in DEVICES:
            await call("DELETE", f"{agent_url}/iot/devices/{device}")
        assert await call("GET", f"{api.url}/v2/subscriptions") == []


@pytest.mark.slow
@pytest.mark.skipif(not (MODULES / "iotagent-node-lib").exists(), reason="iotagent-node-lib: run .ci/node-clients")
def test_commands_reach_each_device_in_order(tmp_path):
    asyncio.run(check(tmp_path))
