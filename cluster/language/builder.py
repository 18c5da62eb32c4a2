"""Builds filters with Python operators: `(F.no2 > 40) & F.lat.between(40.38, 40.45)`.

`F.name` and `F["any name"]` refer to attributes, and `F.air.no2` is the attribute `air.no2`. Use brackets for a name
that clashes with a method: `F["near"]`, `F["sensor.like"]`.

Combine expressions with `&`, `|` and `~`. Put comparisons in parentheses, because Python binds `&` tighter than `>`.
Python's `and`, `or`, `not`, `in` and chained comparisons cannot be overloaded, and raise TypeError.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NoReturn

from cluster.helpers.values import ValueLike
from cluster.language import tree
from cluster.language.printer import name_text, text_of
from cluster.language.tree import Tree

Operand = ValueLike


class Expression:
    """An immutable filter expression built with `F`. Size limits are checked when it is converted to a Filter."""

    __slots__ = ("tree",)

    def __init__(self, node: Tree) -> None:
        self.tree = node

    def __and__(self, other: Expression) -> Expression:
        if not isinstance(other, Expression):
            return NotImplemented
        return Expression(tree.all_of((self.tree, other.tree)))

    def __or__(self, other: Expression) -> Expression:
        if not isinstance(other, Expression):
            return NotImplemented
        return Expression(tree.any_of((self.tree, other.tree)))

    def __invert__(self) -> Expression:
        return Expression(tree.Not(self.tree))

    def is_not_true(self) -> Expression:
        """Match when this expression is false, or unknown because an attribute is absent, null or of another type."""
        return Expression(tree.IsNotTrue(self.tree))

    def __bool__(self) -> NoReturn:
        raise TypeError(
            "a filter expression has no truth value: join with & | ~ (each comparison in parentheses), "
            "not with and, or, not, in or a chained comparison; between(), in_() and not_in() exist"
        )

    def __str__(self) -> str:
        return text_of(self.tree)

    def __repr__(self) -> str:
        return f"<filter expression {text_of(self.tree)}>"


class Attribute:
    """A reference to a publication attribute. Comparing it with a value returns an Expression."""

    __slots__ = ("_name",)

    def __init__(self, name: str) -> None:
        self._name = tree.attribute_name(name)

    def __getattr__(self, name: str) -> Attribute:
        if name.startswith("__"):
            raise AttributeError(name)
        return Attribute(f"{self._name}.{name}")

    def __eq__(self, value: object) -> Expression:  # type: ignore[override]
        return Expression(tree.comparison(self._name, "==", _operand(value)))

    def __ne__(self, value: object) -> Expression:  # type: ignore[override]
        return Expression(tree.comparison(self._name, "!=", _operand(value)))

    def __lt__(self, value: Operand) -> Expression:
        return Expression(tree.comparison(self._name, "<", _operand(value)))

    def __le__(self, value: Operand) -> Expression:
        return Expression(tree.comparison(self._name, "<=", _operand(value)))

    def __gt__(self, value: Operand) -> Expression:
        return Expression(tree.comparison(self._name, ">", _operand(value)))

    def __ge__(self, value: Operand) -> Expression:
        return Expression(tree.comparison(self._name, ">=", _operand(value)))

    __hash__ = None  # type: ignore[assignment]  # equality gives an expression

    def between(self, low: Operand, high: Operand) -> Expression:
        """Match values from `low` to `high`, inclusive."""
        return Expression(tree.between(self._name, low, high))

    def in_(self, values: Iterable[Operand]) -> Expression:
        """Match if the attribute equals one of the values."""
        if isinstance(values, str):
            raise TypeError("in_ takes a list of values; for a part of a string there is contains()")
        return Expression(tree.member_of(self._name, values))

    def not_in(self, values: Iterable[Operand]) -> Expression:
        """Match if the attribute equals none of the values but has the same type as at least one of them."""
        return ~self.in_(values)

    def starts_with(self, text: str) -> Expression:
        """Match strings that start with `text`."""
        return Expression(tree.string_match(self._name, "starts_with", text))

    def ends_with(self, text: str) -> Expression:
        """Match strings that end with `text`."""
        return Expression(tree.string_match(self._name, "ends_with", text))

    def contains(self, text: str) -> Expression:
        """Match strings that contain `text`."""
        return Expression(tree.string_match(self._name, "contains", text))

    def like(self, pattern: str) -> Expression:
        """Match strings against an SQL LIKE pattern: `%` is any substring, `_` is one character, backslash escapes."""
        return Expression(tree.string_match(self._name, "like", pattern))

    def matches_topic(self, pattern: str) -> Expression:
        """Match strings against an MQTT topic filter, such as `sensors/+/temp`. The text form is `matches`."""
        return Expression(tree.string_match(self._name, "matches", pattern))

    def exists(self) -> Expression:
        """Match if the attribute is present, even if it is null."""
        return Expression(tree.kind_test(self._name, "exists"))

    def missing(self) -> Expression:
        """Match if the attribute is absent."""
        return Expression(tree.kind_test(self._name, "missing"))

    def is_null(self) -> Expression:
        """Match if the attribute is present and null."""
        return Expression(tree.kind_test(self._name, "null"))

    def is_number(self) -> Expression:
        """Match if the attribute is an int or a float."""
        return Expression(tree.kind_test(self._name, "number"))

    def is_string(self) -> Expression:
        """Match if the attribute is a string."""
        return Expression(tree.kind_test(self._name, "string"))

    def is_bool(self) -> Expression:
        """Match if the attribute is a bool."""
        return Expression(tree.kind_test(self._name, "bool"))

    def __bool__(self) -> NoReturn:
        raise TypeError(f"an attribute has no truth value: compare it, as in F[{self._name!r}] == True")

    def __repr__(self) -> str:
        return f"F[{self._name!r}]"

    def __str__(self) -> str:
        return name_text(self._name)


class Attributes:
    """The type of the filter builder `F`. It provides attribute references and the geo predicates."""

    __slots__ = ()

    def __getattr__(self, name: str) -> Attribute:
        if name.startswith("__"):
            raise AttributeError(name)
        return Attribute(name)

    def __getitem__(self, name: str) -> Attribute:
        return Attribute(name)

    def within(
        self,
        latitude: Attribute | str,
        longitude: Attribute | str,
        south: float,
        west: float,
        north: float,
        east: float,
    ) -> Expression:
        """Match locations inside a bounding box given in degrees. If west > east, the box crosses the date line."""
        names = _name_of(latitude), _name_of(longitude)
        return Expression(tree.within(*names, south, west, north, east))

    def within_polygon(self, latitude: Attribute | str, longitude: Attribute | str, area: object) -> Expression:
        """Match locations inside an area or on its boundary.

        Args:
            area: A list of (latitude, longitude) corners; GeoJSON as a dict or as text; WKT; or an object
                with `__geo_interface__`, such as a Shapely polygon.
        """
        return Expression(tree.within_polygon(_name_of(latitude), _name_of(longitude), area))

    def near(
        self,
        latitude: Attribute | str,
        longitude: Attribute | str,
        centre_latitude: float,
        centre_longitude: float,
        metres: float,
    ) -> Expression:
        """Match locations whose great-circle distance from the centre is at most `metres`."""
        names = _name_of(latitude), _name_of(longitude)
        return Expression(tree.near(*names, centre_latitude, centre_longitude, metres))

    def __repr__(self) -> str:
        return "F"


F = Attributes()


def _name_of(attribute: Attribute | str) -> str:
    return attribute._name if isinstance(attribute, Attribute) else attribute


def _operand(value: object) -> object:
    if isinstance(value, Attribute | Expression):
        raise TypeError("an attribute is compared with a value, not with another attribute or expression")
    return value
