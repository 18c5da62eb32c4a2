"""Works out which attributes of a reading share one value of the payload, such as `temp` and `1.temp`."""

from __future__ import annotations

from typing import NamedTuple

from cluster.payloads.decoded import Value
from cluster.payloads.flattening import Collector


class Described(NamedTuple):
    """One reading, with an account of how its attributes were derived."""

    attributes: dict[str, Value]
    shared: dict[str, set[str]]
    """Maps an attribute to the other attributes that reveal its value. Attributes without copies are omitted."""
    skipped: int
    """The number of values that did not become attributes."""
    skips: list[tuple[str, str]]
    """The name and the reason for each of them, or for the list that it is in."""
    is_blind: bool
    """Whether the skipped values may contain names that `skips` does not list."""


def described(attributes: dict[str, Value], collector: Collector) -> Described:
    """Describe a reading, given the tracing collector that gathered its attributes."""
    groups = {name: {name} for name in attributes}  # names with the same value come to share one set
    for path, other_path in collector.copies or ():
        # A copied object or list shares each of its members. The empty path stands for the whole reading.
        prefix = path and f"{path}."
        members = [path] if path in attributes else [name for name in attributes if name.startswith(prefix)]
        for name in members:
            other = other_path + name[len(path) :] if path else f"{other_path}.{name}"  # ("", "1"): temp -> 1.temp
            if other in groups and groups[other] is not groups[name]:
                merged = groups[name] | groups[other]
                groups |= dict.fromkeys(merged, merged)
    raw_text = {collector.raw_text_name} & attributes.keys()  # it reveals every value except the topic
    shared = {name: (group | raw_text if name != "topic" else group) - {name} for name, group in groups.items()}
    shared = {name: one for name, one in shared.items() if one}
    return Described(attributes, shared, collector.skipped, collector.skips, collector.is_blind)
