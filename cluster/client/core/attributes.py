"""Validate, flatten and encode a publication's attributes.

A publication is a flat map from names to bool, int64, uint64, finite float, string or None. Other input is converted or
rejected:

    nested mappings     flattened with dots: {"wind": {"speed": 3.5}} -> {"wind.speed": 3.5}
    subclasses          of int, float and str (enumerations, numpy.float64, ...) become the plain value
    numpy scalars       become their `item()`, without importing numpy
    anything else       lists, bytes, dates and decimals are rejected, because a guessed conversion could match wrongly

A dict of plain values with previously seen names takes a fast path of about 1 µs for six attributes. Everything else
takes a slow path that produces the same bytes or a precise error.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from cluster.errors import RejectedError

Value = bool | int | float | str | None

NAME_BYTES = 256
INT_MIN = -(2**63)
INT_END = 2**64
_NESTING = 16
_KNOWN_NAMES = 4096
_COUNTED_EXCESS = 4096
"""How many attributes beyond the limit are validated, only to report their number."""


class Limits(msgspec.Struct, frozen=True):
    """The size limits of a publication: number of attributes, bytes per string value, and total encoded bytes."""

    attributes: int = 256
    string_bytes: int = 64 * 1024
    publication_bytes: int = 1024 * 1024 - 64


class AttributePacker:
    """Encodes publications. It is not thread-safe. `limits` may be replaced at any time."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.limits = limits if limits is not None else Limits()
        self._encode = msgspec.msgpack.Encoder().encode
        # A cache of names that passed validation, cleared when it exceeds _KNOWN_NAMES.
        self._known: set[object] = set()

    def pack(self, attributes: Mapping[str, Any]) -> bytes:
        """Encode a publication's attributes as msgpack.

        Raises:
            RejectedError: An attribute is invalid or a limit is exceeded. The message names it.
        """
        limits = self.limits
        if type(attributes) is dict and len(attributes) <= limits.attributes and self._plain(attributes):
            packed = self._encode(attributes)
        else:
            packed = self._encode(self._flattened(attributes))
        if len(packed) > limits.publication_bytes:
            raise RejectedError(f"the publication takes {len(packed)} bytes, the limit is {limits.publication_bytes}")
        return packed

    def _plain(self, attributes: dict[Any, Any]) -> bool:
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
                if not INT_MIN <= value < INT_END:
                    return False
            elif kind is not bool and value is not None:
                return False
        return True

    def _flattened(self, attributes: Mapping[str, Any]) -> dict[str, Value]:
        if not isinstance(attributes, Mapping):
            raise RejectedError(f"a publication is a mapping of names to values, not a {_kind(attributes)}")
        flat: dict[str, Value] = {}
        self._flatten(attributes, "", 0, flat)
        if len(flat) > self.limits.attributes:
            raise RejectedError(f"the publication has {len(flat)} attributes, the limit is {self.limits.attributes}")
        if len(self._known) + len(flat) > _KNOWN_NAMES:
            self._known.clear()
        self._known.update(flat)
        return flat

    def _flatten(self, attributes: Mapping[Any, Any], prefix: str, depth: int, flat: dict[str, Value]) -> None:
        if depth > _NESTING:
            raise RejectedError(f"attribute {_shown(prefix)} is nested more than {_NESTING} deep, which is the limit")
        for key, value in attributes.items():
            if not isinstance(key, str):
                raise RejectedError(f"attribute name {_shown(key)} is a {_kind(key)}; names are strings")
            name = prefix + str.__str__(key)
            if isinstance(value, Mapping):
                if value and len(name) > NAME_BYTES:  # each member would copy it
                    _check_name(name)
                self._flatten(value, name + ".", depth + 1, flat)
                continue
            if len(flat) > self.limits.attributes + _COUNTED_EXCESS:
                raise RejectedError(
                    f"the publication has more than {len(flat)} attributes, the limit is {self.limits.attributes}"
                )
            if name in flat:
                raise RejectedError(f"attribute {_shown(name)} is given twice, once of them by nesting")
            _check_name(name)
            flat[name] = self._value(name, value)

    def _value(self, name: str, value: Any) -> Value:
        value = _plain_value(value)
        if value is None or type(value) is bool:
            return value
        if type(value) is int:
            if not INT_MIN <= value < INT_END:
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
            f"attribute {_shown(name)} is a {_kind(value)}; values are bool, int, float, str, None "
            "or a mapping of these"
        )


def _plain_value(value: Any) -> Any:
    """Convert subclasses of int, float and str, and numpy scalars, to plain values. Return others unchanged."""
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, float):
        return float.__float__(value)
    if isinstance(value, str):
        return str.__str__(value)
    item = getattr(value, "item", None)
    if callable(item) and getattr(value, "shape", None) == ():
        plain = item()
        return plain if plain is None or type(plain) in (bool, int, float, str) else value
    return value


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
