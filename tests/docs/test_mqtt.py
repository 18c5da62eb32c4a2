"""The tables and examples of the manual hold."""

import ast
import asyncio
import json
import re

import pytest
import yaml

from actors.broker.listener.web_socket import WebSocket
from cluster.config import config_from
from cluster.connection_point.mqtt.payload_rules import payload_reader
from cluster.mqtt.packets import PublishPacket
from cluster.mqtt.payloads import PayloadReader
from cluster.readings.devices import with_devices
from cluster.testing import LocalCluster
from tests.support import manual
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device


def test_payloads_have_these_attributes() -> None:
    table = manual.marked("reference/payloads.md", "formats").replace("\\|", "|")
    rows = re.findall(r"^\| .+? \| `(.+?)` \| `(.+?)` \|$", table, re.MULTILINE)
    assert len(rows) == 9
    for payload, attributes in rows:
        assert PayloadReader().attributes("t", payload.encode()) == json.loads(attributes) | {"topic": "t"}


def test_the_example_rules_and_devices_place_a_reading(tmp_path) -> None:
    document = yaml.safe_load(manual.marked("reference/payloads.md", "rules").strip().strip("`").removeprefix("yaml"))
    devices = tmp_path / "sensors.csv"
    table = manual.marked("reference/payloads.md", "devices").strip().strip("`").removeprefix("csv\n")
    devices.write_text(table, encoding="utf-8")
    reader = payload_reader(with_devices(config_from({"mqtt": document["mqtt"] | {"devices": str(devices)}})))
    assert reader.attributes("tele/shed/SENSOR", b'{"t":1}').items() >= {"lat": 40.4238, "district": "Centro"}.items()
    feature = b'{"id":"n1","geometry":{"coordinates":[-3.7,40.4]},"properties":{"no2":3}}'
    assert reader.attributes("geo", feature) == {"station": "n1", "lat": 40.4, "lon": -3.7, "no2": 3, "topic": "geo"}


def test_the_examples_of_positions_give_one() -> None:
    rows = re.findall(r"\| `(.+?)` \| `(.+?)` \|$", manual.marked("reference/payloads.md", "positions"), re.MULTILINE)
    assert len(rows) == 5
    for payload, keys in rows:
        reader = payload_reader(config_from(yaml.safe_load(f"mqtt: {{payloads: [{{topic: t, {keys}}}]}}")))
        assert reader.attributes("t", payload.encode()).items() >= {"lat": 60.17, "lon": 24.94}.items()


@pytest.mark.parametrize(
    ("origin", "is_local", "status"),
    [
        ("https://app.example", False, 101),
        ("https://app.example", True, 101),
        ("https://app.example:8443", False, 403),
        ("https://broker.example", False, 101),
        ("https://broker.example", True, 403),  # through a proxy on the broker's machine
    ],
)
def test_the_websocket_example_admits_these_pages(origin: str, is_local: bool, status: int) -> None:
    settings = config_from(yaml.safe_load(manual.blocks(manual.page("reference/mqtt.md"), "yaml")[0])).mqtt
    (listener,) = settings.listeners
    assert not listener.needs_tls
    socket = WebSocket(settings.origins, 1 << 20, is_local=is_local)
    socket.received(
        f"GET /mqtt HTTP/1.1\r\nHost: broker.example:{listener.port}\r\nOrigin: {origin}\r\n"
        "Upgrade: websocket\r\nConnection: Upgrade\r\n"
        "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n".encode()
    )
    assert socket.to_send().startswith(b"HTTP/1.1 %d " % status)


@conversation
async def test_the_decoder_republishes_a_binary_payload_and_survives_a_bad_one() -> None:
    (code,) = manual.blocks(manual.page("reference/limits.md"), "python")
    async with LocalCluster() as cluster:
        async with cluster.connect("decoder", durable=True) as earlier:
            await earlier.subscribe('topic matches "raw/+"')
        device = await Device().connect(await cluster.listen_mqtt())
        await device.subscribe("air/#")
        device.send(PublishPacket("raw/d7", b"\xff"), PublishPacket("raw/d7", b"\xff\xc9\x28"))
        names = {"connect": lambda _, **options: cluster.connect(**options), "url": ""}
        running = asyncio.create_task(eval(compile(code, "example", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names))
        topic, payload = await device.message()
        assert topic == "air/d7"
        assert json.loads(payload).items() >= {"temp": -5.5, "humidity": 40}.items()
        running.cancel()
        await asyncio.wait([running])
        await Device.close_all()
