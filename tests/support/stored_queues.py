"""Writes queues as releases up to 0.26 did, and reads queues back as a connection point does."""

import re
from contextlib import closing
from dataclasses import replace
from zlib import crc32

from msgspec.msgpack import encode

from actors.broker.storage import session_store
from actors.broker.storage.checked_database import CheckedDatabase
from actors.broker.storage.checksums import begin_log, put
from actors.broker.storage.session_log import encode_record
from actors.broker.storage.session_tables import LOG, MESSAGES, OFFSETS
from cluster.config import Durable, Flow
from cluster.connection_point.durable.formats import decode_block
from cluster.connection_point.durable.message_store import MessageStore
from cluster.connection_point.durable.restoring import restore_sessions
from cluster.connection_point.durable.state import SavedState
from cluster.connection_point.durable.usage import SharedUsage
from cluster.connection_point.journal import Append, Journal, SaveSession, SaveSubscription

RUN, NUMBERS = ("p", 1, 1), bytes(4)
_LAYOUT_OF_0_26 = replace(
    session_store.LAYOUT,
    format=10,
    script=re.sub(rf"CREATE TABLE IF NOT EXISTS ({MESSAGES.name}|{OFFSETS.name}) .*", "", session_store.LAYOUT.script),
    tables=[one for one in session_store.LAYOUT.tables if one not in (MESSAGES, OFFSETS)],
)


def session(number, client_id, *, upto=0, settled=(), **fields):
    """Return the writes of a session with one subscription."""
    state = SavedState(client_id, 1, 60, 0, upto + 1, upto, list(settled), 0, {}, **fields)
    return [SaveSession(number, encode(state)), SaveSubscription(number, 0, "true", "block", b"")]


def copies(number, first, *payloads):
    """Return a segment of the old form. Equal payloads are copies of one message."""
    entries = [(RUN, crc32(one), NUMBERS, one) for one in payloads]
    return Append(number, first, first + len(entries) - 1, encode(entries))


def write_file_of_0_26(path, in_tables, in_log=()):
    """Write a file with checksums and without the tables that 0.27 added. With `in_log`, it is as a kill leaves it."""
    with closing(CheckedDatabase(path, _LAYOUT_OF_0_26, timeout_s=0)) as file, file.transaction() as database:
        session_store.apply_writes(database, in_tables, put)
        if in_log:
            begin_log(database, _LAYOUT_OF_0_26)
            put(database, LOG, [(1, encode_record(in_log))])


def restored(recovered, journal=None):
    """Return the message store, and the sessions by client id."""
    journal = journal or Journal()
    usage = SharedUsage(MessageStore(journal), Durable())
    sessions = restore_sessions(recovered, journal, usage, Durable(), Flow(), 4096)
    return usage.messages, {one.client_id: one for one in sessions}


def queues(recovered):
    """Return the payloads in each session's queue, followed by those in its paused queue."""
    return {
        name: [
            entry.payload
            for part in (one.queue, *([one.paused] if one.unread is not None else []))
            for entry in part.entries.values()
        ]
        for name, one in restored(recovered)[1].items()
    }


def stored_payloads(recovered):
    return sorted(payload for _, block in recovered.blocks for _, _, payload in decode_block(block).values())
