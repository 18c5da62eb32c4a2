"""Validates a Subscribe frame's `since` clause, and decides whether the stored past is complete enough.

The *past* is the rows of the matched output. A `Cursor` is a subscription's position in them, and a *gap* is a time
whose rows are missing. All times are in microseconds since 1970.
"""

import msgspec
from msgspec.structs import replace

from cluster.connection_point.filters.filter_task import ParsedSubscription
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.replay import NEVER_US, Cursor
from cluster.connection_point.stored_policy import StoredPolicy
from cluster.errors import FilterError, RefusedError
from cluster.helpers.timestamps import iso_text
from cluster.language.replay_clauses import NOW, Past, time_us
from cluster.messages import PastRead, StoredSince
from cluster.wire.frames import INITIAL_NONE, Subscribe
from cluster.wire.groups import PER_PUBLISHER

AHEAD_US = 60_000_000
"""How far `since` may be in the future, because the client's clock differs. Such a subscription starts now."""
NO_GAP = 0, ""  # a gap is (end, cause), so `max` picks the latest one

_cursor_of = msgspec.msgpack.Decoder(Cursor).decode


def check_combination(past: Past, frame: Subscribe, parsed: ParsedSubscription, policy: StoredPolicy) -> None:
    """Raise FilterError if the subscription has a feature that cannot be applied to stored publications."""
    partition = policy.partition
    conflicts = {
        "a partition whose key is not publisher()": partition is not None and partition.per != PER_PUBLISHER,
        "a shared rule: define a condition instead": parsed.shared is not None,
        "$names, whose earlier values are not stored": not parsed.normal_form,
        "a shared subscription": policy.group is not None,
        'initial="valid", because the past includes those publications': frame.initial != INITIAL_NONE,
    }
    for feature, is_used in conflicts.items():
        if is_used:
            raise FilterError(f"'{past.word}' cannot be combined with {feature}")
    if past.is_warm and parsed.rule is None:
        raise FilterError("'warm' needs a rule; use 'since' to receive the stored publications")


def first_cursor(past: Past, now_us: int, cluster: str) -> Cursor:
    """Return the cursor of a subscription that opens now."""
    since_us = min(max(time_us(past.since, now_us), 0), now_us)
    before_us = min(max(time_us(past.before, now_us), 0), NEVER_US) if past.before else NEVER_US
    return Cursor(cluster, since_us, before_us, since_us)


def checked_cursor(session: Session, past: Past, resume: bytes, now_us: int, cluster: str) -> Cursor:
    """Return the cursor at which a client may start, or resume. Raises FilterError or RefusedError."""
    if not resume:
        cursor = first_cursor(past, now_us, cluster)
        if time_us(past.since, now_us) > now_us + AHEAD_US:
            raise FilterError(f"'{past.word} {past.since}' is in the future; the broker's time is {iso_text(now_us)}")
        if cursor.before_us < cursor.since_us:
            raise FilterError(f"'before {past.before}' is earlier than '{past.word} {past.since}'")
        if past.since != NOW or session.durable is None:  # a durable queue would hold the same publications
            session.permission.check_past(now_us - cursor.since_us)
        return cursor
    try:
        cursor = _cursor_of(resume)
    except msgspec.DecodeError as error:
        raise RefusedError(f"the position to resume at is invalid: {error}", code="malformed") from None
    session.permission.check_past(now_us - cursor.time_us)
    if cursor.cluster != cluster:  # another cluster's offsets mean nothing here, so resume by time
        cursor = replace(cursor, cluster=cluster, since_us=cursor.time_us, offsets={})
    return replace(cursor, since_us=max(cursor.since_us, now_us - session.permission.past_us))


def missing_rows(cursor: Cursor, read: PastRead) -> tuple[int, str]:
    """Return the end and the cause of the latest gap in the rows that remain to be read, or NO_GAP."""
    # `gone_us` is the time of the newest requested row that has expired or cannot be decoded.
    gaps = [(read.gone_us, "earlier rows have been deleted by retention, or are damaged")]
    # `lost_us` is when an exit point last lost any rows, which matters only if the cursor has not passed that time.
    if read.lost_us >= cursor.time_us:
        cause = "rows may have been lost to a full disk, a power failure, a damaged file or a restore"
        gaps.append((read.lost_us, cause))
    end_us, cause = max(gaps)
    is_new = end_us > cursor.missing_us  # the subscription has already skipped the gaps up to `missing_us`
    return (end_us, cause) if is_new else NO_GAP


def missing_payloads(newest_us: int) -> tuple[int, str]:
    """Return the gap that ends with a row whose payload is missing, or NO_GAP for the time 0."""
    cause = "earlier messages were stored without their payloads (output.payloads), and later ones may be too"
    return (newest_us, cause) if newest_us else NO_GAP


def unstored_time(cursor: Cursor, read: PastRead, stored: StoredSince | None, now_us: int) -> tuple[int, str]:
    """Return the end and the cause of a time after the cursor in which not all publications were stored, or NO_GAP."""
    if stored is None:
        return now_us, "without the setting output.all, only publications that matched a subscription are stored"
    if stored.time_us <= cursor.time_us:  # the cluster has stored everything since before the cursor
        return NO_GAP
    if not stored.is_creation:
        cause = "the cluster did not store every publication in this output.path earlier, or was restored"
        return stored.time_us, cause
    # The cluster has stored everything since its creation, so there is a gap only if older rows reveal a predecessor.
    if 0 < read.oldest_us < stored.time_us:
        return stored.time_us, "earlier rows are from a cluster whose state was discarded"
    return NO_GAP


def incomplete(end_us: int, cause: str) -> str:
    """Describe a gap that ends at `end_us`, with a time that can be used for `since`."""
    next_millisecond_us = end_us - end_us % 1000 + 1000
    return f"the stored past is complete only since {iso_text(next_millisecond_us)}: {cause}"
