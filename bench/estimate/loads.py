"""Draws loads from a seed, and makes their readings and filters."""

import random
from typing import Any, NamedTuple

from bench.autoscale.sdk_fleet import SAMPLES, heavy_filters
from bench.sweep.devices import RANGE
from bench.workloads import HEAVY_SENSORS

SDK_PUBLISHERS = {1: 500, 10: 200, 100: 50, 250: 20}
"""By the size of their batches, how many SDK publishers can saturate a worker."""
RULE = "exists no2 then only abs(temperature - told(temperature)) >= 5 per topic"


class Load(NamedTuple):
    """What the clients of a worker do. The defaults are persistent devices without further work."""

    publishers: int = 1900
    batch: int = 0
    """The readings in a batch of an SDK publisher, or 0 for MQTT devices."""
    qos: int = 1
    is_persistent: bool = True
    """Whether the MQTT clients have persistent sessions."""
    has_tls: bool = False
    padding_bytes: int = 0
    """The length of a text that each reading has besides its numbers."""
    ranges: int = 16
    fan_out: int = 1
    """Each reading's value is in one of the `ranges`, which has this many subscribers."""
    has_sdk_subscribers: bool = False
    filters: int = 0
    """The number of further filters, which hardly any reading matches."""
    are_filters_heavy: bool = False
    rule: str = ""
    """`condition` or `subscription`, if a rule takes every reading."""
    has_output: bool = False
    is_random: bool = False
    """Whether the messages arrive at random times, or evenly."""

    def __str__(self) -> str:
        sessions = f"QoS {self.qos}, {'persistent' if self.is_persistent else 'clean'}"
        senders = f"SDK publishers with batches of {self.batch}" if self.batch else f"MQTT devices ({sessions})"
        receivers = "SDK subscribers" if self.has_sdk_subscribers else f"MQTT subscribers ({sessions})"
        parts = (
            f"{self.publishers} {senders}",
            f"{self.ranges} x {self.fan_out} {receivers}",
            self.has_tls and "TLS",
            self.padding_bytes and f"{self.padding_bytes} more bytes",
            self.filters and f"{self.filters} {'heavy' if self.are_filters_heavy else 'light'} filters",
            self.rule and f"a rule in a {self.rule}",
            self.has_output and "output",
            self.is_random and "random arrivals",
        )
        return "; ".join(part for part in parts if part)


NAMED = {
    "production": Load(has_tls=True, rule="condition", has_output=True),
    "persistent": Load(ranges=1),
    "trackers": Load(publishers=250, ranges=1, is_persistent=False),
}
"""Loads that are not drawn."""


def draw(seed: int, number: int) -> Load:
    """Return one of a seed's loads."""
    choose = random.Random(f"{seed}/{number}").choice
    batch = choose([0, choose(list(SDK_PUBLISHERS))])
    qos = choose([0, 1, 1])
    return Load(
        publishers=SDK_PUBLISHERS[batch] if batch else choose([500, 1000, 2000]),
        batch=batch,
        qos=qos,
        is_persistent=bool(qos) and choose([False, True, True]),
        has_tls=choose([False, True]),
        padding_bytes=choose([0, 0, 300, 1500]),
        ranges=choose([1, 4, 16]),
        fan_out=choose([1, 1, 2, 4]),
        has_sdk_subscribers=choose([False, False, True]),
        filters=choose([0, 2000, 10_000]),
        are_filters_heavy=choose([False, True]),
        rule=choose(["", "condition", "subscription"]),
        has_output=choose([False, True]),
        is_random=choose([False, True]),
    )


def readings_of(load: Load) -> list[dict[str, Any]]:
    """Return the readings through which the publishers cycle."""
    rng, readings = random.Random(1), []
    for number, sample in enumerate(SAMPLES.tolist()):
        reading: dict[str, Any] = {"id": number, "no2": rng.randrange(RANGE * load.ranges), "temperature": 21.5}
        if load.filters and load.are_filters_heavy:
            reading |= zip(HEAVY_SENSORS, sample, strict=True)
        if load.padding_bytes:
            reading["note"] = rng.randbytes(load.padding_bytes // 2).hex()
        readings.append(reading)
    return readings


def range_filter(index: int) -> str:
    return f"no2 >= {index * RANGE} and no2 < {(index + 1) * RANGE}"


def further_filters(load: Load) -> list[str]:
    """Return the filters and the rule of the one client whose notifications are not counted."""
    rules = [RULE] if load.rule == "subscription" else []
    count = max(load.filters - len(rules), 0)  # by default, a client may have 10,000 subscriptions in all
    if count and load.are_filters_heavy:
        return heavy_filters(count, 0)[0] + rules
    return [f"id == {number % len(SAMPLES)} and temperature > {30 + number}" for number in range(count)] + rules
