"""Translates a subscription filter into a Spark column that selects exactly the rows that the matcher would.

SQL has the same three-valued logic, with null for unknown. Each attribute is in only one of the log's maps, so a
predicate is the first non-null of its tests on the maps. Numbers are compared as in `cluster/output/evaluate.py`:
Spark's own comparison of an integer with a double would round the integer.
"""

import math
import operator
from collections.abc import Callable, Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from cluster.config.ngsi import SERVER_CLIENT_ID
from cluster.language import tree
from cluster.language.cut_lists import CUT, WHOLE_LISTS, outer_list
from cluster.language.denormalise import tree_of_normal
from cluster.language.expression import Quantified, Tested
from cluster.language.filter import Filter, parse
from cluster.language.inputs import conjunctions_naming
from cluster.language.patterns import split_like
from cluster.language.terms import term_of
from cluster.language.tree import Scalar, Tree
from cluster.output.evaluate import doubles_around
from cluster.spark.attributes import all_of, any_of
from cluster.spark.places import has_position, inside
from cluster.spark.terms import each_sql, value_sql
from cluster.wire.reserved import RECORD_ATTRIBUTES
from cluster.wire.results import DERIVED_ATTRIBUTE, NAME_ATTRIBUTE, PUBLISHER_PREFIX, SCOPE_ATTRIBUTE, SHARED_PREFIX

RESULT_MARKS = (SCOPE_ATTRIBUTE, DERIVED_ATTRIBUTE)
_OPERATORS = {"==": operator.eq, "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_MAPS = {"number": ("numbers", "integers"), "string": ("strings",), "bool": ("flags",)}
_FIELDS = {"integers": "i", "strings": "s", "flags": "b"}

type _Value = Callable[[str], Column]
"""Returns a value as one of the log's maps has it or, for "nulls", whether it is null."""


def filter_column(filter: str | Filter, rows: DataFrame) -> Column:
    """Return whether a subscription with this filter would receive a row of the log. The column is never null.

    This is the Spark version of `cluster.output.subscribed.subscribed_rows`.

    Args:
        rows: The rows that the column is for. A circle or a polygon runs one query on them; see `places.py`.

    Raises:
        FilterError: The text is not a valid filter.
    """
    parsed = parse(filter) if isinstance(filter, str) else filter
    publisher = F.col("publisher")
    # A condition's result is delivered only through an `or` branch that tests the attribute `condition`.
    asking = conjunctions_naming(parsed.normal_form, NAME_ATTRIBUTE)
    asked = F.lit(bool(asking))
    if 0 < len(asking) < len(parsed.normal_form):
        asked = truth(tree_of_normal(asking) or tree.EVERYTHING, rows)
    is_record = (publisher == SERVER_CLIENT_ID) & _has_any(sorted(RECORD_ATTRIBUTES))
    is_private = publisher.startswith(PUBLISHER_PREFIX + SHARED_PREFIX) | is_record
    return _is_true(truth(parsed.tree, rows) & ~is_private & (~publisher.startswith(PUBLISHER_PREFIX) | asked))


def is_result() -> Column:
    """Return whether a row was computed from readings, so that a table or a job that reads it would count twice."""
    return any_of([_is_of(_stored(name), "string") for name in RESULT_MARKS])


def truth(node: Tree, rows: DataFrame) -> Column:
    """Return a filter's three-valued result for each of the rows: true, false, or null for unknown."""
    if isinstance(node, tree.And | tree.Or):
        return (all_of if isinstance(node, tree.And) else any_of)([truth(one, rows) for one in node.operands])
    if isinstance(node, tree.Not):
        return ~truth(node.operand, rows)
    if isinstance(node, tree.IsNotTrue):
        return ~_is_true(truth(node.operand, rows))
    if isinstance(node, tree.HasPosition):
        return has_position(node.latitude, node.longitude)
    if isinstance(node, tree.GeoPredicate):
        return inside(node, rows)
    if not tree.is_term(node.attribute):
        return _test(node, _stored(node.attribute))
    computed = term_of(node.attribute).node
    if isinstance(computed, Quantified):
        unknown = F.lit(None)
        value = F.struct(_quantified(computed).alias("b"), *(unknown.alias(one) for one in ("n", "i", "s", "is_null")))
    else:
        value = F.expr(value_sql(computed))
    return _test_each(node, F.array(value))[0]


def _quantified(node: Quantified) -> Column:
    path, test, is_any = node.element.path, node.condition, node.element.quantifier == "any"
    if isinstance(test, Tested):
        results = _test_each(test.predicate, F.expr(each_sql(path, test.operand)))
    else:
        results = F.expr(each_sql(path, test))["b"]
    listed = F.array_remove(F.split(F.col("strings")[WHOLE_LISTS], ","), "")
    is_whole = ~(_exists(_stored(CUT)) | _exists(_stored(WHOLE_LISTS))) | F.array_contains(listed, outer_list(path))

    def is_decided(each: Column) -> Column:  # `array_contains` is null if it finds only a null
        return F.array_contains(each, is_any) | F.when((F.size(each) > 0) & is_whole, False)

    return F.transform(F.array(results), is_decided)[0] == is_any


def _stored(name: str) -> _Value:
    return lambda column: F.array_contains(column, F.lit(name)) if column == "nulls" else F.col(column)[name]


def _test_each(node: tree.Predicate, values: Column) -> Column:
    """Apply a predicate to an array of the structs of `terms.py`."""

    def test(one: Column) -> Column:
        columns = {"numbers": F.when(one["i"].isNull(), one["n"]), "nulls": _is_true(one["is_null"])}
        return _test(node, lambda column: columns[column] if column in columns else one[_FIELDS[column]])

    return F.transform(values, test)


def _test(node: tree.Predicate, of: _Value) -> Column:
    if isinstance(node, tree.Comparison):
        return ~_compare(of, "==", node.value) if node.operator == "!=" else _compare(of, node.operator, node.value)
    if isinstance(node, tree.Range):
        return _compare(of, ">=", node.low) & _compare(of, "<=", node.high)
    if isinstance(node, tree.Membership):
        return _member(of, node.values)
    if isinstance(node, tree.StringMatch):
        return _match(of("strings"), node.operator, node.text)
    assert isinstance(node, tree.KindTest), node
    if node.kind in ("exists", "missing"):
        return _exists(of) if node.kind == "exists" else ~_exists(of)
    return of("nulls") if node.kind == "null" else _is_of(of, node.kind)


def _is_true(condition: Column) -> Column:
    return F.coalesce(condition, F.lit(False))


def _is_of(of: _Value, kind: str) -> Column:
    return any_of([of(column).isNotNull() for column in _MAPS[kind]])


def _exists(of: _Value) -> Column:
    return any_of([*(_is_of(of, kind) for kind in _MAPS), of("nulls")])


def _has_any(names: Sequence[str]) -> Column:
    """Return whether a row has one of the attributes. This is slower than `_exists`, but generates far less code."""
    own = F.concat(*(F.map_keys(column) for columns in _MAPS.values() for column in columns), F.col("nulls"))
    return F.arrays_overlap(own, F.array(*map(F.lit, names)))


def _integer(value: int) -> Column:
    """Return an exact literal. A value outside the 64-bit integers becomes the nearest one that is also outside."""
    return F.lit(str(min(max(value, tree.INTEGER_LOWEST - 1), tree.INTEGER_HIGHEST + 1))).cast("decimal(20,0)")


def _compare(of: _Value, sign: str, value: Scalar) -> Column:
    holds = _OPERATORS[sign]
    if isinstance(value, bool | str):
        compared: Column = holds(of("flags" if isinstance(value, bool) else "strings"), F.lit(value))
        return compared
    if sign == "==":
        return _member(of, (value,))
    below, above = doubles_around(value)
    double, integer = (above, math.ceil(value)) if sign in ("<", ">=") else (below, math.floor(value))
    floats = of("numbers")
    # In Spark, NaN is greater than every number.
    return F.coalesce(holds(floats, double) & ~F.isnan(floats), holds(of("integers"), _integer(integer)))


def _member(of: _Value, values: tuple[Scalar, ...]) -> Column:
    tests = []
    for column, kind in (("flags", bool), ("strings", str)):
        if same := [one for one in values if isinstance(one, kind)]:
            tests.append(of(column).isin(same))
    if numbers := [one for one in values if not isinstance(one, bool | str)]:
        # Adding zero turns -0.0 into 0.0, which the hash set of a long list would distinguish.
        doubles = [F.lit(float(one) + 0.0) for one in numbers if float(one) == one]
        integers = [_integer(int(one)) for one in numbers if int(one) == one]
        for found, listed in ((of("numbers") + 0.0, doubles), (of("integers"), integers)):
            tests.append(found.isin(listed) if listed else F.when(found.isNotNull(), False))
    return F.coalesce(*tests)


def _match(value: Column, operation: str, text: str) -> Column:
    if operation == "starts_with":
        return value.startswith(text)
    if operation == "ends_with":
        return value.endswith(text)
    if operation == "contains":
        return value.contains(text)
    return value.rlike(rf"(?s)\A{_like_regex(text) if operation == 'like' else _topic_regex(text)}\z")


def _escaped(text: str) -> str:
    return "".join(rf"\x{{{ord(character):x}}}" for character in text)


def _like_regex(pattern: str) -> str:
    """Match each inner piece at its first position only. Spark's own LIKE can backtrack for minutes."""
    first, *others = ("".join("." if one is None else _escaped(one) for one in piece) for piece in split_like(pattern))
    return first + "".join(f"(?>.*?{piece})" for piece in others[:-1]) + (f".*{others[-1]}" if others else "")


def _topic_regex(pattern: str) -> str:
    levels = pattern.split("/")
    guard = r"(?!\$)" if pattern[0] in "+#" else ""
    if pattern == "#":
        return f"{guard}.*"
    fixed = "/".join("[^/]*+" if level == "+" else _escaped(level) for level in levels if level != "#")
    return guard + fixed + ("(?:/.*)?" if levels[-1] == "#" else "")
