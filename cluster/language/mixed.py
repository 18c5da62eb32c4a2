"""The attribute that marks a *whole message*: one publication that has several readings, because it is not split.

Its plain names have the values of the newest reading, and `0.temp`, `1.temp` and so on those of each. A filter that is
true for the newest reading may be false for another, so a permission must not rely on the names in MIXED.

What a broker of 0.26 has stored or forwarded lacks the attribute. `derived_mixed` finds its entries by the positions.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

from cluster.language.cut_lists import CUT
from cluster.language.holds import normal_matches
from cluster.language.inputs import atom_inputs, terms_in
from cluster.language.normal import ABSENT, Conjunction, Kinds, NormalForm, Pattern

MIXED: Final = "payload.mixed"
"""The attribute with the names in which the readings differ, each between commas. A list or object stands for all of
its members."""
MIXED_CHARACTERS: Final = 4096
"""The length beyond which UNLISTED stands for the names that the publication lacks."""
UNLISTED: Final = "*"
"""An entry in MIXED which means that the readings may have values which neither MIXED nor their positions show."""
POSITION: Final = re.compile(rb"\.(?:(?<=[\xa3-\xbf]\d\.)|(?<=\xd9.\d\.))", re.DOTALL)
"""Finds the start of a name such as `0.temp` in encoded publications, with its msgpack header."""


def mixed_text(names: Iterable[str]) -> str:
    return "".join(f",{name}" for name in names) + ","


def mixed_names(attributes: Mapping[str, Any]) -> list[str]:
    text = attributes.get(MIXED)
    return list(filter(None, text.split(","))) if type(text) is str else []


def is_mixed(name: str, text: str) -> bool:
    """Return whether the readings may differ in an attribute. `text` is the value of MIXED."""
    return any(mark in text for mark in _marks_of(name))


def _marks_of(name: str) -> list[str]:
    """Return the entries of MIXED that concern a name: its own, its parents', and the start of its members'."""
    parents = (name[:at] for at, character in enumerate(name) if character == ".")
    return [*(f",{one}," for one in (*parents, name)), f",{name}."]


def certain_form(form: NormalForm) -> NormalForm:
    """Return a filter that accepts a whole message only by values in which its readings agree."""
    return tuple(certain for atoms in form for certain in _certain(atoms))


def _certain(atoms: Conjunction) -> list[Conjunction]:
    marks = [mark for name in sorted(atom_inputs(*atoms) - {"topic"}) for mark in _marks_of(name)]
    if not marks:
        return [atoms]
    if terms_in(*atoms) or any(isinstance(atom, Kinds) and atom.mask & ABSENT for atom in atoms):
        marks += _marks_of(UNLISTED)  # a reading that was not examined may have the attribute
    agreed = (Pattern(MIXED, "contains", mark, negated=True) for mark in marks)
    return [(*atoms, Kinds(MIXED, ABSENT)), (*atoms, *agreed)]


def _is_listed(attributes: Mapping[str, Any], text: str) -> bool:
    return CUT not in attributes and not is_mixed(UNLISTED, text)


def has_unlisted(attributes: Mapping[str, Any], names: Iterable[str]) -> bool:
    """Return whether a whole message may have values for these names that the attributes by position do not show."""
    text = attributes.get(MIXED)
    return type(text) is str and not _is_listed(attributes, text) and any(is_mixed(name, text) for name in names)


def matches_every_reading(form: NormalForm, attributes: Mapping[str, Any]) -> bool:
    """Return whether a filter is true for a publication, and for each reading if it is a whole message."""
    if not normal_matches(form, attributes):
        return False
    if MIXED not in attributes and (names := derived_mixed(attributes)):
        attributes = {**attributes, MIXED: mixed_text(names)}
    if type(text := attributes.get(MIXED)) is not str or normal_matches(certain_form(form), attributes):
        return True
    if not _is_listed(attributes, text):
        return False
    shared = {name: value for name, value in attributes.items() if not is_mixed(name, text)}
    readings = [
        shared | {name: value for name, value in one.items() if is_mixed(name, text)} for one in _positions(attributes)
    ]
    return bool(readings) and all(normal_matches(form, one) for one in readings)


def _positions(attributes: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the values of each position. A position that is a single value has it under the name ""."""
    readings: dict[str, dict[str, Any]] = {}
    for name, value in attributes.items():
        if name[:1].isdecimal():
            at, _, own_name = name.partition(".")
            if at.isdecimal():
                readings.setdefault(at, {})[own_name] = value
    return list(readings.values())


def derived_mixed(attributes: Mapping[str, Any], *, trusts_positions: bool = False) -> list[str]:
    """Return the entries of MIXED for a whole message that lacks it, or none for any other publication.

    Args:
        trusts_positions: Whether to ignore the readings that a cut message has lost.
    """
    readings = _positions(attributes)
    names = dict.fromkeys(name for one in readings for name in one if name)
    if names.keys().isdisjoint(attributes):  # a whole message repeats its newest reading under plain names
        return []
    if CUT in attributes and not trusts_positions:
        differing = [UNLISTED, *names]
    else:
        differing = [name for name in names if not _agree(readings, name)]
    # A payload rule may have copied a value of the newest reading to a name that no position has.
    values = {attributes[name] for name in differing if name in attributes}
    values -= set(str(attributes.get("topic", "")).split("/"))
    plain = (name for name in attributes if name not in names and name != CUT and not name[:1].isdecimal())
    return differing + [name for name in plain if attributes[name] in values]


def _agree(readings: list[dict[str, Any]], name: str) -> bool:
    """Return whether all readings have one value for a name, or their common device states one text for it."""
    stated = [one[name] for one in readings if name in one]
    if len({(type(one), one) for one in stated}) > 1:
        return False
    devices = {one.get("device") for one in readings}
    return len(stated) == len(readings) or (type(stated[0]) is str and len(devices) == 1 and None not in devices)
