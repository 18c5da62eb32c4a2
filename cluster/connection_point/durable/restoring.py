"""Rebuilds the durable sessions from disk after a restart."""

from collections.abc import Iterator, Mapping

from cluster.config import Durable, Flow
from cluster.connection_point.durable.entries import HeldMessage, OwedNotification
from cluster.connection_point.durable.formats import references_in
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.durable.state import CARRIED, SavedState, decode_deliveries, decode_state
from cluster.connection_point.durable.usage import SharedUsage
from cluster.connection_point.journal import ASIDE, Journal, Recovered, SavedSession
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.queue.marks import SessionMarks
from cluster.connection_point.stored_policy import parse_policy
from cluster.wire.sequences import Ranges


def restore_sessions(
    recovered: Recovered, journal: Journal, usage: SharedUsage, config: Durable, flow: Flow, frame_bytes: int
) -> list[DurableSession]:
    """Rebuild the message store and the sessions. Notifications that may have been in flight are flagged."""
    messages, sessions = usage.messages.restore(recovered.blocks), []
    for saved in recovered.sessions:
        state = decode_state(saved.state)
        session = DurableSession(saved.session, state.client_id, journal, usage, config, flow, frame_bytes)
        _restore_settings(session, saved, state, config)
        _restore_queues(session, saved, state, messages)
        resume_retained(session, state, queued_upto=session.queue.next - 1)
        _restore_progress(session, saved, state)
        sessions.append(session)
    usage.messages.collect_orphans()
    usage.keep_all(has_moved_queues=any(one.upto < one.usage.carried_upto for one in sessions))
    return sessions


def _restore_settings(session: DurableSession, saved: SavedSession, state: SavedState, config: Durable) -> None:
    session.instance = state.instance
    session.expires_s = state.expiry_under(config.default_expires_s)
    session.settlement.max_deliver = state.max_deliver
    session.name = state.name or saved.session
    session.is_owned, session.identity, session.receives = state.owned, state.identity, state.receives
    session.takes_originals = state.takes_originals
    session.mqtt = state.mqtt
    session.context = state.context
    session.usage.carried_upto = state.carried_upto
    if state.arriving is not None:
        session.residence.arrive(*state.arriving)
    elif state.frozen_to is not None:
        session.residence.restore_cut(state.frozen_to, state.shared_matches or [])
    session.publishers.inherit(state.recent_digests)
    if state.moved:
        session.marks = SessionMarks(saved.marks)
    session.losses.restore(state.unreported, state.reported)
    for held in saved.subscriptions:
        session.subscriptions[held.number] = HeldSubscription(held.filter, parse_policy(held.policy), held.normal_form)
    session.settlement.blocks_all = state.blocks_all
    session.settlement.await_reader(is_expected=bool(state.window) or state.expects_reader)


def _restore_queues(
    session: DurableSession, saved: SavedSession, state: SavedState, messages: Mapping[int, HeldMessage]
) -> None:
    queue = session.queue
    # Segments from position ASIDE on belong to paused subscriptions (`paused_queue.py`).
    queued = [one for one in saved.segments if one[0] < ASIDE]
    aside = saved.segments[len(queued) :]
    queue.settled = Ranges(state.settled)
    queue.start_after(max(state.upto, saved.upto))  # the offset is saved more often than the state
    queue.next = max([state.next_position, saved.upto + 1, *(last + 1 for _, last, _ in queued)])
    queue.stored = queue.next - 1
    if state.has_set_aside or state.aside or aside:
        session.enable_pausing().has_set_aside = state.has_set_aside
        session.paused.restore(state.aside, _unsettled(session, aside, messages), aside[-1][1] if aside else 0)
    queue.add_all(_unsettled(session, queued, messages), stored=True)
    queue.count_restored(len(queued))
    if session.unread is not None:
        session.unread.remove_duplicates()


def _unsettled(
    session: DurableSession, segments: list[tuple[int, int, bytes]], messages: Mapping[int, HeldMessage]
) -> Iterator[OwedNotification]:
    """Yield the unsettled notifications of these segments, and record a gap if a message is missing."""
    queue, highest = session.queue, 0
    for first, _, encoded in segments:
        for position, (number, envelope) in enumerate(references_in(encoded), first):
            highest = max(highest, number)
            if position <= queue.discarded or position in queue.settled:
                continue
            if (message := messages.get(number)) is not None:
                yield OwedNotification(position, message, envelope)
            elif position < ASIDE:  # a paused queue stores no removals, so there a missing message was removed
                queue.settled.add_range(position, position)
                session.losses.record_gap(session.subscriptions)
                session.save()
    session.usage.messages.skip_numbers(highest)


def _restore_progress(session: DurableSession, saved: SavedSession, state: SavedState) -> None:
    queue, progress = session.queue, session.progress
    if saved.deliveries:
        counts = decode_deliveries(saved.deliveries)
        progress.deliveries = {position: count for position, count in counts.items() if position in queue.entries}
        if CARRIED in counts:
            session.usage.carried_upto, progress.has_unsaved_counts = queue.next - 1, True
            session.save()
    if state.retries:
        progress.retries = {position: retry for position, retry in state.retries.items() if position in queue.entries}
    session.settlement.narrow_all(session.redelivered_for)
    # That has settled the notifications of closed subscriptions, but the client may still acknowledge them.
    progress.sent = max((session.state().sent, *progress.deliveries))
    reservation = session.reservations.earliest  # nothing behind it was sent
    last_sendable = queue.stored if reservation is None else reservation.last
    # Under an older release, the client may have been further than one window into this queue.
    progress.inherited_upto = last_sendable
    if state.window:  # the client was connected, so one window of notifications may have been in flight
        maybe_sent = [position for position in queue.entries if position <= last_sendable]
        session.settlement.flag_or_dead_letter(maybe_sent[: state.window])
        session.save()


def resume_retained(session: DurableSession, state: SavedState, *, queued_upto: int) -> None:
    """Continue the deliveries of retained messages that a restart or migration interrupted.

    The queue up to the position `queued_upto` has the live matches that the subscriptions have got.
    """
    session.reservations.resume(state.places, state.given, session.subscriptions, queued_upto)
    session.reservations.resume_retransmitted(state.retransmitted)
    if numbers := session.subscriptions.keys() & state.context_retained:
        session.share_context_retained().update(numbers)
    for number in session.context_retained & session.reservations.serving.keys():
        session.reservations.serving[number].live_has_gaps = True
