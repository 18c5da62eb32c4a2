"""The guide from a tracker and a zone file to a webhook works as typed, and its counts of false alarms are true."""

import asyncio
import json
import random
import time
from collections import Counter

import aiomqtt
import pytest
import yaml

from actors.broker.storage.users_file import write_users
from cluster.client import connect
from cluster.config import load_config
from cluster.users.secrets import stored_secret
from tests.live.manual_support import Reader, first_lines
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.gateway import gateway
from tests.support.conversation import conversation
from tests.support.manual import blocks, code, page, table
from tests.support.outside import needs_programs
from tests.support.sinks import Receiver
from tests.support.waiting import deadline, until

pytestmark = [pytest.mark.live, pytest.mark.slow]

METRES_PER_DEGREE = 111_195


@pytest.fixture
def reader(tmp_path):
    needs_programs("mosquitto_pub")
    reader = Reader(tmp_path, None)
    yield reader
    try:
        reader.stop_broker()
    finally:
        reader.close()


def parked_vans():
    """Yield an hour of (van, payload). The van `last` follows the others, so its alarm marks the end of theirs."""
    noise, start = random.Random(1), time.time() - 3600
    latitudes = {
        "jitter": [60.172 + noise.gauss(-5, 10) / METRES_PER_DEGREE for _ in range(360)],
        "jumps": [60.25 if step % 100 == 99 else 60.17 for step in range(360)],
        "last": [60.17] * 10,
    }
    for van, track in latitudes.items():
        for step, latitude in enumerate(track):
            position = "0,0" if step % 100 == 50 else f"{latitude:.6f},24.94"
            yield van, json.dumps({"latlng": position, "ts": int(start) + 10 * step})


async def count_results(port, conditions):
    """Publish the parked vans over MQTT, and count the results that an MQTT subscriber gets by condition and van."""
    counts = Counter()
    async with deadline(), aiomqtt.Client("127.0.0.1", port) as client:
        await client.subscribe(f"where/condition in {tuple(conditions)}/#", qos=1)
        for van, payload in parked_vans():
            await client.publish(f"vans/{van}", payload, qos=1)
        while not all(counts[name, "last"] for name in conditions):
            result = json.loads((await anext(client.messages)).payload)
            counts[result["condition"], result["van"]] += 1
    return [[counts[name, "jitter"], counts[name, "jumps"]] for name in conditions]


def test_a_van_is_reported_at_the_webhook_and_the_cures_stop_false_alarms(reader):
    text, folder = reader.read("how-to/watch-zones.md"), reader.folder
    (zones, alarm), (settings, chain, _) = blocks(text, "json"), blocks(text, "yaml")
    check, up, send, who_is_where, reload = blocks(text, "sh")
    rows = table(text, "`when`", "jitter", "jumps")
    cures = {f"row{n}": f"exists van then when {code(row[0])} per van at time" for n, row in enumerate(rows)}
    (folder / "depots.geojson").write_text(zones)

    tried = [json.loads(line) for line in reader.run(check) if line.startswith("{")]
    assert [(one["what"], one["time"][11:16]) for one in tried] == [("entered", "10:01"), ("left", "10:25")]

    # At 70 km/h, a van drives 2.3 km in two minutes. Only the first position has none before it.
    drive = "".join(f"V1,{1767261600 + 120 * step},{60.17 + 0.021 * step},24.94\n" for step in range(4))
    (folder / "drive.csv").write_text(f"van,time,lat,lon\n{drive}")
    kept = reader.run(f"kittiwake check '{yaml.safe_load(chain)['conditions']['steady']}' --against drive.csv")
    assert sum(line.startswith("{") for line in kept) == 3

    async def story():
        async with Receiver() as webhook:

            def received(van):
                return [one.attributes for one in webhook.accepted if one.attributes["van"] == van]

            (folder / "dispatch.url").write_text(webhook.url)
            await asyncio.to_thread(reader.start_broker, f"cat > broker.yaml <<'END'\n{settings}END\n{up}")
            await asyncio.to_thread(reader.run, send)
            await until(lambda: received("V1"))
            assert json.loads(alarm).items() <= received("V1")[0].items()
            (line,) = first_lines(reader.subscribe(who_is_where), 1)
            assert "V1" in line
            assert "North depot" in line

            reader.add_settings(chain)
            reader.add_settings(yaml.safe_dump({"conditions": cures}))
            await asyncio.to_thread(reader.run, reload)
            *counts, chained = await count_results(int(reader.ports["1883"]), [*cures, "arrivals"])
            assert counts == [[int(cell) for cell in row[1:]] for row in rows]
            assert chained[1] == 1

            (folder / "depots.geojson").write_text(zones.replace("North depot", "Main depot"))
            await asyncio.to_thread(reader.run, reload)
            await until(lambda: len(received("V1")) >= 2)
            changes = [(one["what"], one["zone"]) for one in received("V1")[:2]]
            assert changes == [("entered", "North depot"), ("left", "North depot")]

    asyncio.run(story())


@conversation
async def test_a_customer_gets_the_alarms_from_the_gateways_of_its_own_vans(tmp_path):
    text = page("how-to/watch-zones.md")
    settings, _, role = blocks(text, "yaml")
    (tmp_path / "depots.geojson").write_text(blocks(text, "json")[0])
    (tmp_path / "broker.yaml").write_text(settings.partition("sinks:")[0].replace("per van", "per customer, van"))
    (tmp_path / "secret").write_text("secret")
    config = load_config(tmp_path / "broker.yaml")
    roles = yaml.safe_load(role)["roles"] | {"customer": {"receive": 'customer == "{user.customer}"'}}
    users = {
        name: {"role": role, "attributes": {"customer": customer}, "secrets": [str(stored_secret("secret"))]}
        for name, role, customer in [
            ("house-7", "vehicle", "acme"),
            ("V2", "vehicle", "globex"),
            ("ana", "customer", "acme"),
        ]
    }
    write_users(tmp_path / "users.yaml", json.dumps({"roles": roles, "users": users}))
    payloads = yaml.safe_load(settings)["mqtt"]["payloads"]
    in_vehicle = {"payloads": [payloads[0] | {"topic": "gps"}]}
    times = [int(time.time()) - 120, int(time.time())]
    async with (
        edge_broker(
            tmp_path / "cluster",
            users=str(tmp_path / "users.yaml"),
            conditions=config.conditions,
            mqtt={"payloads": [payloads[0] | {"topic": "V2/gps"}]},
        ) as cluster,
        edge_broker(tmp_path / "van", mqtt=in_vehicle) as van,
        gateway(tmp_path, van, cluster.url, user="house-7", password_file=str(tmp_path / "secret")) as uplink,
        connect(cluster.url, user="ana", password="secret") as ana,
        aiomqtt.Client("127.0.0.1", cluster.mqtt_port, username="V2", password="secret") as other,
        aiomqtt.Client("127.0.0.1", van.mqtt_port) as tracker,
    ):
        alarms = await ana.subscribe("condition == 'depots'")
        await uplink.up.subscribed()
        for client, topic in (other, "V2/gps"), (tracker, "gps"):
            for one in times:
                await client.publish(topic, json.dumps({"latlng": "60.17,24.94", "ts": one}), qos=1)
        assert (await anext(alarms)).per == ("acme", "house-7", "North depot")
