"""The net effect of the writes in a session log: what the tables still lack.

Its writes are in a normal form, in which no deletion follows a row that it could delete. Applying them gives the same
tables as applying the original writes, also if the tables already have any part of that effect. An interrupted
checkpoint can therefore be repeated from the start of the log.

Blocks are an exception: a RemoveBlock only cancels the block's SaveBlock, so a short-lived block costs the tables
nothing. If the table has the block, `session_log.py` deletes it there at once.

Watermarks, marks and rule records come with every reading, so `add` handles them without a loop in Python.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import batched, chain, filterfalse, repeat
from operator import attrgetter, itemgetter
from typing import Any

from cluster.connection_point.journal import (
    ASIDE,
    Append,
    Discard,
    DiscardAside,
    EndSession,
    ForgetMarks,
    RemoveBlock,
    RemovePublisher,
    RemoveRule,
    RemoveSubscription,
    SaveBlock,
    SaveDeliveries,
    SaveListening,
    SaveMarks,
    SaveRule,
    SaveSession,
    SaveSubscription,
    SaveWatermarks,
    Write,
)
from cluster.rules.records import RuleRecord

ROWS_PER_WRITE = 64
"""The most rows in one of the normal form's writes, so that a checkpoint can pause between them."""

_key, _part, _data, _last = itemgetter(0), itemgetter(1), itemgetter(2), attrgetter("last")


@dataclass(slots=True)
class _RuleEffect:
    removed: set[bytes] = field(default_factory=set)
    snapshots: dict[bytes, RuleRecord] = field(default_factory=dict)
    """The records with part 0, by key."""
    steps: dict[bytes, dict[int, RuleRecord]] = field(default_factory=dict)
    """The other records, by key and part. Only keys with a large state have them."""

    def add(self, removed: list[bytes], records: list[RuleRecord]) -> int:
        """Return by how many rows the effect has grown."""
        snapshots = self.snapshots
        growth = -len(snapshots) - len(self.removed)
        if removed:
            self.removed.update(removed)
            _pop_all(snapshots, removed)
            growth -= sum(map(len, _pop_all(self.steps, removed)))
        if steps := list(filter(_part, records)):
            records = list(filterfalse(_part, records))
            for record in steps:
                self.steps.setdefault(record[0], {})[record[1]] = record
        snapshots.update(zip(map(_key, records), records, strict=True))
        return growth + len(snapshots) + len(self.removed) + len(steps)


class NetEffect:
    """Accumulates writes of the kinds that `session_log.TAGS` lists."""

    def __init__(self) -> None:
        self.rows = 0
        """An upper bound on the number of rows and deletions in the normal form."""
        self._deletions: dict[tuple[Any, ...], Write] = {}  # by the write's type and fields
        self._discards: dict[tuple[type, int], Discard | DiscardAside] = {}  # by type and session
        self._watermarks: dict[tuple[str, int], int] = {}  # the least recently active publisher comes first
        self._listening: list[SaveListening] = []  # at most one
        self.blocks: dict[int, SaveBlock | None] = {}
        """The saved blocks by their first number, with None for one that a later effect has superseded."""
        # The others are by session.
        self._states: dict[int, SaveSession] = {}
        self._offsets: dict[int, Discard] = {}  # the last Discard, unless a state follows it
        self._deliveries: dict[int, SaveDeliveries] = {}
        self._subscriptions: defaultdict[int, dict[int, SaveSubscription]] = defaultdict(dict)
        self._segments: defaultdict[int, list[Append]] = defaultdict(list)  # ordered by their last positions
        self._marks: defaultdict[int, dict[tuple[str, int], int]] = defaultdict(dict)
        self._rules: defaultdict[int, defaultdict[int, _RuleEffect]] = defaultdict(lambda: defaultdict(_RuleEffect))

    def add(self, writes: Iterable[Write]) -> None:
        for write in writes:
            # Every commit has writes of these types, and `type(write) is` is faster than a `match` statement.
            if type(write) is SaveSession:
                self.rows += write.session not in self._states
                self._states[write.session] = write
                self._offsets.pop(write.session, None)
            elif type(write) is Append:
                self._append(write)
            elif type(write) is Discard or type(write) is DiscardAside:
                self._discard(write)
            elif type(write) is SaveBlock:
                self.rows += write.first not in self.blocks
                self.blocks[write.first] = write
            elif type(write) is RemoveBlock:
                self.rows -= self.blocks.pop(write.first, None) is not None
            elif type(write) is SaveWatermarks:
                before = len(self._watermarks)
                _pop_all(self._watermarks, write.sequences)  # to move them to the end
                self._watermarks.update(write.sequences)
                self.rows += len(self._watermarks) - before
            elif type(write) is SaveMarks:
                before = len(marks := self._marks[write.session])
                marks.update(write.sequences)
                self.rows += len(marks) - before
            elif type(write) is SaveRule:
                self.rows += self._rules[write.session][write.number].add(write.removed, write.records)
            else:
                self._add_other(write)

    def _append(self, write: Append) -> None:
        segments = self._segments[write.session]
        if not segments or segments[-1].last < write.last:  # the usual case, which a broadcast has for each session
            segments.append(write)
            self.rows += 1
        elif segments[at := bisect_left(segments, write.last, key=_last)].last == write.last:
            segments[at] = write
        else:
            segments.insert(at, write)
            self.rows += 1

    def _discard(self, write: Discard | DiscardAside) -> None:
        earlier = self._discards.get(key := (type(write), write.session))
        self.rows += earlier is None
        if earlier is None or earlier.upto < write.upto:
            self._discards[key] = write
        if type(write) is Discard:
            self._offsets[write.session] = write
        if segments := self._segments.get(write.session):
            before, first = len(segments), 0 if type(write) is Discard else bisect_left(segments, ASIDE, key=_last)
            del segments[first : bisect_right(segments, write.upto, key=_last)]
            self.rows += len(segments) - before

    def _add_other(self, write: Write) -> None:
        match write:
            case SaveListening():
                self._listening = [write]
            case SaveDeliveries(session):
                self.rows += session not in self._deliveries
                self._deliveries[session] = write
            case SaveSubscription(session, number):
                self.rows += 1
                self._subscriptions[session][number] = write
            case _:
                self._delete(write)

    def _delete(self, write: Write) -> None:
        match write:
            case RemovePublisher(publisher, instance):
                self.rows -= self._watermarks.pop((publisher, instance), None) is not None
            case RemoveSubscription(session, number):
                self._subscriptions[session].pop(number, None)
            case RemoveRule(session, number):
                self._rules[session].pop(number, None)
            case ForgetMarks(session):
                self._marks.pop(session, None)
            case EndSession(session):
                queue: tuple[dict[int, Any], ...] = self._states, self._offsets, self._deliveries, self._segments
                for by_session in (*queue, self._subscriptions, self._marks, self._rules):
                    by_session.pop(session, None)
                self._discards.pop((Discard, session), None)  # it would save an offset
            case _:
                raise AssertionError(f"{type(write).__name__} is not logged")
        self.rows += 1
        self._deletions[type(write), *write] = write

    @property
    def watermarks(self) -> int:
        return len(self._watermarks)

    def take_watermarks(self) -> list[Write]:
        """Remove the watermarks from this effect, and return them as at most one write."""
        taken, self._watermarks = self._watermarks, {}
        self.rows -= len(taken)
        return [SaveWatermarks(taken)] if taken else []

    def supersede_blocks(self, firsts: Iterable[int]) -> None:
        """Leave these blocks out of the normal form, even if `writes` has begun to yield it."""
        self.blocks.update(dict.fromkeys(self.blocks.keys() & firsts))

    def overrides(self, write: Append) -> bool:
        """Return whether this effect might delete or replace that segment, if the tables had it first."""
        session = write.session
        positions = [one.last for one in self._segments.get(session, [])[-1:]]
        positions += [one.upto for kind in (Discard, DiscardAside) if (one := self._discards.get((kind, session)))]
        return (EndSession, session) in self._deletions or write.last <= max(positions, default=-1)

    def writes(self) -> Iterator[tuple[Write, int, int]]:
        """Yield the normal form: each write with its number of rows, and the bytes of data in those rows.

        The sessions' rows ascend, so that a checkpoint's slices do not all rewrite the same pages.
        """
        discards = (one for one in self._discards.values() if one is not self._offsets.get(one.session))
        for write in chain(self._deletions.values(), sorted(discards), self._listening):
            yield write, 1, 0
        for session, rules in self._rules.items():
            for number, rule in rules.items():
                for keys in _chunks(rule.removed):
                    yield SaveRule(session, number, keys, []), len(keys), 0
                steps = (parts.values() for parts in rule.steps.values())
                for records in _chunks(chain(rule.snapshots.values(), *steps)):
                    yield SaveRule(session, number, [], records), len(records), sum(map(len, map(_data, records)))
        # The states come first, because they delete the offsets, and delivery counts are a column of their rows.
        for state in _by_key(self._states):
            yield state, 1, len(state.state)
        for offset in _by_key(self._offsets):
            yield offset, 1, 0
        groups: list[Iterable[Any]] = [_by_key(self._deliveries), *_by_key(self._segments)]
        for one in chain(*groups, *(held.values() for held in _by_key(self._subscriptions))):
            yield one, 1, len(one[-1])
        # The blocks come late, so that many are removed before their turn.
        for block in filter(None, self.blocks.values()):
            yield block, 1, len(block.messages)
        for session, marks in self._marks.items():
            for items in _chunks(marks.items()):
                yield SaveMarks(session, dict(items)), len(items), 0
        for items in _chunks(self._watermarks.items()):
            yield SaveWatermarks(dict(items)), len(items), 0


def _pop_all[T](rows: dict[T, Any], keys: Iterable[T]) -> list[Any]:
    """Remove the keys, and return their values, with () for a missing one."""
    pop: Callable[..., Any] = rows.pop
    return list(map(pop, keys, repeat(())))


def _by_key[T](rows: dict[int, T]) -> Iterator[T]:
    return map(rows.__getitem__, sorted(rows))


def _chunks[T](rows: Iterable[T]) -> Iterator[list[T]]:
    return map(list, batched(rows, ROWS_PER_WRITE))
