"""An inverted index of retained messages, which narrows a search to the candidates that a filter may match.

The index maps terms to sets of publication ids (postings):

    term                          serves
    the value of an attribute     `==` and `in`, including exact MQTT topics
    a topic level, by position    `starts_with`, `ends_with`, `contains` and `like` on `topic`, including `+` and `#`
    the number of topic levels    topic filters such as `+/+`, and publications without a topic

The candidates include every match, and the caller evaluates the filter on each candidate. Postings are therefore keyed
by the hash of a value, which bounds their memory: a collision only adds a candidate.

`topic` is always indexed. Another attribute is indexed once a filter compares it for equality and no existing index
narrows that filter. The new index is built in steps, and searches scan the store until it is complete.
"""

from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from cluster.language.normal import STRING, Conjunction, Kinds, NormalForm, OneOf, Pattern
from cluster.language.patterns import literal_pieces, split_like
from cluster.language.tree import is_term
from cluster.wire.split import readings_in

EntryId = tuple[str, int, int]
"""(publisher, instance, sequence)."""

TOPIC = "topic"
LEVELS_MAX = 16
"""Topics with more levels are not indexed by level, and are candidates for every wildcard."""
ATTRIBUTES_MAX = 4
"""The maximum number of indexed attributes besides `topic`."""
UNUSED_MS = 60_000
"""An attribute's index may be replaced by another attribute's once no search has used it for this long."""
FEW = 32
"""Evaluating a filter on this many candidates is too cheap to justify another attribute index."""
UNION_MAX = 10_000
"""The maximum total size of the posting lists that a search merges.

Each page of a search repeats the merge, so for larger lists one scan of the store is cheaper.
"""

_NO_TOPIC, _DEEP = 0, LEVELS_MAX + 1  # the depths that stand for no topic, and for more than LEVELS_MAX levels
_NONE: Set[EntryId] = frozenset()

type Alternatives = list[Set[EntryId]]
"""Sets of publication ids whose union contains every match."""


class _Postings(dict[int, EntryId | set[EntryId]]):
    """Publication ids by term. A single id is stored without a set, because most topics and levels are unique."""

    __slots__ = ()

    def add(self, term: int, entry_id: EntryId) -> None:
        ids = self.setdefault(term, entry_id)
        if isinstance(ids, set):
            ids.add(entry_id)
        elif ids != entry_id:
            self[term] = {ids, entry_id}

    def discard(self, term: int, entry_id: EntryId) -> None:
        ids = self.get(term)
        if isinstance(ids, set):
            ids.discard(entry_id)
            if not ids:
                del self[term]
        elif ids == entry_id:
            del self[term]

    def of(self, term: int) -> Set[EntryId]:
        ids = self.get(term)
        return _NONE if ids is None else ids if isinstance(ids, set) else {ids}


@dataclass(slots=True)
class AttributeIndex:
    """The postings for the values of one attribute."""

    name: str
    used_ms: int = 0
    postings: _Postings = field(default_factory=_Postings)
    is_complete: bool = False
    built_upto: EntryId | None = None
    """The id of the last publication indexed so far, while this index is being built."""

    def add(self, entry_id: EntryId, attributes: Mapping[str, object]) -> None:
        for reading in readings_in(attributes):
            value = reading.get(self.name)
            if value is not None:
                self.postings.add(hash(value), entry_id)


class RetainedIndex:
    """The inverted index of one connection point's retained messages."""

    def __init__(self) -> None:
        self._count = 0
        self._attributes = {TOPIC: AttributeIndex(TOPIC, is_complete=True)}
        self._levels = [_Postings() for _ in range(LEVELS_MAX)]  # for each position in a topic, by the level's hash
        self._depths: list[set[EntryId]] = [set() for _ in range(_DEEP + 1)]  # by the number of topic levels
        self.building: AttributeIndex | None = None
        """The attribute index to which the store must still add its existing publications."""

    def add(self, entry_id: EntryId, attributes: Mapping[str, object]) -> None:
        self._count += 1
        for index in self._attributes.values():
            index.add(entry_id, attributes)
        depth, levels = _levels_of(attributes.get(TOPIC))
        self._depths[depth].add(entry_id)
        for postings, level in zip(self._levels, levels, strict=False):
            postings.add(hash(level), entry_id)

    def remove(self, entry_id: EntryId, attributes: Mapping[str, object]) -> None:
        self._count -= 1
        for reading in readings_in(attributes):
            for index in self._attributes.values():
                index.postings.discard(hash(reading.get(index.name)), entry_id)
        depth, levels = _levels_of(attributes.get(TOPIC))
        self._depths[depth].discard(entry_id)
        for postings, level in zip(self._levels, levels, strict=False):
            postings.discard(hash(level), entry_id)

    def candidates(self, form: NormalForm, now_ms: int) -> list[Set[EntryId]] | None:
        """Look up the publications that may match a filter. Return None if a full scan is as cheap.

        The result is a list of id sets, smallest first, and every match is in all of them. The sets belong to the
        index, so the caller must not modify them.
        """
        if len(form) == 1:
            return self._clause_candidates(form[0], now_ms)
        clauses = []
        for conjunction in form:
            clause = self._clause_candidates(conjunction, now_ms)
            if clause is None:
                return None
            if clause[0]:  # its smallest set; if that is empty, the clause matches nothing
                clauses.append(clause)
        if len(clauses) == 1:
            return clauses[0]
        if sum(len(clause[0]) for clause in clauses) > min(2 * self._count, UNION_MAX):
            return None
        union: set[EntryId] = set()
        for clause in clauses:
            union |= intersection(clause)
        return [union]

    def _clause_candidates(self, conjunction: Conjunction, now_ms: int) -> list[Set[EntryId]] | None:
        """Look up the publications that may match one AND clause. Return None if the index does not help.

        The result has the same form as that of `candidates`.
        """
        only = conjunction[0] if len(conjunction) == 1 else None
        if type(only) is OneOf and only.attribute == TOPIC and len(only.values) == 1 and not only.negated:
            return [self._attributes[TOPIC].postings.of(hash(only.values[0]))]  # the usual MQTT subscription
        # Each test is a union of postings that contains every match. An atom that the index cannot serve is left out,
        # which only adds candidates.
        tests: list[Alternatives] = []
        patterns, unindexed = [], []
        for atom in conjunction:
            if type(atom) is OneOf and not atom.negated and not is_term(atom.attribute):
                index = self._attributes.get(atom.attribute)
                if index is None:
                    unindexed.append(atom.attribute)
                # An index that is still being built would miss publications.
                elif index.is_complete:
                    index.used_ms = now_ms
                    tests.append([index.postings.of(hash(value)) for value in atom.values])
            elif type(atom) is Pattern and atom.attribute == TOPIC and atom.operator != "matches":
                patterns.append(atom)
            # The atom excludes strings, so only the publications without a topic can match.
            elif type(atom) is Kinds and atom.attribute == TOPIC and not atom.mask & STRING:
                tests.append([self._depths[_NO_TOPIC]])
        # The patterns are looked up together, because a negated one can limit the number of levels for the others.
        if patterns:
            tests += self._by_levels(patterns)
        if len(tests) > 1:
            tests.sort(key=_size)
        fewest = _size(tests[0]) if tests else self._count
        # An index that is created here helps only later searches. The current search does not wait for it.
        if unindexed and fewest > FEW:
            self._start_index(unindexed, now_ms)
        clause = [alternatives[0] for alternatives in tests if len(alternatives) == 1]
        # A union is a copy, which pays off only for the most selective test.
        if tests and len(tests[0]) != 1 and fewest <= min(self._count // 2, UNION_MAX):
            clause.insert(0, set[EntryId]().union(*tests[0]))
        return clause or None

    def _by_levels(self, patterns: list[Pattern]) -> Iterator[Alternatives]:
        """Yield the postings for the topic levels, and for the number of levels, that the patterns require."""
        shapes = [_shape(one.operator, one.text) for one in patterns if not one.negated]
        excluded = [_shape(one.operator, one.text) for one in patterns if one.negated]
        depth_min = max((len(shape.levels) for shape in shapes), default=1)
        depth_max = min((len(shape.levels) - 1 for shape in excluded if shape.only_counts_levels), default=_DEEP)
        deep = self._depths[_DEEP] if depth_max >= _DEEP else _NONE
        yield _nonempty([*self._depths[depth_min : min(depth_max, LEVELS_MAX) + 1], deep])
        for shape in shapes:
            # Each slash that a `%` matches moves the later levels one position to the right.
            slack = depth_max - len(shape.levels)
            for position, level in enumerate(shape.levels):
                if level is not None:
                    last = position if position < shape.anchored else position + slack
                    term = hash(level)
                    yield _nonempty([one.of(term) for one in self._levels[position : last + 1]] + [deep])

    def _start_index(self, names: list[str], now_ms: int) -> None:
        """Start building an index for the attribute `names[0]`, if possible.

        Nothing happens if another build is running, or if the maximum number of indexes exists and all were used
        recently.
        """
        if self.building is not None:
            return
        if len(self._attributes) > ATTRIBUTES_MAX:
            oldest = min((one for one in self._attributes.values() if one.name != TOPIC), key=lambda one: one.used_ms)
            if now_ms - oldest.used_ms < UNUSED_MS:
                return
            del self._attributes[oldest.name]
        self.building = self._attributes[names[0]] = AttributeIndex(names[0], now_ms)


class _Shape(NamedTuple):
    """A string pattern, split at its literal slashes."""

    levels: tuple[str | None, ...]
    """The text between the slashes, or None where it contains a wildcard."""
    anchored: int
    """The number of levels before the first wildcard. Their positions in a matching topic are fixed."""
    only_counts_levels: bool
    """Whether the pattern is like `%/%/%`, which matches exactly the topics with at least that many levels."""


@lru_cache(maxsize=256)
def _shape(operator: str, text: str) -> _Shape:
    """Split a pattern into levels. `like 'a/b/%/d'` gives ("a", "b", None, "d"), of which two are anchored."""
    # The pieces are the literal texts between the wildcards. An empty first or last piece is a wildcard at that end.
    pieces = {"starts_with": [text, ""], "ends_with": ["", text], "contains": ["", text, ""]}.get(operator)
    pieces = pieces or literal_pieces(text)
    only_counts_levels = pieces is not None and pieces == ["", *"/" * (len(pieces) - 2), ""]
    if pieces is None:  # treat `_` like `%`, which matches more
        pieces = [""]
        for characters in split_like(text):
            for character in (*characters, None):
                if character is None:
                    pieces.append("")
                else:
                    pieces[-1] += character
        pieces.pop()
    levels: list[str | None] = [*pieces[0].split("/")]
    anchored = len(levels) - (len(pieces) > 1)
    for piece in pieces[1:]:
        levels[-1:] = [None, *piece.split("/")[1:]]  # the level that contains the wildcard has no fixed text
    return _Shape(tuple(levels), anchored, only_counts_levels)


def intersection(sets: list[Set[EntryId]]) -> Set[EntryId]:
    """Return the intersection of sets that are sorted by size."""
    common = sets[0]
    for other in sets[1:]:
        common = common & other
    return common


def _levels_of(topic: object) -> tuple[int, list[str]]:
    """Return a topic's number of levels, and the levels to index.

    The number is an index into `_depths`. It is capped at LEVELS_MAX + 1, and is _NO_TOPIC if the topic is not a
    string.
    """
    if type(topic) is not str:
        return _NO_TOPIC, []
    levels = topic.split("/", LEVELS_MAX)
    return len(levels), levels if len(levels) <= LEVELS_MAX else []


def _nonempty(postings: Iterable[Set[EntryId]]) -> Alternatives:
    return [one for one in postings if one] or [_NONE]


def _size(alternatives: Alternatives) -> int:
    return sum(map(len, alternatives))
