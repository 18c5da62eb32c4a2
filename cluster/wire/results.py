"""How a result of a defined condition is written as attributes, and read back by the SDK.

A result is an ordinary publication of the publisher `condition/NAME`. What the rule says about it (`Facts`) stands in
attributes, so that filters can ask for it. Those of a shared rule have a null character before their names, and the SDK
removes them: its subscribers see the reading's own attributes alone, as they would without sharing.
"""

from __future__ import annotations

from typing import Any, Final

from cluster.wire.content import CONTENT
from cluster.wire.frames import Facts

PUBLISHER_PREFIX: Final = "condition/"
SHARED_PREFIX: Final = "shared:"
"""The names of shared rules begin with it, and no others."""
HIDDEN: Final = "\0"
NAME_ATTRIBUTE: Final = "condition"
SHARED_ATTRIBUTE: Final = HIDDEN + NAME_ATTRIBUTE
SCOPE_ATTRIBUTE: Final = "condition_scope"
"""Says under which permission the condition has received its readings."""
PER_ATTRIBUTE: Final = CONTENT
"""Lists the attributes whose value in the result is that of every reading behind it, as `per_text` writes them.

It is for permissions (`users/result_grants.py`), and no subscriber is to see it. So it has the name of the content,
which only the results of shared rules have: every reader removes that with `take_content`, released SDKs included, and
finds no content in a text that begins with PER_SEPARATOR.
"""
PER_SEPARATOR: Final = "\n"
STATE_NOTICES: Final = ("restarted", "ended")
"""Results that report the loss of a condition's state, and contain nothing of any reading."""
KEY_PREFIX: Final = HIDDEN + PUBLISHER_PREFIX
"""The replacing keys of results begin with it."""

_KEY_PARTS = tuple(f"key_{place}" for place in range(1, 17))
_FACT_NAMES = (NAME_ATTRIBUTE, "what", "at", "key", "since", "rank", "late", *_KEY_PARTS)
_RESERVED = {
    "": frozenset((SCOPE_ATTRIBUTE, PER_ATTRIBUTE, *_FACT_NAMES)),
    HIDDEN: frozenset((SCOPE_ATTRIBUTE, *(HIDDEN + one for one in _FACT_NAMES))),
}


def _prefix(name: str) -> str:
    return HIDDEN if name.startswith(SHARED_PREFIX) else ""


def reserved_names(name: str) -> frozenset[str]:
    """Return the attribute names that the results of this condition do not take over from a reading."""
    return _RESERVED[_prefix(name)]


def per_text(*names: str) -> str:
    """Return the value of PER_ATTRIBUTE. It contains the text for a single name exactly if it lists that name."""
    return PER_SEPARATOR + "".join(name + PER_SEPARATOR for name in names)


def fact_attributes(name: str, scope: str, facts: Facts) -> dict[str, Any]:
    """Return the attributes that carry the facts of a result of the condition `name`."""
    values: dict[str, Any] = {NAME_ATTRIBUTE: name, "what": facts.what, "at": facts.at_us / 1e6}
    if facts.key is not None and len(facts.key) == 1:
        values["key"] = facts.key[0]
    elif facts.key:
        values["key"] = ", ".join(map(str, facts.key))
        values.update(zip(_KEY_PARTS, facts.key, strict=False))
    optional = {"since": facts.since_us / 1e6, "rank": facts.rank, "late": facts.late}
    values |= {one: value for one, value in optional.items() if value}
    prefix = _prefix(name)
    return {prefix + one: value for one, value in values.items()} | {SCOPE_ATTRIBUTE: scope}


def take_facts(publisher: str, sequence: int, attributes: dict[str, Any]) -> Facts | None:
    """Return the facts of a result, and remove the hidden attributes; None for any other publication."""
    if not publisher.startswith(PUBLISHER_PREFIX) or SCOPE_ATTRIBUTE not in attributes:
        return None
    if _prefix(publisher.removeprefix(PUBLISHER_PREFIX)):
        values = {one.removeprefix(HIDDEN): attributes.pop(one) for one in _RESERVED[HIDDEN] & attributes.keys()}
    else:
        values = attributes
    key = [values[one] for one in _KEY_PARTS if one in values] or ([values["key"]] if "key" in values else None)
    at_us, since_us = round(values["at"] * 1e6), round(values.get("since", 0) * 1e6)
    return Facts(sequence, values["what"], key, at_us, since_us, values.get("rank", 0), values.get("late", False))
