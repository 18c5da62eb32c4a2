"""The Kafka destination: at least once, and in order for each key.

The idempotent producer retries without duplicates or reordering until its delivery timeout. After that, a new producer
sends the unconfirmed records, so a consumer may see some of them twice. The header `id` identifies them.

A broker refuses a partition's whole record batch, for its size or for one record. Each write therefore sends one record
batch per partition, so that no later record overtakes the refused ones.
"""

import asyncio
import logging
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import msgspec
from confluent_kafka import KafkaError, KafkaException, Producer

from actors.broker.storage.secret_files import read_setting
from actors.services.sinks.consumer import DeliveryError, Destination, UndeliverableError
from actors.services.sinks.messages import message_id, render, values_of
from cluster.client import Notification
from cluster.config.sinks import KafkaSink
from cluster.errors import ConfigError

POLL_S = 0.2
DEFAULTS = {
    "client.id": "kittiwake",
    "enable.idempotence": True,
    "delivery.timeout.ms": 15_000,
    "message.max.bytes": 64 << 20,  # so that the topic's limit decides; `batch.size` still limits a record batch
    "partitioner": "murmur2_random",  # as in the Java client
    "topic.metadata.propagation.max.ms": 5000,  # a missing topic is then named before the delivery timeout
}
WRITE_BYTES_MIN, WRITE_BYTES_MAX = 16_000, 900_000
"""The initial and the maximum size of a write. The maximum is below librdkafka's limit for a record batch."""
GROWTH_MAX = 8  # the factor by which the size may grow from one write to the next
TIME_S_MAX = 1e15  # a device's clock can be wrong, and a timestamp in milliseconds must fit into 64 bits
RECORD_BYTES = 100
"""The size of a record without its key, its value and its publisher."""
REFUSALS = (
    KafkaError.MSG_SIZE_TOO_LARGE,
    KafkaError.RECORD_LIST_TOO_LARGE,
    KafkaError.INVALID_RECORD,
    KafkaError.INVALID_TIMESTAMP,
    KafkaError._INVALID_DIFFERENT_RECORD,
)
"""The errors that blame a record batch or one of its records."""

_librdkafka_log = logging.Logger("librdkafka", logging.CRITICAL + 1)
"""Discards librdkafka's log, which repeats the errors that the consumer reports."""


class KafkaDestination(Destination):
    """Runs a producer in a thread of its own. The constructor raises ConfigError."""

    batch_size = 2048

    def __init__(self, sink: str, settings: KafkaSink) -> None:
        self._sink = sink
        self._settings = settings
        options: dict[str, Any] = {**DEFAULTS, **settings.options, "bootstrap.servers": settings.servers}
        try:
            self._timeout_s = float(options.get("message.timeout.ms", options["delivery.timeout.ms"])) / 1000 or 15.0
        except ValueError:
            raise ConfigError("kafka.options: the delivery timeout must be a number") from None
        # The records wait for `flush`, which ends the lingering at once. It is at most half the delivery timeout.
        self._options: dict[str, Any] = {"linger.ms": int(min(1000, self._timeout_s * 500))} | options
        self._write_bytes = WRITE_BYTES_MIN  # the size limit of the next write, which adapts to the broker's speed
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

    async def write(self, batch: Sequence[Notification]) -> int:
        return await asyncio.wrap_future(self._thread.submit(self._produce, batch))

    def _produce(self, batch: Sequence[Notification]) -> int:
        producer, settings = self._producer, self._settings
        errors: dict[int, KafkaError] = {}  # by the notification's position, like `arrived`
        arrived: set[int] = set()

        def reported(position: int, error: KafkaError | None, _: object) -> None:
            if error is None:
                arrived.add(position)
            else:
                errors[position] = error

        self._connection_error, size = "", 0
        for count, notification in enumerate(batch):
            key = render(settings.key, self._sink, notification, time_of=self.time_of, about=self.about)
            value = notification.content if settings.payload else None
            if value is None:
                value = msgspec.json.encode(values_of(notification))
            size += len(value) + len(key) + len(notification.publisher) + RECORD_BYTES
            if count and size > self._write_bytes:
                break
            headers: dict[str, Any] = {"id": message_id(self._sink, notification), "publisher": notification.publisher}
            try:
                producer.produce(
                    settings.topic,
                    value,
                    key or None,
                    timestamp=int(min(max(self.time_of(notification), 0), TIME_S_MAX) * 1000),
                    headers=headers,
                    on_delivery=partial(reported, notification.position),
                )
            except (BufferError, KafkaException) as error:
                if not count:  # otherwise this record begins the next write
                    too_large = KafkaError(KafkaError.MSG_SIZE_TOO_LARGE)  # it does not fit into an empty buffer
                    errors[notification.position] = too_large if isinstance(error, BufferError) else error.args[0]
                break
        begun_s = time.monotonic()
        try:
            while producer.flush(POLL_S):
                if self._is_closed:
                    raise DeliveryError("the sink is closed")
            outage = next((error for error in errors.values() if error.code() not in REFUSALS), None)
        except KafkaException as error:  # a fatal error of the producer
            outage = error.args[0]
        if outage is not None:
            self._producer, self._write_bytes = self._new_producer(), WRITE_BYTES_MIN
            reason = f"topic {settings.topic}: {outage.str()} {self._connection_error}".strip()
            raise DeliveryError(reason, arrived=arrived)
        if errors:
            raise UndeliverableError(next(iter(errors.values())).str(), arrived=arrived)
        self._adapt_write_size(min(size, self._write_bytes), time.monotonic() - begun_s)
        return len(arrived)

    def _adapt_write_size(self, written_bytes: int, elapsed_s: float) -> None:
        """Aim at a quarter of the delivery timeout, because a write that outlasts it is stored and yet repeated."""
        fitting = int(written_bytes * self._timeout_s / 4 / max(elapsed_s, 1e-3))
        self._write_bytes = max(WRITE_BYTES_MIN, min(fitting, GROWTH_MAX * self._write_bytes, WRITE_BYTES_MAX))

    async def close(self) -> None:
        self._is_closed = True
        await asyncio.wrap_future(self._thread.submit(self._discard))
        self._thread.shutdown()

    def _discard(self) -> None:
        self._producer.purge()
        del self._producer  # its callback refers to this object, so only the cycle collector would end its threads
