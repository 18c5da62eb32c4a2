"""Finds the attributes of a reading that repeat a private value under another name.

There are three kinds of evidence:

* **Names.** A payload rule copies between names, and some values are named by their neighbours or by the topic.
* **The payload reader's report**, which lists the copies that decoding made, if the reading still has its payload.
* **Equal values**, for what the report does not cover: a reading of a split message, a webhook's uplink, a condition's
  result, or a copy that the payload rules of another cluster have made. Values are also equal by chance, and removing
  those would lose data and reveal the hidden value. So they count only if decoding may have created one of the names.
  If it may have created any name, an equal boolean or small number proves nothing, and the reading is withheld.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from cluster.helpers.timestamps import unambiguous_seconds_at
from cluster.payloads.decoded import CUT
from cluster.payloads.degrees import degrees_of, pair_in
from cluster.payloads.flattening import NAME_KEYS
from cluster.payloads.mapping import ValueMapping
from cluster.payloads.positions import COORDINATES
from cluster.payloads.reader import PayloadReader
from cluster.payloads.reading_time import EDGE_TIME, ORIGIN_TIME
from cluster.payloads.rules import TopicMeaning
from cluster.payloads.sharing import Described
from cluster.payloads.sparkplug import is_sparkplug_topic
from cluster.payloads.text import number_if_obvious, number_if_possible
from cluster.uplink.privacy.names import Names, value_path
from cluster.uplink.reading import Reading
from cluster.wire.content import Content
from cluster.wire.split import is_reading_payload

TOPIC: Final = "topic"
MADE_NAMES: Final = frozenset({"lat", "lon", "time", "station"})
"""The names that formats, envelopes and presets give to a value which has another name in the payload."""
SMALL: Final = range(-999, 1000)
"""The numbers that are too often equal by chance to count as copies for that alone."""

_SCALES: Final = (10**5, 10**6, 10**7)
"""The usual values of `units_per_degree`. Those of another cluster's payload rules are not known."""
_NO_TOPIC: Final = TopicMeaning({})
_VALUE = re.compile(r"((?:.*?\.)??)(\d+\.)?value(\..*)?", re.DOTALL)  # groups: prefix, list index, rest


def with_copies(is_private: Callable[[str], bool], mappings: Iterable[ValueMapping]) -> Names:
    """Return the names that payload rules copy from or to a private name, directly or not."""
    groups = [{name, *sources} for mapping in mappings for name, sources in mapping.sources.items()]
    found: set[str] = set()
    while more := [one for one in groups if one & found or any(map(is_private, one))]:
        groups = [one for one in groups if one not in more]
        found = found.union(*more) - {TOPIC}  # the topic is masked instead
    return Names(found)


def is_named_by_data(name: str) -> bool:
    """Return whether a name is generic, such as `value` or `m.0.value`, so that its meaning depends on the reading."""
    return _VALUE.fullmatch(name) is not None


class Account:
    """What is known about the origin of one reading's attributes.

    Args:
        knows_rules: Whether `payloads` has the rules by which the reading was decoded.

    Attributes:
        seen: The attributes, and the names of the reading that are no attributes. A skipped value is null.
        is_blind: Whether the reading has lost values whose names are unknown.
        may_copy_any: Whether any attribute may be a copy, because neither the rules nor a payload show which are.
    """

    def __init__(self, reading: Reading, payloads: PayloadReader, *, knows_rules: bool) -> None:
        raw, content, topic = reading.attributes, reading.content, reading.attributes.get(TOPIC)
        self._raw, self._has_topic = raw, type(topic) is str
        self.meaning = meaning = payloads.meaning(topic) if type(topic) is str else _NO_TOPIC
        # A gateway further down, or the source of a link, has its own rules.
        self._knows_rules = knows_rules and EDGE_TIME not in raw and ORIGIN_TIME not in raw
        # The payload of a split reading is generated from its attributes, so it does not show which are copies.
        may_generate = _may_hide_copies(meaning, raw, content) or not self._knows_rules or CUT in raw
        self._is_generated = content is None or (may_generate and is_reading_payload(content.payload, raw))
        self.may_copy_any = self._has_topic and self._is_generated and not self._knows_rules
        self._report = report = self._describe(reading, payloads)
        self.is_blind = CUT in raw if report is None or self._is_generated else report.is_blind
        self.seen: dict[str, Any] = meaning.attributes | raw
        # A value that did not become an attribute is still in the payload, so the privacy rules must see its name.
        if report is not None and (report.skipped or CUT in raw):
            self.seen = dict.fromkeys(name for name, _ in report.skips if name) | report.attributes | self.seen
        names = "".join(self.seen)  # one search shows that the usual, flat reading needs none of the following
        self._is_nested = "." in names
        self._aliases = list(_aliases(self.seen)) if "value" in names or "device" in names else []
        self._add_other_names()

    def _describe(self, reading: Reading, payloads: PayloadReader) -> Described | None:
        """Decode the payload again for the reader's report, or return None if there can be none."""
        content, topic = reading.content, reading.attributes.get(TOPIC)
        if not content or type(topic) is not str:
            return None
        if self._is_generated and _may_hide_copies(self.meaning, self._raw, content):
            return None
        if self.meaning.format == "sparkplug" or is_sparkplug_topic(topic):
            return None  # only the broker has the Sparkplug aliases
        first, *others = payloads.describe(topic, content.payload, content.content_type)
        return payloads.describe_whole(topic, content.payload, content.content_type) if others else first

    def _add_other_names(self) -> None:
        """Add values to `seen` under the other names by which a privacy rule may refer to them."""
        # A rule that names `m.t` must also find the value that the payload calls `m.0.value`.
        for name, alias in self._aliases:
            if alias not in self.seen and is_named_by_data(name):
                self.seen[alias] = number_if_obvious(self.seen[name])
        if (mapping := self.meaning.mapping) is not None:  # it has been applied only to the newest reading of a batch
            for at, element in self._batch_readings().items():
                values = mapping.paths.values({}, None, element)
                for name in mapping.sources:
                    for _, value in mapping.candidates(name, values):
                        self.seen.setdefault(f"{at}.{name}", value)

    def readings(self) -> list[dict[str, Any]]:
        """Return the whole reading, and each reading of a batch together with what all of them share."""
        elements = self._batch_readings().values()
        if not elements:
            return [self.seen]
        element_names = set().union(*elements)
        shared = {name: value for name, value in self.seen.items() if name not in element_names}
        return [self.seen, *(shared | one for one in elements)]

    def _batch_readings(self) -> dict[str, dict[str, Any]]:
        """Return the readings of a batch by their index: the attribute `0.t` becomes {"0": {"t": ...}}."""
        elements: dict[str, dict[str, Any]] = {}
        for name in self.seen if self._is_nested else ():
            at, _, rest = name.partition(".")
            if rest and at.isdecimal():
                elements.setdefault(at, {})[rest] = self.seen[name]
        return elements

    def named(self, is_private: Callable[[str], bool], more: frozenset[str]) -> set[str]:
        """Return the names, among `seen` and `more`, whose path or alias is private."""
        found = set(filter(is_private, more.union(self.seen)))
        if self._has_topic and ("value" in self.seen or "value" in more) and is_private(value_path(self._raw[TOPIC])):
            found.add("value")
        if self._aliases:
            found.update(name for name, path in self._aliases if is_private(path))
        return found

    def copies(self, names: set[str]) -> set[str]:
        """Return the attributes that repeat the value of one of `names`."""
        report, seen = self._report, self.seen
        if not (names and self._has_topic):  # the attributes of other readings are the publisher's own
            return set()
        shared = report.shared if report else {}
        repeating = {one for name in names for one in shared.get(name, ()) if one in seen} if shared else set()
        repeating |= {alias for name, alias in self._aliases if name in names and alias in self._raw}
        # The report covers every attribute, so it lists all copies. Comparing values would only add chance matches.
        if report and not self._is_generated and self._knows_rules and self._raw.keys() <= report.attributes.keys():
            return repeating
        # `made` collects the names that a reader or a payload rule may have created. Equal values are evidence only for
        # such a name.
        made = set()
        if report is not None:
            made = set(map(_leaf, self._raw)) - set(map(_leaf, report.attributes))
            # A rule's copy also replaces a value of the same name in the payload.
            made |= {_leaf(name) for name, value in self._raw.items() if report.attributes.get(name, value) != value}
        made |= MADE_NAMES if self._is_generated else set()
        sources = self.meaning.mapping.sources if self.meaning.mapping else {}

        def may_be_copy(name: str, of: str) -> bool:
            return _leaf(name) in made or of.endswith(f".{name}") or of in sources.get(name, ())

        # A copy may have been converted, as from text to a number, so each private value is looked up in all its forms.
        private: dict[Any, list[str]] = {}
        for name in names:
            for converted in _conversions(seen.get(name)):
                private.setdefault(converted, []).append(name)
        for name in seen.keys() - names - {TOPIC}:
            for converted in _conversions(seen[name]) & private.keys():
                is_distinctive = self.may_copy_any and not _is_often_equal(converted)
                if is_distinctive or any(
                    may_be_copy(name, other) or may_be_copy(other, name) for other in private[converted]
                ):
                    repeating.add(name)
        # A rule has copied from the newest reading of a batch, and the others have such values under the same names.
        batch = self._batch_readings()
        return repeating | {f"{index}.{name}" for index, values in batch.items() for name in repeating & values.keys()}


def _may_hide_copies(meaning: TopicMeaning, raw: Mapping[str, Any], content: Content | None) -> bool:
    """Return whether a reading may come from a split message whose decoding has copied values.

    The JSON of such a reading looks like that of a device. But it has all the names that the payload rule has added,
    and without a rule, only SenML makes copies that `_aliases` does not find: those of a position.
    """
    if content is None or not meaning.split:
        return False
    if meaning.is_plain:
        return any(name in COORDINATES for name in raw.values())  # the unit of a SenML record
    added = raw.keys() & meaning.mapping.sources.keys() if meaning.mapping else ()
    return all(msgspec.json.encode(name) + b":" in content.payload for name in added)


def may_repeat(hidden: Iterable[Any], leaving: Iterable[Any]) -> bool:
    """Return whether a value that leaves may be a copy of a hidden boolean or small number, or be equal by chance.

    Any two booleans count. If only equal ones did, a boolean that leaves would be the negation of the hidden one.
    """

    def common(values: Iterable[Any]) -> set[Any]:
        conversions = (one for value in values for one in _conversions(True if type(value) is bool else value))
        return set(filter(_is_often_equal, conversions))

    private = common(hidden)
    return bool(private and private & common(leaving))


def _aliases(attributes: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each attribute that a neighbour names, with that name: `m.0.value` is `m.t` if `m.0.name` is "t"."""
    device = attributes.get("device")
    for name in attributes:
        if "value" in name and (found := _VALUE.fullmatch(name)):
            prefix, at, rest = found.groups("")
            for key in (*NAME_KEYS, "measurement"):
                if type(label := attributes.get(prefix + at + key)) is str:
                    yield from ((name, prefix + one + label + rest) for one in (at, ""))
        elif type(device) is str and name.startswith(device) and (short := name.removeprefix(device)) in attributes:
            yield from ((name, short), (short, name))  # SenML joins the base name and the name


def _conversions(value: Any) -> set[Any]:
    """Return a value, and the numbers that a payload rule could convert it to."""
    if type(value) is bool:
        return {(value,)}  # in a tuple, so that it does not equal 0 or 1
    found = {value, unambiguous_seconds_at(value)}
    if type(value) is str:
        found |= {number_if_possible(value), degrees_of("lat", value), degrees_of("lon", value)}
    # A coordinate may come from a pair in one field, or from a scaled integer. Whole degrees are equal by chance.
    coordinates = list(map(number_if_obvious, pair_in(value) or ())) if type(value) is str else []
    if type(value) is int and abs(value) >= _SCALES[0]:
        coordinates = [value / scale for scale in _SCALES]
    found.update(one for one in coordinates if type(one) is float and one % 1)
    return found - {None, ""}


def _is_often_equal(converted: Any) -> bool:
    return type(converted) is tuple or (type(converted) is not str and converted % 1 == 0 and int(converted) in SMALL)


def _leaf(name: str) -> str:
    return name.rpartition(".")[2]
