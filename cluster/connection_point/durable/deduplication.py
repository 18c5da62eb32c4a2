"""Updates and stores a durable session's own watermarks (`marks.py`) and its recent publishers."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from cluster.connection_point.durable.marks import SessionMarks
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.journal import ForgetMarks, SaveMarks
from cluster.connection_point.queue.outbox import Chunk


def keep_marks(session: DurableSession, marks: Iterable[tuple[str, int, int]]) -> None:
    """Give a departing session its own watermarks, because the connection point's advance without it."""
    if session.marks is None:
        session.marks = SessionMarks()
        for publisher, instance, sequence in marks:
            mark(session, (publisher, instance), sequence)
        session.save()


def inherit_marks(session: DurableSession, marks: Collection[tuple[str, int, int]]) -> None:
    """Give a sink's new queue the watermarks of its predecessors, as if they had moved here."""
    keep_marks(session, ())
    for publisher, instance, sequence in marks:
        mark(session, (publisher, instance), sequence)
    received_from(session, [publisher for publisher, _, _ in marks])  # a later move takes only their marks along


def deduplicate(session: DurableSession, chunk: Chunk, shared: Collection[int] = ()) -> Chunk:
    """Remove the publications that this migrated session has already received, here or before it moved."""
    assert session.marks is not None, f"{session.client_id} has not moved"
    new = session.marks.deduplicate(chunk, shared)
    if new.run:
        session.journal.write(SaveMarks(session.number, session.marks.of(new.runs)))
    return new


def mark(session: DurableSession, origin: tuple[str, int], sequence: int) -> bool:
    """Record a publisher's sequence number for deduplication, and return whether it is new.

    Returns False if the session does no deduplication of its own. Only a recently migrated session does.
    """
    if session.marks is None or not session.marks.raise_to(origin, sequence):
        return False
    session.journal.write(SaveMarks(session.number, {origin: sequence}))
    return True


def received_from(session: DurableSession, publishers: Iterable[str]) -> None:
    """Record the publishers of new notifications, whose watermarks the session would need after a migration."""
    if session.publishers.add(publishers):
        session.save()


def restart_mark_expiry(session: DurableSession) -> None:
    """Restart the expiry timer of the deduplication state, because a recovery retransmits publications."""
    session.publishers.since_ms = None
    if session.marks is not None:
        session.marks.since_ms = None


def expire_marks(session: DurableSession, now_ms: int, away_ms: int) -> None:
    """Expire the session's recent publishers, and the watermarks that it has from a migration (`marks.py`)."""
    if session.frozen_to is not None:
        return
    if session.publishers.tick(now_ms, away_ms):
        session.save()  # or an idle session would need all watermarks again after each restart
    if session.marks is not None and session.marks.tick_expiry(now_ms, away_ms):
        session.marks = None
        session.journal.write(ForgetMarks(session.number))
        session.save()
