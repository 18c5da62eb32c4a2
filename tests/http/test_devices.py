"""Each way to start the web server gives the HTTP API the table of `mqtt.devices`."""

import asyncio
import contextlib
import sys

import aiohttp
import pytest

from actors.broker.edge.broker import single_process_broker
from actors.services.web.child import web_child
from actors.services.web.listening import with_api_devices
from cluster import connect
from cluster.config import config_from, load_config
from tests.support.conversation import conversation

CONFIG = """
data_directory: data
client_port: {port: 0}
metrics: {enabled: false}
mqtt: {devices: sensors.csv}
web: {api: true, port: 0}
"""


@contextlib.asynccontextmanager
async def web_command(path):
    command = (sys.executable, "-m", "actors.cli", "web", "--config", path)
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        yield (await process.stdout.readline()).decode().strip()
    finally:
        process.kill()
        await process.communicate()


@contextlib.asynccontextmanager
async def child_of_up(path):
    async with web_child(load_config(path), print) as page:
        yield page.url


@pytest.mark.full
@pytest.mark.parametrize("server", [web_command, child_of_up])
@conversation
async def test_a_posted_message_gets_the_attributes_of_its_device(tmp_path, monkeypatch, server):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "sensors.csv").write_text("station,district\nroof,Centro\n")
    path = tmp_path / "c.yaml"
    path.write_text(CONFIG)
    async with (
        single_process_broker(load_config(path)) as broker,
        connect(broker.url) as client,
        server(path) as url,
        aiohttp.ClientSession(url) as http,
    ):
        stream = await client.subscribe()
        async with http.post("/v1/topics/air", json={"station": "roof"}) as response:
            assert response.status == 200, await response.text()
        assert (await anext(stream)).attributes["district"] == "Centro"


@pytest.mark.parametrize(("loaded", "warns"), [({}, True), ({"key": "station", "rows": {"roof": {"n": 1}}}, False)])
def test_a_missing_file_is_only_reported_and_only_if_its_rows_are_unknown(tmp_path, loaded, warns):
    config = config_from({"web": {"api": True}, "mqtt": {"devices": {"file": str(tmp_path / "gone.csv"), **loaded}}})
    warnings = []
    assert with_api_devices(config, warnings.append) == config
    assert ["gone.csv" in line for line in warnings] == [True] * warns
