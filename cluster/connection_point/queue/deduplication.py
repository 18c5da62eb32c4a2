"""Updates a session's own watermarks (`marks.py`) and its recent publishers, and stores those of a durable one."""

from collections.abc import Collection, Iterable, Sequence

from cluster.connection_point.queue import recent_publishers
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.interface import SessionQueue
from cluster.connection_point.queue.marks import Base, SessionMarks
from cluster.connection_point.queue.recent_publishers import MarksByDigest
from cluster.helpers.empty import NO_DICT
from cluster.messages.handover import Mark, Match
from cluster.wire.sequences import Watermarks


def keep_marks(sessions: Sequence[SessionQueue], watermarks: Watermarks) -> bool:
    """Give leaving sessions their own marks, because the connection point's watermarks will advance without them.

    Returns whether that has taken a pass over all watermarks.
    """
    sessions = [one for one in sessions if one.marks is None]
    sharing = {one for one in sessions if one.publishers.digests is None and not one.is_durable}
    base = dict(watermarks.items()) if sharing else NO_DICT
    marks = MarksByDigest(watermarks, [one.publishers for one in sessions if one not in sharing])
    for session in sessions:
        if session in sharing:
            session.marks = SessionMarks(base=base)
        else:
            adopt_marks(session, marks.of(session.publishers))
    return any(one.publishers.digests != b"" for one in sessions)


def adopt_marks(session: SessionQueue, marks: Iterable[Mark], matches: Iterable[Match] = ()) -> SessionMarks:
    """Raise a session's own marks, and create them if it has none."""
    if session.marks is None:
        session.marks = SessionMarks()
        session.save()
    session.marks.matches.update(matches)
    # One write for all: with a write for each, the marks of ten subscribers of a fleet would fill the session log.
    if raised := {one[:2]: one[2] for one in marks if session.marks.raise_to(one[:2], one[2])}:
        session.save_marks(raised)
    return session.marks


def inherit_marks(
    session: SessionQueue, marks: Collection[Mark], matches: Iterable[Match] = (), base: Base = NO_DICT
) -> None:
    """Adopt the marks of the session's predecessors, so that a later move takes them along too."""
    adopt_marks(session, marks, matches).base = base
    received_from(session, [publisher for publisher, _, _ in marks])


def marks_to_send(session: SessionQueue) -> list[Mark]:
    """Return the marks of a leaving session's recent publishers. No other can repeat what the session has."""
    assert session.marks is not None, "a cut before the barrier"
    if session.publishers.digests is None:
        return [(*origin, upto) for origin, upto in session.marks.items() if upto]
    return MarksByDigest(session.marks, [session.publishers]).of(session.publishers)


def deduplicate(session: SessionQueue, chunk: Chunk, shared: Collection[int] = ()) -> Chunk:
    """Remove the publications that a session with its own marks has already received, here or before it moved."""
    assert session.marks is not None, "the session has not moved"
    new = session.marks.deduplicate(chunk, shared)
    if new.run:
        session.save_marks(session.marks.of(new.runs))
    return new


def mark(session: SessionQueue, origin: tuple[str, int], sequence: int) -> bool:
    """Record a publisher's sequence number, and return whether it is new. Returns False without own marks."""
    if session.marks is None or not session.marks.raise_to(origin, sequence):
        return False
    session.save_marks({origin: sequence})
    return True


def received_from(session: SessionQueue, publishers: Iterable[str]) -> None:
    """Record the publishers of new notifications, whose watermarks the session would need after a move."""
    limit = recent_publishers.LISTED_MAX if session.is_durable else recent_publishers.LISTED_IN_MEMORY
    if session.publishers.add(publishers, limit):
        session.save()


def restart_mark_expiry(session: SessionQueue) -> None:
    """Restart the expiry timer of the deduplication state, because a recovery retransmits publications."""
    session.publishers.since_ms = None
    if session.marks is not None:
        session.marks.since_ms = None


def expire_marks(session: SessionQueue, now_ms: int, away_ms: int) -> None:
    """Expire the session's recent publishers and its own marks, unless a move still needs them."""
    if not session.residence.may_change:
        return
    if session.publishers.tick(now_ms, away_ms):
        session.save()  # or an idle session would need all watermarks again after each restart
    if session.marks is not None and session.marks.tick_expiry(now_ms, away_ms):
        session.marks, session.had_marks = None, True
        session.save_marks(None)
        session.save()
