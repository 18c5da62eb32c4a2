"""Validate, flatten and encode a publication's attributes.

A publication is a flat map from names to bool, int64, uint64, finite float, string or None. Other input is converted or
rejected:

    nested mappings     flattened with dots: {"wind": {"speed": 3.5}} -> {"wind.speed": 3.5}
    models              as mappings of their fields (`models.py`)
    lists, tuples       with `flatten_lists`, as in an MQTT payload: {"power": [20, 0]} -> {"power.0": 20, "power.1": 0}
    other values        converted by `plain_value`, or rejected

A dict of plain values with previously seen names takes a fast path of about 1 µs for six attributes. Everything else
takes a slow path that produces the same bytes or a precise error.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from cluster.client.core.models import Publishable, unpack_model
from cluster.errors import RejectedError
from cluster.helpers import fast_paths
from cluster.helpers.log_once import warn_once
from cluster.helpers.values import PLAIN_TYPES, plain_value
from cluster.payloads.flattening import INTEGER_END, INTEGER_LOWEST, LIST_BYTES, NAME_BYTES, NESTING, flattened

Value = bool | int | float | str | None

_KNOWN_NAMES = 4096
_COUNTED_EXCESS = 4096
"""How many attributes beyond the limit are validated, only to report their number."""
_EMPTY_ELEMENT = "an empty list or dict in the list {} does not reach subscribers; publish None in its place"


class Limits(msgspec.Struct, frozen=True):
    """The size limits of a publication: number of attributes, bytes per string value, and total encoded bytes."""

    attributes: int = 256
    string_bytes: int = 64 * 1024
    publication_bytes: int = 1024 * 1024 - 64


class AttributePacker:
    """Encodes publications. It is not thread-safe. `limits` may be replaced at any time."""

    def __init__(self, limits: Limits | None = None, *, flatten_lists: bool = False) -> None:
        self.flatten_lists = flatten_lists
        self.limits = limits if limits is not None else Limits()
        self._encode = msgspec.msgpack.Encoder().encode
        # A cache of names that passed validation, cleared when it exceeds _KNOWN_NAMES.
        self._known: set[object] = set()
        self._has_list = False
        """Whether `_flatten` has found a list in the current publication."""
        self._has_warned = False

    def pack(self, attributes: Publishable) -> bytes:
        """Encode a publication's attributes as msgpack.

        Raises:
            RejectedError: An attribute is invalid or a limit is exceeded. The message names it.
        """
        limits = self.limits
        if type(attributes) is not dict:
            attributes = reading_of(attributes)
        is_small_dict = type(attributes) is dict and len(attributes) <= limits.attributes
        if fast_paths.ENABLED and is_small_dict and self._plain(attributes):
            packed = self._encode(attributes)
        else:
            packed = self._encode(self._flattened(attributes))
        if len(packed) > limits.publication_bytes:
            raise RejectedError(f"the publication takes {len(packed)} bytes, the limit is {limits.publication_bytes}")
        return packed

    def _plain(self, attributes: Mapping[Any, Any]) -> bool:
        """Return whether the attributes can be encoded as they are, without conversion or further validation."""
        known = self._known
        string_bytes = self.limits.string_bytes
        for name, value in attributes.items():
            if name not in known:
                return False
            kind = type(value)
            if kind is float:
                if value - value != 0.0:  # true only for NaN and infinities
                    return False
            elif kind is str:
                if len(value) > string_bytes:
                    return False
                if not value.isascii() and not 0 <= _utf8_bytes(value, string_bytes) <= string_bytes:
                    return False
            elif kind is int:
                if not INTEGER_LOWEST <= value < INTEGER_END:
                    return False
            elif kind is not bool and value is not None:
                return False
        return True

    def _flattened(self, attributes: Mapping[str, Any]) -> dict[str, Value]:
        flat: dict[str, Value] = {}
        self._has_list = False
        document = self._flatten(attributes.items(), "", 0, flat)
        if len(flat) > self.limits.attributes:
            raise RejectedError(f"the publication has {len(flat)} attributes, the limit is {self.limits.attributes}")
        if self._has_list:
            flat = self._as_payload(document) | flat
        if len(self._known) + len(flat) > _KNOWN_NAMES:
            self._known.clear()
        self._known.update(flat)
        return flat

    def _as_payload(self, document: dict[str, Any]) -> dict[str, Value]:
        """Return the attributes of the same MQTT payload, in which `[{"name": "t", "value": 1}]` also yields a `t`."""
        limit = self.limits.attributes
        # `flattened` reserves two attributes for an MQTT message's topic and payload.
        collector = flattened(document, limit + 2 - ("topic" in document), self.limits.string_bytes)
        if collector.cut:
            raise RejectedError(f"the publication's lists exceed the limit of {limit} attributes or {LIST_BYTES} bytes")
        return collector.found

    def _flatten(
        self, members: Iterable[tuple[Any, Any]], prefix: str, depth: int, flat: dict[str, Value]
    ) -> dict[str, Any]:
        """Validate the members and add them to `flat`. Return them still nested, with only the types of JSON."""
        if depth > NESTING:
            raise RejectedError(f"attribute {_shown(prefix)} is nested more than {NESTING} deep, which is the limit")
        document: dict[str, Any] = {}
        for key, value in members:
            if not isinstance(key, str):
                raise RejectedError(f"attribute name {_shown(key)} is a {_kind(key)}; names are strings")
            key = str.__str__(key)
            name = prefix + key
            if type(value) not in PLAIN_TYPES and isinstance(value := unpack_model(value), (Mapping, list, tuple)):
                if value and len(name) > NAME_BYTES:  # each member would copy it
                    _check_name(name)
                if isinstance(value, Mapping):
                    document[key] = self._flatten(value.items(), name + ".", depth + 1, flat)
                elif not self.flatten_lists:
                    raise RejectedError(
                        f"attribute {_shown(name)} is a {_kind(value)}; connect with flatten_lists=True to publish it"
                    )
                else:
                    elements = ((str(index), element) for index, element in enumerate(value))
                    document[key] = list(self._flatten(elements, name + ".", depth + 1, flat).values())
                    if not self._has_warned and any(map(_is_empty, document[key])):
                        # Only the publisher can notice this, because no attribute shows that an element is missing.
                        self._has_warned = True
                        warn_once(_EMPTY_ELEMENT.format(_shown(name)))
                    self._has_list = True  # after the warning, whose handler may publish
                continue
            if len(flat) > self.limits.attributes + _COUNTED_EXCESS:
                raise RejectedError(
                    f"the publication has more than {len(flat)} attributes, the limit is {self.limits.attributes}"
                )
            if name in flat:
                raise RejectedError(f"attribute {_shown(name)} is given twice, once of them by nesting")
            if name not in self._known:
                _check_name(name)
            flat[name] = document[key] = self._value(name, value)
        return document

    def _value(self, name: str, value: Any) -> Value:
        value = plain_value(value)
        if value is None or type(value) is bool:
            return value
        if type(value) is int:
            if not INTEGER_LOWEST <= value < INTEGER_END:
                raise RejectedError(
                    f"attribute {_shown(name)} is {_shown(value)}, integers go from -2**63 to 2**64 - 1"
                )
            return value
        if type(value) is float:
            if value - value != 0.0:
                raise RejectedError(f"attribute {_shown(name)} is {value}, only finite numbers can be matched")
            return value
        if type(value) is str:
            limit = self.limits.string_bytes
            size = _utf8_bytes(value, limit)
            if size > limit:
                raise RejectedError(f"attribute {_shown(name)} takes {size} bytes, the limit is {limit}")
            if size < 0:
                raise RejectedError(f"attribute {_shown(name)} is not valid UTF-8: it holds a lone surrogate")
            return value
        raise RejectedError(
            f"attribute {_shown(name)} is a {_kind(value)}; values are bool, int, float, str, None, datetime, date, "
            "time, timedelta, Decimal, UUID, Enum, or a mapping or model of these"
        )


def reading_of(publication: Publishable) -> Mapping[str, Any]:
    """Return a mapping unchanged, or a model's fields. Raises RejectedError for anything else."""
    reading = unpack_model(publication)
    if not isinstance(reading, Mapping):
        raise RejectedError(f"a publication is a mapping of names to values, not a {_kind(reading)}")
    return reading


def _is_empty(value: Any) -> bool:
    """Return whether a value is a list or dict that contains nothing but empty lists and dicts."""
    return type(value) in (dict, list) and all(map(_is_empty, value.values() if type(value) is dict else value))


def _utf8_bytes(value: str, limit: int) -> int:
    """Return the string's UTF-8 size, a lower bound if it exceeds `limit`, or -1 if it cannot be encoded."""
    if len(value) > limit:
        return len(value)
    try:
        return len(value.encode())
    except UnicodeEncodeError:
        return -1


def _check_name(name: str) -> None:
    if not name:
        raise RejectedError("an attribute's name is empty")
    size = _utf8_bytes(name, NAME_BYTES)
    if size < 0:
        raise RejectedError(f"attribute name {_shown(name)} is not valid UTF-8: it holds a lone surrogate")
    if size > NAME_BYTES:
        raise RejectedError(f"attribute name {_shown(name)} is longer than {NAME_BYTES} bytes, which is the limit")


def _kind(value: object) -> str:
    return type(value).__name__


def _shown(value: object) -> str:
    try:
        text = ascii(value)
    except Exception:  # a failing __repr__, or an int with too many digits to print
        return f"a {_kind(value)}"
    return text if len(text) <= 80 else text[:77] + "..."
