"""Converts between a filter tree and its JSON form, made of plain dicts, lists and scalars.

    {"op": ">", "attribute": "no2", "value": 40}          also == != < <= >= starts_with ends_with contains like
                                                          matches
    {"op": "between", "attribute": "lat", "low": 40.38, "high": 40.45}
    {"op": "in", "attribute": "gas", "values": ["no2", "o3"]}
    {"op": "exists", "attribute": "t"}                    also missing is_null is_number is_string is_bool
    {"op": "within", "latitude": "lat", "longitude": "lon", "south": 40, "west": -4, "north": 41, "east": -3}
    {"op": "within", "latitude": "lat", "longitude": "lon", "area": {"type": "Polygon", ..}}    GeoJSON, or WKT
    {"op": "near", "latitude": "lat", "longitude": "lon", "centre_latitude": 40.4, "centre_longitude": -3.7,
     "metres": 500}
    {"op": "has_position", "latitude": "lat", "longitude": "lon"}
    {"op": "true"}                                        every publication
    {"op": "and", "of": [.., ..]}   {"op": "or", "of": [.., ..]}
    {"op": "not", "of": ..}         {"op": "is_not_true", "of": ..}

An object can replace the name under "attribute", and the "value" of a comparison. Operands are objects or literals:

    {"attribute": "setpoint"}
    {"op": "-", "of": [{"attribute": "temp"}, 2]}         also + * /
    {"op": "abs", "of": {"attribute": "flow"}}            also lower any all

Unknown keys are rejected, because a misspelt key could silently widen a filter.
"""

from collections.abc import Callable, Mapping
from typing import Any

from cluster.errors import FilterError
from cluster.language import expression, patterns, tree
from cluster.language.expression import (
    TESTED,
    Absolute,
    Arithmetic,
    Constant,
    Element,
    Lowered,
    PresentValue,
    Tested,
    ValueNode,
)
from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.language.terms import MAX_VALUES, condition_of, tested_term, tree_of_condition
from cluster.language.tree import (
    And,
    Comparison,
    HasPosition,
    IsNotTrue,
    KindTest,
    Membership,
    NearPoint,
    Not,
    Or,
    Range,
    StringMatch,
    Tree,
    WithinBox,
    WithinPolygon,
)

_KIND_OPERATORS = {
    "exists": "exists",
    "missing": "missing",
    "is_null": "null",
    "is_number": "number",
    "is_string": "string",
    "is_bool": "bool",
}
_OPERATOR_OF_KIND = {kind: operator for operator, kind in _KIND_OPERATORS.items()}
_PAIR = ("latitude", "longitude")
_BOX = ("latitude", "longitude", "south", "west", "north", "east")
_POLYGON = ("latitude", "longitude", "area")
_CIRCLE = ("latitude", "longitude", "centre_latitude", "centre_longitude", "metres")


def json_of(node: Tree) -> dict[str, Any]:
    """Return the JSON form of a tree. This is the inverse of `tree_of_json`."""
    if node == tree.EVERYTHING:
        return {"op": "true"}
    if isinstance(node, And | Or):
        operator = "and" if isinstance(node, And) else "or"
        return {"op": operator, "of": [json_of(operand) for operand in node.operands]}
    if isinstance(node, Not | IsNotTrue):
        return {"op": "not" if isinstance(node, Not) else "is_not_true", "of": json_of(node.operand)}
    if tested_term(node):
        found = condition_of(node)
        if isinstance(found, Tested):
            return json_of(found.predicate) | {"attribute": _json_of_value(found.operand)}
        left = found.left.name if isinstance(found.left, PresentValue) else _json_of_value(found.left)
        return {"op": found.operator, "attribute": left, "value": _json_of_value(found.right)}
    if isinstance(node, Comparison):
        return {"op": node.operator, "attribute": node.attribute, "value": node.value}
    if isinstance(node, Range):
        return {"op": "between", "attribute": node.attribute, "low": node.low, "high": node.high}
    if isinstance(node, Membership):
        return {"op": "in", "attribute": node.attribute, "values": list(node.values)}
    if isinstance(node, StringMatch):
        return {"op": node.operator, "attribute": node.attribute, "value": node.text}
    if isinstance(node, KindTest):
        return {"op": _OPERATOR_OF_KIND[node.kind], "attribute": node.attribute}
    if isinstance(node, WithinBox):
        return {"op": "within", **{key: getattr(node, key) for key in _BOX}}
    if isinstance(node, WithinPolygon):
        return {"op": "within", **{key: getattr(node, key) for key in _POLYGON}}
    if isinstance(node, HasPosition):
        return {"op": "has_position", **{key: getattr(node, key) for key in _PAIR}}
    assert isinstance(node, NearPoint), node
    return {"op": "near", **{key: getattr(node, key) for key in _CIRCLE}}


def _json_of_value(node: ValueNode) -> object:
    if isinstance(node, Constant):
        return node.value
    if isinstance(node, PresentValue):
        return {"attribute": node.name}
    if isinstance(node, Element):
        return {"op": node.quantifier, "of": {"attribute": expression.list_name(node.path)}}
    if isinstance(node, Arithmetic):
        return {"op": node.operator, "of": [_json_of_value(node.left), _json_of_value(node.right)]}
    assert isinstance(node, Absolute | Lowered), node
    return {"op": "abs" if isinstance(node, Absolute) else "lower", "of": _json_of_value(node.operand)}


def tree_of_json(found: object, limits: FilterLimits = DEFAULT_LIMITS) -> Tree:
    """Build a tree from a filter's JSON form, and check the size limits.

    Raises:
        FilterError: The filter is invalid. The reason starts with the path of the bad object, such as `$.of[1]`.
    """
    # In alternating `and`/`or` nesting only every second level counts as depth (see `tree.walk`), so allow twice.
    read = _read(found, "$", 2 * limits.depth + 2, limits)
    tree.check_limits(read, limits)
    return read


def _read(document: object, path: str, levels_left: int, limits: FilterLimits) -> Tree:
    if levels_left < 0:
        raise FilterError(f"more than {limits.depth} levels deep", limit=limits.depth)
    if not isinstance(document, Mapping):
        raise FilterError(f"{path}: expected an object with 'op', found {type(document).__name__}")
    operator = document.get("op")
    if operator in ("and", "or"):
        operands = _fields(document, path, "of")[0]
        if not isinstance(operands, list | tuple) or len(operands) < 2:
            raise FilterError(f"{path}: {operator} needs a list of at least two filters under 'of'")
        if len(operands) > limits.predicates:
            raise FilterError(f"{path}: more than {limits.predicates} predicates", limit=limits.predicates)
        inside = [_read(each, f"{path}.of[{index}]", levels_left - 1, limits) for index, each in enumerate(operands)]
        return tree.all_of(inside) if operator == "and" else tree.any_of(inside)
    if operator in ("not", "is_not_true"):
        operand = _read(_fields(document, path, "of")[0], f"{path}.of", levels_left - 1, limits)
        return Not(operand) if operator == "not" else IsNotTrue(operand)
    try:
        return _predicate(operator, document, path)
    except FilterError as error:
        if error.reason.startswith("$"):  # it already has its path
            raise
        raise FilterError(f"{path}: {error.reason}", limit=error.limit) from error


def _predicate(operator: object, document: Mapping[str, object], path: str) -> Tree:
    def fields(*keys: str) -> list[object]:
        return _fields(document, path, *keys)

    if not isinstance(operator, str):
        raise FilterError("'op' must name an operator")
    if operator == "true":
        fields()
        return tree.EVERYTHING
    if operator in tree.COMPARISONS:
        attribute, value = fields("attribute", "value")
        if not isinstance(attribute, Mapping) and not isinstance(value, Mapping):
            return tree.comparison(attribute, operator, value)
        left = _value(attribute if isinstance(attribute, Mapping) else {"attribute": attribute}, f"{path}.attribute")
        return tree_of_condition(expression.compared(operator, left, _value(value, f"{path}.value")))
    if isinstance(document.get("attribute"), Mapping) and operator not in ("exists", "missing"):
        test: Any = _predicate(operator, {**document, "attribute": TESTED}, path)
        return tree_of_condition(expression.with_test(_value(document["attribute"], f"{path}.attribute"), test))
    if operator in patterns.OPERATORS:
        attribute, value = fields("attribute", "value")
        return tree.string_match(attribute, operator, value)
    if operator in _KIND_OPERATORS:
        return tree.kind_test(fields("attribute")[0], _KIND_OPERATORS[operator])
    if operator == "in":
        attribute, values = fields("attribute", "values")
        if not isinstance(values, list | tuple):
            raise FilterError("'values' must be a list")
        return tree.member_of(attribute, values)
    makers: dict[str, tuple[Callable[..., Tree], tuple[str, ...]]] = {
        "between": (tree.between, ("attribute", "low", "high")),
        "within": (tree.within_polygon, _POLYGON) if "area" in document else (tree.within, _BOX),
        "near": (tree.near, _CIRCLE),
        "has_position": (tree.has_position, _PAIR),
    }
    if operator not in makers:
        raise FilterError(f"unknown op {operator!r}")
    make, keys = makers[operator]
    return make(*fields(*keys))


def _value(document: object, path: str, levels_left: int = MAX_VALUES) -> ValueNode:
    if not levels_left:
        raise FilterError(f"more than {MAX_VALUES} values in one expression", limit=MAX_VALUES)
    if not isinstance(document, Mapping):
        return Constant(tree.literal(document))
    if document.keys() == {"attribute"}:
        return PresentValue(tree.attribute_name(document["attribute"]))
    operator, known = document.get("op", ""), (*expression.SIGNS, *expression.FUNCTIONS)
    if operator not in known:
        raise FilterError(f"{path}: a computed value needs only 'attribute', or an 'op' out of {' '.join(known)}")
    operands = _fields(document, path, "of")[0]
    if operator in expression.FUNCTIONS:
        return expression.called(operator, _value(operands, f"{path}.of", levels_left - 1))
    if not isinstance(operands, list | tuple) or len(operands) != 2:
        raise FilterError(f"{path}: {operator} needs a list of two values under 'of'")
    return Arithmetic(operator, *(_value(one, f"{path}.of[{at}]", levels_left - 1) for at, one in enumerate(operands)))


def _fields(document: Mapping[str, object], path: str, *keys: str) -> list[object]:
    """Return the values of `keys`. Raises FilterError if one is missing, or if there is an extra key besides "op"."""
    for key in keys:
        if key not in document:
            raise FilterError(f"{path}: {document['op']} needs {key!r}")
    for key in document:
        if key != "op" and key not in keys:
            raise FilterError(f"{path}: {document['op']} takes no {key!r}")
    return [document[key] for key in keys]
