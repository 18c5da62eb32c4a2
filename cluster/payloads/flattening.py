"""Converts a decoded payload's nested objects and lists to flat attributes, within the limits of a publication.

An attribute's name is its path, joined by dots; a list element is named by its index. Values in lists are added last,
shortest list first. A waveform of a thousand samples therefore displaces neither the other values nor a pair of
coordinates. An empty list or object counts as the shortest list, and is recorded in EMPTY.
"""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from operator import length_hint
from typing import Any, Final

from cluster.helpers.repeated_hour.hours import RepeatedHour
from cluster.language.cut_lists import CUT, WHOLE_LISTS, is_in_list, may_lack_elements, outer_list, whole_lists
from cluster.language.empties import EMPTY, LIST, OBJECT, Empty, empties_in, empties_text
from cluster.payloads.decoded import Measured, Value
from cluster.payloads.sharing import Described, Trace
from cluster.payloads.text import number_if_obvious

ATTRIBUTES: Final = 256
STRING_BYTES: Final = 64 * 1024
NAME_BYTES: Final = 256
NESTING: Final = 16
LIST_BYTES: Final = 16 * 1024
"""Maximum total size of the names and strings that come from lists."""
INTEGER_LOWEST: Final = -(2**63)
INTEGER_END: Final = 2**64
NAME_KEYS: Final = ("value_type", "name", "key", "type")
"""The keys that may hold the name in a list element such as `{"name": "temp", "value": 20}`."""
SENSOR_COMMUNITY_LIST: Final = "sensordatavalues"
"""The list in which sensor.community's firmware sends its readings. Their names get no prefix."""

_VALUE_BYTES: Final = 12
"""An upper bound for an attribute's encoded size, apart from the characters of its name and string value."""
_STEPS_PER_ATTRIBUTE: Final = 4  # bounds the lists and list elements that are examined, relative to the capacity
_SKIPS_KEPT: Final = 16  # the maximum length of `Collector.skips` without tracing
_CUT_NAMES_MAX: Final = 64  # with more in `Collector.cut_names`, no list counts as complete
_CUTS_EXAMINED: Final = 4096
"""Once a full publication has cost this many values, an object's further members are only counted."""
_NO_NAMES: Final[frozenset[str]] = frozenset()
_NO_SPACE: Final = "beyond the limits of a publication"


def key_name(key: Any) -> str | None:
    """Return the name for a map key. CBOR and MessagePack also allow integers and bytes as keys."""
    if type(key) is str:
        return key
    return str(key) if type(key) is int else key.decode(errors="replace") if type(key) is bytes else None


def named_values(elements: Iterable[Any]) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each list element such as `{"name": "temp", "value": "20.5"}`."""
    for element in elements:
        if type(element) is dict and "value" in element:
            for key in NAME_KEYS:
                if type(name := element.get(key)) is str:
                    yield name, number_if_obvious(element["value"])
                    break


def encoded_bytes(attributes: dict[str, Value]) -> int:
    """Return an upper bound for the encoded size of valid attributes."""
    texts = "".join(attributes) + "".join([value for value in attributes.values() if type(value) is str])
    return len(texts.encode()) + _VALUE_BYTES * len(attributes)


class Collector:
    """Collects at most `capacity` attributes in `found`, and counts the values that it skips.

    With `traces`, it also records every skipped name, and has a `trace` of the names that hold the same value.
    """

    __slots__ = (
        "_lists_queued", "_string_bytes", "batch", "capacity", "cut", "cut_names", "found", "is_blind", "lists",
        "names_empties", "repeated_hour", "skipped", "skips", "trace",
    )  # fmt: skip

    def __init__(self, capacity: int, string_bytes: int, *, traces: bool = False) -> None:
        self.capacity = capacity
        self._string_bytes = string_bytes
        self.found: dict[str, Value] = {}
        self.batch: Sequence[Measured] = ()
        """The readings that the values come from, if the payload's format has readings."""
        self.skipped = 0
        self.cut = 0
        """How many of the skipped values were sound, but beyond a limit."""
        self.cut_names: frozenset[str] = _NO_NAMES
        """The lists, objects and single values that they belong to, and lists with a broken value. "" is all."""
        self.skips: list[tuple[str, str]] = []
        """The name and the reason for the first skipped values, or with `traces` for all."""
        self.is_blind = False
        """Whether something was skipped that may contain names, which `skips` therefore lacks."""
        self.trace = Trace() if traces else None
        self.lists: list[tuple[int, int, str, Any, int]] = []
        """A heap of the lists that `expand_lists` has yet to add: (length, arrival order, prefix, list, depth).

        An empty list or object has its entry for EMPTY in place of the list.
        """
        self._lists_queued = 0
        self.names_empties = True
        """Whether to add EMPTY. The SDK adds it itself, and only if there is space."""
        self.repeated_hour: RepeatedHour | None = None
        """Set if the payload's `time` has no zone, and is in or near the hour that daylight saving time repeats."""

    def add_members(self, members: Iterable[tuple[Any, Any]], prefix: str = "", depth: int = 0) -> None:
        """Add the scalars and nested objects among these names and values, and queue the lists.

        A value is skipped if it is invalid, if its name is invalid or taken, or if the publication is full.
        """
        found, capacity, string_bytes, members = self.found, self.capacity, self._string_bytes, iter(members)
        for key, value in members:
            if type(key) is not str and (key := key_name(key)) is None:
                self.skip(prefix, "not named by a text or a number", has_names=True)
                continue
            name, kind = prefix + key, type(value)
            if kind is dict or kind is list:
                if depth >= NESTING or len(name) >= NAME_BYTES:
                    self.skip(name, has_names=True)
                elif not value:
                    self._queue_empty(name, OBJECT if kind is dict else LIST)
                elif kind is dict:
                    self.add_members(value.items(), name + ".", depth + 1)
                else:
                    self.queue_list(value, name + ".", depth + 1)
            elif (
                (
                    # The usual values need no call. The difference excludes NaN and the infinities.
                    (kind is str and len(value) <= string_bytes and value.isascii())
                    or (kind is int and 0 <= value < INTEGER_END)
                    or (kind is float and value - value == 0.0)
                    or self.is_valid(value)
                )
                and name >= "\1"  # not empty; a leading null is reserved for the payload, see `wire/content.py`
                and name not in found
                and len(found) < capacity
                and name != "topic"
                and (len(name) <= NAME_BYTES if name.isascii() else _fits(name, NAME_BYTES))
            ):
                found[name] = value
            # The value is not added. The remaining branches only determine the reason that is reported.
            elif name in found or name == "topic" or name < "\1":
                self.skip(name, "under a name that is taken or reserved")
            elif self.cut > _CUTS_EXAMINED and len(found) >= capacity and self.trace is None:
                # The rest is only counted, and a dict knows how much is left. A traced read needs every name.
                self.skip(prefix, count=1 + (length_hint(members) or sum(1 for _ in members)))
                return
            else:
                # A string that is merely too long is reported as exceeding a limit, not as broken.
                is_sound = self.is_valid(value) or (kind is str and 4 * len(value) > self._string_bytes)
                fault = "an integer of more than 64 bits" if kind is int else "broken or binary"
                self.skip(name, _NO_SPACE if is_sound else fault)
                if not is_sound and kind is not bytes and is_in_list(name):
                    self._mark_incomplete(name)

    def skip(self, name: str, reason: str = _NO_SPACE, count: int = 1, *, has_names: bool = False) -> None:
        """Count values that do not become attributes. `name` may be the prefix of a list's elements."""
        self.skipped += count
        if reason is _NO_SPACE:
            self.cut += count
            if count:
                self._mark_incomplete(name.removesuffix("."))
        if count and (has_names or not name):
            self.is_blind = True
        if count and (len(self.skips) < _SKIPS_KEPT or self.trace is not None):
            self.skips.append((name[:NAME_BYTES].removesuffix("."), reason))

    def _mark_incomplete(self, name: str) -> None:
        if len(self.cut_names) <= _CUT_NAMES_MAX and (outer := outer_list(name)) not in self.cut_names:
            self.cut_names |= {outer}

    def take_skips(self, other: Collector) -> None:
        """Count the values that another collector has skipped as skipped by this one."""
        self.skipped, self.cut = self.skipped + other.skipped, self.cut + other.cut
        self.skips += other.skips[: _SKIPS_KEPT - len(self.skips)] if self.trace is None else other.skips
        self.is_blind |= other.is_blind
        if len(self.cut_names) <= _CUT_NAMES_MAX:
            self.cut_names |= other.cut_names

    def put_first(self, attributes: dict[str, Value]) -> None:
        """Add attributes that take precedence. If there are then too many, the last ones are dropped."""
        self.found = attributes | self.found | attributes  # the first operand sets the order, the last the values
        while len(self.found) > max(self.capacity, 0):
            self.skip(self.found.popitem()[0])

    def finish(self) -> dict[str, Value]:
        """Return the attributes, with CUT if a limit has cost values, and WHOLE_LISTS if `all` needs it."""
        if not self.cut_names or self.capacity <= 1:
            return self.found
        was_cut = may_lack_elements(self.found)  # by another broker, so any list may be incomplete
        if not self.cut:  # an element was broken, or the envelope of a split reading was cut
            whole = "" if was_cut else self._whole_lists()
            if set(map(outer_list, filter(is_in_list, self.found))).difference(filter(None, whole.split(","))):
                self.put_first({WHOLE_LISTS: whole})
        if self.cut:
            self.found.pop(WHOLE_LISTS, None)
            self.put_first({CUT: 0})
            if not was_cut and self._whole_lists():
                self.put_first({CUT: 0, WHOLE_LISTS: ""})
                self.found[WHOLE_LISTS] = self._whole_lists()  # making space may have cut another list
            self.found[CUT] = self.cut  # including the values that have made space
        return self.found

    def describe(self, attributes: dict[str, Value]) -> Described:
        assert self.trace is not None, "only a traced read can be described"
        return Described(attributes, self.trace.shared(attributes), self.skipped, self.skips, self.is_blind)

    def _whole_lists(self) -> str:
        if "" in self.cut_names or len(self.cut_names) > _CUT_NAMES_MAX:
            return ""
        cut, text = tuple(f"{name}." for name in self.cut_names), ""
        lists = (outer for name in self.found if not name.startswith(cut) and (outer := outer_list(name)) != name)
        for name in dict.fromkeys(lists):
            if name and "," not in name and _fits(text + name, min(NAME_BYTES, self._string_bytes)):
                text += f"{name},"
        return text[:-1]

    def queue_list(self, elements: list[Any], prefix: str = "", depth: int = 0) -> None:
        if not elements:
            self._queue_empty(prefix.removesuffix("."), LIST)
        elif self._lists_queued >= _STEPS_PER_ATTRIBUTE * self.capacity:
            self.skip(prefix, count=len(elements), has_names=True)
        else:
            self._lists_queued += 1
            heapq.heappush(self.lists, (len(elements), self._lists_queued, prefix, elements, depth))

    def _queue_empty(self, name: str, kind: str) -> None:
        if not self.names_empties:
            return
        if len(self.lists) < _STEPS_PER_ATTRIBUTE * self.capacity and _fits(name, NAME_BYTES):
            heapq.heappush(self.lists, (0, 0, name, (name, kind), 0))
        else:
            self.skip(name)

    def expand_lists(self, space_bytes: int) -> None:
        """Add the elements of the queued lists, while the attributes stay within `capacity` and `space_bytes`."""
        found, steps_left = self.found, _STEPS_PER_ATTRIBUTE * self.capacity
        scalar_count = len(found)
        space_bytes = min(space_bytes - encoded_bytes(found), LIST_BYTES)
        empties: list[Empty] = []
        while self.lists:
            length, _, prefix, elements, depth = heapq.heappop(self.lists)
            if not length:
                if EMPTY in found or len(found) < self.capacity:
                    found.setdefault(EMPTY, "")  # before longer lists take the space
                    empties.append(elements)
                else:
                    self.skip(prefix)
                continue
            taken = elements[: max(min(steps_left, self.capacity - len(found)), 0)]
            steps_left -= len(taken)
            if length > len(taken):
                has_names = self.trace is not None and not {dict, list}.isdisjoint(map(type, elements[len(taken) :]))
                self.skip(prefix, count=length - len(taken), has_names=has_names)
            if taken and type(taken[0]) is dict:
                name_prefix = "" if prefix == f"{SENSOR_COMMUNITY_LIST}." else prefix
                self.add_members(named_values(taken), name_prefix, depth)
                if self.trace is not None:
                    named = ((at, name) for at, one in enumerate(taken) for name, _ in named_values([one]))
                    self.trace.copied_all((name_prefix + name, f"{prefix}{at}.value") for at, name in named)
            self.add_members(zip(map(str, range(length)), taken, strict=False), prefix, depth)
        if empties:
            found[EMPTY] = empties_text(empties + empties_in(found))
            if not self.is_valid(found[EMPTY]):
                del found[EMPTY]
                self.skip(EMPTY)
        from_lists = dict(islice(found.items(), scalar_count, None))
        if encoded_bytes(from_lists) > space_bytes:
            for name, value in from_lists.items():
                if (size_bytes := encoded_bytes({name: value})) <= space_bytes:
                    space_bytes -= size_bytes
                else:
                    del found[name]
                    self.skip(name)

    def add(self, name: str, value: Any) -> None:
        self.add_members(((name, value),))

    def is_valid(self, value: Any) -> bool:
        """Return whether an attribute can have this value."""
        kind = type(value)
        if kind is str:
            return len(value) <= self._string_bytes if value.isascii() else _fits(value, self._string_bytes)
        if kind is int:
            return bool(INTEGER_LOWEST <= value < INTEGER_END)
        return bool(value - value == 0.0) if kind is float else kind is bool or value is None


def flattened(
    document: dict[Any, Any],
    attributes: int = ATTRIBUTES,
    string_bytes: int = STRING_BYTES,
    *,
    names_empties: bool = True,
) -> Collector:
    """Collect the attributes of an object that arrives without a topic, such as a line of a file.

    They are those of an MQTT message with the same payload, but the object may state its own `topic`.
    """
    collector = Collector(attributes - 2, string_bytes)  # a message needs two for its topic and its payload
    collector.names_empties = names_empties
    has_topic = "topic" in document and collector.is_valid(document["topic"])
    collector.add_members(member for member in document.items() if not (has_topic and member[0] == "topic"))
    collector.expand_lists(LIST_BYTES + encoded_bytes(collector.found))
    collector.finish()
    if has_topic:
        collector.found["topic"] = document["topic"]
    return collector


def drop_excess(attributes: dict[str, Any], expendable: Iterable[str], excess: int) -> int:
    """Make a publication `excess` attributes shorter, taking the first expendable ones. Return how many are lost.

    If a list loses elements, CUT is added, or `all` would take the remaining ones for the whole list.
    """
    marker = CUT if CUT in attributes else WHOLE_LISTS
    names = [name for name in expendable if name != marker]
    cuts_list = any(level.isdigit() for name in names[:excess] for level in name.split("."))
    if cuts_list and CUT not in attributes and excess < len(names):
        attributes[CUT] = excess = excess + 1
    for name in names[:excess]:
        del attributes[name]
    if whole := whole_lists(attributes):
        cut = set(map(outer_list, names[:excess]))
        attributes[WHOLE_LISTS] = ",".join(name for name in whole if name not in cut)
    return min(excess, len(names))


def _fits(text: str, limit_bytes: int) -> bool:
    try:
        return len(text) <= limit_bytes and len(text.encode()) <= limit_bytes
    except UnicodeEncodeError:  # an unpaired surrogate from a JSON escape
        return False
