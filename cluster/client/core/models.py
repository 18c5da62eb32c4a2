"""Convert between attributes and the application's classes (models): dataclasses, msgspec Structs and pydantic models.

Attributes are flat, so decoding first restores the nesting. The class decides how, because the names alone are
ambiguous: `power.0` can be a list's element, a dict's item, or a field with that alias. msgspec or pydantic then
validates and converts the values.
"""

import dataclasses
import typing
from collections.abc import Callable, Collection, Mapping
from datetime import UTC, datetime
from enum import Enum
from functools import lru_cache
from types import NoneType, UnionType
from typing import Annotated, Any, ClassVar, Protocol

import msgspec

from cluster.errors import DecodeError
from cluster.language.empties import EMPTY, LIST, empties_in
from cluster.language.values import imported

CLASSES_CACHED = 1024
PYDANTIC_SECONDS_MAX = 2e10
"""pydantic reads a larger Unix time as milliseconds, which would turn the year 9999 into 1978."""
_EARLIEST, _LATEST = datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


class _PydanticModel(Protocol):
    def model_dump(self) -> dict[str, Any]: ...


Publishable = Mapping[str, Any] | msgspec.Struct | _Dataclass | _PydanticModel
"""A reading: a mapping of names to values, a dataclass, a msgspec Struct or a pydantic model."""


def unpack_model(value: Any) -> Any:
    """Return a model's fields by their published names, and any other value unchanged."""
    unpack = _unpacker(value.__class__)
    return value if unpack is None else unpack(value)


@lru_cache(CLASSES_CACHED)
def _unpacker(kind: Any) -> Callable[[Any], Any] | None:
    if issubclass(kind, Mapping | str | int | float):  # these are published as such, even if they are models too
        return None
    if hasattr(kind, "__pydantic_serializer__"):
        return lambda model: kind.__pydantic_serializer__.to_python(model, by_alias=True)
    if issubclass(kind, msgspec.Struct):
        names = list(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))
        config = kind.__struct_config__
        tag = {} if config.tag is None else {config.tag_field: config.tag}
    elif dataclasses.is_dataclass(kind):
        names, tag = [(field.name, field.name) for field in dataclasses.fields(kind)], {}
    else:
        return None
    unset = msgspec.UNSET
    return lambda model: tag | {name: one for name, field in names if (one := getattr(model, field)) is not unset}


@lru_cache(CLASSES_CACHED)
def decoder_of(model: type) -> Callable[[dict[str, Any]], Any]:
    """Return a function that builds an instance of the class from flat attributes, or raises DecodeError.

    Raises:
        TypeError: Nothing could ever be decoded into the class.
    """
    if _fields(model) is None:
        raise TypeError(f"{model!r} is not a dataclass, a msgspec Struct or a pydantic model")
    is_pydantic = hasattr(model, "__pydantic_validator__")
    if not is_pydantic:
        msgspec.msgpack.Decoder(model)  # raises for an unsupported annotation
        _refuse_custom_types(msgspec.inspect.type_info(model), set())
    known: dict[Any, _Shape] = {}
    shape = _shape(model, known)
    # Times stay numbers where pydantic reads them correctly, because the class's validators may expect numbers.
    seconds_max = -1 if any(map(_reads_milliseconds, known)) else PYDANTIC_SECONDS_MAX

    def decode(attributes: dict[str, Any]) -> Any:
        try:
            if EMPTY in attributes:
                attributes = _with_empties(attributes, shape)
            document = _nested(attributes, shape, seconds_max)
            if is_pydantic:
                return _validate_pydantic(model, document)
            # Without `strict`, numbers become datetimes and timedeltas again.
            return msgspec.convert(document, model, strict=False, dec_hook=_validate_pydantic)
        except Exception as error:  # the class's own validators can raise anything
            raise DecodeError(f"the attributes do not fit {model.__name__}: {_reason(error)}") from error

    return decode


def round_trip_fault(model: Any, attributes: dict[str, Any]) -> str:
    """Return how decoding a model's attributes into its class fails to give an equal model, or ""."""
    try:
        decode = decoder_of(model.__class__)
        if _decoding_runs_own_code(model.__class__):  # which may have side effects, such as drawing a number
            return ""
        decoded = decode(attributes)
    except DecodeError:
        return "its attributes do not fit the class"
    except Exception:  # `decode` raises the same for this class, whatever is published
        return ""
    sent, received = (one if isinstance(one := unpack_model(m), dict) else {} for m in (model, decoded))
    if hasattr(model, "__pydantic_serializer__"):  # which omits fields, and turns nested models into dicts
        sent, received = ({name: getattr(m, name) for name in model.__pydantic_fields__} for m in (model, decoded))
    try:
        return next((f"{name} arrives with another value or type" for name in sent if sent[name] != received[name]), "")
    except Exception:  # a value that cannot be compared, such as an array that a serializer has converted
        return ""


@lru_cache(CLASSES_CACHED)
def _decoding_runs_own_code(model: type) -> bool:
    """Return whether building this class, or one inside it, calls the application's initialisers or validators."""
    seen: set[int] = set()
    description = model if hasattr(model, "__pydantic_validator__") else msgspec.inspect.type_info(model)

    def runs(node: Any) -> bool:
        if id(node) in seen:
            return False
        seen.add(id(node))
        if isinstance(node, type):
            return hasattr(node, "__post_init__") or runs(getattr(node, "__pydantic_core_schema__", None))
        if isinstance(node, dict):  # a part of pydantic's schema
            function = node.get("function")
            is_validator = node.get("type") in ("no-info", "with-info")
            is_own = is_validator and not str(getattr(function, "__module__", "")).startswith("pydantic")
            return bool(is_own or node.get("post_init") or node.get("custom_init")) or any(map(runs, node.values()))
        parts = msgspec.structs.astuple(node) if isinstance(node, msgspec.Struct) else node
        return isinstance(parts, list | tuple) and any(map(runs, parts))

    return runs(description)


def _reads_milliseconds(kind: Any) -> bool:
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})
    return isinstance(config, dict) and config.get("val_temporal_unit") == "milliseconds"


def _refuse_custom_types(node: Any, seen: set[int]) -> None:
    """Raise TypeError for a field whose class, such as `pd.Timestamp`, neither msgspec nor pydantic can build."""
    if isinstance(node, msgspec.inspect.CustomType):
        if node.cls is not object and not hasattr(node.cls, "__pydantic_validator__"):
            raise TypeError(f"no attribute can be decoded as {node.cls!r}; use a type such as float, str or datetime")
    elif isinstance(node, tuple | msgspec.Struct) and id(node) not in seen:
        seen.add(id(node))
        for child in node if isinstance(node, tuple) else msgspec.structs.astuple(node):
            _refuse_custom_types(child, seen)


def _validate_pydantic(kind: Any, value: Any) -> Any:
    """Convert a value to a class that msgspec does not know. msgspec rejects a result of another type."""
    return kind.__pydantic_validator__.validate_python(value) if hasattr(kind, "__pydantic_validator__") else value


def _reason(error: Any) -> str:
    if isinstance(error, imported("pydantic_core", "ValidationError") or ()):  # its own text has many lines
        return "; ".join(f"{'.'.join(map(str, one['loc']))}: {one['msg']}" for one in error.errors())
    return str(error) if isinstance(error, msgspec.ValidationError) else repr(error)


class _Shape(msgspec.Struct):
    """How the attributes of a model, a dict or a list are nested. None is the shape of a single value."""

    fields: dict[str, _Shape | None] = {}
    others: _Shape | None = None
    """The shape of the members that are not in `fields`."""
    is_list: bool = False
    required: list[list[str]] = []
    """The names of each field without a default."""
    renamed: dict[str, str] = {}
    """The name that pydantic reads, for each field that it publishes under another one."""
    is_time: bool = False

    def __bool__(self) -> bool:
        """Return whether there can be members."""
        return not self.is_time


_TIME = _Shape(is_time=True)
_ANY = _Shape()
_ANY.others = _ANY


def _fields(kind: Any) -> list[tuple[list[str], Any, bool]] | None:
    """Return each field's accepted names, its annotation and whether it is required, or None if this is no model."""
    if not isinstance(kind, type):
        return None
    if hasattr(kind, "model_rebuild"):
        kind.model_rebuild()  # resolves forward references
    if (named := getattr(kind, "__pydantic_fields__", None)) is not None:
        return [(_pydantic_names(name, one), one.annotation, one.is_required()) for name, one in named.items()]
    if issubclass(kind, msgspec.Struct):
        return [([one.encode_name], one.type, one.required) for one in msgspec.structs.fields(kind)]
    if dataclasses.is_dataclass(kind):
        hints, fields, missing = typing.get_type_hints(kind), dataclasses.fields(kind), dataclasses.MISSING
        return [([one.name], hints[one.name], one.default is one.default_factory is missing) for one in fields]
    return None


def _pydantic_names(name: str, field: Any) -> list[str]:
    """Return a field's names. pydantic reads the first, and publishes the last."""
    aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
    return [one for one in (*aliases, name, field.serialization_alias) if isinstance(one, str)]


def _shape(annotation: Any, known: dict[Any, _Shape]) -> _Shape | None:
    """Return an annotation's shape. `known` has the models seen so far, because a model may contain itself."""
    kind, arguments = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if kind is Annotated:
        return _shape(arguments[0], known)
    if type(kind).__name__ in ("TypeAliasType", "NewType"):
        if kind in known:  # the alias contains itself
            return _ANY
        known[kind] = _ANY
        aliased = _shape(kind.__supertype__ if hasattr(kind, "__supertype__") else kind.__value__, known)
        del known[kind]
        return aliased
    if kind in (UnionType, typing.Union):
        if len(arguments) == 2 and NoneType in arguments:
            return _shape(next(one for one in arguments if one is not NoneType), known)
        shapes = [shape for one in arguments if (shape := _shape(one, known))]
        return _ANY if len(shapes) > 1 else next(iter(shapes), None)
    if kind is datetime or getattr(kind, "__name__", "") in ("AwareDatetime", "FutureDatetime", "PastDatetime"):
        return _TIME
    if kind in known:
        return known[kind]
    if (fields := _fields(kind)) is not None:
        if getattr(kind, "__pydantic_root_model__", False):  # published as its only field's value
            return _ANY
        shape = known[kind] = _Shape(required=[names for names, _, is_required in fields if is_required])
        shape.fields = {name: _shape(hint, known) for names, hint, _ in fields for name in names}
        read = {names[0] for names, _, _ in fields}
        shape.renamed = {names[-1]: names[0] for names, _, _ in fields if names[-1] not in read}
        return shape
    if kind is Any or not isinstance(kind, type):
        return _ANY
    if issubclass(kind, Mapping):
        return _Shape(others=_shape(arguments[-1], known) if arguments else _ANY)
    if issubclass(kind, Collection) and not issubclass(kind, str | bytes | Enum):
        items = [_shape(one, known) for one in arguments if one is not ...] or [_ANY]
        return _Shape({str(index): one for index, one in enumerate(items)}, items[0], is_list=True)
    return None


def _with_empties(flat: dict[str, Any], shape: _Shape | None) -> dict[str, Any]:
    """Replace EMPTY by an attribute for each empty list or dict that the class has a place for."""
    empties: dict[str, Any] = {}
    for name, kind in empties_in(flat):
        inner, rest = shape, name
        while inner and rest not in inner.fields and "." in rest:
            head, _, after = rest.partition(".")
            if inner.others is None and head not in inner.fields:
                break
            inner, rest = inner.fields.get(head, inner.others), after
        place = inner.fields.get(rest, inner.others) if inner else None
        # Devices send {} for an absent object, which is no instance of a model that needs a single value.
        if place and all(place.fields[names[0]] for names in place.required):
            is_list = kind == LIST if place is _ANY else place.is_list
            empties[name] = [] if is_list else _nested({}, place, 0)
    return empties | {name: value for name, value in flat.items() if name != EMPTY}


def _time_of(unix_s: float) -> datetime | float:
    if unix_s == _LATEST.timestamp():  # the float is rounded up, into the year 10000
        return _LATEST
    return datetime.fromtimestamp(unix_s, UTC) if _EARLIEST.timestamp() <= unix_s < _LATEST.timestamp() else unix_s


def _entries(key: str, flat: dict[str, Any], model: _Shape | None) -> dict[str, dict[str, Any]]:
    """Return a dict's entries that begin with `key`. A key such as `10.0.0.1` ends where a model's field follows."""
    fields = model.fields if model and not model.others else {}
    if not fields or any(name in fields or fields.get(name.partition(".")[0]) for name in flat):
        return {key: flat}
    groups: dict[str, dict[str, Any]] = {}
    for name, value in flat.items():
        head, dot, rest = name.partition(".")
        if dot:
            groups.setdefault(f"{key}.{head}", {})[rest] = value
    return {found: one for longer, group in groups.items() for found, one in _entries(longer, group, model).items()}


def _nested(flat: dict[str, Any], shape: _Shape | None, seconds_max: float, absent: tuple[int, ...] = ()) -> Any:
    """Restore the nesting, and convert the times beyond `seconds_max` to datetimes.

    `absent` has the ids of the enclosing shapes without attributes, to end a recursion.
    """
    assert shape is not None, "a single value has no members"
    members: dict[str, Any] = {}
    groups: dict[str, dict[str, Any]] = {}
    for name, value in flat.items():
        if name not in shape.fields:
            head, dot, rest = name.partition(".")
            if dot and shape.fields.get(head, shape.others):
                groups.setdefault(head, {})[rest] = value
                continue
        if type(value) is float and abs(value) > seconds_max and shape.fields.get(name, shape.others) is _TIME:
            value = _time_of(value)
        members[name] = value
    for name, group in groups.items():
        inner = shape.fields.get(name, shape.others)
        entries = {} if name in shape.fields or shape.is_list else _entries(name, group, inner)
        members |= {key: _nested(one, inner, seconds_max) for key, one in (entries or {name: group}).items()}
    for published, name in shape.renamed.items():
        if published in members and name not in members:
            members[name] = members.pop(published)
    for names in shape.required:  # `hide_empty` and the stored rows of earlier releases name no empty list or dict
        inner = shape.fields[names[0]]
        if inner and members.keys().isdisjoint(names) and id(inner) not in (id(_ANY), *absent):
            members[names[0]] = [] if inner.is_list else _nested({}, inner, seconds_max, (*absent, id(inner)))
    if (shape.is_list or shape is _ANY) and "0" in members:
        # A list of name and value pairs also has an attribute for each name, which only repeats an element.
        count = sum(map(str.isdecimal, members)) if shape.is_list else len(members)
        if all(str(index) in members for index in range(count)):
            return [members[str(index)] for index in range(count)]
    return members
