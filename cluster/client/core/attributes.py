"""Validate, flatten and encode a publication's attributes.

A publication is a flat map from names to bool, int64, uint64, finite float, string or None. Other input is converted or
rejected:

    nested mappings     flattened with dots: {"wind": {"speed": 3.5}} -> {"wind.speed": 3.5}
    models              as mappings of their fields (`models.py`)
    lists, tuples       with `flatten_lists`, as in an MQTT payload: {"power": [20, 0]} -> {"power.0": 20, "power.1": 0}
    empty lists, dicts  named in one attribute (`language/empties.py`)
    other values        converted by `plain_value`, or rejected

A dict of plain values with previously seen names takes a fast path of about 1 µs for six attributes. Everything else
takes a slow path that produces the same bytes or a precise error.

A model is also decoded again, to warn if subscribers will not get an equal one. That would double the cost, so it is
done once for each *form*: the class, the attribute names, and the types of the values that had to be converted.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from decimal import Decimal
from typing import Any

import msgspec

from cluster.client.core.models import Publishable, round_trip_fault, unpack_model
from cluster.errors import RejectedError
from cluster.helpers import fast_paths
from cluster.helpers.log_once import warn_once
from cluster.language.empties import EMPTY, LIST, OBJECT, Empty, empties_in, empties_text
from cluster.language.values import INEXACT_DECIMAL, PLAIN_TYPES, plain_value
from cluster.payloads.flattening import INTEGER_END, INTEGER_LOWEST, LIST_BYTES, NAME_BYTES, NESTING, flattened

Value = bool | int | float | str | None

_NESTED = (list, tuple, Mapping)
_KNOWN_NAMES = 4096
_COUNTED_EXCESS = 4096
"""How many attributes beyond the limit are validated, only to report their number."""
_NO_SPACE_FOR_EMPTY = f"a publication has no space for {EMPTY}, so its empty lists and dicts do not arrive"


class Limits(msgspec.Struct, frozen=True):
    """The size limits of a publication: number of attributes, bytes per string value, and total encoded bytes."""

    attributes: int = 256
    string_bytes: int = 64 * 1024
    publication_bytes: int = 1024 * 1024 - 64


class _Found(msgspec.Struct, gc=False):
    """What flattening has noticed in one publication."""

    has_list: bool = False
    empties: list[Empty] = []
    converted: list[object] = []
    """The name and type of each value that is not plain, and whether it is a time without a zone."""


class AttributePacker:
    """Encodes publications. Threads may share it, and `limits` may be replaced at any time."""

    def __init__(self, limits: Limits | None = None, *, flatten_lists: bool = False) -> None:
        self.flatten_lists = flatten_lists
        self.limits = limits if limits is not None else Limits()
        self._encode = msgspec.msgpack.Encoder().encode
        # A cache of names that passed validation, cleared when it exceeds _KNOWN_NAMES.
        self._known: set[object] = set()
        self._checked_forms: set[object] = set()  # bounded likewise

    def pack(self, attributes: Publishable) -> bytes:
        """Encode a publication's attributes as msgpack.

        Raises:
            RejectedError: An attribute is invalid or a limit is exceeded. The message names it.
        """
        limits = self.limits
        reading = attributes if type(attributes) is dict else reading_of(attributes)
        is_small_dict = type(reading) is dict and len(reading) <= limits.attributes
        if fast_paths.ENABLED and is_small_dict and self._plain(reading):
            packed = self._encode(reading)
            if reading is not attributes and type(attributes) not in self._checked_forms:
                self._check_model(attributes, type(attributes), reading)
        else:
            found = _Found()
            flat = self._flattened(reading, found)
            packed = self._encode_with_empties(flat, found.empties) if found.empties else self._encode(flat)
            if reading is not attributes:
                form = hash((type(attributes), *flat, *found.converted, *found.empties))
                if form not in self._checked_forms:
                    self._check_model(attributes, form, flat)
        if len(packed) > limits.publication_bytes:
            raise RejectedError(f"the publication takes {len(packed)} bytes, the limit is {limits.publication_bytes}")
        return packed

    def _check_model(self, model: Any, form: object, flat: Mapping[str, Value]) -> None:
        if len(self._checked_forms) > _KNOWN_NAMES:
            self._checked_forms.clear()
        self._checked_forms.add(form)
        if fault := round_trip_fault(model, dict(flat)):
            warn_once(f"subscribers will not decode an equal {_kind(model)}: {fault}", with_stack=True)

    def _encode_with_empties(self, flat: dict[str, Value], empties: list[Empty]) -> bytes:
        """Add EMPTY to `flat` and encode it. A publication that fits the limits only without EMPTY is not rejected."""
        limits, text = self.limits, empties_text(empties + empties_in(flat))
        is_valid = 0 <= _utf8_bytes(text, limits.string_bytes) <= limits.string_bytes
        if is_valid and len(flat) + (EMPTY not in flat) <= limits.attributes:
            packed = self._encode(flat | {EMPTY: text})
            if len(packed) <= limits.publication_bytes:
                flat[EMPTY] = text
                return packed
        warn_once(_NO_SPACE_FOR_EMPTY)
        return self._encode(flat)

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

    def _flattened(self, attributes: Mapping[str, Any], found: _Found) -> dict[str, Value]:
        flat: dict[str, Value] = {}
        document = self._flatten(attributes.items(), "", 0, flat, found)
        if len(flat) > self.limits.attributes:
            raise RejectedError(f"the publication has {len(flat)} attributes, the limit is {self.limits.attributes}")
        if found.has_list:
            flat = self._as_payload(document) | flat
        if len(self._known) + len(flat) > _KNOWN_NAMES:
            self._known.clear()
        self._known.update(flat)
        return flat

    def _as_payload(self, document: dict[str, Any]) -> dict[str, Value]:
        """Return the attributes of the same MQTT payload, in which `[{"name": "t", "value": 1}]` also yields a `t`."""
        limit = self.limits.attributes
        # `flattened` reserves two attributes for an MQTT message's topic and payload.
        attributes = limit + 2 - ("topic" in document)
        collector = flattened(document, attributes, self.limits.string_bytes, names_empties=False)
        if collector.cut:
            raise RejectedError(f"the publication's lists exceed the limit of {limit} attributes or {LIST_BYTES} bytes")
        return collector.found

    def _flatten(
        self, members: Iterable[tuple[Any, Any]], prefix: str, depth: int, flat: dict[str, Value], found: _Found
    ) -> dict[str, Any]:
        """Validate the members and add them to `flat`. Return them still nested, with only the types of JSON."""
        if depth > NESTING:
            raise RejectedError(f"attribute {_shown(prefix)} is nested more than {NESTING} deep, which is the limit")
        document: dict[str, Any] = {}
        for key, value in members:
            if type(key) is not str:
                if not isinstance(key, str):
                    raise RejectedError(f"attribute name {_shown(key)} is a {_kind(key)}; names are strings")
                key = str.__str__(key)
            name = prefix + key
            if (kind := type(value)) not in PLAIN_TYPES:
                found.converted += (name, kind, kind is datetime and value.tzinfo is None)
                if kind is dict or (kind is not datetime and isinstance(value := unpack_model(value), _NESTED)):
                    document[key] = self._flatten_nested(name, value, depth + 1, flat, found)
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

    def _flatten_nested(self, name: str, value: Any, depth: int, flat: dict[str, Value], found: _Found) -> Any:
        is_mapping = type(value) is dict or isinstance(value, Mapping)
        if not value:
            found.empties.append((name, OBJECT if is_mapping else LIST))
        elif len(name) > NAME_BYTES:  # each member would copy it
            _check_name(name)
        if is_mapping:
            return self._flatten(value.items(), name + ".", depth, flat, found)
        if not self.flatten_lists:
            raise RejectedError(
                f"attribute {_shown(name)} is a {_kind(value)}; connect with flatten_lists=True to publish it"
            )
        found.has_list = True
        elements = ((str(index), element) for index, element in enumerate(value))
        return list(self._flatten(elements, name + ".", depth, flat, found).values())

    def _value(self, name: str, value: Any) -> Value:
        if type(value) not in PLAIN_TYPES:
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
        if isinstance(value, Decimal):
            raise RejectedError(f"attribute {_shown(name)} is {INEXACT_DECIMAL}")
        raise RejectedError(
            f"attribute {_shown(name)} is a {_kind(value)}; values are bool, int, float, str, None, datetime, date, "
            "time, timedelta, Decimal, UUID, Enum, or a mapping or model of these"
        )


def reading_of(publication: Publishable) -> Mapping[str, Any]:
    """Return a mapping unchanged, or a model's fields. Raises RejectedError for anything else."""
    reading = unpack_model(publication)
    if type(reading) is not dict and not isinstance(reading, Mapping):
        raise RejectedError(f"a publication is a mapping of names to values, not a {_kind(reading)}")
    return reading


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
