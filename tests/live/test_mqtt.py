"""Tests unmodified MQTT clients against `kittiwake up` with the default MQTT configuration."""

import asyncio
import json
import shutil
import subprocess
import sys
import threading
import time
from typing import Any

import aiomqtt
import paho.mqtt.client as paho
import pytest

from tests.live.mqtt_support import ports
from tests.support.processes import printed
from tests.support.waiting import WAIT_LIMIT_S

__all__ = ["ports"]

pytestmark = pytest.mark.live


@pytest.mark.skipif(shutil.which("mosquitto_sub") is None, reason="mosquitto-clients (Debian) is not installed")
def test_mosquittos_programs_over_two_connection_points(ports: list[int]) -> None:
    where = ["-h", "127.0.0.1", "-q", "1", "-V", "mqttv5"]
    command = ["mosquitto_sub", *where, "-p", str(ports[1]), "-t", "where/no2 > 40/live/#", "-v", "-C", "1"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as listening:
        deadline = time.monotonic() + WAIT_LIMIT_S
        # The client does not report when it has subscribed, so keep publishing.
        while listening.poll() is None and time.monotonic() < deadline:
            for value in (39, 41):
                sent = [*where, "-p", str(ports[0]), "-t", "live/28", "-m", json.dumps({"no2": value})]
                subprocess.run(["mosquitto_pub", *sent], check=True, timeout=WAIT_LIMIT_S)
        listening.kill()
        assert listening.stdout is not None
        assert listening.stdout.read() == 'where/no2 > 40/live/28 {"no2": 41}\n'


@pytest.mark.parametrize("version", [paho.MQTTv311, paho.MQTTv5])
def test_paho(ports: list[int], version: Any) -> None:
    came: list[tuple[str, bytes]] = []
    is_done = threading.Event()

    def subscribed(client: paho.Client, *_: Any) -> None:
        client.publish("paho/1", b"\xff\0", qos=2)

    def received(client: paho.Client, _: Any, message: paho.MQTTMessage) -> None:
        came.append((message.topic, message.payload))
        is_done.set()

    client = paho.Client(paho.CallbackAPIVersion.VERSION2, protocol=version)
    client.on_connect = lambda *_: client.subscribe("paho/+", 2)
    client.on_subscribe = subscribed
    client.on_message = received
    client.connect("127.0.0.1", ports[0])
    client.loop_start()
    assert is_done.wait(WAIT_LIMIT_S)
    client.disconnect()
    client.loop_stop()
    assert came == [("paho/1", b"\xff\0")]


def test_aiomqtt(ports: list[int]) -> None:
    async def talk() -> None:
        async with (
            asyncio.timeout(WAIT_LIMIT_S),
            aiomqtt.Client("127.0.0.1", ports[0]) as publisher,
            aiomqtt.Client("127.0.0.1", ports[1]) as subscriber,
        ):
            await subscriber.subscribe("aiomqtt/#", qos=1)
            await publisher.publish("aiomqtt/a/b", "21.5", qos=1)
            message = await anext(subscriber.messages)
            assert (message.topic.value, message.payload) == ("aiomqtt/a/b", b"21.5")

    asyncio.run(talk())


@pytest.mark.slow
def test_the_benchmark_of_split_messages() -> None:
    small = ["--edge", "--split", "10", "--clients", "5", "--rates", "205", "--seconds", "1", "--json", "--beside"]
    split = json.loads(printed([sys.executable, "-m", "bench.devices", *small]))["split"]
    assert (split["publications"], split["missing"], split["wrong"]) == (205, 0, 0)


@pytest.mark.slow
def test_the_benchmark_of_devices() -> None:
    small = ["--clients", "20", "--filters", "3", "--seconds", "1", "--json"]
    figures = json.loads(printed([sys.executable, "-m", "bench.devices", *small]))
    assert figures["kittiwake"]["publications"] >= 20
    assert figures["kittiwake"]["delay_ms"]["p50"] > 0
