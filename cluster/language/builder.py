"""Builds filters with Python operators: `(F.no2 > 40) & F.lat.between(40.38, 40.45)`.

`F.name` and `F["any name"]` refer to attributes, and `F.air.no2` is the attribute `air.no2`. Use brackets for a name
that clashes with a method: `F["near"]`, `F["sensor.like"]`.

Values support `+ - * /` and `abs()`. `F.lower`, `F.any` and `F.all` are functions if called, and otherwise attributes.

Combine expressions with `&`, `|` and `~`. Put comparisons in parentheses, because Python binds `&` tighter than `>`.
Python's `and`, `or`, `not`, `in` and chained comparisons cannot be overloaded, and raise TypeError.
"""

from collections.abc import Iterable
from typing import NoReturn

from cluster.errors import FilterError
from cluster.language import expression, tree
from cluster.language.expression import (
    TESTED,
    Absolute,
    Arithmetic,
    Constant,
    PresentValue,
    ValueNode,
)
from cluster.language.printer import expression_text, text_of
from cluster.language.terms import tree_of_condition
from cluster.language.tree import Tree
from cluster.language.values import ValueLike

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


class Computed:
    """A value of a publication, such as `F.temp - F.setpoint`. Comparing it returns an Expression."""

    __slots__ = ("_value_node",)
    __array_ufunc__ = None  # makes a NumPy number on the left use the reflected operators

    def __init__(self, node: ValueNode) -> None:
        self._value_node = node

    def __add__(self, other: Operand | Computed) -> Computed:
        return _calculated("+", self, other)

    def __radd__(self, other: Operand) -> Computed:
        return _calculated("+", other, self)

    def __sub__(self, other: Operand | Computed) -> Computed:
        return _calculated("-", self, other)

    def __rsub__(self, other: Operand) -> Computed:
        return _calculated("-", other, self)

    def __mul__(self, other: Operand | Computed) -> Computed:
        return _calculated("*", self, other)

    def __rmul__(self, other: Operand) -> Computed:
        return _calculated("*", other, self)

    def __truediv__(self, other: Operand | Computed) -> Computed:
        return _calculated("/", self, other)

    def __rtruediv__(self, other: Operand) -> Computed:
        return _calculated("/", other, self)

    def __neg__(self) -> Computed:
        return _calculated("-", 0, self)

    def __abs__(self) -> Computed:
        return Computed(Absolute(self._value_node))

    def __eq__(self, value: object) -> Expression:  # type: ignore[override]
        return _compared("==", self, value)

    def __ne__(self, value: object) -> Expression:  # type: ignore[override]
        return _compared("!=", self, value)

    def __lt__(self, value: Operand | Computed) -> Expression:
        return _compared("<", self, value)

    def __le__(self, value: Operand | Computed) -> Expression:
        return _compared("<=", self, value)

    def __gt__(self, value: Operand | Computed) -> Expression:
        return _compared(">", self, value)

    def __ge__(self, value: Operand | Computed) -> Expression:
        return _compared(">=", self, value)

    __hash__ = None  # type: ignore[assignment]  # equality gives an expression

    def between(self, low: Operand, high: Operand) -> Expression:
        """Match values from `low` to `high`, inclusive."""
        if isinstance(low, Computed) or isinstance(high, Computed):
            raise FilterError("between takes literals; compare with other attributes by >= and <=")
        return _tested(self, tree.between(TESTED, low, high))

    def in_(self, values: Iterable[Operand]) -> Expression:
        """Match if the attribute equals one of the values."""
        return _tested(self, _membership(values))

    def not_in(self, values: Iterable[Operand]) -> Expression:
        """Match if the attribute equals none of the values but has the same type as at least one of them."""
        return _tested(self, _membership(values), negated=True)

    def starts_with(self, text: str) -> Expression:
        """Match strings that start with `text`."""
        return _tested(self, tree.string_match(TESTED, "starts_with", text))

    def ends_with(self, text: str) -> Expression:
        """Match strings that end with `text`."""
        return _tested(self, tree.string_match(TESTED, "ends_with", text))

    def contains(self, text: str) -> Expression:
        """Match strings that contain `text`."""
        return _tested(self, tree.string_match(TESTED, "contains", text))

    def like(self, pattern: str) -> Expression:
        """Match strings against an SQL LIKE pattern: `%` is any substring, `_` is one character, backslash escapes."""
        return _tested(self, tree.string_match(TESTED, "like", pattern))

    def matches_topic(self, pattern: str) -> Expression:
        """Match strings against an MQTT topic filter, such as `sensors/+/temp`. The text form is `matches`."""
        return _tested(self, tree.string_match(TESTED, "matches", pattern))

    def is_null(self) -> Expression:
        """Match if the attribute is present and null."""
        return _tested(self, tree.kind_test(TESTED, "null"))

    def is_number(self) -> Expression:
        """Match if the attribute is an int or a float."""
        return _tested(self, tree.kind_test(TESTED, "number"))

    def is_string(self) -> Expression:
        """Match if the attribute is a string."""
        return _tested(self, tree.kind_test(TESTED, "string"))

    def is_bool(self) -> Expression:
        """Match if the attribute is a bool."""
        return _tested(self, tree.kind_test(TESTED, "bool"))

    def __bool__(self) -> NoReturn:
        raise TypeError(f"{self} has no truth value: compare it")

    def __repr__(self) -> str:
        return f"<filter value {self}>"

    def __str__(self) -> str:
        return expression_text(self._value_node)


class Attribute(Computed):
    """A reference to a publication attribute. Comparing it with a value returns an Expression."""

    __slots__ = ("_name",)

    def __init__(self, name: str) -> None:
        self._name = tree.attribute_name(name)
        super().__init__(PresentValue(self._name))

    def __getattr__(self, name: str) -> Attribute:
        if name.startswith("__"):
            raise AttributeError(name)
        return Attribute(f"{self._name}.{name}")

    def __call__(self, operand: Computed | str | None = None) -> Computed:
        """Apply `F.abs`, `F.lower`, `F.any` or `F.all` to a value, or to the attribute with this name."""
        if self._name not in expression.FUNCTIONS or operand is None:  # such as `F.state.lower()`
            functions = ", F.".join(expression.FUNCTIONS)
            raise TypeError(f"{self!r} is an attribute; the functions are F.{functions}, as in F.lower(F.state)")
        return Computed(expression.called(self._name, _node(F[operand] if isinstance(operand, str) else operand)))

    def exists(self) -> Expression:
        """Match if the attribute is present, even if it is null."""
        return Expression(tree.kind_test(self._name, "exists"))

    def missing(self) -> Expression:
        """Match if the attribute is absent."""
        return Expression(tree.kind_test(self._name, "missing"))

    def __bool__(self) -> NoReturn:
        raise TypeError(f"an attribute has no truth value: compare it, as in F[{self._name!r}] == True")

    def __repr__(self) -> str:
        return f"F[{self._name!r}]"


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

    def has_position(self, latitude: Attribute | str, longitude: Attribute | str) -> Expression:
        """Match if the two attributes are a position: numbers in range, and not a lost fix such as 0, 0."""
        return Expression(tree.has_position(_name_of(latitude), _name_of(longitude)))

    def __repr__(self) -> str:
        return "F"


F = Attributes()


def _name_of(attribute: Attribute | str) -> str:
    return attribute._name if isinstance(attribute, Attribute) else attribute


def _node(value: object) -> ValueNode:
    if isinstance(value, Expression):
        raise TypeError("expected a value or an attribute, not a filter expression")
    return value._value_node if isinstance(value, Computed) else Constant(tree.literal(value))


def _calculated(sign: str, left: object, right: object) -> Computed:
    return Computed(Arithmetic(sign, expression.numeric(_node(left)), expression.numeric(_node(right))))


def _compared(operator: str, left: Computed, right: object) -> Expression:
    if isinstance(left, Attribute) and not isinstance(right, Computed | Expression):
        return Expression(tree.comparison(left._name, operator, right))
    return Expression(tree_of_condition(expression.compared(operator, _node(left), _node(right))))


def _tested(value: Computed, predicate: tree.Predicate, *, negated: bool = False) -> Expression:
    return Expression(tree_of_condition(expression.with_test(_node(value), predicate, negated=negated)))


def _membership(values: Iterable[Operand]) -> tree.Membership:
    if isinstance(values, str):
        raise TypeError("in_ takes a list of values; for a part of a string there is contains()")
    return tree.member_of(TESTED, values)
