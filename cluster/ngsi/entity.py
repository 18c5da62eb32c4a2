"""Entities and their attributes, and how request bodies are parsed into them.

The structures are immutable, and their JSON encoding is the stored format of an entity.
"""

from typing import Any, Final

import msgspec

from cluster.ngsi.errors import NgsiError, unsupported
from cluster.ngsi.location import GEO_TYPES, checked_geometry
from cluster.ngsi.syntax import check_value, date_at, identifier, normal_date

DEFAULT_TYPE: Final = "Thing"
DATE_TYPES: Final = ("DateTime", "ISO8601")
EXPIRES: Final = "dateExpires"
"""The attribute that holds the time at which an entity is deleted."""

_DEFAULT_TYPES: Final = {str: "Text", int: "Number", float: "Number", bool: "Boolean", type(None): "None"}
_NO_METADATA: Final[dict[str, Metadata]] = {}
"""Shared, because an empty dict for each attribute takes as much memory as the attribute."""
_OPERATORS: Final = frozenset(
    ("$inc", "$mul", "$min", "$max", "$push", "$addToSet", "$pull", "$pullAll", "$set", "$unset")
)


# JSON values have no cycles. Tracking every stored attribute would make full collections pause the server.
class Metadata(msgspec.Struct, frozen=True, gc=False):
    type: str
    value: Any


class Attribute(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """An attribute of an entity. The times are in Unix microseconds, and are 0 until the attribute is stored."""

    type: str
    value: Any
    metadata: dict[str, Metadata] = {}
    created_us: int = 0
    modified_us: int = 0

    def flag(self, name: str) -> bool:
        """Return whether the metadata element `name` is true."""
        return name in self.metadata and self.metadata[name].value is True

    def builtin(self, name: str) -> Metadata | None:
        """Return the built-in metadata element of this name, or None."""
        unix_us = {"dateCreated": self.created_us, "dateModified": self.modified_us}.get(name)
        return Metadata("DateTime", date_at(unix_us)) if unix_us else None


class Entity(msgspec.Struct, frozen=True):
    """An entity, identified by its service, service path, type and id. The times are in Unix microseconds."""

    service: str
    path: str
    type: str
    id: str
    attributes: dict[str, Attribute]
    created_us: int = 0
    modified_us: int = 0

    @property
    def key(self) -> str:
        """The entity's replacing key. It cannot collide with an MQTT topic, because topics never contain `#`."""
        return f"ngsi#{self.service}#{self.path}#{self.type}#{self.id}"

    @property
    def locations(self) -> list[Attribute]:
        """The attributes that state the entity's location. A stored entity has at most one."""
        return [
            one
            for one in self.attributes.values()
            if one.type in GEO_TYPES and one.value is not None and not one.flag("ignoreType")
        ]

    def builtin(self, name: str) -> Attribute | None:
        """Return the built-in attribute of this name, or None."""
        if name in ("dateCreated", "dateModified"):
            return Attribute("DateTime", date_at(self.created_us if name == "dateCreated" else self.modified_us))
        return Attribute("Text", self.path) if name == "servicePath" else None


def parse_entity(body: object, *, key_values: bool) -> tuple[str, str | None, dict[str, Attribute]]:
    """Return the id, the type (None if it is omitted) and the attributes of an entity in a request."""
    fields = dict(json_object(body, "an entity"))
    if "idPattern" in fields and "id" not in fields:
        raise unsupported("idPattern in updates")
    id = identifier(fields.pop("id", None), "the entity id")
    type = identifier(fields.pop("type"), f"the type of entity {id}") if "type" in fields else None
    return id, type, parse_attributes(fields, key_values=key_values)


def parse_attributes(body: object, *, key_values: bool) -> dict[str, Attribute]:
    """Parse a JSON object of attributes, in the normalized or the keyValues representation."""
    fields = json_object(body, "the attributes")
    return {name: parse_attribute(name, {"value": one} if key_values else one) for name, one in fields.items()}


def parse_attribute(name: str, body: object) -> Attribute:
    """Parse one attribute in the normalized representation."""
    if identifier(name, "an attribute name") in ("id", "type", "geo:distance", "*"):
        raise NgsiError(f"{name} cannot be the name of an attribute")
    what = f"attribute {name}"
    if not isinstance(body, dict):
        raise NgsiError(f'{what} must be a JSON object such as {{"value": 1}}, unless options=keyValues is given')
    metadata = {}
    for key, one in json_object(body.get("metadata", {}), f"the metadata of {what}").items():
        where = f"metadata {identifier(key, f'a metadata name of {what}')} of {what}"
        metadata[key] = Metadata(*_typed_value(json_object(one, where), where))
        check_value(metadata[key].value, where)
    if name == EXPIRES:
        if normal_date(body.get("value")) is None:
            raise NgsiError(f"{what} must be an ISO 8601 date")
        body = {**body, "type": "DateTime"}
    return _checked(name, Attribute(*_typed_value(body, what, "metadata"), metadata or _NO_METADATA))


def _checked(name: str, attribute: Attribute) -> Attribute:
    """Validate an attribute's value against its type, and return the attribute with the value to store."""
    value, what = attribute.value, f"attribute {name}"
    check_value(value, what, unrestricted=attribute.type == "TextUnrestricted" or attribute.flag("TextUnrestricted"))
    if attribute.type in GEO_TYPES and value is not None and not attribute.flag("ignoreType"):
        return msgspec.structs.replace(attribute, value=checked_geometry(attribute.type, value, what))
    return attribute


def default_type(value: object) -> str:
    return _DEFAULT_TYPES.get(type(value), "StructuredValue")


def json_object(value: object, what: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise NgsiError(f"{what} must be a JSON object")
    return value


def _typed_value(fields: dict[str, Any], what: str, *other_fields: str) -> tuple[str, Any]:
    for field in fields:
        if field not in ("type", "value", *other_fields):
            raise NgsiError(f"{what} has the unknown field {field[:64]!r}")
    value = fields.get("value")
    if isinstance(value, dict) and (operators := _OPERATORS.intersection(value)):
        raise unsupported(f"update operators, such as {min(operators)} in {what}")
    type = identifier(fields["type"], f"the type of {what}") if "type" in fields else default_type(value)
    if type in DATE_TYPES and value is not None and (value := normal_date(value)) is None:
        raise NgsiError(f"{what} has the type {type}, so its value must be an ISO 8601 date")
    return type, value
