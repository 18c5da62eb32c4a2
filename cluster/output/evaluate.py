"""Evaluates a subscription filter on Arrow batches of matched output, with the same results as the matcher.

The reference evaluator (`cluster.language.evaluate`) is called once per distinct non-numeric value: absent, null, each
boolean, each string and each location. Numbers are compared in vectorised form, and exactly: a float column against the
doubles on either side of an integer bound, and an integer column against the floor and ceiling of a float bound.
An expression is computed row by row from only the attributes that it reads, and is then tested like an attribute.

Results use three-valued (Kleene) logic: a row that is neither true nor false is unknown.
"""

import math
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from cluster.language.cut_lists import CUT, WHOLE_LISTS
from cluster.language.evaluate import evaluate, is_inside
from cluster.language.geo import is_fix
from cluster.language.inputs import among, tree_inputs
from cluster.language.terms import Term, term_of
from cluster.language.tree import (
    EVERYTHING,
    And,
    Comparison,
    CoordinatePredicate,
    GeoPredicate,
    HasPosition,
    IsNotTrue,
    Membership,
    Not,
    Or,
    Predicate,
    Range,
    Scalar,
    Tree,
    is_term,
)
from cluster.wire.content import CONTENT
from cluster.wire.split import STORED_MARK

COLUMNS = ("numbers", "integers", "strings", "flags", "nulls")

Rows = npt.NDArray[np.int64]
Truth = npt.NDArray[np.bool_]

_LOWEST = -(2**63)
_HIGHEST = 2**64 - 1
_MASK = 2**64 - 1
_TYPES = (float, int, str, bool, type(None))


class Kleene(NamedTuple):
    """A condition's result for each row: true, false or, if the row is in neither mask, unknown."""

    true: Truth
    false: Truth


@dataclass(slots=True)
class _Attribute:
    """One attribute in a batch: for each type, the ascending row indexes and their values."""

    float_rows: Rows
    float_values: npt.NDArray[np.float64]
    integer_rows: Rows
    negative: Truth  # the integers' signs, kept apart because no numpy type spans -2**63 to 2**64 - 1
    low: npt.NDArray[np.uint64]  # the integers modulo 2**64
    string_rows: Rows
    string_codes: npt.NDArray[np.int64]  # indexes into `string_values`
    string_values: list[str]
    flag_rows: Rows
    flag_values: Truth
    null_rows: Rows
    absent: Rows


@dataclass
class _Entries:
    """The entries of a map or list column, flattened into arrays that give each entry's row and attribute name."""

    begins: npt.NDArray[np.int32]
    """The index of each row's first entry, and that of the end, in the column's unsliced arrays."""
    codes: npt.NDArray[np.int32]  # the name of each entry, as a code
    names: dict[str, int]  # the code of each attribute name
    values_offset: int  # added to an entry's index, this gives its index in `values`
    values: Any = None  # the unsliced Arrow array of a map's values; None for a list

    def of(self, name: str) -> npt.NDArray[np.int64]:
        """Return the indexes of the entries with this attribute name, in row order."""
        code = self.names.get(name)
        return np.flatnonzero(self.codes == code) if code is not None else np.empty(0, np.int64)

    @cached_property
    def rows(self) -> Rows:
        """The row of each entry."""
        return np.repeat(np.arange(len(self.begins) - 1, dtype=np.int64), np.diff(self.begins))


def true_rows(tree: Tree, batch: pa.RecordBatch) -> Truth:
    """Return a mask of the rows for which the filter is true. The batch must contain COLUMNS."""
    return _Batch(_without_originals(batch) if CONTENT in tree_inputs(tree) else batch).result(tree).true


def _without_originals(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Empty each content that has a split message, because a filter on it would reveal other customers' readings."""
    strings = batch.column("strings")
    texts = strings.items.cast(pa.string())
    has_original = pc.and_(pc.equal(strings.keys, CONTENT), pc.match_substring(texts, STORED_MARK.decode()))
    emptied = pa.MapArray.from_arrays(strings.offsets, strings.keys, pc.if_else(has_original, "", texts))
    return batch.set_column(batch.schema.get_field_index("strings"), "strings", emptied)


@dataclass(slots=True)
class _Batch:
    batch: pa.RecordBatch
    entries: dict[str, _Entries] = field(default_factory=dict)
    attributes: dict[str, _Attribute] = field(default_factory=dict)

    def result(self, tree: Tree) -> Kleene:
        if tree == EVERYTHING:
            count = self.batch.num_rows
            return Kleene(np.ones(count, np.bool_), np.zeros(count, np.bool_))
        if isinstance(tree, And | Or):
            parts = [self.result(operand) for operand in tree.operands]
            true, false = [part.true for part in parts], [part.false for part in parts]
            if isinstance(tree, And):
                return Kleene(np.logical_and.reduce(true), np.logical_or.reduce(false))
            return Kleene(np.logical_or.reduce(true), np.logical_and.reduce(false))
        if isinstance(tree, Not):
            inner = self.result(tree.operand)
            return Kleene(inner.false, inner.true)
        if isinstance(tree, IsNotTrue):
            inner = self.result(tree.operand)
            return Kleene(~inner.true, inner.true)
        if isinstance(tree, HasPosition):
            holds = is_fix(np.abs(self._doubles(tree.latitude)), np.abs(self._doubles(tree.longitude)))
            return Kleene(holds, ~holds)
        if isinstance(tree, GeoPredicate):
            return self._evaluate_geo(tree)
        return self._evaluate_predicate(tree, self.attribute(tree.attribute))

    def _all_unknown(self) -> Kleene:
        count = self.batch.num_rows
        return Kleene(np.zeros(count, np.bool_), np.zeros(count, np.bool_))

    def _evaluate_predicate(self, predicate: Predicate, attribute: _Attribute) -> Kleene:
        assert not isinstance(predicate, CoordinatePredicate)
        name = predicate.attribute
        if is_term(name):  # its values are computed already
            predicate = replace(predicate, attribute=(name := "value"))
        result = self._all_unknown()

        def put(rows: Rows, outcome: bool | None) -> None:
            if outcome is not None:
                (result.true if outcome else result.false)[rows] = True

        put(attribute.absent, evaluate(predicate, {}))
        put(attribute.null_rows, evaluate(predicate, {name: None}))
        for flag in (True, False):
            put(attribute.flag_rows[attribute.flag_values == flag], evaluate(predicate, {name: flag}))
        outcomes = [evaluate(predicate, {name: text}) for text in attribute.string_values]
        for outcome in (True, False):
            has_outcome = np.array([one is outcome for one in outcomes], np.bool_)
            if has_outcome.any():
                put(attribute.string_rows[has_outcome[attribute.string_codes]], outcome)
        if isinstance(predicate, Comparison | Range | Membership):
            for rows, holds in (
                (attribute.float_rows, _floats_hold(predicate, attribute.float_values)),
                (attribute.integer_rows, _integers_hold(predicate, attribute.negative, attribute.low)),
            ):
                if holds is not None:
                    result.true[rows] = holds
                    result.false[rows] = ~holds
        else:
            # Type tests and string predicates have the same result for every number.
            any_number = evaluate(predicate, {name: 0})
            put(attribute.float_rows, any_number)
            put(attribute.integer_rows, any_number)
        return result

    def _evaluate_geo(self, predicate: GeoPredicate) -> Kleene:
        """Evaluate a box, circle or polygon once per distinct location. Non-numeric coordinates give unknown."""
        result = self._all_unknown()
        latitudes, longitudes = self._doubles(predicate.latitude), self._doubles(predicate.longitude)
        rows = np.flatnonzero(~(np.isnan(latitudes) | np.isnan(longitudes)))
        # A location is packed into one complex number, so that `unique` compares both coordinates.
        places, which = np.unique(latitudes[rows] + 1j * longitudes[rows], return_inverse=True)
        inside = np.array([is_inside(predicate, place.real, place.imag) for place in places.tolist()], np.bool_)
        result.true[rows] = inside[which]
        result.false[rows] = ~inside[which]
        return result

    def _doubles(self, name: str) -> npt.NDArray[np.float64]:
        """Return an attribute as doubles, with NaN for rows where it is not a number. Exact for valid coordinates."""
        attribute = self.attribute(name)
        doubles = np.full(self.batch.num_rows, np.nan)
        doubles[attribute.float_rows] = attribute.float_values
        signed = attribute.low.view(np.int64).astype(np.float64)
        doubles[attribute.integer_rows] = np.where(attribute.negative, signed, attribute.low.astype(np.float64))
        return doubles

    def attribute(self, name: str) -> _Attribute:
        if name not in self.attributes:
            self.attributes[name] = self._compute(term_of(name)) if is_term(name) else self._extract_attribute(name)
        return self.attributes[name]

    def _compute(self, term: Term) -> _Attribute:
        inputs = {*term.names, term.path, CUT, WHOLE_LISTS} if term.path else term.names
        readings: list[dict[str, Any]] = [{} for _ in range(self.batch.num_rows)]
        for column in COLUMNS:
            entries = self._entries(column)
            names = list(entries.names)
            at = np.flatnonzero(np.isin(entries.codes, [entries.names[one] for one in among(inputs, names)]))
            values: list[Any] = [None] * len(at)
            if column == "integers":
                pairs = halves(entries.values)[at + entries.values_offset].tolist()
                values = [low - 2**64 if high else low for low, high in pairs]
            elif column != "nulls":
                values = entries.values.take(at + entries.values_offset).to_numpy(zero_copy_only=False).tolist()
            for row, code, value in zip(entries.rows[at].tolist(), entries.codes[at].tolist(), values, strict=True):
                readings[row][names[code]] = value
        return _attribute_of(list(map(term.compute, readings)))

    def _extract_attribute(self, name: str) -> _Attribute:
        by_column = {column: self._entries(column) for column in COLUMNS}
        at = {column: entries.of(name) for column, entries in by_column.items()}
        numbers, integers, strings, flags = (by_column[column] for column in COLUMNS[:4])
        texts = strings.values.take(pa.array(at["strings"] + strings.values_offset)).dictionary_encode()
        pairs = halves(integers.values)[at["integers"] + integers.values_offset]
        present = np.zeros(self.batch.num_rows, np.bool_)
        rows = {}
        for column, entries in by_column.items():
            rows[column] = entries.rows[at[column]] if len(at[column]) else at[column]
            present[rows[column]] = True
        return _Attribute(
            float_rows=rows["numbers"],
            float_values=numbers.values.to_numpy(zero_copy_only=False)[at["numbers"] + numbers.values_offset],
            integer_rows=rows["integers"],
            negative=pairs[:, 1] != 0,
            low=np.ascontiguousarray(pairs[:, 0]),
            string_rows=rows["strings"],
            string_codes=texts.indices.to_numpy(zero_copy_only=False).astype(np.int64),
            string_values=texts.dictionary.to_pylist(),
            flag_rows=rows["flags"],
            flag_values=flags.values.to_numpy(zero_copy_only=False)[at["flags"] + flags.values_offset],
            null_rows=rows["nulls"],
            absent=np.flatnonzero(~present),
        )

    def _entries(self, column: str) -> _Entries:
        if column not in self.entries:
            self.entries[column] = _entries_of(self.batch.column(column))
        return self.entries[column]


def _attribute_of(computed: list[Any]) -> _Attribute:
    """Sort the values of an expression by type. None is unknown, which counts as absent."""
    values, types = np.array(computed, object), np.array(list(map(type, computed)), object)
    floats, integers, strings, flags, absent = (np.flatnonzero(types == one) for one in _TYPES)
    texts = pa.array(values[strings], pa.string()).dictionary_encode()
    return _Attribute(
        float_rows=floats,
        float_values=values[floats].astype(np.float64),
        integer_rows=integers,
        negative=values[integers] < 0,
        low=(values[integers] & _MASK).astype(np.uint64),
        string_rows=strings,
        string_codes=texts.indices.to_numpy().astype(np.int64),
        string_values=texts.dictionary.to_pylist(),
        flag_rows=flags,
        flag_values=values[flags].astype(np.bool_),
        null_rows=absent[:0],
        absent=absent,
    )


def _entries_of(column: Any) -> _Entries:
    # A sliced Arrow array keeps its full child arrays, so its offsets select the relevant part.
    begins = column.offsets.to_numpy()
    begin, end = int(begins[0]), int(begins[-1])
    is_map = pa.types.is_map(column.type)
    names = (column.keys if is_map else column.values).slice(begin, end - begin).dictionary_encode()
    return _Entries(
        begins=begins,
        codes=names.indices.to_numpy(zero_copy_only=False),
        names={name: code for code, name in enumerate(names.dictionary.to_pylist())},
        values_offset=begin,
        values=column.items if is_map else None,
    )


def halves(decimals: Any) -> npt.NDArray[np.uint64]:
    """Return 128-bit decimals of scale 0 as (low, high) pairs."""
    count = len(decimals)
    if not count:
        return np.empty((0, 2), np.uint64)
    pairs = np.frombuffer(decimals.buffers()[1], dtype="<u8", count=2 * (decimals.offset + count))
    return pairs.reshape(-1, 2)[decimals.offset :]


def _numeric_comparisons(predicate: Comparison | Range | Membership) -> list[tuple[str, int | float]] | None:
    """Split a predicate into comparisons with numbers, as (operator, number). Return None if there are none."""
    if isinstance(predicate, Comparison):
        pairs: list[tuple[str, Scalar]] = [(predicate.operator, predicate.value)]
    elif isinstance(predicate, Range):
        pairs = [(">=", predicate.low), ("<=", predicate.high)]
    else:
        pairs = [("==", value) for value in predicate.values]
    numeric = [(operator, value) for operator, value in pairs if type(value) is int or type(value) is float]
    return numeric or None


def _join(predicate: Comparison | Range | Membership, results: list[Truth]) -> Truth:
    join = np.logical_or if isinstance(predicate, Membership) else np.logical_and
    joined: Truth = join.reduce(results)
    return joined


def _floats_hold(predicate: Comparison | Range | Membership, values: npt.NDArray[np.float64]) -> Truth | None:
    """Evaluate a predicate on floats. Return None (unknown for every number) if it has no numeric operand."""
    parts = _numeric_comparisons(predicate)
    return None if parts is None else _join(predicate, [_compare_floats(values, *part) for part in parts])


def _compare_floats(values: npt.NDArray[np.float64], operator: str, bound: int | float) -> Truth:
    below, above = doubles_around(bound)
    if operator == "<":
        return values < above
    if operator == "<=":
        return values <= below
    if operator == ">":
        return values > below
    if operator == ">=":
        return values >= above
    equal = values == below if below == above else np.zeros(len(values), np.bool_)
    return equal if operator == "==" else ~equal


def doubles_around(bound: int | float) -> tuple[float, float]:
    """Return the bound rounded down and rounded up to a double."""
    nearest = float(bound)
    if nearest == bound:
        return nearest, nearest
    if nearest < bound:
        return nearest, math.nextafter(nearest, math.inf)
    return math.nextafter(nearest, -math.inf), nearest


def _integers_hold(
    predicate: Comparison | Range | Membership, negative: Truth, low: npt.NDArray[np.uint64]
) -> Truth | None:
    """Evaluate a predicate on integers. Returns None if the result is unknown for all numbers."""
    parts = _numeric_comparisons(predicate)
    return None if parts is None else _join(predicate, [_compare_integers(negative, low, *part) for part in parts])


def _compare_integers(negative: Truth, low: npt.NDArray[np.uint64], operator: str, bound: int | float) -> Truth:
    floor, ceiling = math.floor(bound), math.ceil(bound)
    if operator == "<":
        return _at_most(negative, low, ceiling - 1)
    if operator == "<=":
        return _at_most(negative, low, floor)
    if operator == ">":
        return ~_at_most(negative, low, floor)
    if operator == ">=":
        return ~_at_most(negative, low, ceiling - 1)
    if floor == ceiling:
        equal = _at_most(negative, low, floor) & ~_at_most(negative, low, floor - 1)
    else:
        equal = np.zeros(len(low), np.bool_)
    return equal if operator == "==" else ~equal


def _at_most(negative: Truth, low: npt.NDArray[np.uint64], bound: int) -> Truth:
    """Return a mask of the integers <= `bound`. Integers of the same sign are ordered by their low 64 bits."""
    if bound >= _HIGHEST:
        return np.ones(len(low), np.bool_)
    if bound < _LOWEST:
        return np.zeros(len(low), np.bool_)
    holds: Truth = low <= np.uint64(bound & _MASK)
    return negative & holds if bound < 0 else negative | holds
