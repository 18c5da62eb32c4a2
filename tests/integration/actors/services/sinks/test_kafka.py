"""The Kafka sink against librdkafka's mock cluster, which speaks the Kafka protocol on loopback."""

import asyncio
import contextlib
import json
import socket
from types import SimpleNamespace

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

from actors.services.sinks import kafka
from actors.services.sinks.consumer import DeliveryError
from actors.services.sinks.kafka import KafkaDestination
from cluster.config.sinks import KafkaSink
from cluster.errors import ConfigError
from tests.support.brokers.edge import edge_broker
from tests.support.kafka_stand_in import producer_class
from tests.support.sinks import letters, notification, publish, running
from tests.support.waiting import WAIT_LIMIT_S, until


@pytest.mark.full
def test_records_arrive_in_order_for_each_key(tmp_path):
    mock = Producer({"test.mock.num.brokers": 3, "log_level": 0})
    metadata = mock.list_topics("readings", timeout=WAIT_LIMIT_S)
    servers = ",".join(f"{one.host}:{one.port}" for one in metadata.brokers.values())
    options = {"message.max.bytes": 1000, "queue.buffering.max.messages": 100}
    settings = {"servers": servers, "topic": "readings", "key": "truck-{truck}", "options": options}

    async def scenario():
        sinks = {"a": {"filter": "*", "kafka": settings}}
        async with edge_broker(tmp_path, sinks=sinks) as broker, running(broker, "a") as sink:
            await publish(broker, [{"large": "x" * 1000}, *({"n": n, "truck": n % 5} for n in range(300))])
            await until(lambda: sink.progress.delivered == 300 and letters(broker))
            assert "too large" in letters(broker)[0]["error"]

    asyncio.run(scenario())
    with contextlib.closing(Consumer({"bootstrap.servers": servers, "group.id": "test"})) as consumer:
        consumer.assign(
            [TopicPartition("readings", one, OFFSET_BEGINNING) for one in metadata.topics["readings"].partitions]
        )
        records = consumer.consume(300, WAIT_LIMIT_S)
    assert len({dict(one.headers())["id"] for one in records}) == 300
    for truck in range(5):
        own = [json.loads(one.value())["n"] for one in records if one.key() == b"truck-%d" % truck]
        assert own == list(range(truck, 300, 5))


@pytest.mark.full
def test_an_unreachable_cluster_is_a_failure_to_retry():
    async def scenario(port):
        settings = KafkaSink(f"127.0.0.1:{port}", "readings", options={"delivery.timeout.ms": 100})
        async with KafkaDestination("a", settings) as destination:
            await destination.write([notification()])

    with socket.socket() as unlistening:
        unlistening.bind(("127.0.0.1", 0))
        with pytest.raises(DeliveryError, match="timed out") as caught:
            asyncio.run(scenario(unlistening.getsockname()[1]))
    assert type(caught.value) is DeliveryError


@pytest.mark.slow
def test_a_missing_topic_is_named():
    mock = Producer({"test.mock.num.brokers": 1, "log_level": 0})
    (broker,) = mock.list_topics(timeout=WAIT_LIMIT_S).brokers.values()
    settings = KafkaSink(f"{broker.host}:{broker.port}", "missing", options={"allow.auto.create.topics": False})

    async def scenario():
        async with KafkaDestination("a", settings) as destination:
            await destination.write([notification()])

    with pytest.raises(DeliveryError, match="Unknown topic"):
        asyncio.run(scenario())


def test_writes_on_a_slow_network_stay_within_the_delivery_timeout(monkeypatch):
    durations_s = []
    monkeypatch.setattr(kafka, "Producer", producer_class(lambda numbers: durations_s.append(len(numbers) / 100)))
    monkeypatch.setattr(kafka, "time", SimpleNamespace(monotonic=lambda: sum(durations_s)))

    async def scenario(batch):
        async with KafkaDestination("a", KafkaSink("127.0.0.1:1", "readings")) as destination:
            while batch:
                del batch[: await destination.write(batch)]

    asyncio.run(scenario([notification(n, n=n) for n in range(2048)]))
    assert 3 < max(durations_s) < 5


def test_an_unknown_option_is_named():
    with pytest.raises(ConfigError, match="lingr"):
        KafkaDestination("a", KafkaSink("127.0.0.1:1", "readings", options={"lingr.ms": 1}))


@pytest.mark.full
def test_a_record_may_exceed_the_default_limit_of_the_library():
    mock = Producer({"test.mock.num.brokers": 1, "log_level": 0})
    (server,) = mock.list_topics("readings", timeout=WAIT_LIMIT_S).brokers.values()

    async def scenario():
        async with KafkaDestination("a", KafkaSink(f"{server.host}:{server.port}", "readings")) as destination:
            assert await destination.write([notification(text="x" * 1_020_000)]) == 1

    asyncio.run(scenario())
