"""An in-memory model of a connection point's session store, for single-process clusters.

Writes are queued until the cluster's driver calls `sync`, and queued writes are lost in a crash. The tests of the real
SQLite store (`actors/broker/storage/session_store.py`) compare it with this model. `connection_point/journal.py`
describes each kind of write.
"""

from collections import deque
from dataclasses import dataclass, field

from cluster.connection_point.journal import (
    ASIDE,
    Append,
    DeadLetter,
    Discard,
    DiscardAside,
    EndSession,
    ForgetMarks,
    OfSession,
    Recovered,
    RemoveBlock,
    RemovePublisher,
    RemoveRetained,
    RemoveRule,
    RemoveSubscription,
    RemoveWithdrawal,
    SaveBirth,
    SaveBlock,
    SaveDeliveries,
    SavedSession,
    SaveListening,
    SaveMarks,
    SaveRetained,
    SaveRule,
    SaveSession,
    SaveSubscription,
    SaveWatermarks,
    SaveWithdrawal,
    Write,
)
from cluster.messages import Store

_DELETIONS = Discard, DiscardAside, ForgetMarks, RemoveRule, RemoveSubscription


@dataclass
class _Rows:
    state: bytes = b""
    deliveries: bytes = b""
    upto: int = 0
    marks: dict[tuple[str, int], int] = field(default_factory=dict)
    subscriptions: dict[int, SaveSubscription] = field(default_factory=dict)
    segments: dict[int, tuple[int, int, bytes]] = field(default_factory=dict)  # by last position
    rule_states: dict[int, dict[bytes, dict[int, bytes]]] = field(default_factory=dict)  # by number, key and part


class SessionDisk:
    """The session store of one connection point slot."""

    def __init__(self) -> None:
        self.dead_letters: list[bytes] = []
        self._sessions: dict[int, _Rows] = {}
        self._blocks: dict[int, SaveBlock] = {}
        self._took: dict[tuple[str, int], int] = {}  # the watermarks: a sequence for each (publisher, instance)
        self._retained: dict[tuple[str, int, int], SaveRetained] = {}
        self._withdrawals: dict[SaveWithdrawal, None] = {}  # an ordered set, oldest first
        self._listening_us = 0
        self._births: dict[bytes, SaveBirth] = {}
        self._waiting: deque[Store] = deque()

    def ask(self, batch: Store) -> None:
        """Queue a write batch until `sync`."""
        self._waiting.append(batch)

    @property
    def waiting(self) -> int:
        return len(self._waiting)

    def sync(self, count: int | None = None) -> int | None:
        """Apply the oldest `count` batches, or all. Return the number of the last one, or None if none was queued."""
        upto = None
        for _ in range(len(self._waiting) if count is None else min(count, len(self._waiting))):
            batch = self._waiting.popleft()
            for write in batch.writes:
                self._write(write)
            upto = batch.number
        return upto

    def crash(self) -> None:
        """Simulate a restart: lose the queued writes, and delete the rule state of closed subscriptions."""
        self._waiting.clear()
        for rows in self._sessions.values():
            rows.rule_states = {
                number: keys for number, keys in rows.rule_states.items() if number in rows.subscriptions
            }

    def _write(self, write: Write) -> None:
        match write:
            case DeadLetter(line):
                self.dead_letters.append(line)
            case SaveBlock(first):
                self._blocks[first] = write
            case RemoveBlock(first):
                self._blocks.pop(first, None)
            case SaveWatermarks(sequences):
                self._took.update(sequences)
            case RemovePublisher(publisher, instance):
                self._took.pop((publisher, instance), None)
            case SaveListening(until_us):
                self._listening_us = until_us
            case SaveBirth(key):
                self._births[key] = write
            case SaveRetained(publisher, instance, sequence):
                self._retained[publisher, instance, sequence] = write
            case RemoveRetained(publisher, instance, sequence):
                self._retained.pop((publisher, instance, sequence), None)
            case SaveWithdrawal():
                self._withdrawals.pop(write, None)
                self._withdrawals[write] = None
            case RemoveWithdrawal():
                self._withdrawals.pop(SaveWithdrawal(*write), None)
            case _:
                self._write_session(write)

    def _write_session(self, write: OfSession) -> None:
        if write.session not in self._sessions and isinstance(write, _DELETIONS):
            return
        rows = self._sessions.setdefault(write.session, _Rows())
        match write:
            case SaveSession(_, state):
                rows.state, rows.upto = state, 0
            case SaveDeliveries(_, deliveries):
                rows.deliveries = deliveries
            case SaveMarks(_, sequences):
                rows.marks.update(sequences)
            case ForgetMarks():
                rows.marks.clear()
            case SaveSubscription(_, number):
                rows.subscriptions[number] = write
            case RemoveSubscription(_, number):
                rows.subscriptions.pop(number, None)
            case SaveRule(_, number, removed, records):
                keys = rows.rule_states.setdefault(number, {})
                for key in removed:
                    keys.pop(key, None)
                for key, part, record in records:
                    keys.setdefault(key, {})[part] = record
            case RemoveRule(_, number):
                rows.rule_states.pop(number, None)
            case Append(_, first, last, entries):
                rows.segments[last] = (first, last, entries)
            case Discard(_, upto):
                rows.upto = upto
                rows.segments = {last: segment for last, segment in rows.segments.items() if last > upto}
            case DiscardAside(_, upto):
                rows.segments = {
                    last: segment for last, segment in rows.segments.items() if last > upto or segment[0] < ASIDE
                }
            case EndSession(session):
                del self._sessions[session]

    def read(self) -> Recovered:
        """Return the synced contents of the store."""
        sessions = [
            SavedSession(
                session,
                rows.state,
                rows.deliveries,
                [rows.subscriptions[number] for number in sorted(rows.subscriptions)],
                [rows.segments[last] for last in sorted(rows.segments)],
                [(*publisher, sequence) for publisher, sequence in sorted(rows.marks.items())],
                {
                    number: sorted((key, *part) for key, parts in keys.items() for part in parts.items())
                    for number, keys in rows.rule_states.items()
                },
                rows.upto,
            )
            for session, rows in sorted(self._sessions.items())
        ]
        watermarks = [(*key, sequence) for key, sequence in self._took.items()]
        births = sorted(one for one in self._births.values() if one.record)
        retained, blocks = list(self._retained.values()), sorted(self._blocks.values())
        return Recovered(sessions, watermarks, retained, list(self._withdrawals), self._listening_us, births, blocks)
