"""Records what publishers sent and subscribers received, and derives losses, duplicates and pauses from it."""

import itertools
import time
from collections import Counter
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field

INTERRUPTION_S = 2.0
"""A gap of this length in a publisher's readings counts as an interruption of service."""


@dataclass
class Sent:
    """The readings of one publisher, which are numbered from 0."""

    acknowledged: int = 0
    resent: set[int] = field(default_factory=set)
    """The readings that an MQTT device sent twice, with QoS 1 or after PUBREL, so that they may arrive twice."""


@dataclass
class Stream:
    """The readings of one publisher that one subscriber received."""

    arrivals: dict[int, float] = field(default_factory=dict)
    """The time of each reading's first delivery, by number, in order of arrival."""
    repeats: list[tuple[int, bool]] = field(default_factory=list)
    """The number and `redelivered` flag of each further delivery."""

    highest: int = -1

    def add(self, number: int, redelivered: bool) -> None:
        self.highest = max(self.highest, number)
        if number in self.arrivals:
            self.repeats.append((number, redelivered))
        else:
            self.arrivals[number] = time.monotonic()


class Ledger:
    """The readings that each publisher sent and each subscriber received.

    The clients' threads only append to the ledger, so another thread can read copies of its collections.
    """

    def __init__(self, publishers: Iterable[str], subscribers: Iterable[str]) -> None:
        self.sent = {name: Sent() for name in publishers}
        self.streams = {pair: Stream() for pair in itertools.product(subscribers, self.sent)}

    def mark(self) -> dict[str, int]:
        """Return how many readings of each publisher have been acknowledged."""
        return {name: sent.acknowledged for name, sent in self.sent.items()}

    def has_passed(self, mark: dict[str, int]) -> bool:
        """Return whether every subscriber has received, from every publisher, a reading sent after `mark`."""
        return all(stream.highest > mark[name] for (_, name), stream in self.streams.items())

    def count(self, first: dict[str, int], last: dict[str, int]) -> dict[str, int]:
        """Count the faulty deliveries of the readings that were acknowledged between two marks."""
        counts = dict.fromkeys(("lost", "duplicated", "redelivered", "out_of_order"), 0)
        for (_, name), stream in self.streams.items():
            numbers, received = range(first[name], last[name]), list(stream.arrivals)
            counts["lost"] += len(set(numbers).difference(received))
            highest = itertools.accumulate(received, max)
            counts["out_of_order"] += sum(n < most and n in numbers for n, most in zip(received, highest, strict=True))
            for number, redelivered in list(stream.repeats):
                if number in numbers:
                    counts["redelivered" if redelivered or number in self.sent[name].resent else "duplicated"] += 1
        return counts

    def pause_s(self, begin: float, end: float, pairs: Iterable[tuple[str, str]] = ()) -> float:
        """Return the longest gap, between `begin` and `end`, in the readings of one publisher at one subscriber.

        Args:
            pairs: The subscribers and publishers to consider. Default: all.
        """
        return max(later - earlier for earlier, later in self._gaps(begin, end, pairs))

    def served_s(self, begin: float, end: float) -> float | None:
        """Return how long after `begin` the last interruption ended: 0 without any, and None if one lasts at `end`."""
        ends = [later for earlier, later in self._gaps(begin, end) if later - earlier >= INTERRUPTION_S]
        return None if end in ends else max(ends, default=begin) - begin

    def _gaps(self, begin: float, end: float, pairs: Iterable[tuple[str, str]] = ()) -> Iterator[tuple[float, float]]:
        for stream in (self.streams[pair] for pair in pairs or self.streams):
            times = [begin, *(one for one in list(stream.arrivals.values()) if begin < one < end), end]
            yield from itertools.pairwise(times)


class Alarms:
    """The `silent` alarms that each subscriber received. Only the clients' thread adds to them."""

    def __init__(self, subscribers: Iterable[str]) -> None:
        self._subscribers = tuple(subscribers)
        self._arrivals: dict[tuple[str, str, float | None], float] = {}
        """The time of each alarm's first delivery, by subscriber, device and the beginning of the silence."""

    def add(self, subscriber: str, device: str, since: float | None) -> None:
        self._arrivals.setdefault((subscriber, device, since), time.monotonic())

    def count(self, devices: Container[str], begin: float, end: float) -> int:
        """Return how many alarms for these devices arrived in this period, at the subscriber that received most."""
        arrivals = self._arrivals.copy().items()
        counts = Counter(name for (name, device, _), at in arrivals if device in devices and begin <= at < end)
        return max(counts.values(), default=0)

    def arrival(self, device: str) -> float | None:
        """Return when the last subscriber received the alarm for a device, or None if one still waits for it."""
        times = {name: at for (name, one, _), at in self._arrivals.copy().items() if one == device}
        return max(times.values()) if len(times) == len(self._subscribers) else None
