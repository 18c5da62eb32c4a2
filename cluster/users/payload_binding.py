"""Makes an MQTT payload and its user properties agree with the publisher's role.

Subscribers read the payload, and permissions see only the attributes that were taken from it. The two differ where a
payload has a name twice, as a list, outside the `root` of a payload rule, or beyond the limits of a publication, and
where the subscriber's JSON parser accepts more than the broker's. So `stated_values` finds every value that a payload
gives for a name, as a lenient parser would read it, and `with_values` replaces them all.

A name is looked for in the outermost object and in each object down to the root, with dots for nested objects. The same
name in any other nested object is a different attribute.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import msgspec

from cluster.errors import NotPermittedError

Root = tuple[str, ...]
"""The keys that lead to the part of a payload that has the readings."""

_Members = dict[str, msgspec.Raw]

# An object becomes a tuple of pairs, which keeps duplicate names. NaN and control characters are accepted.
_parse_leniently = json.JSONDecoder(object_pairs_hook=tuple, strict=False).raw_decode
_decode_members = msgspec.json.Decoder(_Members).decode
_encode = msgspec.json.encode
_BEFORE_JSON = " \t\r\n\ufeff"


def stated_values(payload: bytes, roots: Collection[Root], names: Collection[str]) -> dict[str, list[Any]]:
    """Return all values that a JSON object, or a list of objects, gives for these names; an object is a tuple.

    Raises:
        NotPermittedError: The payload is malformed JSON that may give such a value.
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
    """Return a JSON object that has these values, outermost and at each root; None for any other payload.

    All other values keep their bytes and their order.

    Args:
        is_contradicted: The payload gives another value for one of the names. If not, and without a root, missing
            values are appended, and the payload keeps its white space too.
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
    """Return the members of a JSON object, of duplicates the last; None for anything else."""
    try:
        return _decode_members(text)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


def _write(members: _Members, roots: Collection[Root], values: Mapping[str, Any], *, adds: bool) -> None:
    """Replace the values in an object and on the way to each root. adds: those that this object lacks are added."""
    for first, *rest in filter(None, roots):
        if first in members and (inner := _members(members[first])) is not None:
            _write(inner, (tuple(rest),), values, adds=not rest)
            members[first] = msgspec.Raw(_encode(inner))
    for name, value in values.items():
        if not _replace(members, name, value) and adds:
            members[name] = msgspec.Raw(_encode(value))


def _replace(members: _Members, name: str, value: Any) -> bool:
    """Replace each value that an object gives for a name; return whether there was any."""
    found = name in members
    if found:
        members[name] = msgspec.Raw(_encode(value))
    for dot in (at for at, character in enumerate(name) if character == "."):
        key = name[:dot]
        if key in members and (inner := _members(members[key])) is not None:
            found |= _replace(inner, name[dot + 1 :], value)
            members[key] = msgspec.Raw(_encode(inner))
    return found
