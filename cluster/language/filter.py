"""The public `Filter` class, a validated tree with its normal form, and the functions that create one."""

import re
from collections.abc import Mapping
from typing import Any

import msgspec

from cluster.errors import FilterError
from cluster.language.builder import Attribute, Computed, Expression
from cluster.language.evaluate import evaluate
from cluster.language.explain import Explanation, explain
from cluster.language.json_form import json_of, tree_of_json
from cluster.language.lexer import KEYWORDS
from cluster.language.limits import AREAS_BYTES, DEFAULT_LIMITS, FilterLimits, counted_bytes
from cluster.language.normal import NormalForm, OneOf
from cluster.language.normalise import normal_form
from cluster.language.printer import normal_form_text, text_of
from cluster.language.terms import inputs_of, term_of, tested_term
from cluster.language.text import tree_of_text
from cluster.language.tree import Comparison, Predicate, Tree, attributes_of, check_limits, measure, walk

# Canonical text is at most this many times longer than its source (an escaped control character takes six bytes, and
# `1e15` prints as 18 characters). So a short source fits the size limit without being printed to check.
_GROWTH = 8
_EQUALS_TEXT = re.compile(r'([A-Za-z_][A-Za-z0-9_]*) == "([ !#-\[\]-~]*)"')
"""Matches simple filters such as `topic == "a/b"`, which skip the parser.

This is the canonical text for an exact MQTT topic, and clients open thousands of those.
"""


class FilterCost(msgspec.Struct, frozen=True):
    """A filter's size, as written and as expanded to an OR of ANDs, which determines its cost in the index."""

    predicates: int
    depth: int
    conjunctions: int
    atoms: int

    def __str__(self) -> str:
        return (
            f"{self.predicates} predicates, {self.depth} levels deep; "
            f"normal form: {self.conjunctions} conjunctions of {self.atoms} atoms in all"
        )


class Filter:
    """An immutable, validated filter: it is within the size limits and can match something.

    Create one with `parse`, `Filter.from_json` or `as_filter`. Filters are equal if their canonical texts are.
    """

    __slots__ = ("_text", "normal_form", "tree")

    tree: Tree
    normal_form: NormalForm

    def __init__(self, tree: Tree, form: NormalForm, text: str | None = None) -> None:
        """Internal constructor. The caller must pass a validated tree and that tree's normal form."""
        self.tree = tree
        self.normal_form = form
        self._text = text

    @classmethod
    def from_tree(cls, tree: Tree, limits: FilterLimits = DEFAULT_LIMITS) -> Filter:
        """Create a filter from a tree. Raises FilterError if it exceeds a limit or can never be true."""
        if not check_limits(tree, limits):
            tree_of_text(_canonical(tree, limits), limits)
        return cls(tree, normal_form(tree, limits), _canonical(tree, limits))

    @classmethod
    def from_json(cls, found: object, limits: FilterLimits = DEFAULT_LIMITS) -> Filter:
        """Create a filter from its decoded JSON form (a dict, not a string). Raises FilterError."""
        return cls.from_tree(tree_of_json(found, limits), limits)

    def to_json(self) -> dict[str, Any]:
        """Return the filter's JSON form as a new dict."""
        return json_of(self.tree)

    @property
    def text(self) -> str:
        """The canonical text: `parse(f.text) == f`."""
        if self._text is None:
            self._text = text_of(self.tree)
        return self._text

    @property
    def attributes(self) -> frozenset[str]:
        """The names of the attributes that the filter mentions. A list appears as a path, such as `cells.*`."""
        return inputs_of(attributes_of(self.tree))

    @property
    def cost(self) -> FilterCost:
        """The filter's size, as written and as expanded to an OR of ANDs."""
        predicates, depth = measure(self.tree)
        terms = (tested_term(node) for node, _ in walk(self.tree) if isinstance(node, Predicate))
        predicates += sum(term_of(name).operations for name in terms if name)
        atoms = sum(map(len, self.normal_form))
        return FilterCost(predicates, depth, len(self.normal_form), atoms)

    def describe(self) -> str:
        """Return the filter expanded to an OR of ANDs, as readable text with one AND clause per line."""
        return normal_form_text(self.normal_form)

    def matches(self, attributes: Mapping[str, object]) -> bool:
        """Return whether the filter is true for these attributes."""
        return evaluate(self.tree, attributes) is True

    def evaluate(self, attributes: Mapping[str, object]) -> bool | None:
        """Evaluate the filter on these attributes: True, False, or None for unknown."""
        return evaluate(self.tree, attributes)

    def explain(self, attributes: Mapping[str, object]) -> Explanation:
        """Explain the result of each part of the filter for these attributes. Positions are offsets into `text`."""
        return explain(self.tree, attributes)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Filter) and self.text == other.text

    def __hash__(self) -> int:
        return hash(self.text)

    def __str__(self) -> str:
        return self.text

    def __repr__(self) -> str:
        return f"parse({self.text!r})"


def parse(text: str, limits: FilterLimits = DEFAULT_LIMITS) -> Filter:
    """Parse the text of a filter.

    Raises:
        FilterError: The text is malformed, can never be true, or exceeds a limit.
    """
    if not isinstance(text, str):
        raise FilterError(f"the text of a filter must be a string, not {type(text).__name__}")
    equality = _EQUALS_TEXT.fullmatch(text)
    if equality and len(text) <= min(limits.text_bytes, limits.name_bytes) and equality[1].lower() not in KEYWORDS:
        name, value = equality.groups()
        return Filter(Comparison(name, "==", value), ((OneOf(name, (value,)),),), text)
    tree = tree_of_text(text, limits)
    canonical = None
    try:
        if len(text) * 4 * _GROWTH > limits.text_bytes:  # a character has up to 4 bytes
            canonical = _canonical(tree, limits)
        return Filter(tree, normal_form(tree, limits), canonical)
    except FilterError as error:
        # Errors about the filter as a whole are reported at position 0.
        raise FilterError(error.reason, position=0, limit=error.limit) from error


def parse_printed(text: str, tree: Tree, limits: FilterLimits) -> Filter:
    """Like `parse`, for the canonical text of a tree. It is parsed only if the tree does not show that it fits."""
    try:
        fits = 4 * len(text) <= limits.text_bytes and check_limits(tree, limits)
    except FilterError:
        fits = False
    return Filter(tree, normal_form(tree, limits), text) if fits else parse(text, limits)


def read_filter(spelling: str, limits: FilterLimits) -> Filter:
    """Parse a filter from a string: as JSON if it starts with `{`, otherwise as filter text. Raises FilterError."""
    if not spelling.startswith("{"):
        return parse(spelling, limits)
    size = len(spelling.encode())
    if size > json_bytes_max(spelling, limits):
        raise FilterError(f"a filter of {size} bytes, the limit is {limits.text_bytes}", limit=limits.text_bytes)
    try:
        document = msgspec.json.decode(spelling)
    except (msgspec.DecodeError, RecursionError) as error:
        raise FilterError(f"not JSON: {error}") from error
    return Filter.from_json(document, limits)


def json_bytes_max(spelling: str, limits: FilterLimits) -> int:
    """Return the size limit for a filter's JSON text. The canonical text is checked exactly after decoding."""
    return limits.text_bytes + (AREAS_BYTES if '"area"' in spelling else 0)


FilterLike = str | Mapping[str, Any] | Filter | Expression
"""The ways to write a filter: text, a JSON object, or Python objects."""


def as_filter(spelling: object, limits: FilterLimits = DEFAULT_LIMITS) -> Filter:
    """Convert filter text, an `F` expression or a JSON object to a Filter. A Filter is returned unchanged."""
    if isinstance(spelling, Filter):
        return spelling
    if isinstance(spelling, str):
        return parse(spelling, limits)
    if isinstance(spelling, Expression):
        return Filter.from_tree(spelling.tree, limits)
    if isinstance(spelling, Mapping):
        return Filter.from_json(spelling, limits)
    if isinstance(spelling, Computed):
        what = "an attribute" if isinstance(spelling, Attribute) else "a value"
        raise FilterError(f"{spelling!r} is {what}, not a filter: compare it")
    raise FilterError(f"a filter is text, an expression of F or a JSON object, not {type(spelling).__name__}")


def _canonical(tree: Tree, limits: FilterLimits) -> str:
    """Return the canonical text and check its size, because clients send that text to the broker."""
    text = text_of(tree)
    size = counted_bytes(text, limits)
    if size > limits.text_bytes:
        raise FilterError(
            f"the canonical text has {size} bytes, more than {limits.text_bytes}", limit=limits.text_bytes
        )
    return text
