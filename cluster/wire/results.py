"""Encode the result of a defined condition as attributes, and decode it in the SDK.

A result is an ordinary publication from the publisher `condition/NAME`. The rule's metadata (`Facts`) is stored in
attributes, so that filters can test it. For a shared rule, these attribute names start with a null character and the
SDK removes them, so subscribers see the same attributes as they would without sharing.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from cluster.wire.content import CONTENT
from cluster.wire.frames import Facts

PUBLISHER_PREFIX: Final = "condition/"
PART_SEPARATOR: Final = "#"
"""Precedes the number of a divided condition's part in a client id. The publisher's name has neither."""
SHARED_PREFIX: Final = "shared:"  # starts the name of a rule that runs once for several subscriptions
CLIENT_EVENTS: Final = "$clients"
"""The built-in condition whose results are the connects and disconnects of clients."""
ACKNOWLEDGER: Final = f"{PUBLISHER_PREFIX}{SHARED_PREFIX}$acknowledged"
"""The client id under which the cluster's own user publishes that an alarm was acknowledged.

It is named like a shared rule, so that no ordinary subscriber, rule or sink receives those publications.
"""
HIDDEN: Final = "\0"  # starts the name of an attribute that the SDK removes
NAME_ATTRIBUTE: Final = "condition"
SHARED_ATTRIBUTE: Final = HIDDEN + NAME_ATTRIBUTE
SCOPE_ATTRIBUTE: Final = "condition_scope"
"""The name of the attribute that says under which receive permission a condition's result was computed.

Its value identifies the receive filter that restricted the rule's input.
"""
DERIVED_ATTRIBUTE: Final = "kittiwake.result"
"""The name of the attribute that marks a result of Spark, and names its table or query. No table or analysis reads it.

It is not reserved, unlike SCOPE_ATTRIBUTE: it grants nothing, and affects only the publication that has it.
"""
PER_ATTRIBUTE: Final = CONTENT
"""The name of a hidden attribute that lists the attributes common to all inputs of a condition's result.

An attribute is listed if all input readings have the same value for it. Permissions use it (`users/result_grants.py`),
and subscribers must not see it. It therefore reuses the name of the content attribute, which otherwise only the results
of shared rules have. Every reader, including released SDKs, removes that attribute with `take_content`, which ignores
text that starts with PER_SEPARATOR.
"""
PER_ZONE: Final = "in_zone()"
"""Listed in PER_ATTRIBUTE if the rule has `in_zone`, which appends the zone's name to the key."""
PER_DEVICE: Final = "device()"
"""Listed in PER_ATTRIBUTE if the rule has `per device(...)`, followed by the attribute that usually has the name."""
PER_SEPARATOR: Final = "\n"
STATE_NOTICES: Final = ("restarted", "ended")
"""The result kinds that announce that a condition has lost its state.

They contain no data from readings.
"""
ALARM_RESULTS: Final = ("entered", "left", "silent", "back", "retired")
"""The result kinds that start or end an alarm."""
NOTE_ATTRIBUTE: Final = "condition_note"
"""The name of the attribute that says why an alarm has ended, if the cause is a change of its condition."""
PLACES: Final = ("cluster", "gateways")
"""Where a condition's readings can be aggregated."""
SEVERITY_ATTRIBUTE: Final = "condition_severity"
"""The name of the attribute with the severity that the condition had when it published the result, if any."""
FROM_DEVICE: Final = "edge.from_device"
"""A gateway that hides a reading's publisher adds this if the reading has any of RESULT_SIGNS, but is no result."""
RESULT_SIGNS: Final = frozenset((NAME_ATTRIBUTE, "what", SEVERITY_ATTRIBUTE, NOTE_ATTRIBUTE))
SEVERITIES: Final = ("info", "warning", "critical")
SEVERITY_NOTE: Final = "the severity was changed"
"""The note in the end and the new start with which an active alarm takes its condition's new severity."""
ANY_SEVERITY: Final = f"not {SEVERITY_ATTRIBUTE} is number"
"""A filter that is true for every result. Only a subscription that tests the severity gets those with SEVERITY_NOTE."""
EXPIRED: Final = {"code": "expired", "reason": "the lifetime is over", "limit": None}
"""The payload of the "ended" result of a subscription or condition whose `lifetime` is over."""
KEY_PREFIX: Final = HIDDEN + PUBLISHER_PREFIX  # starts the replacing keys of results; clients may not use it

_KEY_PARTS = tuple(f"key_{place}" for place in range(1, 17))  # the values of a key with several attributes
_FACT_NAMES = (NAME_ATTRIBUTE, "what", "at", "key", "since", "rank", "late", *_KEY_PARTS)
_RESERVED = {  # by `_prefix`: for ordinary conditions, and for shared rules
    "": frozenset((SCOPE_ATTRIBUTE, PER_ATTRIBUTE, SEVERITY_ATTRIBUTE, *_FACT_NAMES)),
    HIDDEN: frozenset((SCOPE_ATTRIBUTE, *(HIDDEN + one for one in _FACT_NAMES))),
}


def publisher_of(client_id: str) -> str:
    """Return the name under which a client publishes: its id, without the number of a condition's part."""
    is_part = PART_SEPARATOR in client_id and client_id.startswith(PUBLISHER_PREFIX)
    return client_id.partition(PART_SEPARATOR)[0] if is_part else client_id


def is_forwarded_result(attributes: Mapping[str, Any]) -> bool:
    """Return whether a gateway's stamps, which only a role with `carry` can publish, attest an apparent result."""
    if (source := attributes.get("edge.publisher")) is None:  # privacy rules may hide it
        return "edge.time" in attributes and FROM_DEVICE not in attributes
    return str(source).startswith(PUBLISHER_PREFIX)


def _prefix(name: str) -> str:
    return HIDDEN if name.startswith(SHARED_PREFIX) else ""


def reserved_names(name: str) -> frozenset[str]:
    """Return the attribute names that are reserved in a condition's results.

    A reading's attributes with these names are not copied into a result.
    """
    return _RESERVED[_prefix(name)]


def per_text(*names: str) -> str:
    """Join attribute names into one string, with a newline before and after each name.

    The delimiters let a substring test match whole names only.
    """
    return PER_SEPARATOR + "".join(name + PER_SEPARATOR for name in names)


def fact_attributes(name: str, scope: str, facts: Facts) -> dict[str, Any]:
    """Encode the metadata of a result of the condition `name` as attributes."""
    values: dict[str, Any] = {NAME_ATTRIBUTE: name, "what": facts.what, "at": facts.at_us / 1e6}
    if facts.key is not None and len(facts.key) == 1:
        values["key"] = facts.key[0]
    elif facts.key:
        values["key"] = key_text(facts.key)
        values.update(zip(_KEY_PARTS, facts.key, strict=False))
    optional = {"since": facts.since_us / 1e6, "rank": facts.rank, "late": facts.late}
    values |= {one: value for one, value in optional.items() if value}
    prefix = _prefix(name)
    return {prefix + one: value for one, value in values.items()} | {SCOPE_ATTRIBUTE: scope}


def key_text(parts: Iterable[object]) -> str:
    """Join the parts of a key, like a device's name. An empty part, such as a missing customer, is left out."""
    return ", ".join(filter(None, map(str, parts)))


def key_in(result: Mapping[str, Any]) -> list[Any]:
    """Return the values of a result's key, with their types."""
    return [result[one] for one in _KEY_PARTS if one in result] or ([result["key"]] if "key" in result else [])


def key_of(result: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes by which a result's condition groups its readings, with their values."""
    return {name: result[name] for name in str(result.get(PER_ATTRIBUTE, "")).split(PER_SEPARATOR) if name in result}


def device_named_by(result: Mapping[str, Any]) -> tuple[str, str] | None:
    """For a result of `per device(..., station)`, return "station" and the device name that is used as its value."""
    listed = str(result.get(PER_ATTRIBUTE, "")).split(PER_SEPARATOR)
    parts = key_in(result)[: -1 if PER_ZONE in listed else None]
    for entry in listed:
        if entry.startswith(PER_DEVICE) and parts:
            return entry.removeprefix(PER_DEVICE), str(parts[-1])
    return None


def take_facts(publisher: str, sequence: int, attributes: dict[str, Any]) -> Facts | None:
    """Decode a condition result's metadata and remove its hidden attributes. Return None for other publications."""
    if not publisher.startswith(PUBLISHER_PREFIX) or SCOPE_ATTRIBUTE not in attributes:
        return None
    if _prefix(publisher.removeprefix(PUBLISHER_PREFIX)):
        values = {one.removeprefix(HIDDEN): attributes.pop(one) for one in _RESERVED[HIDDEN] & attributes.keys()}
    else:
        values = attributes
    key = key_in(values) or None
    at_us, since_us = round(values["at"] * 1e6), round(values.get("since", 0) * 1e6)
    return Facts(sequence, values["what"], key, at_us, since_us, values.get("rank", 0), values.get("late", False))


def with_severity(result: dict[str, Any], severity: str) -> dict[str, Any]:
    """Return a copy of a result's attributes with this severity, or without one for ""."""
    others = {name: value for name, value in result.items() if name != SEVERITY_ATTRIBUTE}
    return others | {SEVERITY_ATTRIBUTE: severity} if severity else others
