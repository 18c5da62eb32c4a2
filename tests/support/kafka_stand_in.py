"""A stand-in for the Kafka producer, whose broker accepts or refuses each partition's record batch as a whole."""

import json

from confluent_kafka import KafkaError


def producer_class(respond):
    """Return a producer with one partition per key. `respond` maps a batch's values of `n` to an error code or None."""

    class Producer:
        def __init__(self, options):
            self._partitions = {}

        def produce(self, topic, value, key, *, on_delivery, **_):
            self._partitions.setdefault(key, []).append((json.loads(value)["n"], on_delivery))

        def flush(self, timeout_s):
            while self._partitions:
                _, records = self._partitions.popitem()
                code = respond([n for n, _ in records])
                for _, on_delivery in records:
                    on_delivery(code and KafkaError(code), None)
            return 0

        def purge(self):
            pass

    return Producer
