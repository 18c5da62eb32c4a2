"""Assigns devices' messages to the first or second pass of the hour that repeats when daylight saving time ends.

The evidence is the series' previous time, and the time of arrival. Arrival alone would misplace a backlog, and the
previous time alone would take a retransmission for the start of the second pass. `_is_second_pass` has the rules.

The previous times are kept in memory only. After a restart, or if a device reconnects to another process, the arrival
decides its first reading. That is right for a live reading, and for a backlog that begins in the first pass.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final, NamedTuple

from cluster.helpers.repeated_hour.hours import RepeatedHour
from cluster.helpers.repeated_hour.series import likely_device_names, names_quantity

LIVE_S: Final = 300
"""A reading whose time is within this distance of its arrival was sent at once."""
PROMPT_S: Final = 60
"""Within this distance, the arrival outweighs the previous time, unless the device seems to send a backlog."""
JITTER: Final = 0.05
"""The fraction by which the interval of a device that measures regularly may vary."""
SERIES_MAX: Final = 100_000
"""Maximum number of series whose previous time is kept, in up to 1 kB each. The least recent one is dropped first."""
KEPT_S: Final = 7 * 86_400
"""All previous times are dropped this long after the last reading near a repeated hour."""
_HASHES_KEPT: Final = 8


class LocalReading(NamedTuple):
    """A reading with a local time near a repeated hour."""

    hour: RepeatedHour
    at_s: float
    """Its time as a parser gives it: within the hour, that of the first pass."""
    attributes: Mapping[str, Any]

    @property
    def possible_times_s(self) -> tuple[float, ...]:
        """The Unix times that it can have, in order. A meter may stamp the end of either pass as the hour's end."""
        first_s = self.hour.first_pass_s(self.at_s)
        return (first_s, first_s + self.hour.length_s) if self.is_within or self.is_end else (self.at_s,)

    @property
    def is_within(self) -> bool:
        return self.hour.start_s <= self.at_s < self.hour.end_s

    @property
    def is_end(self) -> bool:
        return self.at_s == self.hour.end_s

    @property
    def names_hash(self) -> int:
        return hash(frozenset(self.attributes))

    @property
    def content_hash(self) -> int:
        return hash(frozenset(self.attributes.items()))


@dataclass(slots=True)
class _History:
    """What is known of one series, up to the end of a repeated hour."""

    previous_s: float
    """The Unix time of its latest reading."""
    interval_s: float
    """The usual time between its readings."""
    names: tuple[int, ...] = ()
    """The `names_hash` of the latest readings at `previous_s`. A device may send a message for each quantity."""
    first_pass: tuple[int, ...] = ()
    """The `content_hash` of the latest readings in the first pass."""
    arrival_s: float = -math.inf
    """When its latest reading arrived."""

    def suggests_backlog(self, time_s: float, arrival_s: float) -> bool:
        """Return whether a reading may be a late one of `time_s`: it is the one that was due, or is part of a burst."""
        was_due = abs(time_s - self.previous_s - self.interval_s) <= JITTER * self.interval_s
        return was_due or arrival_s - self.arrival_s <= PROMPT_S

    def is_continued_by(self, time_s: float) -> bool:
        return 0 < time_s - self.previous_s <= 1.5 * self.interval_s

    def add(self, reading: LocalReading, time_s: float, arrival_s: float) -> None:
        self.arrival_s = arrival_s
        if time_s > self.previous_s:  # one gap says little about the interval
            self.interval_s = min(time_s - self.previous_s, 2 * self.interval_s)
        same_time = self.names if time_s == self.previous_s else ()
        self.previous_s, self.names = time_s, (*same_time, reading.names_hash)[-_HASHES_KEPT:]
        if reading.is_within and time_s < reading.hour.change_s:
            self.first_pass = (*self.first_pass, reading.content_hash)[-_HASHES_KEPT:]


def _is_second_pass(reading: LocalReading, history: _History | None, arrival_s: float) -> bool:
    """Decide for a reading within the hour. The first rule that applies wins."""
    first_s, second_s = reading.possible_times_s
    half_s, delay_s = reading.hour.length_s / 2, arrival_s - second_s
    if delay_s < -half_s:
        return False  # the second pass is far ahead, even for a fast clock
    if history is None:
        return -LIVE_S <= delay_s <= half_s
    if abs(delay_s) <= PROMPT_S and not history.suggests_backlog(first_s, arrival_s):
        return True
    is_late_copy = delay_s > half_s and reading.content_hash in history.first_pass
    if history.previous_s == second_s and not is_late_copy:
        return True  # the previous reading again, or another of its quantities
    if history.previous_s == first_s and reading.names_hash not in history.names:
        return False  # another quantity of the previous reading
    if history.is_continued_by(first_s):
        return False
    if history.is_continued_by(second_s):
        return True
    if delay_s <= LIVE_S:
        return delay_s >= -LIVE_S  # it is live, or else the second pass is still ahead
    if reading.content_hash in history.first_pass:
        return False  # a retransmission
    return first_s < history.previous_s


def _is_descending(readings: Sequence[LocalReading]) -> bool:
    """Return whether a batch has its newest reading first. A long step within the hour may lead to the other pass."""
    net_steps = 0
    for one, following in pairwise(readings):
        step_s = following.at_s - one.at_s
        may_change_pass = one.is_within and following.is_within and abs(step_s) >= one.hour.length_s / 2
        if step_s and not may_change_pass:
            net_steps += 1 if step_s > 0 else -1
    return net_steps < 0


class MessagePasses:
    """Gives the readings near a repeated hour their true times, and keeps the previous time of each series.

    Args:
        clock: Returns the Unix time at which the current message arrived. Without it, every message is a late one.
    """

    def __init__(self, clock: Callable[[], float] | None = None) -> None:
        self._clock = clock or (lambda: math.inf)
        self._histories: OrderedDict[int, _History] = OrderedDict()  # by a hash, because names can be long
        self._expires_s = math.inf

    def __len__(self) -> int:
        return len(self._histories)

    def times_s(self, source: object, readings: Sequence[LocalReading]) -> list[float]:
        """Return the Unix times of one message's readings. `source` is hashable, such as its user and topic."""
        arrival_s = self._clock()
        self._expires_s = arrival_s + KEPT_S
        if _is_descending(readings):
            return [self._time_s(source, one, arrival_s) for one in reversed(readings)][::-1]
        return [self._time_s(source, one, arrival_s) for one in readings]

    def expire(self) -> None:
        """Free the memory once no more backlogs are expected."""
        if self._histories and self._clock() > self._expires_s:
            self._histories.clear()

    def _time_s(self, source: object, reading: LocalReading, arrival_s: float) -> float:
        hour, time_s = reading.hour, reading.at_s
        if reading.is_end and abs(arrival_s - hour.change_s) < hour.length_s / 2:
            time_s = hour.change_s
        if time_s >= hour.end_s:
            return time_s  # not recorded, because a device may resume first, and send its backlog afterwards
        key = hash((source, hour, _series_of(reading.attributes)))
        history = self._histories.pop(key, None)
        if reading.is_within and _is_second_pass(reading, history, arrival_s):
            time_s += hour.length_s
        history = self._histories[key] = history or _History(time_s, hour.length_s)
        history.add(reading, time_s, arrival_s)
        if len(self._histories) > SERIES_MAX:
            self._histories.popitem(last=False)
        return time_s


def _series_of(attributes: Mapping[str, Any]) -> frozenset[tuple[str, Any]]:
    """Return the attributes that name a reading's series."""
    names = (*likely_device_names(attributes, has_topic=True), *filter(names_quantity, attributes))
    return frozenset((name, attributes[name]) for name in names if type(attributes[name]) is not float)
