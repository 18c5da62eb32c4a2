"""Keeps an MQTT message's raw payload and topic from revealing more than the attributes that leave.

The privacy rules see attributes, but subscribers get the payload. A payload therefore leaves byte for byte only if
every value in it is also an attribute that leaves. Any other payload is written again from those attributes.
"""

import json
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from cluster.payloads.influx import looks_like_lines
from cluster.payloads.text import number_of, short_text
from cluster.payloads.ultralight import looks_like_measures
from cluster.wire.content import About, Content

MASK = "_"
"""Replaces a topic level that contains a private value."""
PART_CHARACTERS = 3
"""A private text of at least this length is also found inside a longer topic level or client id."""

_ABSENT = object()
# An object becomes a tuple of pairs, which keeps the duplicate names that a dict would hide.
_parse = json.JSONDecoder(object_pairs_hook=tuple).decode


def checked_content(
    content: Content, raw: Mapping[str, Any], leaving: Mapping[str, Any], value_name: str
) -> Content | None:
    """Return a content that reveals only the attributes `leaving`, without the properties that are free text.

    Args:
        raw: The attributes that the payload gave.
        value_name: The attribute of a payload that is a single value.

    Returns:
        None if the payload gave no attributes, so that no rule has seen it.
    """
    payload, about = content.payload, content.about
    if about is not None:  # its names are levels of the topic, which may have been masked
        unmasked = {name: level for name, level in about.names.items() if f"/{level}/" in f"/{leaving['topic']}/"}
        about = About(about.kind, unmasked)
    checked = Content(about=about, payload=payload, qos=content.qos, retain=content.retain, expires_s=content.expires_s)
    try:
        document = _parse(payload.decode())
    except ValueError, RecursionError:
        document = short_text(payload) or _ABSENT
        if type(document) is str and type(raw.get(value_name)) in (int, float):
            document = number_of(document)
    is_scalar = document is not _ABSENT and type(document) not in (tuple, list)
    if not payload or _is_revealed(document, value_name if is_scalar else "", leaving):
        return msgspec.structs.replace(checked, is_text=content.is_text, content_type=content.content_type)
    if not raw:
        return None
    is_bare = is_scalar and value_name in leaving and raw.get(value_name) == document
    written = leaving[value_name] if is_bare else {name: value for name, value in leaving.items() if name != "topic"}
    return msgspec.structs.replace(checked, payload=msgspec.json.encode(written))


def _is_revealed(document: Any, root: str, attributes: Mapping[str, Any]) -> bool:
    """Return whether the attributes have each value of a parsed payload, under the value's path."""
    pending = list(document) if type(document) is tuple and not root else [(root, document)]
    for path, node in pending:
        if type(node) in (tuple, list):
            prefix = f"{path}." if path else ""
            pending += ((f"{prefix}{key}", inner) for key, inner in (node if type(node) is tuple else enumerate(node)))
            if not node and path:
                return False  # no rule has seen this name
        elif node is _ABSENT or attributes.get(path, _ABSENT) != node:
            return False
    return True


def is_json_document(value: Any) -> bool:
    """Return whether an attribute is a JSON object or array written as text, whose members no rule has seen."""
    if type(value) is not str or not value.lstrip().startswith(("{", "[")):
        return False
    try:
        _parse(value)
    except RecursionError:
        return True
    except ValueError:
        return False
    return True


def is_lines(value: Any) -> bool:
    """Return whether an attribute is in the InfluxDB or Ultralight syntax, as `value` is for short such payloads."""
    return type(value) is str and (looks_like_lines(value) or looks_like_measures(value))


class Mask:
    """Replaces each level of a topic or client id that contains one of the values, ignoring case."""

    def __init__(self, private_values: Iterable[Any]) -> None:
        values = [str(value) for value in private_values if type(value) in (str, int, float)]
        self._parts = set("/".join(values).casefold().split("/")) - {""}
        self._long = [part for part in self._parts if len(part) >= PART_CHARACTERS]

    def __call__(self, text: str) -> str:
        if not self._parts:
            return text
        folded = text.casefold()
        found = [part for part in self._long if part in folded]
        if not found and self._parts.isdisjoint(folded.split("/")):
            return text
        levels = zip(text.split("/"), folded.split("/"), strict=True)
        return "/".join(
            MASK if one in self._parts or any(part in one for part in found) else level for level, one in levels
        )
