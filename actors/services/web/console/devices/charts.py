"""Reads the numbers and states of one device from the matched output, for its chart.

Indexing every number of every device would cost each cluster time and disk, for charts that are rarely opened. The
output is scanned instead, newest rows first and for SCAN_S per request, so a long period appears piece by piece.
"""

import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import tzinfo
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

from actors.services.web.console.devices.record import NAME_CHARACTERS, VALUES_MAX
from actors.services.web.history.follower import VALUE_MAX
from actors.services.web.history.index import OutputPosition
from actors.services.web.history.sheet import csv_line, time_cell
from actors.services.web.output import open_output
from actors.services.web.portal.quantities import is_minor
from cluster.config import Config
from cluster.language.normal import NormalForm, Value
from cluster.messages.documents import Document
from cluster.payloads.reading_time import STAMPS, reading_time_s
from cluster.readings.limits import label_of
from cluster.wire.reserved import INTERNAL
from cluster.wire.results import HIDDEN

SCAN_S = 0.25
POINTS_MAX = 1_000
ALL_POINTS_MAX: Final = 10_000
"""Beyond this many points of one attribute, or of all attributes together, neighbouring points are merged."""
STATES_MAX: Final = 12
"""An attribute's further states are drawn as OTHER."""
OTHER: Final = "(other)"
SKEW_S: Final = 300
"""A reading dated outside the chart's period, and more than this from its arrival time, is drawn at its arrival."""


def not_charted(config: Config, keys: Sequence[str]) -> frozenset[str]:
    """Return the attributes that name a device or date a reading."""
    names = *keys, config.web.readings.time, "device", "topic", "edge.publisher"
    return frozenset((*names, *STAMPS, *INTERNAL))


def is_drawable(value: Value) -> bool:
    return isinstance(value, str) or (value is not None and abs(value) <= VALUE_MAX)


class DisplayRank(NamedTuple):
    """Sorts a device's attributes: numbers first, then booleans, texts, and minor ones."""

    is_minor: bool  # an identifier, clock, position or diagnostic, or a duplicate such as `object.temp` beside `temp`
    is_text: bool
    is_boolean: bool
    name: str


def display_rank(name: str, value: Value, names: Container[str], config: Config) -> DisplayRank:
    place = config.web.readings.latitude, config.web.readings.longitude
    return DisplayRank(name in place or is_minor(name, value, names), isinstance(value, str), type(value) is bool, name)


@dataclass(slots=True)
class _Point:
    """The readings of one attribute in one step of time. Each state has its own point, so a brief one is not lost."""

    count: int
    total: float
    low: float
    high: float
    accepted_s: float
    """When the first of them was accepted."""
    last_s: float  # the time at which the latest of them is drawn
    is_misdated: bool  # whether any is drawn at its arrival; see SKEW_S

    def merge(self, other: _Point) -> None:
        self.last_s, self.is_misdated = max(self.last_s, other.last_s), self.is_misdated or other.is_misdated
        self.count, self.total = self.count + other.count, self.total + other.total
        self.low, self.high = min(self.low, other.low), max(self.high, other.high)
        self.accepted_s = min(self.accepted_s, other.accepted_s)


type _Points = dict[tuple[int, str | None], _Point]
"""Points by the number of their step, and their state. Numbers have the state None."""


class DeviceScan(ABC):
    """Reads a device's readings under one permission, each of them once. Use it in one thread at a time."""

    def __init__(self, config: Config, permitted: NormalForm, keys: Sequence[str], device: str) -> None:
        self._config, self._permitted, self._keys, self._device = config, permitted, keys, device
        self.read_offsets: dict[int, range] = {}  # the offsets that have been read, by slot

    def advance(
        self, since_s: float, seen_s: float, ends: Mapping[int, OutputPosition], period: tuple[float, float]
    ) -> bool:
        """Read further rows that were accepted from `since_s` on, and return whether all have been read.

        Args:
            seen_s: When the device's last row before `ends` was accepted. Later segments need not be opened.
            period: The times to draw.

        Raises:
            OutputError, OSError: The output cannot be read.
        """
        if (output := open_output(self._config, self._config.output.commit_age_s / 2)) is None:
            return True
        from actors.services.web.console.devices import scanning

        deadline_s, keys = time.monotonic() + SCAN_S, self._keys
        for slot in ends.keys() & output.slots().keys():
            segments = [
                one
                for one in output.segments(slot, None, ends[slot].next)
                if one.time_last_us / 1e6 >= since_s and one.time_first_us / 1e6 <= seen_s
            ]
            if not segments:
                continue
            first = max(segments[0].first, output.slots()[slot].first)
            stop = min(max(one.last for one in segments) + 1, ends[slot].next)
            step = scanning.step_rows(output, slot, first, stop)
            read = self.read_offsets.get(slot, range(0))
            if read.stop <= first:
                read = range(stop, stop)
            # Extend the range that has been read: first forwards over new rows, and then backwards over older ones.
            while read.stop < stop or read.start > first:
                if read.stop < stop:
                    offsets = range(read.stop, min(read.stop + step, stop))
                else:
                    offsets = range(max(read.start - step, first), read.start)
                # Read the whole step first, so that a failure does not leave rows to be counted twice.
                for rows in list(scanning.readings_in(output, slot, offsets, self._permitted, keys, self._device)):
                    for attributes, accepted_s in scanning.timed_attributes(rows):
                        if accepted_s >= since_s:
                            self._add_if_in(attributes, accepted_s, *period)
                read = self.read_offsets[slot] = range(min(read.start, offsets.start), max(read.stop, offsets.stop))
                if time.monotonic() > deadline_s:
                    return False
        return True

    def _add_if_in(self, attributes: Mapping[str, Value], accepted_s: float, from_s: float, to_s: float) -> None:
        time_s = reading_time_s(attributes, accepted_s, name=self._config.web.readings.time)
        is_misdated = not from_s <= time_s <= to_s and abs(time_s - accepted_s) > SKEW_S
        if from_s <= (accepted_s if is_misdated else time_s) <= to_s:
            self._add(attributes, accepted_s, time_s, is_misdated)

    @abstractmethod
    def _add(self, attributes: Mapping[str, Value], accepted_s: float, time_s: float, is_misdated: bool) -> None: ...


class DeviceReadings(DeviceScan):
    """Collects the single readings that have any of some attributes, as lines of CSV with their times."""

    def __init__(
        self, config: Config, permitted: NormalForm, keys: Sequence[str], device: str, names: Sequence[str]
    ) -> None:
        super().__init__(config, permitted, keys, device)
        self._names = [name for name in names if name not in INTERNAL and not name.startswith(HIDDEN)]
        self._zone = ZoneInfo(config.web.readings.timezone)
        self.header = csv_line("device", "time", "received", *self._names)
        self.rows: list[tuple[float, str]] = []

    def _add(self, attributes: Mapping[str, Value], accepted_s: float, time_s: float, is_misdated: bool) -> None:
        if any(name in attributes for name in self._names):
            times = time_cell(time_s, self._zone), time_cell(accepted_s, self._zone)
            self.rows.append((time_s, csv_line(self._device, *times, *map(attributes.get, self._names))))


class DeviceChart(DeviceScan):
    """Merges a device's values into a bounded number of points."""

    def __init__(self, config: Config, permitted: NormalForm, keys: Sequence[str], device: str) -> None:
        super().__init__(config, permitted, keys, device)
        self._step_ms = 1
        self._series: defaultdict[str, _Points] = defaultdict(dict)
        self._states: defaultdict[str, set[str]] = defaultdict(set)
        self._skipped = not_charted(config, keys)

    def document(self, names: Sequence[str], since_s: float) -> Document:
        """Return the times, means, minima and maxima of some attributes. `step_s` is 0 if no readings were merged."""
        for points in self._series.values():
            for number in [number for number, point in points.items() if point.accepted_s < since_s]:
                del points[number]
        chosen = [point for name in names for point in self._series.get(name, {}).values()]
        return {
            "lines": [line for name in names for line in self._lines(name)],
            "step_s": self._step_ms / 1000 if any(point.count > 1 for point in chosen) else 0,
            "misdated": any(point.is_misdated for point in chosen),
        }

    def _lines(self, name: str) -> Iterator[Document]:
        """Yield the line of an attribute's numbers, and that of its states, whose values are indexes into `states`."""
        points = sorted(self._series.get(name, {}).items(), key=lambda entry: entry[1].last_s)
        numbers = [(number, one) for (number, state), one in points if state is None]
        if numbers or not points:
            yield {
                "name": name,
                "times": [one.last_s if one.count == 1 else (at + 0.5) * self._step_ms / 1000 for at, one in numbers],
                "values": [one.low if one.low == one.high else one.total / one.count for _, one in numbers],
                "lows": [one.low for _, one in numbers],
                "highs": [one.high for _, one in numbers],
            }
        if reports := [(one.last_s, state) for (_, state), one in points if state is not None]:
            states = sorted({state for _, state in reports})
            times, values = [at_s for at_s, _ in reports], [states.index(state) for _, state in reports]
            yield {"name": name, "times": times, "values": values, "lows": values, "highs": values, "states": states}

    def _add(self, attributes: Mapping[str, Value], accepted_s: float, time_s: float, is_misdated: bool) -> None:
        time_s = accepted_s if is_misdated else time_s
        for name, value in attributes.items():
            is_full = name not in self._series and len(self._series) >= VALUES_MAX
            if is_full or name in self._skipped or name.startswith(HIDDEN) or value is None or not is_drawable(value):
                continue
            state, amount = (self._state(name, value), 0) if isinstance(value, bool | str) else (None, value)
            point = _Point(1, amount, amount, amount, accepted_s, time_s, is_misdated)
            _merge_into(self._series[name], (round(1000 * time_s) // self._step_ms, state), point)
        self._widen_steps_to_fit()

    def _widen_steps_to_fit(self) -> None:
        while sizes := list(map(len, self._series.values())):
            if max(sizes) <= POINTS_MAX and sum(sizes) <= ALL_POINTS_MAX:
                break
            self._step_ms *= 2  # merge each pair of neighbouring steps
            for name, points in self._series.items():
                wider = self._series[name] = {}
                for (number, state), point in points.items():
                    _merge_into(wider, (number // 2, state), point)

    def _state(self, name: str, value: bool | str) -> str:
        state, known = (label_of(value) or "")[:NAME_CHARACTERS], self._states[name]
        if len(known) < STATES_MAX:
            known.add(state)
        return state if state in known else OTHER


def _merge_into(points: _Points, key: tuple[int, str | None], point: _Point) -> None:
    if points.setdefault(key, point) is not point:
        points[key].merge(point)


def csv_of(device: str, chart: Document, zone: tzinfo) -> str:
    """Return the points of a chart as CSV, in which no text can become a spreadsheet formula."""
    rows = [csv_line("device", "attribute", "time", "step_s", "value", "low", "high")]
    for line in chart["lines"]:
        for time_s, *values in zip(line["times"], line["values"], line["lows"], line["highs"], strict=True):
            cells = [line["states"][values[0]], "", ""] if "states" in line else values
            rows.append(csv_line(device, line["name"], time_cell(time_s, zone), chart["step_s"], *cells))
    return "".join(rows)
