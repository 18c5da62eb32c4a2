"""The `top` rule: emits a reading when it enters the top k of a sliding window. Ties go to the newer reading.

    plain       every reading is ranked, and is emitted at most once: on arrival, or when better readings expire
    distinct    as plain, but only the best reading for each value of an attribute (each *name*) is ranked
    latest      only the newest reading of each name is ranked; a reading is emitted each time it enters the top k, and
                "left" is emitted when a name drops out

Newer readings expire later, so without `latest` a reading can be dropped once k newer ones with different names rank at
least as high. For n readings in random order, about k(1 + ln(n/k)) remain. Such readings are pruned in one pass each
time the number of candidates has doubled, so the cost per reading is O(log n) and hardly depends on k.
With `top 1 by x desc`, the values 5, 9, 7 leave the candidates 9 and 7: the 7 leads once the 9 has expired.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from cluster.language.context import Context
from cluster.language.tree import INTEGER_LOWEST, Scalar
from cluster.rules.compiled import RowMemory
from cluster.rules.keys import Key, key_of_values, key_values
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import (
    BYTES_SETTING,
    ROW_SIZE,
    RuleInput,
    RuleLimits,
    RuleResult,
    RuleType,
    SavedRow,
    full,
    overflow,
    size_of,
)
from cluster.rules.spans import ReadingCount
from cluster.rules.windows import NEVER, Number

SortKey = tuple[Number, int]
"""A reading's sort key in the ranking: (score, negated arrival number). The lowest ranks first."""
RANKING_SIZE, CANDIDATE_SIZE, NAME_SIZE = 500, 280, 200
"""Estimated memory in bytes of an empty ranking, of a candidate without its reading, and of a candidate's name."""
PRUNE_SLACK = 4  # extra candidates that are allowed before pruning, so that a small ranking is not pruned too often
DISCARD_DIVISOR = 8
"""A full ranking discards 1/DISCARD_DIVISOR of its readings, so that the next reading does not fill it again."""


class Candidate(msgspec.Struct, array_like=True, gc=False):
    """A stored reading that may still reach the top k."""

    score: Number
    """Lower scores rank higher."""
    time_us: int
    arrival: RuleInput
    is_emitted: bool = False
    """Whether the reading has been emitted or, with `latest`, whether it is currently in the top k."""
    number: int = 0
    """The reading's position among the key's readings, from 1."""
    name: Key = b""
    """With `distinct station` or `latest station`, for example, this reading's station, encoded as bytes."""

    @property
    def sort_key(self) -> SortKey:
        return self.score, -self.number

    @property
    def size(self) -> int:
        return CANDIDATE_SIZE + size_of(self.arrival) + (NAME_SIZE + len(self.name) if self.name else 0)


class TopRow(SavedRow, array_like=True, tag=13):
    legacy_candidates: list[Candidate] = msgspec.field(default_factory=list)
    """The candidates as storage format 1 had them, best first and without numbers. Empty once they are converted."""
    bytes: int = 0  # the estimated memory of the candidates
    candidates: dict[int, Candidate] = msgspec.field(default_factory=dict)
    """The candidates by number, oldest first."""
    ranking: list[SortKey] = msgspec.field(default_factory=list)
    """The sort keys of the ranked candidates, best first."""
    names: dict[Key, list[int]] = msgspec.field(default_factory=dict)
    """For each value of the `distinct` or `latest` attribute, the numbers of its candidates, oldest first.

    The oldest is also the best, and only it is ranked.
    """
    count: int = 0
    """The number of the newest reading."""
    pruned_to: int = 0
    """How many candidates the last pruning left."""
    expired: int = 0
    """All candidates numbered up to this one have been removed."""

    def __post_init__(self) -> None:
        if self.legacy_candidates:
            self.legacy_candidates.reverse()  # of equal candidates, the newer one was stored first
            oldest_first = sorted(self.legacy_candidates, key=lambda one: (one.time_us, one.score))
            for number, one in enumerate(oldest_first, 1):
                one.number = number
            self.legacy_candidates, self.count = [], len(oldest_first)
            self.rebuild(oldest_first)

    def rebuild(self, oldest_first: Iterable[Candidate]) -> None:
        self.candidates, self.ranking, self.names, self.bytes = {}, [], {}, 0
        for one in oldest_first:
            if self._store(one):
                self.ranking.append(one.sort_key)
        self.ranking.sort()

    def add(self, new: Candidate) -> None:
        if self._store(new):
            insort(self.ranking, new.sort_key)

    def _store(self, new: Candidate) -> bool:
        """Store the newest candidate, and return whether it belongs in the ranking."""
        self.candidates[new.number] = new
        self.bytes += new.size
        if not new.name:
            return True
        numbers = self.names.setdefault(new.name, [])
        numbers.append(new.number)
        return len(numbers) == 1

    def remove(self, one: Candidate) -> None:
        """Remove a candidate, which must be the oldest or the newest of those with its name."""
        del self.candidates[one.number]
        self.bytes -= one.size
        numbers = self.names.get(one.name)
        if numbers is not None and numbers[0] != one.number:
            numbers.pop()  # it is the newest of its name, which is not ranked
            return
        del self.ranking[bisect_left(self.ranking, one.sort_key)]
        if numbers is not None:
            del numbers[0]
            if numbers:
                insort(self.ranking, self.candidates[numbers[0]].sort_key)
            else:
                del self.names[one.name]

    def at_index(self, index: int) -> Candidate:
        return self.candidates[-self.ranking[index][1]]  # a `SortKey` ends with the negated number


class TopRule(RuleType):
    """Emits a "reading" result, with its rank, when a reading enters the top k."""

    def __init__(self, parsed: ParsedRule, limits: RuleLimits, context: Context) -> None:
        assert parsed.top is not None
        assert parsed.by is not None
        assert isinstance(parsed.within, int | ReadingCount)
        self._top, self._within, self._limit = parsed.top, parsed.within, limits.parts
        self._named_by = parsed.distinct or parsed.latest
        self._is_latest = parsed.latest is not None
        self._may_discard = self._named_by is not None or bool(parsed.per and parsed.per.parts)
        self._sign = -1 if parsed.descending else 1
        self._by = RowMemory(limit=limits.parts, context=context).compile(parsed.by)

    def new(self, at_us: int) -> TopRow:
        return TopRow(time_us=at_us)

    def take(self, row: TopRow, arrival: RuleInput, attributes: dict[str, Any], at_us: int) -> list[RuleResult]:
        """Rank a reading, unless its score is not a number or it lacks the `distinct` or `latest` attribute."""
        value = self._by(attributes, [])
        if type(value) is not int and type(value) is not float:
            return []
        name = b""
        if self._named_by is not None:
            named = attributes.get(self._named_by)
            if named is None:
                return []
            name = key_of_values((named,))
        score = self._sign * value
        row.count += 1
        # msgpack cannot encode lower integers
        new = Candidate(score if score >= INTEGER_LOWEST else float(score), at_us, arrival, False, row.count, name)
        removed = []
        while name in row.names and self._replaces(new, old := row.candidates[row.names[name][-1]]):
            row.remove(old)
            removed.append(old)
        row.add(new)
        if isinstance(self._within, ReadingCount):
            if oldest := row.candidates.get(new.number - self._within.count):
                row.remove(oldest)
                removed.append(oldest)
        elif row.due_us == NEVER:
            row.due_us = at_us + self._within
        results = self._emit_changes(row, at_us, new, removed)
        # Prune when the candidates have doubled or exceed the limit. Near the limit they must also have grown by about
        # 3 %, or a ranking that is almost full would be scanned for every reading.
        doubled = 2 * max(row.pruned_to, self._top) + PRUNE_SLACK
        allowed = max(self._limit, row.pruned_to + row.pruned_to // (4 * DISCARD_DIVISOR))
        if len(row.candidates) > min(doubled, allowed):
            results += self._enforce_limit(row, at_us)
        return results

    def _replaces(self, new: Candidate, old: Candidate) -> bool:
        """Return whether a new reading makes an older one with the same name irrelevant."""
        return self._is_latest or new.score <= old.score

    def fire(self, row: TopRow, at_us: int) -> list[RuleResult]:
        """Remove the candidates that have left the window, and emit the readings that move up into the top k."""
        assert isinstance(self._within, int), "a count window has no timers"
        removed = []
        row.due_us = NEVER
        # Iterating over `candidates` would skip the slots of all deleted entries each time, in quadratic total time.
        for number in range(row.expired + 1, row.count + 1):
            if (one := row.candidates.get(number)) is not None:
                if one.time_us + self._within > at_us:
                    row.due_us, row.expired = one.time_us + self._within, number - 1
                    break
                removed.append(one)
        for one in removed:
            row.remove(one)
        return self._emit_changes(row, at_us, None, removed)

    def _emit_changes(
        self, row: TopRow, at_us: int, new: Candidate | None, removed: list[Candidate]
    ) -> list[RuleResult]:
        """Return the results of adding and removing candidates, without scanning the whole top k.

        A reading enters the top k only if it is new, follows a removed reading of its name, or moves up across rank k.
        """
        top, ranking = self._top, row.ranking
        indexes = set(range(max(top - len(removed), 0), min(top, len(ranking))))  # each removal can move one up
        successors = [row.candidates[row.names[one.name][0]] for one in removed if one.name in row.names]
        if new is not None and (not new.name or row.names[new.name][0] == new.number):
            successors.append(new)
        for one in successors:
            if (index := bisect_left(ranking, one.sort_key)) < top:
                indexes.add(index)
        results = self._emit_departures(row, at_us, new, removed) if self._is_latest else []
        for index in sorted(indexes):
            one = row.at_index(index)
            if not one.is_emitted:
                one.is_emitted = True
                results.append(RuleResult("reading", at_us, one.arrival, rank=index + 1))
        return results

    def _emit_departures(
        self, row: TopRow, at_us: int, new: Candidate | None, removed: list[Candidate]
    ) -> list[RuleResult]:
        """With `latest`: return a "left" result, with its newest reading, for each name that has left the top k."""
        gone = []
        for one in removed:
            if one.is_emitted and (new is None or one.name != new.name):
                gone.append(one)
            elif one.is_emitted and new is not None and bisect_left(row.ranking, new.sort_key) >= self._top:
                gone.append(new)  # it replaced a reading in the top k, but ranks lower
        if len(row.ranking) > self._top and (displaced := row.at_index(self._top)).is_emitted:
            displaced.is_emitted = False
            gone.append(displaced)
        return [RuleResult("left", at_us, one.arrival) for one in gone]

    # Limits ----------------------------------------------------------------------------------------------------------

    def _enforce_limit(self, row: TopRow, at_us: int) -> list[RuleResult]:
        """Reduce the number of stored candidates to the limit.

        Those that cannot reach the top k go first, then the lowest-ranked. A rule with a single ranking ends with an
        error instead of discarding the latter.
        """
        self._prune(row)
        if len(row.candidates) <= self._limit:
            return []
        if not self._may_discard:
            raise overflow("readings compete for a place", self._limit)
        return self._discard_lowest(row, at_us, "folding.parts")

    def _prune(self, row: TopRow) -> None:
        """Drop the readings that can never reach the top k, because k newer ones with different names outrank them."""
        if not self._is_latest:
            best: list[tuple[Number, Key | int]] = []  # the k best names among the newer candidates, with their scores
            scores: dict[Key | int, Number] = {}
            kept = []
            for candidate in reversed(row.candidates.values()):
                if len(best) == self._top and best[-1][0] <= candidate.score:
                    continue
                kept.append(candidate)
                name = candidate.name or candidate.number
                if name in scores:
                    del best[bisect_left(best, (scores[name], name))]
                elif len(best) == self._top:
                    del scores[best.pop()[1]]
                insort(best, (candidate.score, name))
                scores[name] = candidate.score
            if len(kept) < len(row.candidates):
                row.rebuild(reversed(kept))
        row.pruned_to = len(row.candidates)

    def _discard_lowest(self, row: TopRow, at_us: int, setting: str) -> list[RuleResult]:
        """Discard the lowest-ranked candidates outside the top k, and return a "full" result if there were any."""
        leaders = set(row.ranking[: self._top])
        others = sorted(one.sort_key for one in row.candidates.values() if one.sort_key not in leaders)
        lost = set(others[-(len(row.candidates) // DISCARD_DIVISOR + 1) :])
        if not lost:
            return []
        row.rebuild([one for one in row.candidates.values() if one.sort_key not in lost])
        row.pruned_to = len(row.candidates)
        return [full(at_us, f"the {len(lost)} lowest-ranked readings were discarded", setting)]

    def shed(self, row: TopRow, at_us: int) -> list[RuleResult]:
        before = len(row.candidates)
        self._prune(row)
        return (
            []
            if before - len(row.candidates) > before // DISCARD_DIVISOR
            else self._discard_lowest(row, at_us, BYTES_SETTING)
        )

    def retire(self, row: TopRow, device: Mapping[str, Scalar], at_us: int) -> list[RuleResult] | None:
        if self._named_by is None or device.keys() != {self._named_by}:
            return None
        name = key_of_values(device.values())
        removed = [row.candidates[number] for number in row.names.get(name, ())]
        if not removed:
            return None
        for one in removed:
            row.remove(one)
            one.is_emitted = False  # "retired" replaces "left"
        retired = RuleResult("retired", at_us, values={self._named_by: key_values(name)[0], "state": "reading"})
        return [retired, *self._emit_changes(row, at_us, None, removed)]

    def is_empty(self, row: TopRow) -> bool:
        return not row.candidates

    def retention_us(self, row: TopRow) -> int:
        return NEVER if isinstance(self._within, ReadingCount) else self._within

    def describe(self, row: TopRow, now_us: int) -> str:
        return f"it is not among the first {self._top}; {len(row.candidates)} readings can still be"

    def size(self, row: TopRow) -> int:
        return ROW_SIZE + RANKING_SIZE + row.bytes

    def current(self, row: TopRow) -> list[RuleResult]:
        leaders = range(min(self._top, len(row.ranking)))
        return [RuleResult("reading", row.time_us, row.at_index(index).arrival, rank=index + 1) for index in leaders]
