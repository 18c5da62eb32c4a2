"""The Kafka destination: at least once, and in order for each key.

The idempotent producer retries without duplicates or reordering until its delivery timeout. After that, the whole batch
is produced again by a new producer, so a consumer may see a run of records twice. The header `id` identifies them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import msgspec
from confluent_kafka import KafkaError, KafkaException, Producer

from actors.sinks.consumer import DeliveryError, Destination
from actors.sinks.files import read_setting
from actors.sinks.messages import message_id, render, values_of
from cluster.client import Notification
from cluster.config.sinks import KafkaSink
from cluster.errors import ConfigError

POLL_S = 0.2
DEFAULTS = {
    "client.id": "kittiwake",
    "enable.idempotence": True,
    "delivery.timeout.ms": 15_000,
    "partitioner": "murmur2_random",  # as in the Java client
}
UNDELIVERABLE = (KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.INVALID_RECORD, KafkaError.INVALID_TIMESTAMP)
"""The errors that blame the record, so that a retry would fail too."""

_librdkafka_log = logging.Logger("librdkafka", logging.CRITICAL + 1)
"""Discards librdkafka's log, which repeats the errors that the consumer reports."""


class KafkaDestination(Destination):
    """Runs a producer in a thread of its own. The constructor raises ConfigError."""

    batch_size = 2048

    def __init__(self, sink: str, settings: KafkaSink) -> None:
        self._sink = sink
        self._settings = settings
        self._options: dict[str, Any] = {**DEFAULTS, **settings.options, "bootstrap.servers": settings.servers}
        if settings.password_file is not None:
            self._options["sasl.password"] = read_setting(settings.password_file)
        self._connection_error = ""
        self._is_closed = False
        self._producer = self._new_producer()
        self._thread = ThreadPoolExecutor(1, f"sink-{sink}")

    def _new_producer(self) -> Producer:
        try:
            return Producer(self._options | {"error_cb": self._record_error, "logger": _librdkafka_log})
        except KafkaException as error:
            raise ConfigError(f"kafka.options: {error.args[0].str()}") from error

    def _record_error(self, error: KafkaError) -> None:
        if error.code() != KafkaError._ALL_BROKERS_DOWN:  # the preceding error has the cause
            self._connection_error = error.str()

    async def write(self, batch: Sequence[Notification]) -> Mapping[int, str]:
        return await asyncio.wrap_future(self._thread.submit(self._produce, batch))

    def _produce(self, batch: Sequence[Notification]) -> dict[int, str]:
        producer, settings = self._producer, self._settings
        errors: dict[int, KafkaError] = {}

        def reported(position: int, error: KafkaError | None, _: object) -> None:
            if error is not None:
                errors[position] = error

        self._connection_error = ""
        for one in batch:
            record: dict[str, Any] = {
                "value": msgspec.json.encode(values_of(one)),
                "key": render(settings.key, self._sink, one) or None,
                "timestamp": int(one.at * 1000),
                "headers": {"id": message_id(self._sink, one), "publisher": one.publisher},
                "on_delivery": partial(reported, one.position),
            }
            try:
                while not self._is_closed and not _enqueue(producer, settings.topic, record):
                    producer.poll(POLL_S)
            except KafkaException as error:
                errors[one.position] = error.args[0]
                if error.args[0].code() not in UNDELIVERABLE:
                    break
        try:
            while producer.flush(POLL_S):
                if self._is_closed:
                    raise DeliveryError("the sink is closed")
            failure = next((error for error in errors.values() if error.code() not in UNDELIVERABLE), None)
        except KafkaException as error:  # a fatal error of the producer
            failure = error.args[0]
        if failure is not None:
            self._producer = self._new_producer()
            raise DeliveryError(f"topic {settings.topic}: {failure.str()} {self._connection_error}".strip())
        return {position: error.str() for position, error in errors.items()}

    async def close(self) -> None:
        self._is_closed = True
        await asyncio.wrap_future(self._thread.submit(self._discard))
        self._thread.shutdown()

    def _discard(self) -> None:
        self._producer.purge()
        del self._producer  # its callback refers to this object, so only the cycle collector would end its threads


def _enqueue(producer: Producer, topic: str, record: dict[str, Any]) -> bool:
    """Add a record to the producer's buffer, and return False if the buffer is full."""
    try:
        producer.produce(topic, **record)
    except BufferError:
        return False
    return True
