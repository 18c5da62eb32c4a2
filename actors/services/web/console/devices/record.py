"""What the console knows of one device. Times are Unix seconds.

Adding a sighting is idempotent, and does not depend on the order. Stored records have the fields in this order, so a
new field goes last, with a default.
"""

import math
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec

from actors.services.web.portal.positions import position_in
from actors.services.web.portal.recency import BEAT_S, BEATS, overdue_after_s, usual_interval_s
from cluster.language.geo import is_position
from cluster.language.normal import Value
from cluster.payloads.device_messages import FORWARDED_PUBLISHER, PUBLISHER
from cluster.payloads.sparkplug import BIRTH_NUMBER, edge_node_of
from cluster.payloads.unread import KEPT_BYTES
from cluster.readings.reading import ReadingColumns
from cluster.wire.content import CONTENT, about_of, take_content
from cluster.wire.origin import ORIGIN_CLUSTER
from cluster.wire.reserved import INTERNAL
from cluster.wire.results import HIDDEN

VALUES_MAX = 200
"""Maximum number of a device's attributes. Those that it has sent most recently are kept."""
NAME_CHARACTERS: Final = 256
"""Longer names, topics and texts are shortened."""
DEATHS_KEPT: Final = 8
AVAILABILITY: Final = ("will", "offline", "online")
"""The kinds of message that change a device's state, although they are no readings."""


class Fix(NamedTuple):
    """A device's position. Of two, the greater is the newer."""

    time_s: float
    seen_s: float  # when its reading arrived
    latitude: float
    longitude: float


class Stamp(NamedTuple):
    """When a reading was taken, and when it arrived. Of two, the greater is the newer."""

    time_s: float
    seen_s: float


class Sighting(NamedTuple):
    """A row of the output, with the rhythm of the rows of its device that were read with it."""

    device: str
    publisher: str
    sequence: int
    stamp: Stamp
    attributes: dict[str, Value]
    content: str | None  # the attribute CONTENT, which encodes the original MQTT message
    beats: list[int]
    first_s: float  # when the first of those rows arrived
    fix: Fix | None = None

    @property
    def seen_s(self) -> float:
        return self.stamp.seen_s

    @property
    def topic(self) -> str:
        topic = self.attributes.get("topic")
        return topic[:NAME_CHARACTERS] if isinstance(topic, str) else ""

    @property
    def is_forwarded(self) -> bool:
        # A link between clusters passes `edge.publisher` on, but is no gateway itself.
        return FORWARDED_PUBLISHER in self.attributes and ORIGIN_CLUSTER not in self.attributes


class Device(msgspec.Struct, array_like=True):
    """From `seen_s` to `payload_bytes`, the fields describe the reading that arrived last."""

    name: str
    seen_s: float = 0.0  # 0 while only its availability is known; such a device is not listed
    publisher: str = ""
    is_forwarded: bool = False
    """Whether the publisher is a gateway."""
    topic: str = ""
    names: list[str] = []  # the names of its attributes
    payload: bytes | None = None
    """The first KEPT_BYTES of the original payload, if the output has it."""
    payload_bytes: int = 0
    values: dict[str, tuple[Value, float]] = {}
    """The newest value of each attribute, and when it arrived."""
    has_more_values: bool = False  # whether VALUES_MAX has displaced any
    beats: list[int] = []  # see `recency.py`
    online_s: float = 0.0
    offline_s: float = 0.0
    """When it was last announced to be online, and offline."""
    birth: tuple[float, int] | None = None
    """The time and the `bdSeq` of a Sparkplug edge node's last birth."""
    deaths: list[tuple[float, int]] = []  # the same for its last deaths, which may be read before their births
    node_ended_s: float = 0.0  # for a Sparkplug device, the `ended_s` of its edge node
    fix: Fix | None = None
    taken: dict[str, float] = {}
    """When each of the `values` was taken, unless that was when it arrived."""
    outdated: dict[str, Value] = {}
    """The values of the last reading that are not in `values`, because they come from a backlog."""
    first_s: float | None = None  # when its first reading arrived
    source: tuple[Stamp, str, int] | None = None
    """The newest reading, with its publisher and sequence number."""

    @property
    def ended_s(self) -> float:
        """When it last went offline. After a birth, a death with another `bdSeq` is an earlier connection's will."""
        born_s, current = self.birth or (math.inf, None)
        deaths = (at_s for at_s, number in self.deaths if number == current or at_s < born_s)
        return max(self.offline_s, self.node_ended_s, *deaths)

    @property
    def is_offline(self) -> bool:
        return (ended_s := self.ended_s) >= self.seen_s and ended_s > self.online_s

    @property
    def known_values(self) -> dict[str, Value]:
        """The newest value of each attribute, from whichever reading had it, and the publisher."""
        return {name: value for name, (value, _) in self.values.items()} | {PUBLISHER: self.publisher}

    def stamp_of(self, name: str) -> Stamp:
        """Return the stamp of one of the `values`."""
        _, seen_s = self.values[name]
        return Stamp(self.taken.get(name, seen_s), seen_s)

    def position(self, columns: ReadingColumns) -> Fix | None:
        """Return its newest position. A record of an earlier release has only the coordinates that arrived last."""
        if self.fix is not None:  # an earlier release took some lost fixes for positions
            return self.fix if is_position(self.fix.latitude, self.fix.longitude) else None
        pair = [self.values.get(name, (None, 0.0)) for name in (columns.latitude, columns.longitude)]
        place = position_in(self.known_values, columns) if pair[0][1] == pair[1][1] else None
        return place and Fix(pair[0][1], pair[0][1], *place)

    @property
    def last_reading(self) -> dict[str, Value]:
        """Only the attributes of the reading that arrived last."""
        return {name: self.values[name][0] for name in self.names if name in self.values} | self.outdated

    @property
    def interval_s(self) -> int | None:
        """The usual time between its readings."""
        # A record of an earlier release lacks `first_s`, but the first reading came before the end of the first beat.
        first_s = min(self.first_s or self.seen_s, *(BEAT_S * (beat + 1) for beat in self.beats[:1]), self.seen_s)
        return usual_interval_s(self.beats, self.seen_s - first_s)

    @property
    def silent_from_s(self) -> float:
        return 0 if self.is_offline else self.seen_s + overdue_after_s(self.interval_s)

    def completed_by(self, earlier: Device) -> Device:
        """Add what another record of this device has from readings that this one has not seen, and return this one."""
        for name in earlier.values.keys() - self.values.keys():
            self._set(name, earlier.values[name][0], earlier.stamp_of(name))
        self._drop_excess_values()
        self.beats = sorted({*self.beats, *earlier.beats})[-BEATS:]
        self.fix = self.fix or earlier.fix
        return self

    def add(self, row: Sighting) -> bool:
        """Add a sighting, and return whether it is a reading."""
        about = about_of({CONTENT: row.content}) if row.content else None
        number = row.attributes.get(BIRTH_NUMBER)
        numbered = (row.seen_s, number) if type(number) is int and edge_node_of(row.topic) else None
        if about is None or about.kind not in AVAILABILITY:
            self._add_reading(row)
            if numbered:
                self.birth = max(self.birth or numbered, numbered)
            for name, value in about.names.items() if about else ():
                self.values.setdefault(name, (value, row.seen_s))
            return True
        if about.kind == "online":
            self.online_s = max(self.online_s, row.seen_s)
        elif numbered:
            self.deaths = sorted({*self.deaths, numbered})[-DEATHS_KEPT:]
        else:
            self.offline_s = max(self.offline_s, row.seen_s)
        return False

    def _add_reading(self, row: Sighting) -> None:
        self.beats = sorted({*self.beats, *row.beats})[-BEATS:]
        self.first_s = min(self.first_s or row.first_s, row.first_s)
        if row.fix:
            self.fix = max(self.fix or row.fix, row.fix)
        if self.source is None or row.stamp >= self.source[0]:
            self.source = row.stamp, row.publisher, row.sequence
        own = {name: _shortened(row.attributes[name]) for name in _shown_names(tuple(row.attributes))}
        is_last = row.seen_s >= self.seen_s
        last = own if is_last else self.last_reading
        for name, value in own.items():
            if name not in self.values or row.stamp >= self.stamp_of(name):
                self._set(name, value, row.stamp)
        self._drop_excess_values()
        if is_last:
            # A long content continues in other attributes.
            content = take_content(row.attributes | {CONTENT: row.content}) if row.content else None
            self.payload = None if content is None else content.payload[:KEPT_BYTES]
            self.payload_bytes = 0 if content is None else len(content.payload)
            self.seen_s, self.publisher, self.is_forwarded = row.seen_s, row.publisher, row.is_forwarded
            self.topic = row.topic
        self.names = [name for name in last if name in self.values]
        self.outdated = {name: last[name] for name in self.names if self.values[name][0] != last[name]}

    def _set(self, name: str, value: Value, stamp: Stamp) -> None:
        self.values[name] = value, stamp.seen_s
        if stamp.time_s == stamp.seen_s:
            self.taken.pop(name, None)
        else:
            self.taken[name] = stamp.time_s

    def _drop_excess_values(self) -> None:
        if len(self.values) > VALUES_MAX:
            last_first = sorted(self.values, key=lambda name: self.stamp_of(name).seen_s, reverse=True)
            self.values = {name: self.values[name] for name in last_first[:VALUES_MAX]}
            self.taken = {name: time_s for name, time_s in self.taken.items() if name in self.values}
            self.has_more_values = True


def _shortened(value: Value) -> Value:
    return f"{value:.{NAME_CHARACTERS}}…" if type(value) is str and len(value) > NAME_CHARACTERS else value


@lru_cache(maxsize=64)  # a fleet has few kinds of reading
def _shown_names(names: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(name for name in names if name not in INTERNAL and not name.startswith(HIDDEN))
