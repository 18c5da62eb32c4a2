"""Find and overwrite attribute values in an MQTT JSON payload, to enforce the values that the publisher's role fixes.

Subscribers read the payload, but permissions see only the attributes extracted from it. The two can differ if a name
occurs twice, in a list, outside a payload rule's `root`, or beyond the publication limits, or if the subscriber's JSON
parser is more lenient than the broker's. `stated_values` therefore finds every value that a lenient parser could read
for a name, and `with_values` replaces them all.

Names are searched in the top-level object and in each object on the path to the root, with dots for nested objects. The
same name in any other nested object is a different attribute.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import msgspec

from cluster.errors import NotPermittedError

Root = tuple[str, ...]
"""The path of keys to the part of a payload that contains the readings."""

_Members = dict[str, msgspec.Raw]

# An object becomes a tuple of pairs, which keeps duplicate names. NaN and control characters are accepted.
_parse_leniently = json.JSONDecoder(object_pairs_hook=tuple, strict=False).raw_decode
_decode_members = msgspec.json.Decoder(_Members).decode
_encode = msgspec.json.encode
_BEFORE_JSON = " \t\r\n\ufeff"


def stated_values(payload: bytes, roots: Collection[Root], names: Collection[str]) -> dict[str, list[Any]]:
    """Return every value of these names in a JSON object or list of objects. Nested objects are returned as tuples.

    Raises:
        NotPermittedError: The payload is malformed JSON that may contain one of the names.
    """
    text = payload.decode(json.detect_encoding(payload), "replace").lstrip(_BEFORE_JSON)
    if not text.startswith(("{", "[")):
        return {}
    try:
        document, end = _parse_leniently(text)
    except (ValueError, RecursionError):
        document, end = (), 0
    if end < len(text):
        _check_unparsed(text[end:], names)
    stated: dict[str, list[Any]] = {}
    for outermost in document if type(document) is list else (document,):
        for pairs in _objects_on_paths(outermost, roots):
            for name in names:
                for value in _values_of(pairs, name):
                    stated.setdefault(name, []).append(value)
    return stated


def _check_unparsed(text: str, names: Collection[str]) -> None:
    for name in names:
        if re.search(rf"""{re.escape(name.rpartition(".")[2])}["']?\s*:|\\u[0-9a-fA-F]{{4}}""", text):
            raise NotPermittedError(f"permission: the payload is malformed JSON, in which {name} cannot be checked")


def _objects_on_paths(node: Any, roots: Collection[Root]) -> Iterator[tuple[tuple[str, Any], ...]]:
    if type(node) is tuple:
        yield node
        for first, *rest in filter(None, roots):
            for key, value in node:
                if key == first:
                    yield from _objects_on_paths(value, (tuple(rest),))


def _values_of(pairs: tuple[tuple[str, Any], ...], name: str) -> Iterator[Any]:
    for key, value in pairs:
        if key == name:
            yield value
        elif type(value) is tuple and name.startswith(f"{key}."):
            yield from _values_of(value, name[len(key) + 1 :])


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
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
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
    for dot in (at for at, character in enumerate(name) if character == "."):
        key = name[:dot]
        if key in members and (inner := _members(members[key])) is not None:
            found |= _replace(inner, name[dot + 1 :], value)
            members[key] = msgspec.Raw(_encode(inner))
    return found
