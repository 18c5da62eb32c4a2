"""`payload: true` in the PostgreSQL and Kafka sinks."""

import asyncio
import contextlib

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

from actors.services.sinks.kafka import KafkaDestination
from actors.services.sinks.postgres import PostgresDestination
from cluster.config.sinks import KafkaSink, PostgresSink
from cluster.wire.content import payload_attributes
from tests.support.sinks import notification, query
from tests.support.waiting import WAIT_LIMIT_S

PAYLOADS = [b"21.70", b"\xff\x00\\x", b""]


async def write(destination):
    contents = [*(payload_attributes(one, 0, False, 8192) for one in PAYLOADS), {}]
    async with destination:
        await destination.write([notification(place + 1, **one, n=1) for place, one in enumerate(contents)])


@pytest.mark.parametrize("table", ["r", "a_view"])
def test_postgres_gets_the_bytes_by_copy_and_by_insert(store_url, table):
    query(
        store_url, "CREATE TABLE r (time timestamptz, publisher text, sequence int8, attributes jsonb, payload bytea)"
    )
    query(store_url, "CREATE VIEW a_view AS SELECT * FROM r")
    asyncio.run(write(PostgresDestination("a", PostgresSink(table, store_url, payload=True), "s")))
    rows = query(store_url, "SELECT payload, attributes FROM r ORDER BY sequence")
    assert rows == [(one, {"n": 1}) for one in (*PAYLOADS, None)]


@pytest.mark.full
def test_a_kafka_record_is_the_payload_or_else_the_attributes():
    mock = Producer({"test.mock.num.brokers": 1, "log_level": 0})
    metadata = mock.list_topics("t", timeout=WAIT_LIMIT_S)
    servers = ",".join(f"{one.host}:{one.port}" for one in metadata.brokers.values())
    asyncio.run(write(KafkaDestination("a", KafkaSink(servers, "t", payload=True))))
    with contextlib.closing(Consumer({"bootstrap.servers": servers, "group.id": "test"})) as consumer:
        consumer.assign([TopicPartition("t", one, OFFSET_BEGINNING) for one in metadata.topics["t"].partitions])
        assert [one.value() for one in consumer.consume(4, WAIT_LIMIT_S)] == [*PAYLOADS, b'{"n":1}']
