"""Selects and sorts entities. Queries and subscriptions use the same selection."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated, Any, Final

import msgspec

from cluster.language.geo import metres_between
from cluster.ngsi.entity import Entity
from cluster.ngsi.errors import NgsiError
from cluster.ngsi.expression import Work, parse_statements
from cluster.ngsi.location import GeoQuery, Point, point_of
from cluster.ngsi.syntax import identifier, in_paths

PATTERNS_MAX: Final = 64
ORDER_KEYS_MAX: Final = 8
Text = Annotated[str, msgspec.Meta(min_length=1)]
_SORTED_BYTES: Final = 1024
"""Objects and arrays are sorted by this much of their JSON, so that the sort keys do not copy all entities."""
_RANKS: Final = {type(None): 0, int: 1, float: 1, str: 2, dict: 3, list: 4, bool: 5}  # the sort order of types


class Fields(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True, forbid_unknown_fields=True):
    """Base class of the JSON objects in requests. An unknown field is refused, because it might restrict a result."""


class Selector(Fields, frozen=True):
    """Selects entities by id or id pattern, and optionally by type or type pattern."""

    id: str | None = None
    id_pattern: str | None = None
    type: str | None = None
    type_pattern: str | None = None


class Expression(Fields, frozen=True):
    """Conditions on the attributes, the metadata and the location of an entity."""

    q: Text | None = None
    mq: Text | None = None
    georel: Text | None = None
    geometry: Text | None = None
    coords: Text | None = None


class Query:
    """A validated test of entities. Without selectors, it selects every id and type.

    Args:
        having: If not empty, an entity must have one of these attributes.
        is_stored: As for `Work`.

    Attributes:
        ids: The only ids that can match, or None if other ids can match too.
        types: The only types that can match, or None if other types can match too.
    """

    def __init__(
        self,
        paths: tuple[str, ...],
        selectors: Sequence[Selector],
        expression: Expression,
        having: Sequence[str] = (),
        *,
        is_stored: bool = False,
    ) -> None:
        self._work = Work(is_stored=is_stored)
        self._having = frozenset(having)
        self._paths = paths
        self._by_id: dict[str, list[Selector]] = {}
        self._by_pattern: list[Selector] = []
        self._patterns: dict[str, Callable[[str], object]] = {}
        for one in selectors or [Selector(id_pattern=".*")]:
            self._add(one)
        self.ids = None if self._by_pattern else self._by_id.keys()
        is_typed = bool(selectors) and all(one.type is not None for one in selectors)
        self.types = {one.type for one in selectors if one.type is not None} if is_typed else None
        self._statements = [
            statement
            for name, text in (("q", expression.q), ("mq", expression.mq))
            if text is not None
            for statement in parse_statements(text, name, self._work)
        ]
        place = (expression.georel or "", expression.geometry or "", expression.coords or "")
        self.geo = GeoQuery(*place) if any(place) else None

    def _add(self, one: Selector) -> None:
        if (one.id is None) == (one.id_pattern is None) or None not in (one.type, one.type_pattern):
            raise NgsiError("select entities by either id or idPattern, and by at most one of type and typePattern")
        if one.type is not None:
            identifier(one.type, "the entity type")
        if one.id is None:
            self._by_pattern.append(one)
        else:
            self._by_id.setdefault(identifier(one.id, "the entity id"), []).append(one)
        for text in (one.id_pattern, one.type_pattern):
            if text is not None and text not in self._patterns:
                self._patterns[text] = self._work.pattern(text)
        if max(len(self._patterns), len(self._by_pattern)) > PATTERNS_MAX:
            raise NgsiError(f"entities may be selected by at most {PATTERNS_MAX} patterns")

    def matches(self, entity: Entity) -> bool:
        """Return whether the entity is selected. Raises NgsiError for a nearby line or area, or for too much work."""
        self._work.steps = 0
        return (
            in_paths(entity.path, self._paths)
            and any(self._selects(one, entity) for one in (*self._by_id.get(entity.id, ()), *self._by_pattern))
            and not (self._having and self._having.isdisjoint(entity.attributes))
            and all(statement.matches(entity, self._work) for statement in self._statements)
            and (self.geo is None or _is_located(entity, self.geo))
        )

    def _selects(self, one: Selector, entity: Entity) -> object:
        return (
            one.type in (None, entity.type)
            and (one.id_pattern is None or self._patterns[one.id_pattern](entity.id))
            and (one.type_pattern is None or self._patterns[one.type_pattern](entity.type))
        )

    def order(self, names: Sequence[str]) -> list[tuple[Callable[[Entity], Any], bool]]:
        """Validate `orderBy`, and return its sort keys, least significant first, each with whether it is reversed."""
        plain = [identifier(name.removeprefix("!"), "a name in orderBy") for name in names]
        if len(set(plain)) < len(plain) or len(plain) > ORDER_KEYS_MAX:
            raise NgsiError(f"orderBy may list at most {ORDER_KEYS_MAX} names, each once")
        centre = None if self.geo is None else self.geo.centre
        if "geo:distance" in plain and centre is None:
            raise NgsiError("orderBy=geo:distance needs georel=near")
        return [(partial(_sort_key, name.removeprefix("!"), centre), name[0] == "!") for name in reversed(names)]


def _is_located(entity: Entity, geo: GeoQuery) -> bool:
    for location in entity.locations:
        if (point := point_of(location.type, location.value)) is not None:
            return geo.matches(point)
        if (matches := geo.matches_shape(location.type, location.value)) is None:
            raise NgsiError(
                f"geographical queries support only points, and entity {entity.id} is a line or an area that may "
                "match; exclude it by type or q",
                "NotSupportedQuery",
            )
        return matches
    return False


def _sort_key(name: str, centre: Point | None, entity: Entity) -> Any:
    if name in ("id", "type"):
        return getattr(entity, name)
    if name in ("dateCreated", "dateModified"):
        return entity.created_us if name == "dateCreated" else entity.modified_us
    if name == "geo:distance" and centre:
        for location in entity.locations:
            if point := point_of(location.type, location.value):
                return metres_between(*point, *centre)
    attribute = entity.builtin(name) or entity.attributes.get(name)
    value = None if attribute is None else attribute.value
    comparable = msgspec.json.encode(value)[:_SORTED_BYTES] if isinstance(value, dict | list | None) else value
    return _RANKS[type(value)], comparable
