"""Converts a result of a named rule (condition) to a publication, and decides how it is retained.

A result consists of a reading and its *facts*, such as the key and the type (`what`) below.
Results are retained so that a new subscriber learns the current state:

    entered, left   the latest per key
    silent, back    the latest per key, separately from entered and left
    top             each emitted reading until it leaves the window; with `distinct` or `latest`, the latest per value
    every           the latest per value of `latest`
    retired         replaces the retained result that its attribute `state` names
    others          the latest per key

Results other than active alarms expire after `folding.forget_s`, so that abandoned keys do not accumulate. Those of
`in_zone` expire after a minute, because a fleet leaves far more zones than it is in.
"""

import math
from itertools import islice
from typing import Any, NamedTuple

import msgspec

from cluster.conditions.alarms import STARTS, alarm_effect
from cluster.conditions.definition import UNRESTRICTED, digest, per_attributes, scope_of
from cluster.language import FilterLimits
from cluster.language.inputs import among, tree_inputs
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.text import tree_of_text
from cluster.messages import Definition
from cluster.payloads.device_messages import station_name
from cluster.payloads.flattening import drop_excess
from cluster.rules.expression import ZONE
from cluster.rules.keys import AttributeKey, DeviceKey, GridCell, key_of_values
from cluster.rules.parser import parse_rule
from cluster.wire.content import take_content
from cluster.wire.frames import UNTIL_UNPUBLISHED, Facts
from cluster.wire.results import (
    KEY_PREFIX,
    NOTE_ATTRIBUTE,
    PER_ATTRIBUTE,
    PER_DEVICE,
    PER_ZONE,
    SEVERITY_ATTRIBUTE,
    STATE_NOTICES,
    fact_attributes,
    per_text,
    reserved_names,
)

EVICTED_RETAINED_MS = 60_000  # the short time to live of an evicted key's last result, so that its space is freed too
REPLACES = {"left": "entered", "back": "silent", "urgent": "reading"}
"""Which retained result a new one replaces. For example, an alarm's end ("left") replaces its start ("entered")."""

_attributes = msgspec.msgpack.Decoder(dict[str, Any]).decode
_encode = msgspec.msgpack.Encoder().encode


class ResultLimits(NamedTuple):
    """The configured limits that apply to the published results of a named rule (condition)."""

    filters: FilterLimits
    attributes: int
    string_bytes: int
    forget_ms: int
    """The idle time after which a rule evicts a key (`folding.forget_s`)."""
    valid_ms_max: int
    """Maximum time to live of a retained message (`valid.for_s_max`)."""


class ResultPublication(NamedTuple):
    payload: bytes
    key: str
    """The retention key: this publication replaces the retained one with the same key. "" for none."""
    valid_for_ms: int
    """The time to live, or 0 if the publication is not retained."""


class ResultWriter:
    """Converts one condition's results to publications. Raises FilterError if the rule exceeds a limit."""

    def __init__(self, definition: Definition, limits: ResultLimits) -> None:
        self._definition = definition
        self._limits = limits
        self._rule = parse_rule(definition.rule, limits.filters)
        self._scope = scope_of(definition.receives)
        self._reserved = reserved_names(definition.name)
        self._per = sorted(per_attributes(definition))
        self._device = self._rule.per.device if self._rule.per and self._per else None
        self._marks = [PER_ZONE] if self._rule.zone_test else []
        if self._device:
            self._marks.append(PER_DEVICE + self._device.name)
        # A status notice has no key, so it reaches the users of every key. Leave out attributes that the definer's
        # permission restricts, or the notice would reveal one tenant's condition to the others.
        restricted = among(restricted_attributes(definition.receives), self._per)
        self._notice_per = [name for name in self._per if name not in restricted]

    def write(self, facts: Facts, payload: bytes, accepted_us: int, now_us: int, source: str = "") -> ResultPublication:
        """Convert a rule's result to a publication.

        `payload` and `accepted_us` come from the reading that caused the result, or from the rule's report. `source`
        is that reading's publisher, or "" if the rule has written the payload.
        """
        reading = _attributes(payload)
        if NOTE_ATTRIBUTE in reading and source and self._definition.kind != "shared":
            del reading[NOTE_ATTRIBUTE]  # only a change of this condition gives a note, not its input
        valid_for_ms = self._valid_for_ms(facts, accepted_us, now_us)
        if not source and alarm_effect(facts.what, reading).step == "change":
            valid_for_ms = 0  # the alarm stays retained until its new start replaces it
        elif facts.what == "retired" and NOTE_ATTRIBUTE in reading:
            valid_for_ms = min(valid_for_ms, EVICTED_RETAINED_MS)
        key = self._replacing_key(facts, reading) if valid_for_ms else ""
        key_values = self._key_attributes(facts)
        if self._definition.kind != "shared":
            take_content(reading)  # otherwise MQTT subscribers would get the sensor's raw payload instead of the result
            reading = key_values | reading
        if self._device and facts.key:
            # The key has a name even for readings without this attribute, which a role that tests it may not receive.
            # So only the result's own reading proves it.
            if station_name(own := reading.get(self._device.name)):
                key_values[self._device.name] = own
            elif facts.what == "report":
                reading[self._device.name] = facts.key[len(self._device.customers)]
        added = fact_attributes(self._definition.name, self._scope, facts)
        if self._definition.severity:
            added[SEVERITY_ATTRIBUTE] = self._definition.severity
        if self._per or self._marks:
            added[PER_ATTRIBUTE] = ""  # reserves a place within the attribute limit; the value is set below
        kept = {name: value for name, value in reading.items() if name not in self._reserved}
        if (excess := len(kept) + len(added) - self._limits.attributes) > 0:
            drop_excess(kept, reversed(kept), excess)
        attributes = kept | added
        published = {name: self._publishable(value) for name, value in attributes.items()}
        if PER_ATTRIBUTE in added:
            # List only intact key attributes: the publication limits may have truncated or dropped one.
            intact = (name for name in self._per if name in published and published[name] == key_values.get(name))
            proven = self._notice_per if facts.what in STATE_NOTICES else intact
            published[PER_ATTRIBUTE] = self._publishable(per_text(*proven, *self._marks))
        return ResultPublication(_encode(published), key, valid_for_ms)

    def _publishable(self, value: Any) -> Any:
        """Make a value publishable: replace a non-finite float with null, and truncate a string to the size limit."""
        if type(value) is float and not math.isfinite(value):
            return None
        if type(value) is str and 4 * len(value) > self._limits.string_bytes:  # UTF-8 takes up to 4 bytes a character
            return value.encode()[: self._limits.string_bytes].decode(errors="ignore")
        return value

    def _key_attributes(self, facts: Facts) -> dict[str, Any]:
        """Return a result's grouping key as attributes. A grid cell is given as its centre's coordinates."""
        if not facts.key:
            return {}
        named: dict[str, Any] = {}
        values = iter(facts.key)
        for part in self._rule.per.parts if self._rule.per else ():
            if isinstance(part, DeviceKey):
                customers = zip(part.customers, islice(values, len(part.customers)), strict=True)
                named |= {name: value for name, value in customers if value != ""}
            value = next(values)
            if isinstance(part, AttributeKey):
                named[part.name] = value
            elif isinstance(part, GridCell):
                south, west, north, east = part.box(int(value), int(next(values)))
                named[part.latitude], named[part.longitude] = (south + north) / 2, (west + east) / 2
        if (zone := next(values, None)) is not None:  # only `in_zone` adds a part to the key
            named[ZONE] = zone
        return named

    def _valid_for_ms(self, facts: Facts, accepted_us: int, now_us: int) -> int:
        rule = self._rule
        if facts.what in (*STATE_NOTICES, "forgotten"):
            return 0
        if facts.what in STARTS:
            return UNTIL_UNPUBLISHED
        valid_for_ms = EVICTED_RETAINED_MS if self._definition.zones else self._limits.forget_ms
        if rule.top is not None and isinstance(rule.within, int) and facts.what in ("reading", "left"):
            valid_for_ms = max(1, (accepted_us + rule.within - now_us) // 1000)
        return min(valid_for_ms, self._limits.valid_ms_max)

    def _replacing_key(self, facts: Facts, attributes: dict[str, Any]) -> str:
        """Return the key by the table in the module's docstring, or "" if the result replaces no other."""
        rule = self._rule
        what = REPLACES.get(facts.what, facts.what)  # the type of the result to replace
        if what in ("retired", "full") and "state" in attributes:
            what = attributes["state"]
        elif what == "retired":
            return ""  # the device was only counted by `how_many`
        if rule.top is not None and what == "entered":
            what = "reading"  # a device that has left a ranking replaces its ranked reading
        if rule.top is not None and (rule.distinct or rule.latest) is None and what == "reading":
            return ""
        values = [what, *(facts.key or ())] if what != "full" else [what]
        device_attribute = rule.distinct or rule.latest
        if device_attribute is not None and attributes.get(device_attribute) is not None:
            values.append(attributes[device_attribute])
        return f"{KEY_PREFIX}{self._definition.generation}/{digest(key_of_values(tuple(values)))}"


def ending_of(retained: bytes, note: str, now_us: int, attributes_max: int) -> bytes | None:
    """Return the publication that ends the alarm in a retained result, or None if the result is no active alarm.

    It keeps the result's attributes, so that it reaches the same subscribers. A silence ends with "retired", because
    "back" would claim that the device has reported.
    """
    attributes = _attributes(retained)
    if alarm_effect(str(attributes.get("what"))).step != "start":
        return None
    added = {"what": "left"} if attributes["what"] == "entered" else {"what": "retired", "state": "silent"}
    added |= {NOTE_ATTRIBUTE: note}
    attributes.pop("late", None)
    attributes |= added | {"at": now_us / 1e6, "since": now_us / 1e6}
    droppable = [name for name in attributes if name not in reserved_names("") and name not in added]
    drop_excess(attributes, reversed(droppable), max(len(attributes) - attributes_max, 0))
    return _encode(attributes)


def restricted_attributes(receives: str) -> frozenset[str]:
    """Return the attributes that a receive permission (`all`, `none` or a filter) tests."""
    return frozenset() if receives in (UNRESTRICTED, "none") else tree_inputs(tree_of_text(receives, WIDEST_LIMITS))
