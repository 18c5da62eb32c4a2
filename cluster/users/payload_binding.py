"""Finds and overwrites values in MQTT payloads, to enforce the attribute values that a publisher's role requires.

Subscribers read the payload, but permissions see only the attributes extracted from it. The two can differ if a name
occurs twice, in a batch of readings, outside a payload rule's `root`, or beyond the publication limits, or if the
subscriber's parser is more lenient than the broker's. `stated_values` therefore finds every value that a lenient parser
of any supported format could read for a name. `with_values` replaces them, which is possible only in a JSON object.

Names are searched in the top-level object and in each object on the path to the root, with dots for nested objects and
list indexes. The same name in any other nested object is a different attribute.
"""

import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final

import msgspec

from cluster.errors import NotPermittedError
from cluster.payloads.binary import mentions
from cluster.payloads.decoded import DECODED_BYTES, VALUES_MAX, DecodedReadings, TooLargeError, UndecodableError
from cluster.payloads.flattening import NAME_KEYS, SENSOR_COMMUNITY_LIST, key_name, named_values
from cluster.payloads.formats import DECODERS, JSON_ERRORS, binary_candidates
from cluster.payloads.paths import child
from cluster.payloads.senml import resolve_pack
from cluster.payloads.text import PADDING, repaired_json, to_text

type Root = tuple[str, ...]
"""The path of keys to the part of a payload that contains the readings."""
type Stated = dict[str, list[Any]]
"""All values found in a payload, by attribute name. Objects and lists are kept as they were decoded."""

_Members = dict[str, msgspec.Raw]

_NAMING_KEYS: Final = frozenset({*NAME_KEYS, "n", "bn"})
_SENML_KEYS: Final = frozenset("n bn bt bu bv bs v vs vb s -6 -5 -4 -3 -2 0 2 3 4 5".split())  # noqa: SIM905
_DESCRIBING_KEYS: Final = _NAMING_KEYS | _SENML_KEYS
"""A list element without any of these keys is neither a named value nor a SenML record."""
_SENML_NAMES: Final = ("value", "time", "device")
"""The names that a SenML pack can yield without containing them."""
_START_BYTES: Final = 1024  # how much of a payload is examined to see whether it may be JSON
_LARGE_BYTES: Final = 16 << 10  # larger JSON is reduced to the relevant members before the lenient parser runs
_FEW_MEMBERS: Final = 32  # an object with more members is filtered once, before the search for each name
_key = itemgetter(0)
_ESCAPED_IN_TEXT = re.compile(r"[ ,=\\]|[^\x00-\x7f]")

# An object becomes a tuple of pairs, which keeps duplicate names. NaN and control characters are accepted.
_parse_leniently = json.JSONDecoder(object_pairs_hook=tuple, strict=False).raw_decode
_decode_members = msgspec.json.Decoder(_Members).decode
_validate = msgspec.json.Decoder(msgspec.Raw).decode
_encode = msgspec.json.encode


def stated_values(payload: bytes, roots: Collection[Root], names: Collection[str], formats: Collection[str]) -> Stated:
    """Return all values that a subscriber could read from the payload for these attribute names.

    Every format that the payload may have is tried, except formats that need state, such as Sparkplug B.

    Args:
        formats: The formats that the payload's rules declare. The others are detected.

    Raises:
        NotPermittedError: The payload cannot be decoded completely, and may contain one of the names.
    """
    is_skipped = len(payload) > _START_BYTES and not _may_be_json(payload)
    selected = _selected_json(payload, roots, names) if len(payload) > _LARGE_BYTES else payload
    documents, is_json = _json_documents("" if is_skipped else to_text(selected), names)
    if not is_json and (encoding := json.detect_encoding(payload)) not in ("utf-8", "utf-8-sig"):
        text = payload.decode(encoding, "replace").strip(PADDING)  # as Python's parser reads it, perhaps as UTF-32
        documents += _json_documents(text, names)[0]
    for name in () if is_json else binary_candidates(payload):
        documents += _binary_documents(payload, name, names)
    for name in ("influx", "ultralight"):
        if name in formats or not is_json:
            documents += _text_documents(payload, name, names)
    stated: Stated = {}
    for document in documents:
        add_stated(stated, document, roots, names)
    return stated


def add_stated(stated: Stated, document: Any, roots: Collection[Root], names: Collection[str]) -> None:
    """Add a decoded payload's values for these attribute names to `stated`.

    Raises NotPermittedError if some values are ambiguous.
    """
    if type(document) is DecodedReadings:
        parts = ((*one.values, *one.source, *[("time", one.time_s)] * bool(one.time_s)) for one in document.readings)
        document = tuple(chain.from_iterable(parts))
    for node in _nodes_on_paths(document, roots):
        if type(node) is list:
            is_plain = _DESCRIBING_KEYS.isdisjoint(map(_key, _all_members(node)))  # much faster than testing each
            described = [] if is_plain else list(_with_any_key(_objects_in(node), _DESCRIBING_KEYS))
            if records := described and list(islice(_with_any_key(described, _SENML_KEYS), VALUES_MAX + 1)):
                try:
                    add_stated(stated, resolve_pack(list(map(_last_members, records))), (), names)
                except TooLargeError as error:
                    raise NotPermittedError(f"permission: the payload {error}, so it cannot be checked") from None
            members = tuple(_members_of_list(node, described, names))
        else:
            members = node if type(node) is tuple else tuple(_members_of(node))
        if len(members) > _FEW_MEMBERS:
            members = _selected(members, names)
        for name in names if members else ():
            for value in _values_of(members, name):
                stated.setdefault(name, []).append(value)


def _selected_json(payload: bytes, roots: Collection[Root], names: Collection[str]) -> bytes:
    """Return JSON with only the members that may hold one of the names, and any other payload as it is.

    The strict parser skips a value without building it, but keeps only the last of duplicate keys. The payload
    therefore stays whole if one of those keys occurs twice, or could be spelled with an escape.
    """
    if b"\\" in payload:
        return payload
    if payload.lstrip().startswith((b"{", b"[")) and not any(_may_state(payload, name) for name in names):
        with suppress(*JSON_ERRORS):
            _validate(payload)
            return b"{}"
    keys = _keys_of(names).union(root[0] for root in roots if root)
    members = None if any(payload.count(_encode(key)) > 1 for key in keys) else _members(payload)
    return payload if members is None else _encode({key: members[key] for key in sorted(keys) if key in members})


def _may_state(payload: bytes, name: str) -> bool:
    """Return whether JSON without escapes may have a value for a name.

    Some string must begin like the name, unless the name is a list index or SenML composes it.
    """
    first = name.partition(".")[0]
    if first.isdigit() or not first.isascii() or first in _SENML_NAMES:
        return True
    return b'"' + first.encode() in payload or b'"bn"' in payload


def _may_be_json(payload: bytes) -> bool:
    """Test a large payload by its start, because converting binary data to text takes 50 ms per megabyte."""
    start = to_text(payload[:_START_BYTES])
    return len(start) < 4 or start.startswith(("{", "["))  # the cut can leave up to three bytes of a character


def _json_documents(text: str, names: Collection[str]) -> tuple[list[Any], bool]:
    """Leniently parse the JSON object or array at the start of a text.

    Returns a list of zero or one documents, and whether the text contains nothing else.
    """
    if not text.startswith(("{", "[")):
        return [], False
    documents, rest = _parsed(text)
    is_complete = not rest
    if not documents and len(text) <= DECODED_BYTES:
        documents, rest = _parsed(repaired_json(text))
    for name in names if rest else ():
        key = re.escape(name.rpartition(".")[2])
        if re.search(rf"""{key}["']?\s*:|["']{key}["']|\\u[0-9a-fA-F]{{4}}""", rest if documents else text):
            raise NotPermittedError(f"permission: the payload is malformed JSON, in which {name} cannot be checked")
    return documents, is_complete


def _parsed(text: str) -> tuple[list[Any], str]:
    """Parse the JSON value at the start of a text. Return `([value], remaining text)`, or `([], text)` on failure."""
    try:
        document, end = _parse_leniently(text)
    except ValueError, RecursionError:
        return [], text
    return [document], text[end:]


def _binary_documents(payload: bytes, format_name: str, names: Collection[str]) -> list[Any]:
    try:
        return [DECODERS[format_name](payload)]
    except UndecodableError as error:
        for name in names:
            if mentions(payload, format_name, name.rpartition(".")[2]):
                raise NotPermittedError(f"permission: the payload {error}, so {name} cannot be checked") from None
        return []


def _text_documents(payload: bytes, format_name: str, names: Collection[str]) -> list[Any]:
    if (b"=" if format_name == "influx" else b"|") not in payload:
        return []
    try:
        return [DECODERS[format_name](payload)]
    except TooLargeError as error:
        for name in names:
            ending = re.escape(_ESCAPED_IN_TEXT.split(name)[-1]).encode()
            if re.search(ending + (rb"=" if format_name == "influx" else rb"\s*\|"), payload):
                raise NotPermittedError(f"permission: the payload {error}, so {name} cannot be checked") from None
        return []


def _members_of(node: Any) -> Collection[tuple[Any, Any]]:
    """Return the (name, value) pairs of an object, which is a tuple of pairs or a dict. Other nodes have none."""
    if type(node) is dict:
        return [(key_name(key), value) for key, value in node.items()]
    return node if type(node) is tuple else ()


def _last_members(node: Any) -> Any:
    """Convert a JSON object from pairs to a dict, in which the last duplicate key wins.

    Raises NotPermittedError if the object is a named value with a duplicate key, because parsers would disagree on it.
    """
    if type(node) is not tuple:
        return node
    members = dict(node)
    if len(members) < len(node) and not _NAMING_KEYS.isdisjoint(members):
        raise NotPermittedError("permission: a named value in the payload has a key twice, so it cannot be checked")
    return members


def _objects_in(elements: list[Any]) -> list[Any]:
    return [one for one in elements if one and (type(one) is tuple or type(one) is dict)]


def _all_members(elements: list[Any]) -> Iterator[tuple[Any, Any]]:
    is_json = set(map(type, elements)) == {tuple}
    return chain.from_iterable(elements if is_json else map(_members_of, _objects_in(elements)))


def _with_any_key(objects: Iterable[Any], keys: frozenset[str]) -> Iterator[Any]:
    return (one for one in objects if not keys.isdisjoint(map(_key, one) if type(one) is tuple else map(key_name, one)))


def _members_of_list(elements: list[Any], objects: list[Any], names: Iterable[str]) -> list[tuple[str, Any]]:
    """Return the named values among a list's `objects`, and the elements whose index begins one of the names."""
    members = list(named_values(map(_last_members, objects))) if objects else []
    for index in {name.partition(".")[0] for name in names if name[:1].isdigit()}:
        if (element := child(elements, index)) is not None:
            members.append((index, element))
    return members


def _selected(members: Iterable[tuple[Any, Any]], names: Collection[str]) -> tuple[tuple[Any, Any], ...]:
    """Return the members that may hold one of the names, so that the others are not visited again for each name."""
    keys = _keys_of(names)
    return tuple([one for one in members if one[0] in keys])


def _keys_of(names: Collection[str]) -> set[str]:
    return {*names, SENSOR_COMMUNITY_LIST, *(name[:dot] for name in names for dot in _dots(name))}


def _dots(name: str) -> list[int]:
    return [at for at, character in enumerate(name) if character == "."]


def _nodes_on_paths(node: Any, roots: Collection[Root]) -> Iterator[Any]:
    """Yield every object and list on the paths from the top of a payload to `roots`.

    A list on such a path is treated as a batch. The members of all its elements are searched as one object.
    """
    yield node
    if type(node) is list and list in map(type, node):  # its inner lists are batches too
        inner = [element for one in node if type(one) is list for element in _objects_in(one)]
        yield from _nodes_on_paths(inner, ())
    if type(node) is list and (members := tuple(_all_members(node))):
        yield from _nodes_on_paths(members, roots)
    for first, *rest in filter(None, roots):
        children = [child(node, first)] if type(node) is list else [v for key, v in _members_of(node) if key == first]
        for inner in children:
            yield from _nodes_on_paths(inner, (tuple(rest),))


def _values_of(node: Any, name: str) -> Iterator[Any]:
    members = _members_of_list(node, _objects_in(node), [name]) if type(node) is list else _members_of(node)
    for key, value in members:
        if key == name:
            yield value
        elif type(value) in (tuple, dict, list):
            if name.startswith(f"{key}."):
                yield from _values_of(value, name[len(key) + 1 :])
            elif key == SENSOR_COMMUNITY_LIST and type(value) is list:
                yield from (one for key, one in _members_of_list(value, _objects_in(value), ()) if key == name)


def with_values(
    payload: bytes, roots: Collection[Root], values: Mapping[str, Any], *, is_contradicted: bool
) -> bytes | None:
    """Write values into a JSON object, at the top level and at each path in `roots`. Return None for other payloads.

    All other values keep their bytes and their order.

    Args:
        is_contradicted: Whether the payload has a different value for one of the names. If it has none and there is no
            root, missing values are appended and whitespace is preserved.
    """
    members = _members(payload)
    if members is None:
        return None
    if is_contradicted or any(roots):
        _write(members, roots, values, adds=True)
        return _encode(members)
    missing = {name: value for name, value in values.items() if not _replace(members, name, value)}
    if not missing:
        return payload
    return payload[: payload.rindex(b"}")] + (b"," if members else b"") + _encode(missing)[1:]


def _members(text: bytes | msgspec.Raw) -> _Members | None:
    """Parse the members of a JSON object (the last duplicate wins), or return None if it is not an object."""
    try:
        return _decode_members(text)
    except JSON_ERRORS:
        return None


def _write(members: _Members, roots: Collection[Root], values: Mapping[str, Any], *, adds: bool) -> None:
    """Overwrite values in a JSON object and along each path in `roots`. With `adds`, also add missing ones."""
    for first, *rest in filter(None, roots):
        if first in members and (inner := _members(members[first])) is not None:
            _write(inner, (tuple(rest),), values, adds=not rest)
            members[first] = msgspec.Raw(_encode(inner))
    for name, value in values.items():
        if not _replace(members, name, value) and adds:
            members[name] = msgspec.Raw(_encode(value))


def _replace(members: _Members, name: str, value: Any) -> bool:
    """Overwrite every value of a possibly dotted name in an object, and return whether any was found."""
    found = name in members
    if found:
        members[name] = msgspec.Raw(_encode(value))
    for dot in _dots(name):
        key = name[:dot]
        if key in members and (inner := _members(members[key])) is not None:
            found |= _replace(inner, name[dot + 1 :], value)
            members[key] = msgspec.Raw(_encode(inner))
    return found
