"""Decides which readings a decoded payload contains, for every way into the broker.

A batch (SenML, line protocol, Ultralight, Sparkplug B) has its readings. A list with objects has one reading for each
element, and several JSON objects in a row count as a list. An element that is itself such a list stands for its own
readings. With a `root`, the list is the one at that path, and the rest of the payload is the *envelope* that its
readings share.

Any other payload is one reading. So is a list of scalars, such as a pair of coordinates, unless a `root` names it. So
is a list in which each element only names one value, as in `[{"name": "t", "value": 1}, {"name": "h", "value": 2}]`.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import reduce
from itertools import batched, groupby
from typing import Any, Final, NamedTuple

from cluster.language.cut_lists import is_in_list
from cluster.language.mixed import MIXED, MIXED_CHARACTERS, UNLISTED, mixed_names, mixed_text
from cluster.payloads.decoded import (
    BROKEN,
    CUT,
    VALUES_MAX,
    DecodedReadings,
    TooLargeError,
    Value,
    check_count,
    check_readings,
)
from cluster.payloads.flattening import NAME_KEYS, NESTING, key_name, named_values
from cluster.payloads.paths import child
from cluster.payloads.senml import is_pack, resolve_pack
from cluster.wire.split import PART

_NAMED_VALUE_KEYS: Final = frozenset({*NAME_KEYS, "value", "unit", "units"})
"""An element with any other key, such as a device or a time, is a reading of its own."""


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
    broken: int = 0
    """The number of lines and elements that were not read, and may belong to anybody."""


def is_batch(document: Any, root: tuple[str, ...]) -> bool:
    """Return whether a document is a sequence of readings, which `parts_of` separates. It may have only one."""
    if root and _is_list_of_envelopes(document, root):
        return True
    content = reduce(child, root, document) if root else document
    if type(content) is DecodedReadings:
        readings = content.readings
        return len(readings) > 1 or bool(readings and (content.broken or not readings[0].is_live))
    return type(content) is list and _has_readings(content, root)


def _is_list_of_envelopes(document: Any, root: tuple[str, ...]) -> bool:
    return bool(root) and type(document) is list and not root[0].isdecimal()


def _has_readings(elements: list[Any], root: tuple[str, ...]) -> bool:
    if dict not in map(type, elements):
        return bool(root and elements) or (set(map(type, elements)) == {list} and _has_inner_objects(elements))
    are_named_values = all(type(one) is dict and one.keys() <= _NAMED_VALUE_KEYS for one in elements)
    return not are_named_values or len(dict(named_values(elements))) < len(elements)


def _has_inner_objects(elements: list[Any]) -> bool:
    return any(type(one) is list and dict in map(type, one) for one in elements[:VALUES_MAX])


def beside_root(document: Any, root: tuple[str, ...]) -> list[Any]:
    """Return what a `root` with an index would find in the other objects and lists of that list. None is nothing."""
    found: list[Any] = []
    for depth, key in enumerate(root, 1):
        chosen = child(document, key)
        if type(document) is list and key.isdecimal():
            others = (one for one in document[:VALUES_MAX] if one is not chosen and type(one) in (dict, list) and one)
            found += (reduce(child, root[depth:], one) for one in others)
            found += [None] * (len(document) > VALUES_MAX)
        document = chosen
    return found


def parts_of(document: Any, root: tuple[str, ...]) -> list[SplitReadings]:
    """Return a document's readings in order, grouped by envelope. Raises TooLargeError."""
    documents = document if _is_list_of_envelopes(document, root) else [document]
    check_readings(len(documents))
    found, count, records = [], 0, 0
    for one in documents:
        content = reduce(child, root, one)
        if not _is_sequence(content, root):
            check_readings(count := count + 1)
            found.append(SplitReadings(one if root else None, [content]))
            continue
        envelope = _without(one, root)
        for run in _runs_of(content):
            if type(run) is list and is_pack(run):
                check_count(records := records + len(run))
                run = resolve_pack(run)
            check_readings(count := count + len(run.readings if type(run) is DecodedReadings else run))
            if type(run) is DecodedReadings:
                found.append(SplitReadings(envelope, run.separate(), run.skipped, run.copies, run.left_out, run.broken))
            else:
                found.append(SplitReadings(envelope, list(map(_with_named_value, run))))
    if unread := len(beside_root(document, root)):
        found[0] = found[0]._replace(broken=found[0].broken + unread)
    return found


def _is_sequence(content: Any, root: tuple[str, ...]) -> bool:
    return type(content) is DecodedReadings or (type(content) is list and _has_readings(content, root))


def _runs_of(content: Any) -> Iterator[Any]:
    """Yield the lists of readings inside a list, and the elements between them as lists too. Raises TooLargeError."""
    if type(content) is not list or list not in map(type, content) or is_pack(content):
        yield content
        return
    check_readings(len(content))
    for is_inner, group in groupby(content, lambda one: type(one) is list and _has_readings(one, ())):
        elements = list(group)
        yield from elements if is_inner else [elements]


def _with_named_value(element: Any) -> Any:
    """Add `t` to an element such as `{"name": "t", "value": 1}`, as the list would have it if it were one reading."""
    if type(element) is not dict or "value" not in element:
        return element
    return element | {name: value for name, value in named_values([element]) if name not in element}


def differing_names(content: Any, root: tuple[str, ...], value_name: str) -> list[str]:
    """Return the entries of MIXED (`language/mixed.py`) for a message that is not split, or none for one reading.

    Args:
        content: The part of the document at the `root`.
        value_name: The attribute of a reading that is a single value.
    """
    if type(content) is DecodedReadings and len(content.readings) + content.broken > 1:
        elements, is_examined = [one.attributes() for one in content.readings], not content.broken
        with suppress(TooLargeError):  # without their labels, the readings only differ in more names
            elements = content.labelled()
    elif type(content) is list and _has_readings(content, root):
        # Of a longer list, the decoder has built only the first and the last elements.
        is_examined = len(content) <= VALUES_MAX and not any(one is BROKEN for one in content)
        is_examined = is_examined and not _has_inner_objects(content)
        elements = content if len(content) <= VALUES_MAX else content[-1:]
    else:
        return []
    readings = [
        _with_named_value(one) if type(one) is dict else {value_name: one}
        for one in elements
        if one is not None and one != {}
    ]
    if is_examined:
        return list(_differing(readings, "", 0))
    return [UNLISTED, *_differing([{}, *readings], "", 0)]  # a reading that was not examined may differ in every name


def differing_beside(content: Any, others: list[Any], names: Iterable[str]) -> list[str]:
    """Return the entries of MIXED for the `others` that are `beside_root`. `names` are the content's attributes."""
    if type(content) is dict and all(type(one) is dict for one in others):
        names = _differing([content, *others], "", 0)
    return [UNLISTED, *names]


def _differing(objects: list[dict[Any, Any]], prefix: str, depth: int) -> Iterator[str]:
    """Yield the paths at which some of these objects have another value than the others, or none."""
    by_key: defaultdict[Any, list[Any]] = defaultdict(list)
    for one in objects:
        for key, value in one.items():
            by_key[key].append(value)
    for key, values in by_key.items():
        name, kinds = f"{prefix}{key_name(key)}", set(map(type, values))
        is_in_all = len(values) == len(objects)
        if is_in_all and kinds == {dict} and depth < NESTING:
            yield from _differing(values, f"{name}.", depth + 1)
        elif not is_in_all or len(kinds) > 1 or values.count(values[0]) < len(values):
            yield name


def divided(whole: dict[str, Value], measured: set[str], capacity: int) -> list[dict[str, Value]]:
    """Divide the `measured` attributes and the lists among parts (`wire/split.py`). Each part has all the others."""
    own = [(name, value) for name, value in whole.items() if name != PART and (name in measured or is_in_list(name))]
    shared = {name: value for name, value in whole.items() if name not in measured and not is_in_list(name)}
    size = max(capacity * 15 // 16 - len(shared) - 2, 1)  # roles and gateways add attributes, and 2 are added here
    parts = [dict(batch) for batch in batched(own, size)]
    if len(parts) > 1:
        # The first part has the original, so a role must not get it for the absence of a metric that another part has.
        elsewhere = [*mixed_names(shared), *(name for name, _ in own[size:])]
        is_short = len(mixed_text(elsewhere)) <= MIXED_CHARACTERS
        parts[0][MIXED] = mixed_text(elsewhere if is_short else [*mixed_names(shared), UNLISTED])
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
