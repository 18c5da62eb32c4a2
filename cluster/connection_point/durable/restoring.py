"""Rebuilds a durable session from disk after a restart."""

from cluster.config import Durable, Flow
from cluster.connection_point.durable.entries import OwedNotification, decode_entries
from cluster.connection_point.durable.queue import SharedUsage
from cluster.connection_point.durable.session import CARRIED, DurableSession
from cluster.connection_point.durable.state import SavedState, decode_deliveries, decode_state
from cluster.connection_point.journal import ASIDE, Journal, SavedSession
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.queue.marks import SessionMarks
from cluster.connection_point.stored_policy import parse_policy
from cluster.wire.sequences import Ranges


def restore_session(
    saved: SavedSession, journal: Journal, usage: SharedUsage, config: Durable, flow: Flow, frame_bytes: int
) -> DurableSession:
    """Rebuild a session from disk, flagging the notifications that may have been in flight as redelivered."""
    state = decode_state(saved.state)
    session = DurableSession(saved.session, state.client_id, journal, usage, config, flow, frame_bytes)
    session.instance = state.instance
    session.expires_s = state.expiry_under(config.default_expires_s)
    session.settlement.max_deliver = state.max_deliver
    session.name = state.name or saved.session
    session.usage.is_owned, session.identity, session.receives = state.owned, state.identity, state.receives
    session.takes_originals = state.takes_originals
    session.mqtt = state.mqtt
    session.context = state.context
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
    _restore_queues(session, saved, state)
    resume_retained(session, state, queued_upto=session.queue.next - 1)
    _restore_progress(session, saved, state)
    return session


def _restore_queues(session: DurableSession, saved: SavedSession, state: SavedState) -> None:
    queue = session.queue
    queue.next = max([state.next_position, *(last + 1 for _, last, _ in saved.segments if last < ASIDE)])
    queue.stored = queue.next - 1
    queue.settled = Ranges(state.settled)
    queue.discarded = state.upto
    # Segments from position ASIDE on belong to paused subscriptions (`paused_queue.py`).
    aside = [(first, decode_entries(encoded)) for first, _, encoded in saved.segments if first >= ASIDE]
    if state.has_set_aside or state.aside or aside:
        session.enable_pausing().has_set_aside = state.has_set_aside
        session.paused.restore(state.aside, aside)
    for first, _, encoded in saved.segments:
        if first >= ASIDE:
            break
        for position, one in enumerate(decode_entries(encoded), first):
            if position > state.upto and position not in queue.settled:
                queue.add(position, [OwedNotification.stored(position, one)], stored=True)
    if session.unread is not None:
        session.unread.remove_duplicates()


def _restore_progress(session: DurableSession, saved: SavedSession, state: SavedState) -> None:
    queue, progress = session.queue, session.progress
    if saved.deliveries:
        counts = decode_deliveries(saved.deliveries)
        session.usage.saved_carried = counts.get(CARRIED, 0)  # not a count, but stored among them
        session.usage.carry(session.usage.saved_carried)
        progress.deliveries = {position: count for position, count in counts.items() if position in queue.entries}
    if state.retries:
        progress.retries = {position: retry for position, retry in state.retries.items() if position in queue.entries}
    session.settlement.narrow_all(session.redelivered_for)
    # That has settled the notifications of closed subscriptions, but the client may still acknowledge them.
    progress.sent = max((session.state(session.upto).sent, *progress.deliveries))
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
    if numbers := session.subscriptions.keys() & state.context_retained:
        session.share_context_retained().update(numbers)
    for number in session.context_retained & session.reservations.serving.keys():
        session.reservations.serving[number].live_has_gaps = True
