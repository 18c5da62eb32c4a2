"""Finds the single readings in a decoded payload, for a payload rule with `split`.

A batch (SenML, line protocol, Ultralight, Sparkplug B) has its readings. Any other list has one reading for each
element, and several JSON objects in a row count as a list. With a `root`, the list is the one at that path, and the
rest of the payload is the *envelope* that its readings share.
"""

from itertools import batched
from typing import Any, NamedTuple

from cluster.language.cut_lists import is_in_list
from cluster.payloads.decoded import CUT, DecodedReadings, Value, check_readings
from cluster.payloads.mapping import child
from cluster.payloads.senml import is_pack, resolve_pack
from cluster.wire.split import PART


class SplitReadings(NamedTuple):
    """The readings that share one envelope."""

    envelope: Any
    """The document without its readings, or None if they are the whole document."""
    readings: list[Any]
    skipped: int = 0
    """The number of lines or values that could not be decoded."""
    copies: frozenset[tuple[str, str]] = frozenset()
    """Pairs of names that the format gives to one value."""
    left_out: tuple[tuple[str, str], ...] = ()
    """The values that the decoder skipped, as pairs of a name and a reason."""


def parts_of(document: Any, root: tuple[str, ...]) -> list[SplitReadings]:
    """Return a document's readings in order, grouped by envelope. Raises TooLargeError."""
    is_list_of_envelopes = bool(root) and type(document) is list and not root[0].isdecimal()
    documents = document if is_list_of_envelopes else [document]
    check_readings(len(documents))
    found, count = [], 0
    for one in documents:
        content = one
        for key in root:
            content = child(content, key)
        if type(content) is list and is_pack(content):
            content = resolve_pack(content)
        readings = content.readings if type(content) is DecodedReadings else content
        count += len(readings) if type(readings) is list else 1
        check_readings(count)
        if type(content) is DecodedReadings:
            found.append(SplitReadings(_without(one, root), content.separate(), *content[1:]))
        elif type(content) is list:
            found.append(SplitReadings(_without(one, root), content))
        else:
            found.append(SplitReadings(one if root else None, [content]))
    return found


def divided(whole: dict[str, Value], measured: set[str], capacity: int) -> list[dict[str, Value]]:
    """Divide the `measured` attributes and the lists among parts (`wire/split.py`). Each part has all the others."""
    own = [(name, value) for name, value in whole.items() if name != PART and (name in measured or is_in_list(name))]
    shared = {name: value for name, value in whole.items() if name not in measured and not is_in_list(name)}
    size = max(capacity * 15 // 16 - len(shared) - 2, 1)  # roles and gateways add attributes, and 2 are added here
    parts = [dict(batch) for batch in batched(own, size)]
    # CUT counts the values in the other parts, so that privacy rules and `all` treat each part as incomplete.
    return [
        shared | one | {CUT: len(own) - len(one)} | ({PART: number} if number > 1 else {})
        for number, one in enumerate(parts, 1)
    ]


def _without(node: Any, path: tuple[str, ...]) -> Any:
    """Return a copy of a document that lacks the value at an existing path."""
    if not path:
        return None
    if type(node) is list:
        return [(_without(one, path[1:]) or {}) if at == int(path[0]) else one for at, one in enumerate(node)]
    if rest := _without(node[path[0]], path[1:]):
        return node | {path[0]: rest}
    return {name: one for name, one in node.items() if name != path[0]}  # an empty object would be named in EMPTY
