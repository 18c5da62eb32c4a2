"""Copies the connection points' SQLite files and dead letters to PostgreSQL, one slot at a time."""

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path

from actors.broker.storage import postgres_sessions, session_store
from actors.broker.storage.database import StoreError
from cluster.config import Config
from cluster.connection_point.journal import (
    Append,
    DeadLetter,
    Discard,
    Recovered,
    SaveDeliveries,
    SaveListening,
    SaveMarks,
    SaveRule,
    SaveSession,
    SaveWatermarks,
    Write,
)
from cluster.connection_point.notes import is_note

BATCH_BYTES = 8 << 20
ROW_BYTES = 100
"""What a write counts for in a batch, in addition to its byte strings."""
INCARNATION = 0
"""Lower than that of any connection point."""


def import_sessions(source: Path, config: Config) -> list[str]:
    """Import and verify the databases in `source`, and the data directory's dead letters. Raises StoreError."""
    totals: Counter[str] = Counter()
    for slot in session_store.slots_in(config.directory):
        with closing(session_store.SessionFiles(source, slot, config.durable.dead_letter_bytes)) as files:
            saved = files.read()
        letters = session_store.read_dead_letters(config.directory, slot)
        with closing(postgres_sessions.PostgresSessions(config, slot, INCARNATION)) as store:
            store.read()
            for batch in _batches(_writes(saved)):
                store.write(batch)
            store.write([DeadLetter(line) for line in letters])  # in one batch, so the size limit deletes none
            if store.read() != saved or postgres_sessions.read_dead_letters(config, slot) != letters:
                raise StoreError(f"the sessions of slot {slot} differ after they were copied to the store")
        totals.update(
            sessions=len(saved.sessions), valid=sum(not is_note(one) for one in saved.retained), letters=len(letters)
        )
    return [
        f"durable sessions: {totals['sessions']:,}, retained messages: {totals['valid']:,}, "
        f"dead letters: {totals['letters']:,}"
    ]


def _writes(saved: Recovered) -> Iterator[Write]:
    """Yield the writes that give an empty store this content."""
    yield from saved.blocks
    for one in saved.sessions:
        yield SaveSession(one.session, one.state)
        if one.upto:
            yield Discard(one.session, one.upto)
        yield SaveDeliveries(one.session, one.deliveries)
        yield from one.subscriptions
        yield from (SaveMarks(one.session, {mark[:2]: mark[2]}) for mark in one.marks)
        yield from (Append(one.session, *segment) for segment in one.segments)
        for number, records in one.rule_states.items():
            yield from (SaveRule(one.session, number, [], [record]) for record in records)
    yield from (SaveWatermarks({watermark[:2]: watermark[2]}) for watermark in saved.took)
    yield from saved.retained
    yield from saved.withdrawals
    yield from saved.births
    yield SaveListening(saved.listening_us)


def _batches(writes: Iterable[Write]) -> Iterator[list[Write]]:
    batch: list[Write] = []
    size = 0
    for write in writes:
        batch.append(write)
        values = write.records[0] if isinstance(write, SaveRule) else write
        size += ROW_BYTES + sum(len(value) for value in values if isinstance(value, bytes))
        if size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    yield batch
