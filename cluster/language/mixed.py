"""The attribute that marks a *whole message*: one publication that has several readings, because it is not split.

Its plain names have the values of the newest reading, and `0.temp`, `1.temp` and so on those of each. A filter that is
true for the newest reading may be false for another, so a permission must not rely on the names in MIXED.
"""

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
    if type(text := attributes.get(MIXED)) is not str or normal_matches(certain_form(form), attributes):
        return True
    if not _is_listed(attributes, text):
        return False
    shared = {name: value for name, value in attributes.items() if not is_mixed(name, text)}
    readings: dict[str, dict[str, Any]] = {}
    for name, value in attributes.items():
        at, _, own_name = name.partition(".")
        if at.isdecimal():
            reading = readings.setdefault(at, dict(shared))
            if is_mixed(own_name, text):
                reading[own_name] = value
    return bool(readings) and all(normal_matches(form, one) for one in readings.values())
