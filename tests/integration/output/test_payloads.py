"""`output.payloads`: the original payloads through sealing, compaction, Spark's source, replay and sinks."""

import json
import random

import aiomqtt
import msgspec
import pytest
from click.testing import CliRunner

from actors.cli import main
from actors.services.web.console.devices import scanning
from actors.services.web.console.devices.directory import Directory
from cluster import connect
from cluster.config import config_from
from cluster.exit_point.matched import stored_attributes
from cluster.output import adopting
from cluster.output.disk import LocalDisk
from cluster.output.reader import open_log
from cluster.output.tidying import TidySettings
from cluster.users.document import Role
from cluster.users.permission import Permission
from cluster.wire.content import CONTENT, Content, take_content
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.conversation import conversation
from tests.support.output.commands import write
from tests.support.output.source import read
from tests.support.sinks import Receiver, running
from tests.support.waiting import until

PAYLOADS = [b"21.70", b'{"ENERGY": {"Power": 4}}', b"\xff\x00\x01\x02", b"\nline", "é".encode() * 50_000]
OUTPUT = {"path": "output", "all": True, "segment_age_s": 0.05}


def test_segments_with_and_without_payloads_mix_and_merge(tmp_path):
    messages = [(Content(payload=one, expires_s=1), {"topic": "t", "n": 1}) for one in PAYLOADS]
    write(tmp_path, messages[:2], keeps=False)
    write(tmp_path, messages, keeps=True, seals=False)
    disk = LocalDisk(tmp_path)
    adopting.seal_ended(disk, disk, 0.0)  # knows no configuration
    write(tmp_path, messages[:1], keeps=False)
    for segments in (3, 1):
        assert len(open_log(str(tmp_path)).segments()) == segments
        assert [row["payload"] for row in read(tmp_path, columns="payload")] == [None, None, *PAYLOADS, None]
        assert [row["strings"] for row in read(tmp_path, filter="topic matches '+'")] == [[("topic", "t")]] * 8
        assert "payload" not in read(tmp_path)[0]
        adopting.compact(disk, disk, TidySettings().below_bytes, TidySettings().to_bytes, 0.0)
    rows = [
        json.loads(line) for line in CliRunner().invoke(main, ["output", "tail", str(tmp_path)]).stdout.splitlines()
    ]
    assert all(row["attributes"] == {"topic": "t", "n": 1} for row in rows)
    assert ("payload" in rows[0], rows[2]["payload"], rows[4]["payload_base64"]) == (False, "21.70", "/wABAg==")


@pytest.mark.full
def test_cost_in_bytes_per_reading(tmp_path):
    """Prints the sizes for docs/reference/matched-output.md with `pytest -s`."""
    rng, count = random.Random(1), 10_000

    def number():
        value = round(rng.gauss(20, 5), 2)
        return f"{value:.2f}".encode(), {"value": value}

    def document():
        values = {name: round(rng.gauss(50, 20), 1) for name in ("temperature", "humidity", "pressure", "battery")}
        values["linkquality"] = rng.randrange(256)
        return json.dumps(values).encode(), values

    for name, make in {"number": number, "JSON": document, "binary": lambda: (rng.randbytes(32), {})}.items():
        made = [make() for _ in range(count)]
        messages = [(Content(payload=one), rest | {"topic": f"sensors/{rng.randrange(100)}"}) for one, rest in made]
        sizes = []
        for keeps in (False, True):
            write(folder := tmp_path / f"{name}{keeps}", messages, keeps=keeps)
            sizes.append(sum(one.bytes for one in open_log(str(folder)).segments()) / count)
        payload = sum(len(one) for one, _ in made) / count
        print(f"{name}: payload {payload:.0f} bytes, row {sizes[0]:.0f} without and {sizes[1]:.0f} with it")
        assert sizes[0] < sizes[1] < sizes[0] + 1.5 * payload


@pytest.mark.full
@conversation
async def test_a_replay_and_a_sink_that_reads_it_get_the_original_bytes(tmp_path):
    write_users(tmp_path, ana={"publish": "all", "receive": "topic matches '+/t/#'", "past": "all"})
    async with Receiver() as receiver:
        sinks = {"a": {"filter": "topic matches '+/t/#' since 1h", "webhook": {"url": receiver.url, "payload": True}}}
        async with edge_broker(tmp_path, output=OUTPUT, sinks=sinks) as broker:
            port = int(broker.mqtt_addresses[0].rpartition(":")[2])
            async with aiomqtt.Client("127.0.0.1", port, username="ana", password="ana") as device:
                await device.publish("a/b/t/refused", b"1", qos=1)
                for payload in PAYLOADS:
                    await device.publish("a/t/1", payload, qos=1)
                await device.subscribe("where/true since 1h/#", qos=1)
                assert [(await anext(device.messages)).payload for _ in PAYLOADS] == PAYLOADS
            async with connect(broker.url, user="ana", password="ana") as client:
                past = [one async for one in await client.subscribe("true", since="1h", before="now")]
                assert [one.content for one in past] == PAYLOADS
                assert past[0].attributes == {"topic": "a/t/1", "value": 21.7}
            async with running(broker, "a"):
                await until(lambda: len(receiver.accepted) == len(PAYLOADS))
    bodies = [json.loads(one.body) for one in receiver.accepted]
    assert (bodies[0]["payload"], bodies[2]["payload_base64"]) == ("21.70", "/wABAg==")


@pytest.mark.full
@conversation
async def test_an_mqtt_subscriber_with_since_gets_the_original_of_a_split_message(tmp_path):
    stored, live = b"m n=1\nm n=2", b"m n=3\nm n=4"
    async with edge_broker(tmp_path, output=OUTPUT) as broker, aiomqtt.Client("127.0.0.1", broker.mqtt_port) as device:

        async def received(count):
            return [(await anext(device.messages)).payload for _ in range(count)]

        await device.publish("t", stored, qos=1)
        await device.subscribe("where/true since 1h/t", qos=1)
        assert await received(1) == [stored]
        for payload in (live, b"end"):
            await device.publish("t", payload, qos=1)
        assert await received(2) == [live, b"end"]
        many = b"\n".join(b"m n=%d" % n for n in range(1000))  # its rows are read in several batches
        for payload in (many, b"end"):
            await device.publish("u", payload, qos=1)
        await device.subscribe("where/true since 1h/u", qos=1)
        assert await received(2) == [many, b"end"]


@pytest.mark.full
@conversation
async def test_a_replay_of_a_whole_message_reaches_only_a_role_that_permits_all_of_it(tmp_path):
    write_users(tmp_path, ana={"publish": "all", "receive": "id == 'a'", "past": "all"})
    mixed, own = (json.dumps([{"id": first, "n": 1}, {"id": "a", "n": 2}]).encode() for first in "ba")
    async with edge_broker(tmp_path, output=OUTPUT, mqtt={"payloads": [{"topic": "t", "split": False}]}) as broker:
        async with aiomqtt.Client("127.0.0.1", broker.mqtt_port, username="ana", password="ana") as device:
            for payload in (mixed, own):
                await device.publish("t", payload, qos=1)
        async with connect(broker.url, user="ana", password="ana") as client:
            assert [one.content async for one in await client.subscribe("true", since="1h", before="now")] == [own]
    log = open_log(tmp_path / "output")
    [slot] = log.slots()
    permitted = Directory(
        config_from({}), Permission("ana", "ana", Role(receive="id == 'a'")), (), None, None
    ).permitted
    assert sum(map(len, scanning.readings_in(log, slot, range(2), permitted, ["id"]))) == 1, "the console's rows"


@pytest.mark.full
@conversation
async def test_a_replay_of_a_split_message_gives_a_role_only_its_readings(tmp_path):
    write_users(tmp_path, ana={"publish": "all", "receive": "id == 'a'", "past": "all"})
    async with edge_broker(tmp_path, output=OUTPUT) as broker:
        port = int(broker.mqtt_addresses[0].rpartition(":")[2])
        async with aiomqtt.Client("127.0.0.1", port, username="ana", password="ana") as device:
            await device.publish("t", b'[{"id": "a", "n": 2}, {"id": "b", "hidden": 1}]', qos=1)
            await device.subscribe("where/true since 1h/#", qos=1)
            assert json.loads((await anext(device.messages)).payload) == {"id": "a", "n": 2}
        async with connect(broker.url, user="ana", password="ana") as client:
            past = await client.subscribe("true", since="1h", before="now")
            got = [one async for one in past]
            assert [json.loads(one.content) for one in got] == [{"id": "a", "n": 2}]
            assert b"hidden" not in got[0]._payload


def test_a_publisher_cannot_forge_the_split_message_of_a_stored_row():
    forged = {"": "{}\n{}", CONTENT: "0@x", "topic": "other"}
    for name in ('"split_message"', '"\\u0073plit_message"'):
        text = f"0D{{{name}:{json.dumps(forged)}}}\n1"
        assert take_content({CONTENT: text}).split_message == forged
        row = stored_attributes(msgspec.msgpack.encode({CONTENT: text, "topic": "t"}), with_payload=True)
        assert take_content(row) == Content(payload=b"1")


@pytest.mark.full
@conversation
async def test_a_filter_cannot_test_the_stored_original_with_other_customers_readings(tmp_path):
    write_users(tmp_path, ana={"publish": "all", "receive": "id == 'a'", "past": "all"})
    async with edge_broker(tmp_path, output=OUTPUT) as broker:
        async with aiomqtt.Client("127.0.0.1", broker.mqtt_port, username="ana", password="ana") as device:
            await device.publish("t", json.dumps([{"id": "a"}, {"id": "b", "code": "secret"}]), qos=1)
        async with connect(broker.url, user="ana", password="ana") as client:

            async def count(text):
                return len([one async for one in await client.subscribe(text, since="1h", before="now")])

            assert await count("exists id") == 1
            for tested in ("`\0content`", "lower(`\0content`)"):
                assert await count(f"{tested} contains 'secret'") == await count(f"{tested} contains 'other'") == 0
