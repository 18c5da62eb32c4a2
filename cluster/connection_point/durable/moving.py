"""The steps that move a durable session to another connection point, its new *home*. `migration/` times them.

First the new home also registers the session's subscriptions, and queues their matches at much higher positions
(`arrive`). Then the former home stops accepting notifications for the session (`freeze`) and sends its state
(`export`). The new home merges both queues, and removes duplicates with the former home's watermarks (`take_over`).
"""

from collections.abc import Collection

import msgspec

from cluster.config.sinks import sink_of
from cluster.connection_point.durable.entries import OwedNotification
from cluster.connection_point.durable.reservations import RESERVED
from cluster.connection_point.durable.restoring import resume_retained
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.durable.state import decode_deliveries, decode_state
from cluster.connection_point.queue.deduplication import adopt_marks
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.queue.marks import SessionMarks
from cluster.helpers.empty import NO_DICT
from cluster.wire import columns
from cluster.wire.results import PUBLISHER_PREFIX

SINK_OFFSET = 1 << 16
"""A PostgreSQL sink's ledger is a ring whose size divides RESERVED, so that jump alone would reuse its last page."""


def position_after_move(session: DurableSession) -> int:
    """Return the position at which the session continues after a move. It is beyond any that this queue will use."""
    return session.queue.next + RESERVED + SINK_OFFSET * bool(sink_of(session.client_id))


def arrive(
    session: DurableSession, after: int, source: int, handover: int, subscriptions: dict[int, HeldSubscription]
) -> None:
    """Start queueing notifications for a session that is migrating to this connection point.

    `source` is the slot of the connection point that it comes from, and `after` is the first queue position to use.
    """
    session.residence.arrive(source, handover)
    session.marks, session.is_prompt = SessionMarks(), True
    session.queue.next = after
    session.queue.stored = after - 1
    for number, held in subscriptions.items():
        session.save_subscription(number, held)
    session.settlement.await_reader(is_expected=True)
    session.save()


def freeze(session: DurableSession) -> None:
    """Save a session whose residence has become CUTTING. It stops accepting notifications once that is on disk."""
    session.resume_all()
    session.save()


def export(session: DurableSession) -> tuple[bytes, bytes, list[OwedNotification]]:
    """Return (encoded state, encoded delivery counts, notifications), which the new home passes to `take_over`."""
    assert not session.is_connected, f"{session.client_id} is connected"
    return (
        msgspec.msgpack.encode(session.state()),
        msgspec.msgpack.encode(session.progress.deliveries),
        list(session.queue.entries.values()),
    )


def take_over(
    session: DurableSession,
    encoded: bytes,
    deliveries: bytes,
    entries: Collection[OwedNotification],
    marks: Collection[tuple[str, int, int]],
    *,
    shared: Collection[int] = (),
    awaits_socket: bool = False,
) -> None:
    """Complete a migration by importing the session's state and notifications from its previous connection point.

    The imported notifications go before those that were queued here meanwhile. The latter are deduplicated.

    Args:
        entries: The former home's notifications, whose messages were just added to this connection point's store.
        marks: (publisher, instance, last sequence) of what the former home has received.
        shared: The numbers of the shared subscriptions. Marks do not apply to them, as each gets only some matches.
    """
    session.residence.take_over(awaits_socket=awaits_socket)
    state = decode_state(encoded)
    given = set(state.shared_matches or ())
    is_condition = session.client_id.startswith(PUBLISHER_PREFIX)  # a new part has had no reader yet
    session.settlement.blocks_all = state.blocks_all
    session.settlement.await_reader(is_expected=state.expects_reader or is_condition)
    session.instance, session.expires_s = state.instance, state.expires_s
    session.settlement.max_deliver = state.max_deliver
    session.name, session.receives, session.takes_originals = state.name, state.receives, state.takes_originals
    session.mqtt = state.mqtt
    session.publishers.inherit(state.recent_digests)
    session.is_owned, session.identity = session.is_owned or state.owned, state.identity or session.identity
    session.losses.restore(state.unreported, state.reported)
    queued_here = session.queue.put_before(state.upto, state.next_position, state.settled, entries)
    progress = session.progress
    progress.deliveries = decode_deliveries(deliveries)
    progress.retries = state.retries or NO_DICT
    progress.has_unsaved_counts = bool(progress.deliveries)
    progress.sent = max((state.sent, *progress.deliveries))
    progress.inherited_upto = state.next_position - 1
    # What was queued here counts as a live match only if it survives the deduplication below.
    resume_retained(session, state, queued_upto=state.next_position - 1)
    former_marks = {(publisher, instance): sequence for publisher, instance, sequence in marks}
    adopt_marks(session, marks, given)
    for entry in queued_here:
        numbers = columns.unpack(columns.UINT32, entry.numbers)
        origin = entry.run[:2]  # (publisher, instance)
        if former_marks.get(origin, 0) >= entry.sequence:
            # The former home has received it. Keep only the shared subscriptions that did not get it there.
            remaining = [one for one in numbers if one in shared and (one, *origin, entry.sequence) not in given]
        else:  # leave out the subscriptions that have already received it as a retained message
            initials = session.reservations.initials
            remaining = [one for one in numbers if one not in initials or initials[one].admits(origin, entry.sequence)]
        if len(remaining) < len(numbers):
            session.settlement.narrow(entry, columns.pack(columns.UINT32, remaining))
    session.settlement.narrow_all(session.redelivered_for)
    if entries and session.usage.shared.keep_all(has_moved_queues=True):
        session.usage.carried_upto = state.next_position - 1
    session.save()
