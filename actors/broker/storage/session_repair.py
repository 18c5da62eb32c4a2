"""Makes the sound rows of a damaged session file consistent, and marks the sessions that may have a gap."""

import secrets
import sqlite3
import time
from typing import Any, Final

import msgspec

from actors.broker.storage.checksums import Findings
from actors.broker.storage.segment_conversion import has_copies
from actors.broker.storage.session_tables import (
    BIRTHS,
    FOLD_RECORDS,
    LOG,
    MARKS,
    MESSAGES,
    OFFSETS,
    REPLACING,
    SEGMENTS,
    SESSIONS,
    SUBSCRIPTIONS,
    VALID,
)
from cluster.conditions.parts import NUMBERS_APART, part_of
from cluster.connection_point.durable.formats import decode_block, references_in
from cluster.connection_point.durable.losses import DAMAGED
from cluster.connection_point.durable.state import decode_state
from cluster.messages.ids import SESSION_MASK
from cluster.rules.records import HEAD
from cluster.rules.saved_state import SavedRuleState
from cluster.wire.results import PUBLISHER_PREFIX
from cluster.wire.sequences import Ranges

NAMED = 10
"""How many sessions a report names."""
_EMITTED: Final = SavedRuleState.__struct_fields__.index("told")  # the field that counts a rule's results
_CONTENTS = {
    SESSIONS: "whole durable sessions",
    FOLD_RECORDS: "rule state",
    VALID: "retained messages",
    REPLACING: "retained messages",
    BIRTHS: "Sparkplug aliases",
}


def repair_sessions(database: sqlite3.Connection, found: Findings) -> str:
    """Delete the rows that depend on lost rows, mark the affected sessions, and return a description of the loss.

    The log's sound records must already be in the tables.
    """
    if LOG in found.incomplete or found.altered[LOG]:
        # A lost record may have changed any session, or held the snapshot on which a key's later records build.
        found.incomplete.update((SESSIONS, SUBSCRIPTIONS, SEGMENTS, FOLD_RECORDS))
        database.execute("DELETE FROM fold_records WHERE part > 0")
    for table in (MARKS, SUBSCRIPTIONS, SEGMENTS, OFFSETS, FOLD_RECORDS):
        database.execute(f"DELETE FROM {table.name} WHERE session NOT IN (SELECT session FROM sessions)")
    # The other parts of a rule's record would give wrong results.
    parts = [key[:3] for key in found.altered[FOLD_RECORDS]]  # (session, number, key)
    database.executemany("DELETE FROM fold_records WHERE (session, number, key) = (?, ?, ?)", parts)
    keyed = set(found.altered[REPLACING])
    cursor = database.executemany("DELETE FROM valid WHERE (publisher, instance, sequence) = (?, ?, ?)", keyed)
    if (keyed and cursor.rowcount < len(keyed)) or REPLACING in found.incomplete:
        # Nothing could ever replace a value that has lost its key, and it looks like one that never had a key.
        publication = ", ".join(VALID.key)
        keyless = f"({publication}) NOT IN (SELECT {publication} FROM replacing)"
        database.execute(f"DELETE FROM valid WHERE sequence >= 0 AND {keyless}")  # others are notes (`notes.py`)
    needed = SUBSCRIPTIONS, SEGMENTS, OFFSETS, FOLD_RECORDS
    affects_all = found.is_behind or not found.incomplete.isdisjoint(needed)
    affected = {key[0] for table in needed for key in found.altered[table]}  # each key begins with its session
    names = []
    affects_all |= any(type(one) is not int for one in affected)  # the sums do not cover a key's type
    if found.affects(MESSAGES) and not affects_all:
        affected |= _sessions_with_missing_messages(database)
    for session, encoded in database.execute("SELECT session, state FROM sessions").fetchall():
        if not affects_all and session not in affected:
            continue
        state = decode_state(encoded)
        names.append(repr(state.client_id))
        numbers = database.execute("SELECT number FROM subscriptions WHERE session = ?", (session,))
        state.unreported[DAMAGED] = 1, {number: 1 for (number,) in numbers}  # one loss in all, and one per subscription
        # As after a restore, positions may be issued again, so the client must discard what it knows about them.
        state.name = 1 + secrets.randbelow(SESSION_MASK)
        skip_result_numbers(database, session, state.client_id, int(time.time()) * 1_000_000)
        if state.mqtt is not None:  # a client discards its packet identifiers when Session Present is 0
            state.mqtt.sent, state.mqtt.sent_range, state.mqtt.received = {}, None, {}
        database.execute("UPDATE sessions SET state = ? WHERE session = ?", (msgspec.msgpack.encode(state), session))
    lost = list(dict.fromkeys(text for table, text in _CONTENTS.items() if found.affects(table)))
    if names:
        more = f" and {len(names) - NAMED:,} more" if len(names) > NAMED else ""
        lost.append(f"notifications or subscriptions of the sessions {', '.join(names[:NAMED])}{more}")
    elif found.affects(MESSAGES):
        lost.append("messages that no session needs")
    return ", ".join(lost) or "records that prevent duplicates"


def _sessions_with_missing_messages(database: sqlite3.Connection) -> set[int]:
    """Return the sessions with an unsettled position whose message is in no block.

    That includes paused queues, in which a start would take a missing message for one that was removed.
    """
    blocks = database.execute("SELECT first, block FROM messages")
    stored = {first + offset for first, block in blocks for offset in decode_block(block)}
    affected = set()
    sessions = database.execute(
        "SELECT session, state, ifnull(upto, 0) FROM sessions LEFT JOIN offsets USING (session)"
    )
    for session, encoded, offset in sessions:
        state = decode_state(encoded)
        settled = Ranges(state.settled)
        segments = database.execute("SELECT first, entries FROM segments WHERE session = ?", (session,)).fetchall()
        missing = (
            position
            for first, entries in segments
            if not has_copies(entries)
            for position, (number, _) in enumerate(references_in(entries), first)
            if number not in stored
        )
        if any(position > max(state.upto, offset) and position not in settled for position in missing):
            affected.add(session)
    return affected


def skip_result_numbers(database: sqlite3.Connection, session: int, client_id: str, now_us: int) -> None:
    """If the session is a condition's, continue its result numbers from the current time."""
    if not client_id.startswith(PUBLISHER_PREFIX):
        return
    heads = "SELECT number, record FROM fold_records WHERE session = ? AND key = ?"
    for number, record in database.execute(heads, (session, HEAD)).fetchall():
        if (later := with_later_numbers(record, client_id, now_us)) != record:
            update = "UPDATE fold_records SET record = ? WHERE session = ? AND number = ? AND key = ?"
            database.execute(update, (later, session, number, HEAD))


def with_later_numbers(head: bytes, client_id: str, now_us: int) -> bytes:
    """Return a rule's head record as `skip_result_numbers` leaves it."""
    if not client_id.startswith(PUBLISHER_PREFIX) or len(fields := fields_of(head)) <= _EMITTED:
        return head
    fields[_EMITTED] = max(fields[_EMITTED], now_us + part_of(client_id)[1] * NUMBERS_APART)
    return msgspec.msgpack.encode(fields)


def fields_of(record: bytes) -> list[Any]:
    """Decode a record as a list, so that it keeps the layout of the release that wrote it."""
    try:
        return msgspec.msgpack.decode(record, type=list[Any])
    except msgspec.DecodeError:
        return []  # restored as it is, like all other data that only the broker can interpret
