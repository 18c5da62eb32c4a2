"""Counts the deliveries to the demo's subscribers, and compares them with the expected ones.

Expected and actual deliveries each take one byte per publication, with one bit per subscriber. Publications are
identified by their sequence numbers, which are consecutive from 1.
"""

import time
from array import array
from collections import Counter
from dataclasses import dataclass

from cluster.readings.source import Publication

SUBSCRIBERS_MAX = 8  # bits in a byte
DELAYS_KEPT = 1 << 21
SAMPLE_EVERY = 997  # the content of one in so many publications is compared


@dataclass(slots=True)
class SubscriberCounts:
    delivered: int = 0
    """Distinct publications received."""
    duplicates: int = 0
    out_of_order: int = 0
    foreign: int = 0
    """Notifications with an unknown publisher or sequence number."""
    altered: int = 0  # sampled notifications whose attributes differ from the published ones
    last_sequence: int = 0


@dataclass(frozen=True, slots=True)
class DeliveryComparison:
    """One subscriber's actual deliveries compared with the expected ones."""

    matched: int  # expected
    missing: int  # expected, but not delivered
    surplus: int  # delivered, but not expected


class DeliveryTally:
    """Records when each publication was sent and which subscribers received it.

    One publication in SAMPLE_EVERY is kept, so that the delivered attributes can be checked too.
    """

    def __init__(self, publisher: str, subscribers: int) -> None:
        assert subscribers <= SUBSCRIBERS_MAX, f"{subscribers} subscribers, the limit is {SUBSCRIBERS_MAX}"
        self.publisher = publisher
        self.received = [SubscriberCounts() for _ in range(subscribers)]
        self.bits = bytearray()
        """One byte per publication, with a bit for each subscriber that received it."""
        self.delays_s = array("d")
        self._sent_at = array("d")
        self._kept: dict[int, Publication] = {}  # the sampled publications, by sequence - 1

    @property
    def published(self) -> int:
        return len(self._sent_at)

    @property
    def arrivals(self) -> int:
        """Total number of notifications received, including duplicates and those of unknown publications."""
        return sum(one.delivered + one.duplicates + one.foreign for one in self.received)

    @property
    def delivered(self) -> int:
        """Total number of notifications received, excluding duplicates and those of unknown publications."""
        return sum(one.delivered for one in self.received)

    def sent(self, attributes: Publication) -> None:
        if len(self._sent_at) % SAMPLE_EVERY == 0:
            self._kept[len(self._sent_at)] = dict(attributes)
        self._sent_at.append(time.perf_counter())
        self.bits.append(0)

    def arrived(self, subscriber: int, publisher: str, sequence: int) -> bool:
        """Record a received notification, and return whether it is sampled for a content check.

        The caller must pass a sampled notification's attributes to `content`.
        """
        one = self.received[subscriber]
        index = sequence - 1
        if publisher != self.publisher or not 0 <= index < len(self._sent_at):
            one.foreign += 1
            return False
        bit = 1 << subscriber
        if self.bits[index] & bit:
            one.duplicates += 1
            return False
        self.bits[index] |= bit
        one.delivered += 1
        if sequence < one.last_sequence:
            one.out_of_order += 1
        else:
            one.last_sequence = sequence
        if len(self.delays_s) < DELAYS_KEPT:
            self.delays_s.append(time.perf_counter() - self._sent_at[index])
        return index % SAMPLE_EVERY == 0

    def content(self, subscriber: int, sequence: int, attributes: Publication) -> None:
        """Compare a sampled notification's attributes with the published ones."""
        if attributes != self._kept[sequence - 1]:
            self.received[subscriber].altered += 1

    def compare(self, expected: bytes) -> list[DeliveryComparison]:
        """Compare each subscriber's deliveries with the expected ones.

        `expected` has one byte per publication, in which bit k is set if subscriber k should receive it.
        """
        matched = [0] * len(self.received)
        missing = [0] * len(self.received)
        surplus = [0] * len(self.received)
        counts = _pairs(expected, self.bits)
        for (should, did), count in counts.items():
            for subscriber in range(len(self.received)):
                bit = 1 << subscriber
                if should & bit:
                    matched[subscriber] += count
                    if not did & bit:
                        missing[subscriber] += count
                elif did & bit:
                    surplus[subscriber] += count
        return [DeliveryComparison(*one) for one in zip(matched, missing, surplus, strict=True)]

    def delay_s(self, share: float) -> float | None:
        """Return the latency quantile for `share` (0 to 1) in seconds, or None if nothing was delivered."""
        ordered = sorted(self.delays_s)
        return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else None


def _pairs(expected: bytes, delivered: bytearray) -> dict[tuple[int, int], int]:
    """Count each distinct pair of (expected, delivered) bytes, padding the shorter sequence with zeros."""
    length = max(len(expected), len(delivered))
    return Counter(zip(expected.ljust(length, b"\0"), delivered.ljust(length, b"\0"), strict=True))


def verify(
    tally: DeliveryTally, expected: bytes, names: list[str], refused: int
) -> tuple[list[DeliveryComparison], list[str]]:
    """Compare the actual deliveries with the expected ones, and describe each fault in one sentence."""
    faults = []
    comparisons = tally.compare(expected)
    if refused:
        faults.append(f"{refused:,} publications were refused")
    if len(expected) != tally.published:
        faults.append(f"{tally.published:,} were published, the oracle read {len(expected):,}")
    for name, one, comparison in zip(names, tally.received, comparisons, strict=True):
        for count, what in (
            (comparison.missing, "did not arrive"),
            (comparison.surplus, "arrived and do not match"),
            (one.duplicates, "arrived twice"),
            (one.out_of_order, "arrived out of order"),
            (one.foreign, "came from an unknown publisher or sequence"),
            (one.altered, "arrived with other attributes"),
        ):
            if count:
                faults.append(f"{name}: {count:,} {what}")
    return comparisons, faults
