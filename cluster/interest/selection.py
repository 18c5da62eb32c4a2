"""Chooses which sources a subscription keeps awake: a fixed number per cell, rotated over time.

A *card* describes one source: its announced attributes, and details such as its battery level (`cards.py`).
A *cell* is the set of sources that have the same key under the subscription's `per`.

The choice is a filter such as `station in (4, 8, 11)`, which the client adds to its subscription. The other sources are
then unwanted, and sleep. A cell with too few chosen sources is filled at once. Otherwise a chosen source stays until
the next rotation, so that small changes of a battery level switch nothing. A rotation prefers, in this order:

1. sources that did not stay silent throughout a recent turn;
2. the best value of the preferred attribute, from the source's latest reading or details;
3. sources that have rested longest.

Source: Antonić and others, A mobile crowd sensing ecosystem enabled by CUPUS, sections 2.1 and 2.2.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from cluster.errors import FilterError
from cluster.interest.cards import SourceCard
from cluster.language.limits import DEFAULT_LIMITS
from cluster.language.printer import text_of
from cluster.language.tree import KindTest, Membership, Scalar, Tree, any_of
from cluster.rules.expression_parser import ExpressionParser
from cluster.rules.keys import Key, parse_per

SILENT_TURNS: Final = 6
"""For how many rotation periods a source that stayed silent is chosen last."""
NOBODY: Final = KindTest("no source is selected", "null")
"""A test that no reading passes."""
_USUAL_NAMES: Final = ("station", "sensor", "device", "id")

type _Identity = tuple[str, Scalar]
"""A fixed attribute and its value, by which a source's readings are recognised."""


@dataclass(slots=True)
class _Candidate:
    card: SourceCard
    cell: Key
    score: float = math.inf
    """The preferred attribute's value, with a sign that makes lower better. Infinite if it is unknown."""
    is_chosen: bool = False
    active_s: float = -math.inf
    """When the source was chosen, or last delivered a reading."""
    released_s: float = -math.inf  # when it was last among the chosen, which is when its rest began
    silent_s: float = -math.inf
    """When the source was last found to be silent."""


class Selection:
    """The state machine that chooses sources for one subscription. `Client.subscribe` describes the arguments.

    Attributes:
        unusable: The sources that lack a fixed attribute to identify them, or an attribute that `per` needs.
        ambiguous: The identities that sources of several clients share. Such sources are selected together.

    Raises:
        FilterError: An argument is invalid.
    """

    def __init__(self, count: int, per: str, prefer: str | None, rotate_s: float, identify: str | None = None) -> None:
        if type(count) is not int or count < 1:
            raise FilterError(f"sources is {count!r}, it must be a whole number from 1")
        if not rotate_s >= 1:
            raise FilterError(f"rotate is {rotate_s:g} s, it must be at least 1 s")
        self._count = count
        self._rotate_s = rotate_s
        self._identify = identify
        parser = ExpressionParser(per)
        self._per = parse_per(parser)
        if not parser.ended:
            raise parser.error("per: expected the end", found=True)
        self._preferred, self._sign = ("", 1) if prefer is None else _preference(prefer)
        self._candidates: dict[_Identity, _Candidate] = {}
        self._names: list[str] = []
        """The attributes that identify the candidates."""
        self._rotation_s: float | None = None  # when the next rotation is due
        self.unusable: list[SourceCard] = []
        self.ambiguous: list[_Identity] = []

    @property
    def chosen(self) -> list[SourceCard]:
        return [one.card for one in list(self._candidates.values()) if one.is_chosen]  # other threads may read this

    @property
    def filter(self) -> str:
        """The filter that only the readings of the chosen sources pass."""
        by_name: dict[str, list[Scalar]] = defaultdict(list)
        for name, value in sorted((key for key, one in self._candidates.items() if one.is_chosen), key=repr):
            by_name[name].append(value)
        most = DEFAULT_LIMITS.list_values
        lists: list[Tree] = [
            Membership(name, tuple(values[start : start + most]))
            for name, values in by_name.items()
            for start in range(0, len(values), most)
        ]
        return text_of(any_of(lists or [NOBODY]))

    def set_sources(self, cards: Iterable[SourceCard]) -> None:
        """Replace the list of sources. Call `choose` afterwards."""
        cards = list(cards)
        names = [self._identify] if self._identify else _identifying_names(cards)
        history = {(one.card.publisher, one.card.number): one for one in self._candidates.values()}
        self._candidates, self.unusable, self.ambiguous = {}, [], []
        for card in cards:
            name = next((name for name in names if name in card.fixed), None)
            candidate = history.get((card.publisher, card.number))
            # `DirectoryCopy` makes a new card for each change, so the same object still has the same cell.
            is_known = candidate is not None and candidate.card is card
            cell = candidate.cell if candidate and is_known else self._per.key(_typical_reading(card), card.publisher)
            if name is None or cell is None:
                self.unusable.append(card)
                continue
            if candidate is None:
                # A source that reports the preferred attribute only in its readings is tried first, to learn the value.
                candidate = _Candidate(card, cell, -math.inf if card.range(self._preferred) else math.inf)
                self._update_score(candidate, {**card.details, **card.fixed})
            if candidate.card is not card and candidate.card.details != card.details:
                self._update_score(candidate, card.details)
            candidate.card, candidate.cell = card, cell
            identity = name, card.fixed[name]
            if self._candidates.get(identity, candidate).card.publisher != card.publisher:
                self.ambiguous.append(identity)
            self._candidates[identity] = candidate
        self._names = list({name for name, _ in self._candidates})

    def delivered(self, attributes: Mapping[str, Scalar | None], now_s: float) -> None:
        """Record that a reading has arrived."""
        for name in self._names:
            value = attributes.get(name)
            if value is not None and (candidate := self._candidates.get((name, value))) is not None:
                candidate.active_s = now_s
                self._update_score(candidate, attributes)

    def choose(self, now_s: float, *, sees_readings: bool = True) -> None:
        """Fill or reduce each cell to the wanted number of sources, and rotate if that is due.

        Args:
            sees_readings: Whether `delivered` has been called for all readings. If not, no source counts as silent.
        """
        rotates = self._rotation_s is None or now_s >= self._rotation_s
        if rotates:
            self._rotation_s = now_s + self._rotate_s
        cells: dict[Key, list[_Candidate]] = defaultdict(list)
        for source in self._candidates.values():
            cells[source.cell].append(source)
            if source.is_chosen:
                source.released_s = now_s
                if rotates and sees_readings and now_s - source.active_s >= self._rotate_s:
                    source.silent_s = now_s

        def rank(source: _Candidate) -> tuple[bool, float, float, float]:
            was_silent = source.silent_s > max(source.active_s, now_s - SILENT_TURNS * self._rotate_s)
            is_replaceable = rotates or not source.is_chosen  # between rotations, the chosen sources sort first
            return is_replaceable, source.silent_s if was_silent else -math.inf, source.score, source.released_s

        for members in cells.values():
            for position, source in enumerate(sorted(members, key=rank)):
                if position < self._count and not source.is_chosen:
                    source.active_s = now_s
                source.is_chosen = position < self._count

    def _update_score(self, candidate: _Candidate, values: Mapping[str, Scalar | None]) -> None:
        value = values.get(self._preferred)
        if isinstance(value, int | float):
            candidate.score = self._sign * value


def _preference(text: str) -> tuple[str, int]:
    """Parse `ATTRIBUTE desc` or `ATTRIBUTE asc`. Return the attribute, and the sign that makes lower values better."""
    parser = ExpressionParser(text)
    name = parser.name()
    sign = -1 if parser.accept_word("desc") else 1 if parser.accept_word("asc") else 0
    if not sign or not parser.ended:
        raise FilterError(f"prefer is {text!r}, it must be an attribute and `desc` or `asc`, such as 'battery desc'")
    return name, sign


def _identifying_names(cards: list[SourceCard]) -> list[str]:
    """Return the fixed attributes, beginning with those that distinguish the sources best."""
    values: dict[str, list[Scalar]] = defaultdict(list)
    for card in cards:
        for name, value in card.fixed.items():
            values[name].append(value)

    def rank(name: str) -> tuple[float, bool, bool, str]:
        found = values[name]
        return -len(set(found)) / len(found), name not in _USUAL_NAMES, isinstance(found[0], float), name

    return sorted(values, key=rank)


def _typical_reading(card: SourceCard) -> dict[str, Scalar]:
    """Return a source's fixed attributes and details, and the middle of each announced range."""
    ranges = {name: card.range(name) for known in card._known for name in known}
    return {**{name: sum(ends) / 2 for name, ends in ranges.items() if ends}, **card.details, **card.fixed}
