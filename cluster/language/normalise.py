"""Converts a filter tree to disjunctive normal form.

Negation is pushed down to the predicates by expanding each node for one of four outcomes:

    outcome     of not x       of x and y                of x or y               of x is not true
    true        x false        x true and y true         x true or y true        x not true
    false       x true         x false or y false        x false and y false     x true
    not true    x not false    x not true or y not true  x not true and ...      x true
    not false   x not true     x not false and ...       x not false or ...      x not true

For a predicate, "not true" is false or unknown, and "not false" is true or unknown. The result is two-valued.

The normal form of a conjunction of disjunctions can be exponentially large. Operands are multiplied out one at a time,
shortest first, and the filter is rejected as soon as the product exceeds the conjunction limit. To bound CPU time even
when contradictions keep the product small, at most 8 merges are allowed per permitted conjunction. Merging `in` lists
on one attribute costs one extra merge per 8 values. `x in (..)` and `!=` are single atoms.
"""

from cluster.errors import FilterError
from cluster.language import topics
from cluster.language.combine import combine
from cluster.language.encoding import encode_normal
from cluster.language.leaves import Draft, where_false, where_true, where_unknown
from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.language.normal import Conjunction, InPolygon, NormalForm, OneOf
from cluster.language.patterns import MATCHES
from cluster.language.tree import And, Comparison, IsNotTrue, Not, Or, StringMatch, Tree

_TRUE, _FALSE, _NOT_TRUE, _NOT_FALSE = range(4)
_OPPOSITE = (_FALSE, _TRUE, _NOT_FALSE, _NOT_TRUE)
_MERGES_PER_CONJUNCTION = 8
_VALUES_PER_MERGE = 8


class Work:
    """A process-wide count of the steps spent normalising filters. A step ANDs two conjunctions in a few microseconds.

    To measure the CPU cost of a filter, even a rejected one, read the counter before and after.
    """

    merges = 0


def normal_form(tree: Tree, limits: FilterLimits = DEFAULT_LIMITS) -> NormalForm:
    """Return the normal form of a tree that is within the size limits.

    Takes about 3 µs per predicate in a conjunction, and about 50 ms for a filter that exhausts its merge budget.

    Raises:
        FilterError: The filter can never be true, or its normal form exceeds a limit.
    """
    expansion = _Expansion(limits.conjunctions)
    drafts = expansion.within_limit(expansion.expand(tree, _TRUE))
    if not drafts:
        raise FilterError("the filter can never be true")
    form = tuple(map(_finished, drafts))
    if len(form) == 1:
        return form
    if not all(form):
        return ((),)  # an empty conjunction is always true, so the others are redundant
    form = _distinct(form)
    # Each conjunction repeats its areas, so count those before building an encoding that may be huge.
    size = sum(len(atom.area) for atoms in form for atom in atoms if type(atom) is InPolygon)
    if size <= limits.normal_bytes:
        size = len(encode_normal(form))
    if size > limits.normal_bytes:
        raise FilterError(
            f"the normal form has {size} bytes, more than {limits.normal_bytes}", limit=limits.normal_bytes
        )
    return form


class _Expansion:
    """Expands one filter tree to disjunctive normal form, within a limit on the work that this may take."""

    __slots__ = ("_limit", "_merges_left")

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._merges_left = limit * _MERGES_PER_CONJUNCTION

    def expand(self, node: Tree, outcome: int) -> list[Draft]:
        if type(node) is Comparison and outcome == _TRUE:  # the usual node, and a failing `isinstance` is slow
            return where_true(node)
        if isinstance(node, (And, Or)):
            expansions = [self.expand(operand, outcome) for operand in node.operands]
            if isinstance(node, And) == (outcome in (_TRUE, _NOT_FALSE)):  # all operands must have this outcome
                return self._product(expansions)
            return self.within_limit([draft for expansion in expansions for draft in expansion])
        if isinstance(node, Not):
            return self.expand(node.operand, _OPPOSITE[outcome])
        if isinstance(node, IsNotTrue):
            # `is not true` is never unknown, so "false" and "not true" are the same outcome for it.
            return self.expand(node.operand, _NOT_TRUE if outcome in (_TRUE, _NOT_FALSE) else _TRUE)
        is_true = outcome in (_TRUE, _NOT_FALSE)
        drafts = where_true(node) if is_true else where_false(node)
        if type(node) is StringMatch and node.operator == MATCHES:
            simpler = topics.rewritten(node.attribute, node.text)
            if topics.is_exact(node.text):
                drafts = self.expand(simpler, _TRUE if is_true else _FALSE)
            elif is_true:  # the simpler tests leave the index few hits to verify
                drafts = self._product([drafts, self.expand(simpler, _TRUE)])
        return drafts + where_unknown(node) if outcome in (_NOT_TRUE, _NOT_FALSE) else drafts

    def _product(self, expansions: list[list[Draft]]) -> list[Draft]:
        expansions.sort(key=len)
        product: list[Draft] = [{}]
        for expansion in expansions:
            if not expansion:
                return []
            self._spend(len(product) * len(expansion))
            merged = [self._merge(one, other) for one in product for other in expansion]
            product = self.within_limit([draft for draft in merged if draft is not None])
        return product

    def within_limit(self, drafts: list[Draft]) -> list[Draft]:
        """Return the conjunctions, deduplicated if they exceed the limit. Raises FilterError if still too many."""
        if len(drafts) <= self._limit:
            return drafts
        drafts = list({_key(_finished(draft)): draft for draft in drafts}.values())
        if len(drafts) > self._limit:
            self._refuse()
        return drafts

    def _merge(self, one: Draft, other: Draft) -> Draft | None:
        """Return the AND of two conjunctions as a new conjunction, or None if they contradict each other."""
        merged = one | other
        if len(merged) == len(one) + len(other):  # no attribute is tested by both
            return merged
        for attribute in one.keys() & other.keys():
            both = one[attribute] + other[attribute]
            self._spend(sum(len(atom.values) for atom in both if isinstance(atom, OneOf)) // _VALUES_PER_MERGE)
            atoms = combine(attribute, both)
            if atoms is None:
                return None
            merged[attribute] = atoms
        return merged

    def _spend(self, merges: int) -> None:
        Work.merges += min(merges, max(self._merges_left, 0))
        self._merges_left -= merges
        if self._merges_left < 0:
            self._refuse()

    def _refuse(self) -> None:
        raise FilterError(f"the normal form needs more than {self._limit} conjunctions", limit=self._limit)


def _finished(draft: Draft) -> Conjunction:
    if len(draft) == 1:
        return next(iter(draft.values()))
    return tuple(atom for attribute in sorted(draft) for atom in draft[attribute])


def _distinct(form: NormalForm) -> NormalForm:
    return tuple({_key(conjunction): conjunction for conjunction in form}.values())


def _key(conjunction: Conjunction) -> object:
    """Return a key for deduplicating conjunctions. It includes value types, because True == 1 in Python."""
    return tuple((atom, *map(_is_bool, atom.values)) if isinstance(atom, OneOf) else atom for atom in conjunction)


def _is_bool(value: object) -> bool:
    return isinstance(value, bool)
