"""The walk-through from a list of trucks to each customer's alarms."""

import asyncio
import csv
import json
import os
import subprocess
import sys

import aiomqtt
import pytest

from cluster.client import connect
from cluster.config import load_config
from tests.support import manual
from tests.support.brokers.edge import edge_broker


@pytest.mark.full
def test_each_customer_gets_the_readings_and_alarms_of_its_own_trucks(tmp_path):
    (steps,) = manual.blocks(manual.marked("how-to/set-up-a-fleet.md", "steps"), "sh")
    command = f'kittiwake() {{ "{sys.executable}" -m actors.cli "$@"; }}'
    script = "\n".join(["set -e", command, steps.rstrip().removesuffix("kittiwake up")])
    environment = os.environ | {"PYTHONPATH": str(manual.ROOT)}
    subprocess.run(["bash", "-c", script], cwd=tmp_path, env=environment, check=True, capture_output=True)
    config = load_config(tmp_path / "broker.yaml")
    secrets = dict(csv.reader((tmp_path / "secrets.csv").read_text().splitlines()))

    async def story():
        async with (
            asyncio.timeout(60),
            edge_broker(config.directory, users=config.users, conditions=config.conditions) as broker,
            connect(broker.url, user="ana", password=secrets["ana"]) as ana,
            connect(broker.url, user="gus", password=secrets["gus"]) as gus,
            connect(broker.url, user="truck-2", password=secrets["truck-2"]) as second,
            aiomqtt.Client("127.0.0.1", broker.mqtt_port, username="truck-1", password=secrets["truck-1"]) as first,
            aiomqtt.Client("127.0.0.1", broker.mqtt_port, username="boss", password=secrets["boss"]) as boss,
        ):
            alarms = [await one.subscribe('condition == "out_of_range"') for one in (ana, gus)]
            await boss.subscribe("trucks/#")
            await second.publish({"temp": 9.5, "topic": "trucks/truck-2"})
            assert (await anext(alarms[1])).attributes["truck"] == "truck-2"
            await first.publish("trucks/truck-1", '{"temp": 9.5, "customer": "globex"}', qos=1)
            assert (await anext(alarms[0])).attributes["truck"] == "truck-1"
            shapes = {}
            while len(shapes) < 2:
                payload = json.loads((await anext(boss.messages)).payload)
                if "condition" not in payload:
                    shapes[payload["truck"]] = payload["customer"], payload["temp"]
            assert shapes == {"truck-1": ("acme", 9.5), "truck-2": ("globex", 9.5)}
            for kind, temp in (("freezer", -20), ("freezer", -12.4), ("chiller", 5), ("chiller", 1)):
                await second.publish({"kind": kind, "temp": temp})
            changes = [((one := await anext(alarms[1])).what, one.attributes["temp"]) for _ in range(4)]
            assert changes == [("left", -20), ("entered", -12.4), ("left", 5), ("entered", 1)]

    asyncio.run(story())
