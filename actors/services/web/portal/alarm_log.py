"""Pairs the results of the cluster's conditions into alarms with a start and an end.

An alarm starts with `entered` or `silent`, and ends with `left` or `back`. Only the retained results and the live ones
after them decide which alarms are active. A stored start without an end proves nothing, because its condition may have
been removed or restarted since.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

import msgspec

from cluster.conditions.alarms import AlarmId, Occurrence, alarm_effect, severity_rank, typed_key
from cluster.conditions.definition import digest
from cluster.wire.results import SEVERITIES, key_in

DISCARDS: Final = ("retired", "full", "forgotten", "restarted", "ended")
"""The types of result after which an active alarm may be gone without an end."""
RESULTS_MAX = 5_000
"""Maximum number of results kept for listing past alarms. The one that was added first is dropped."""
PERIOD_S: Final = 24 * 3600

Activation = tuple[str, int, float]
"""The condition, the sequence number and the time of the result that raised an alarm.

It is not unique, because each part of a divided condition numbers its own results.
"""


class AlarmResult(NamedTuple):
    """A condition's result that starts or ends an alarm. Times are Unix seconds."""

    condition: str
    key: str  # as printed
    what: str  # a key of STARTS or ENDS
    at_s: float
    sequence: int
    """Orders results with the same time. With the fields above, it identifies the result."""
    since_s: float
    """When the expression became true or false, before `lasting` or `ended_for`. For silence, the last reading."""
    accepted_s: float
    station: str | None = None
    values: tuple[tuple[str, float], ...] = ()
    payload: bytes = b""
    """The encoded attributes, including the hidden ones. The map keeps only those that can name a place."""
    typed_key: str = ""
    """`AlarmId.key`, or "" in the records of releases up to 0.19."""
    severity: str = ""
    """The result's SEVERITY_ATTRIBUTE. Those older records have it only in `payload`."""

    def attributes(self) -> dict[str, Any]:
        return msgspec.msgpack.decode(self.payload, type=dict[str, Any])

    @property
    def identity(self) -> tuple[str, str, str, float, int]:
        return self.condition, self.typed_key or self.key, self.what, self.at_s, self.sequence

    @property
    def activation(self) -> Activation:
        return self.condition, self.sequence, self.at_s

    @property
    def occurrence(self) -> Occurrence:
        return self.alarm, self.since_s

    @property
    def id(self) -> str:
        """Stands for `occurrence` in pages and requests."""
        return digest(msgspec.msgpack.encode(self.occurrence))

    @property
    def kind(self) -> str:
        return alarm_effect(self.what).kind or alarm_effect(self.what, self.attributes()).kind

    @property
    def alarm(self) -> AlarmId:
        return AlarmId(self.condition, self.typed_key or self._key_of_older_record(), self.kind)

    def _key_of_older_record(self) -> str:
        values = (self.payload and key_in(self.attributes())) or [self.key or None]
        return typed_key(values[0] if len(values) == 1 else tuple(values))


class Alarm(msgspec.Struct):
    """An alarm as sent to browsers. Times are Unix seconds, and None if unknown."""

    condition: str
    kind: str  # "when" or "silent"
    station: str | None
    key: str | None
    since: float | None
    """When the expression became true, or the time of the last reading before the silence."""
    raised: float | None
    """When the condition reported the alarm."""
    until: float | None
    values: dict[str, float]
    """The values of the reading that raised the alarm."""
    severity: str = "warning"
    place: str | None = None
    """For a zone alarm, the name of the zone, or else the position."""


type Locator = Callable[[Alarm, AlarmResult], Alarm]
"""Adds the place of a result to its alarm."""


class ActiveAlarms:
    """The alarms that are active according to one subscription's retained and live results."""

    def __init__(self) -> None:
        self.starts: dict[AlarmId, AlarmResult] = {}

    def add(self, result: AlarmResult) -> None:
        if alarm_effect(result.what).step == "start":
            self.starts[result.alarm] = result
        else:
            self.starts.pop(result.alarm, None)


class AlarmLog:
    """The recent results from all sources, in any order and with duplicates."""

    def __init__(self) -> None:
        self._results: dict[tuple[str, str, str, float, int], AlarmResult] = {}
        self.overflowed = False

    def add(self, result: AlarmResult) -> None:
        self._results.setdefault(result.identity, result)
        if len(self._results) > RESULTS_MAX:
            del self._results[next(iter(self._results))]
            self.overflowed = True

    def of_station(self, station: str) -> AlarmLog:
        log = AlarmLog()
        log._results = {identity: one for identity, one in self._results.items() if one.station == station}
        return log

    def ended(self, active: ActiveAlarms, now_s: float, located: Locator = lambda alarm, _: alarm) -> list[Alarm]:
        """Return the alarms that are no longer active and have a result in the last PERIOD_S, newest first."""
        started: dict[AlarmId, AlarmResult] = {}
        pairs: list[tuple[AlarmResult | None, AlarmResult]] = []  # (start, end), or the start twice if no end is known
        for result in sorted(self._results.values(), key=lambda one: (one.at_s, one.sequence)):
            start = started.pop(result.alarm, None)
            if alarm_effect(result.what).step == "end":
                pairs.append((start, result))
            else:
                started[result.alarm] = result
                if start is not None and start.occurrence != result.occurrence:
                    pairs.append((start, start))
        current = {start.identity for start in active.starts.values()}
        pairs += [(start, start) for start in started.values() if start.identity not in current]
        pairs.sort(key=lambda pair: -pair[1].at_s)
        recent = (pair for pair in pairs if now_s - pair[1].accepted_s <= PERIOD_S)
        return [located(_alarm(start, last), start or last) for start, last in recent]


def alarms_of(starts: Iterable[AlarmResult], located: Locator) -> list[Alarm]:
    """Return the alarms that began with these results and have no known end, newest first."""
    return [located(_alarm(start, start), start) for start in sorted(starts, key=lambda one: -one.since_s)]


def _alarm(start: AlarmResult | None, last: AlarmResult) -> Alarm:
    alarm = Alarm(last.condition, last.kind, last.station, last.key, since=None, raised=None, until=None, values={})
    alarm.severity = SEVERITIES[severity_rank((start or last).severity)]
    if last.what == "back":
        alarm.since, alarm.until = last.since_s, last.at_s
    elif last.what == "left":
        alarm.until = last.since_s
    if start is not None:
        alarm.since, alarm.raised = start.since_s, start.at_s
        alarm.values = dict(start.values) if start.what == "entered" else {}
    return alarm
