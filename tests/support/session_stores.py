"""The helpers that `test_sessions.py` shares with other test modules."""

import random
from contextlib import closing
from unittest.mock import patch
from weakref import WeakKeyDictionary

from actors.broker.storage import session_log
from actors.broker.storage.session_stores import open_sessions
from cluster.connection_point import journal
from cluster.connection_point.journal import (
    ASIDE,
    Append,
    DeadLetter,
    Discard,
    SaveRetained,
    SaveRule,
    SaveSession,
    SaveSubscription,
    SaveWatermarks,
)

LONG_KEY = random.Random(0).randbytes(10_000)
"""Too long for an index entry of PostgreSQL."""


def opened(config, slot=0, incarnation=1):
    store = open_sessions(config, slot, incarnation)
    store.read()
    return closing(store)


def saved(config, slot=0, incarnation=1000):
    with closing(open_sessions(config, slot, incarnation)) as store:
        return store.read()


def comparable(recovered):
    sessions = [
        one._replace(rule_states={n: rows for n, rows in one.rule_states.items() if rows}) for one in recovered.sessions
    ]
    return recovered._replace(sessions=sessions, took=sorted(recovered.took), retained=sorted(recovered.retained))


def kill(store):
    """Close a store as a crash does, without emptying its log."""
    with patch.object(session_log.SessionLog, "empty"):
        store.close()


def shrink_log(monkeypatch):
    """Make a few small batches enough for a checkpoint of several slices."""
    sizes = {"LOG_BYTES_MIN": 30_000, "LOG_BYTES_PER_ROW": 0, "SLICE_BYTES": 3000, "PACE": 0}
    sizes |= {"LARGE_APPEND_BYTES": 4, "LARGE_BLOCK_BYTES": 4}
    sizes |= {"CARRIED_MAX": 4, "LONG_BACKLOG_BYTES": 2 * session_log.SEGMENT_BYTES}
    for name, value in sizes.items():
        monkeypatch.setattr(session_log, name, value)


_BLOCKS = WeakKeyDictionary()
"""For each generator: the blocks that it may save or remove next. A removed block is never saved again."""


def random_block_write(rng):
    firsts = _BLOCKS.setdefault(rng, list(range(1, 13)))
    at = rng.randrange(len(firsts))
    if rng.random() < 0.6:
        return journal.SaveBlock(firsts[at], rng.randbytes(rng.randrange(6)))
    firsts.append(firsts[-1] + 1)
    return journal.RemoveBlock(firsts.pop(at))


def random_write(rng, session):
    """Return a write of any kind. Keys come from small ranges, so that writes replace and delete each other's rows."""
    if rng.random() < 0.15:
        return random_block_write(rng)
    text, data = rng.choice(["", "p", "nul\0", "ñ'\"{,}\\", "NULL"]), rng.randbytes(rng.randrange(4))
    origin, small = (text[:2], rng.choice((0, 2**64 - 1))), rng.randrange(3)
    last = rng.choice((0, ASIDE)) + rng.randrange(6)
    segment = b"\x81" + data  # it begins like a map, so that no store takes it for an earlier release's
    keys = [b"", b"\0", LONG_KEY]
    records = [(rng.choice(keys), rng.randrange(2), rng.randbytes(2)) for _ in range(rng.randrange(4))]
    version = rng.randrange(1, 2**63) if small else 0
    kept = rng.randrange(2**62), rng.choice((None, 2**62)), rng.random() < 0.5, data, f"k{text}" * bool(small), version
    return rng.choice(
        [
            SaveSession(session, data),
            journal.SaveDeliveries(session, data),
            journal.SaveMarks(session, {origin: last, ("q", small): small}),
            journal.ForgetMarks(session),
            SaveSubscription(session, small, text, text, data),
            journal.RemoveSubscription(session, small),
            *[SaveRule(session, small, rng.sample(keys, rng.randrange(2)), records)] * 2,
            journal.RemoveRule(session, small),
            journal.SaveListening(last),
            journal.SaveBirth(bytes([small]), rng.choice((b"", data))),
            *[Append(session, last - rng.randrange(2) * (last != ASIDE), last, segment)] * 3,  # none spans both ranges
            Discard(session, last % ASIDE),
            journal.DiscardAside(session, last),
            SaveWatermarks({origin: last, ("q", small): small}),
            journal.RemovePublisher(*origin),
            SaveRetained(*origin, small, *kept),
            journal.RemoveRetained(*origin, small),
            journal.SaveWithdrawal(*origin, small),
            journal.RemoveWithdrawal(*origin, small),
            DeadLetter(data.hex().encode()),
        ]
    )


def random_writes(rng, most=25):
    writes = []
    for session in rng.choices((1, 2**52), k=3):
        writes += [SaveSession(session, b"new"), *(random_write(rng, session) for _ in range(rng.randrange(most)))]
        writes += [journal.EndSession(session)] * (rng.random() < 0.1)
    return writes
