"""The fault table against Apache Kafka, with a login. Topics refuse records, and a proxy causes network faults."""

import asyncio
import contextlib
import json
import os
import secrets
import signal
from collections import defaultdict
from functools import partial

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from msgspec.structs import replace

from actors.services.sinks.supervisor import request_reload, running_sinks, wait_for_start
from bench.common.process import process_tree
from cluster.client import connect
from cluster.health.verdict import sink_flow
from tests.faults.destination_table import BATCH_MAX, DEAD, FAULTS, Row, Script, check_cell, small_broker
from tests.support.apache_kafka import PARTITIONS, PASSWORD, USER, KafkaNode
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.sinks import letters, numbered, publish, running
from tests.support.waiting import deadline, until

pytestmark = pytest.mark.slow

RECORD_BYTES = 1000
SMALL, COMPACTED = {"max.message.bytes": str((BATCH_MAX + 1) * RECORD_BYTES)}, {"cleanup.policy": "compact"}
REFUSALS = {
    "refusing_one": (SMALL, {"padding": "x" * 5 * RECORD_BYTES}),
    "refusing_batches": (SMALL, {}),
    "refusing_several": (COMPACTED, {"key": ""}),
    "refusing_many": ({"message.timestamp.before.max.ms": "86400000"}, {"time": 1_700_000_000}),
    "refusing_all": ({"max.message.bytes": "100"}, {}),
}
"""For each fault, the topic's settings and the attributes of the readings in DEAD."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    node = KafkaNode(tmp_path_factory.mktemp("kafka"))
    node.start()
    yield node
    node.kill()


def reading_from(node, topic):
    consumer = Consumer(node.client_options | {"group.id": "test", "enable.auto.commit": False})
    consumer.assign([TopicPartition(topic, one, OFFSET_BEGINNING) for one in range(PARTITIONS)])
    return contextlib.closing(consumer)


async def start_proxy(node, script):
    async def serve(reader, writer):
        has_records = False

        async def forward(source, target):
            nonlocal has_records
            with contextlib.closing(target), contextlib.suppress(ConnectionError):
                while (data := await source.read(1 << 16)) and not script.is_down:
                    has_records = has_records or (b"padding" in data and not script.is_healed)
                    if has_records and script.fault == "not_answering" and target is writer:
                        script.is_healed = True
                        return
                    await asyncio.sleep(0.05 * (script.fault == "slow"))
                    if not (has_records and script.fault == "hanging"):
                        target.write(data)

        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            node_reader, node_writer = await asyncio.open_connection("127.0.0.1", node.login_port)
            await asyncio.gather(forward(reader, node_writer), forward(node_reader, writer))

    return await asyncio.start_server(serve, "127.0.0.1", node.proxy_port)


@contextlib.asynccontextmanager
async def kafka_row(node, directory, script, topic=None, password=PASSWORD):
    topic_settings, bad = REFUSALS.get(script.fault, ({}, {}))
    if topic is None:
        node.create_topic(topic := secrets.token_hex(4), topic_settings)
    (directory / "password").write_text(password)
    options = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.username": USER}
    options["delivery.timeout.ms"] = 5000 if script.fault in ("hanging", "restart", "login") else 100_000
    settings = {"servers": f"127.0.0.1:{node.proxy_port}", "topic": topic, "key": "{key}", "options": options}
    sinks = {"a": {"filter": "exists n", "kafka": settings | {"password_file": str(directory / "password")}}}

    def reading(n):
        key = 0 if script.fault == "refusing_all" else n % 4  # two partitions would not heal at the same instant
        return {"n": n, "key": key, "padding": "x" * RECORD_BYTES} | (bad if n in DEAD.get(script.fault, ()) else {})

    def stored():
        script.stored += [json.loads(one.value())["n"] for one in consumer.consume(10_000, 0) if not one.error()]
        return script.stored

    with reading_from(node, topic) as consumer:
        async with (
            await start_proxy(node, script),
            small_broker(directory, script, sinks=sinks) as broker,
            running(broker, "a") as sink,
        ):
            yield Row(
                lambda numbers: publish(broker, map(reading, numbers)),
                stored,
                lambda: [one["attributes"]["n"] for one in letters(broker)],
                lambda: sink.progress.dropped,
                lambda: sink_flow("a", sink.report()),
                is_exactly_once=script.fault == "not_answering",  # the idempotent producer retries by itself
                heal=partial(node.change_topic, topic, "max.message.bytes", "1000000"),
            )
    if script.fault != "refusing_all":  # there, a probe may overtake
        for key in range(4):
            own = [n for n in dict.fromkeys(script.stored) if n % 4 == key]
            assert own == sorted(own)


@pytest.mark.parametrize("fault", sorted({*FAULTS, *REFUSALS} - {"breaking_on_one"}))
def test_every_reading_is_accounted_for(node, fault, tmp_path):
    asyncio.run(check_cell(partial(kafka_row, node, tmp_path), fault))


@conversation
async def test_a_wrong_password_is_named_and_keeps_the_queue(node, tmp_path):
    node.create_topic("login", {})
    async with kafka_row(node, tmp_path, Script("login"), "login", password="wrong") as row:
        await row.publish(range(30))
        await until(lambda: "Invalid username or password" in row.flow().error)
    async with kafka_row(node, tmp_path, Script("login"), "login") as row:
        await until(lambda: len(set(row.stored())) == 30)
        assert not row.dead_letters()


def test_a_crash_and_restart_of_kafka_loses_nothing(node, tmp_path):
    async def scenario():
        async with kafka_row(node, tmp_path, Script("restart")) as row:
            await row.publish(range(1000))
            await until(row.stored)
            node.kill()
            await row.publish(range(1000, 2000))
            await until(lambda: row.flow().error)
            await asyncio.to_thread(node.start)
            await until(lambda: len(set(row.stored())) == 2000)
            assert not row.dead_letters()

    asyncio.run(scenario())


def test_several_processes_keep_each_publishers_order_while_they_die_and_change(node, tmp_path):
    node.create_topic("processes", {})
    kafka = {"servers": node.client_options["bootstrap.servers"], "topic": "processes", "key": "{key}"}
    sinks = {"a": {"filter": "exists n", "processes": 3, "kafka": kafka}}
    published, is_over = {f"p{number}": 0 for number in range(12)}, False
    by_id = defaultdict(dict)  # what a consumer that discards duplicates gets from each publisher

    async def keep_publishing(broker, name):
        async with connect(broker.url, client_id=name) as client:
            while not is_over:
                await client.publish_many(numbered(published[name], published[name] + 3, key=name))
                published[name] += 3
                await asyncio.sleep(0.1)

    def has_arrived(counts):
        for one in consumer.consume(10_000, 0):
            if not one.error():
                by_id[one.key().decode()].setdefault(dict(one.headers())["id"], json.loads(one.value())["n"])
        return all(len(by_id[name]) >= count for name, count in counts.items())

    async def until_all_write():
        await until(partial(has_arrived, {name: count + 6 for name, count in published.items()}))

    async def scenario():
        nonlocal is_over
        async with edge_broker(tmp_path, sinks=sinks) as broker, running_sinks(broker.config, print):
            async with asyncio.TaskGroup() as tasks:
                for name in published:
                    tasks.create_task(keep_publishing(broker, name))
                await until_all_write()
                main, child, _ = process_tree((await broker.admin.sinks())["pid"])
                for victim in (child, main):
                    os.kill(victim, signal.SIGKILL)
                    await until_all_write()
                revision = request_reload(broker.config, {"a": replace(broker.config.sinks["a"], processes=2)})
                async with deadline():
                    while not await wait_for_start(broker.admin, revision):
                        pass
                await until_all_write()
                is_over = True
            await until(partial(has_arrived, published))
            assert len((await broker.admin.sinks())["sinks"]["a"]["queues"]) == 2
            assert not letters(broker)

    with reading_from(node, "processes") as consumer:
        asyncio.run(scenario())
    for name, count in published.items():
        assert list(by_id[name].values()) == list(range(count))
