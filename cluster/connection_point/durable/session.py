"""One durable session: its queue, its subscriptions, its connection, and the writes that store it.

The session owns the parts that the package's docstring lists, and has the operations that span several of them. Callers
use a part directly for anything else, as in `session.settlement.reject(...)`.

A notification passes through it in this order:

    push            appends it to the queue, or to the paused queue
    gather          returns its write, when the journal closes a batch
    on_disk         lets it be sent
    take            returns it for sending, within the client's window
    acknowledge     removes it
    gather          returns the write that records that
    on_disk         frees its slot in the window

Appending, and acknowledging in order, write only a reference and an offset. Any other change must call `save`, which
makes the next `gather` write the session's whole state.
"""

import sys
from collections.abc import Collection, Iterable
from typing import Any

import msgspec
from msgspec.structs import replace

from cluster.config import Durable, Flow
from cluster.connection_point.durable.backpressure import Backpressure
from cluster.connection_point.durable.batches import NotifyBatch
from cluster.connection_point.durable.delivery_progress import DeliveryProgress, Freed, StoredWindow
from cluster.connection_point.durable.entries import Entries, OwedNotification
from cluster.connection_point.durable.losses import Losses
from cluster.connection_point.durable.message_store import MessageStore
from cluster.connection_point.durable.paused_queue import PausedQueue
from cluster.connection_point.durable.queue import UnsettledQueue
from cluster.connection_point.durable.reservations import Reservations
from cluster.connection_point.durable.settlement import Reader, Settlement
from cluster.connection_point.durable.state import SavedState
from cluster.connection_point.durable.unread import UnreadSubscriptions
from cluster.connection_point.durable.usage import SessionUsage, SharedUsage
from cluster.connection_point.journal import (
    ForgetMarks,
    Journal,
    RemoveSubscription,
    SaveDeliveries,
    SaveMarks,
    SaveSession,
    SaveSubscription,
    Write,
)
from cluster.connection_point.queue.guard import Guard, fingerprint
from cluster.connection_point.queue.interface import WINDOW_MIN, HeldSubscription, SessionQueue
from cluster.connection_point.queue.outbox import Chunk, Position
from cluster.helpers.empty import NO_DICT, NO_LIST, NO_SET
from cluster.language.tree import Scalar
from cluster.mqtt.subscribing import FETCHER_BIT
from cluster.users.gate import Gate
from cluster.users.names import owner_of
from cluster.wire.columns import Column
from cluster.wire.frames import Dropped
from cluster.wire.mqtt_state import MqttState

_NONE_PAUSED = PausedQueue(0, SessionUsage(SharedUsage(MessageStore(Journal()), Durable()), 0), Durable())
"""The paused queue of all sessions that have never set a subscription aside. It stays empty."""


class _Receipt(msgspec.Struct, frozen=True, gc=False):
    """The changes that take effect once the writes of one `gather` call are on disk."""

    last: int
    """The highest position that the writes cover."""
    freed: Freed
    out_of_order: list[int]
    """The queue positions in these writes that were filled out of order."""
    closed: list[int]
    """The reservations for retained messages that these writes end, each given by its last queue position."""


class DurableSession(SessionQueue):
    """The persistent queue, subscriptions and delivery state of one durable session.

    Args:
        number: Identifies the session at this connection point. It is never reused.
        usage: The limit that all durable sessions of the connection point share.
        frame_bytes: The maximum size of a Notify frame.
    """

    is_durable = True

    def __init__(
        self,
        number: int,
        client_id: str,
        journal: Journal,
        usage: SharedUsage,
        config: Durable,
        flow: Flow,
        frame_bytes: int,
    ) -> None:
        super().__init__()
        self._config = config
        self.journal = journal
        self._is_outdated = True  # whether the next `gather` must write the state

        # The session and its owner.
        self.number = number
        self.name = number
        """The session id that the client knows: the number under which the session was first created."""
        self.client_id = client_id
        self.is_owned = False
        """Whether the session has ever belonged to a user. If so, its stored filters may include that permission."""
        self.identity = ""
        """The `Permission.identity` of that user."""
        self.receives: str | None = None
        """The user's receive permission when the session's rules built their state; None if it never had a rule."""

        # The latest login, whose settings also apply while the client is away.
        self.instance = 0
        self.expires_s = config.default_expires_s
        self.takes_originals = False
        self.mqtt: MqttState | None = None
        """The packet identifiers and will message, if an MQTT client has used the session."""
        self.detached_ms: int | None = None
        """When the last connection ended; None while connected, and after a restart until `Deadlines` checks it."""

        # The subscriptions.
        self.subscriptions: dict[int, HeldSubscription] = {}
        self.context: dict[str, Scalar] = {}
        """The values of the `$names` in the session's subscriptions."""
        self.context_retained: set[int] = NO_SET
        """The subscriptions that get retained messages again whenever the client changes its filter variables."""

        # The parts, each of which uses only those before it.
        self.usage = SessionUsage(usage, number)
        self.queue = queue = UnsettledQueue(number, self.usage, config)
        self.progress = progress = DeliveryProgress(queue, config, flow, frame_bytes)
        self.losses = Losses()
        self.settlement = Settlement(
            client_id, config.max_deliver, self.subscriptions, queue, progress, self.losses, journal, self.save
        )
        self._backpressure = Backpressure(queue, progress, self.settlement, self.residence)
        self.reservations = Reservations(usage.messages, queue, progress, self.settlement)
        self.paused = _NONE_PAUSED
        self.unread: UnreadSubscriptions | None = None
        """None until a subscription is set aside, which saves memory in most sessions."""

    # The queue --------------------------------------------------------------------------------------------------------

    @property
    def queued(self) -> int:
        return self.queue.entries.count - len(self.progress.flight) + len(self.paused.entries)

    @property
    def unsettled(self) -> int:
        return self.queue.entries.count + len(self.paused.entries)

    def unsent(self) -> tuple[int, int]:
        unsettled = self.queue.entries.count
        count = unsettled - len(self.progress.flight)
        return count, self.queue.bytes * count // (unsettled or 1)

    @property
    def held_bytes(self) -> int:
        return self.queue.bytes + self.paused.bytes

    def next_accepted_us(self) -> int | None:
        first = self.progress.next_to_send()
        return None if first is None else first.run[2]

    def push(self, chunk: Chunk, *, given: bool = False) -> Position:
        """Append notifications to the queue, and schedule them for writing to disk.

        Returns the last position for which a publisher may have to wait, or 0 if there is none. `given` flags the
        notifications as older than their subscription.
        """
        told_under = fingerprint(self.receives or "") if chunk.facts else b""
        entries = self.usage.messages.entries_of(chunk, told_under)
        if given:
            entries = Entries.of(entries.messages, [replace(one, given=True) for one in entries.envelopes])
        if self.unread is not None and self.paused.numbers:
            entries = self.unread.divert(entries)
        positions = self.queue.push(entries)
        self.progress.schedule(positions)
        if self.reservations.initials or self.residence.shared_matches:  # the state has these, and a match changes them
            self._is_outdated = True
        self.journal.changed(self)
        if self.unread is not None or self.queue.is_over_quota:
            self.trim()
        if self.usage.shared.shortage is not None and positions and self.usage.holds_publishers() and self.keeps_up:
            return Position(positions[-1])  # whatever its policy, because the shared limit drops none of them
        return Position(self._backpressure.last_blocking(positions, entries.envelopes))

    def take_drops(self) -> list[Dropped]:
        """Return the Dropped frames for the notifications removed since the last call."""
        if not self.losses.unreported:
            return []
        self.save()
        return self.losses.take(self.subscriptions)

    # Limits -----------------------------------------------------------------------------------------------------------

    def space(self, number: int) -> int:
        """Return how many notifications a subscription can add without evicting any or delaying a publisher."""
        return 0 if number in self.paused.numbers else self._backpressure.space()

    def trim(self) -> None:
        """Drop the notifications that exceed the session's quota."""
        if self._is_spared_for_move:
            return
        if self.unread is not None:
            self.unread.trim()
        if not (self.is_prompt and self.is_connected):  # a prompt client's publishers wait instead
            self.settlement.trim()

    @property
    def _is_spared_for_move(self) -> bool:
        """Whether the quota is suspended because the session is moving. The size bounds a move that is stuck."""
        return self.residence.is_in_transit and self.held_bytes <= 2 * self._config.queue_bytes

    @property
    def is_reader_away(self) -> bool:
        return self.settlement.reader is Reader.AWAY

    @property
    def keeps_up(self) -> bool:
        """Whether the client is connected, and is prompt or has no more unsent than a queue in memory holds."""
        flow, (count, size) = self.progress.flow, self.unsent()
        return self.is_connected and (self.is_prompt or (count <= flow.queue_messages and size <= flow.queue_bytes))

    def set_may_block(self, may_block: bool) -> None:
        self.may_block = self.settlement.may_block = may_block
        if not may_block and self.settlement.reader is Reader.EXPECTED:
            self.settlement.await_reader(is_expected=False)
            self.save()

    @property
    def last(self) -> Position:
        return Position(0 if self.settlement.reader is Reader.AWAY else self.queue.next - 1)

    def admits(self, position: Position) -> bool:
        return self._backpressure.admits(position) or (not self.is_connected and self._is_spared_for_move)

    # Subscriptions -----------------------------------------------------------------------------------------------

    def save_subscription(self, number: int, held: HeldSubscription) -> None:
        self.subscriptions[number] = held
        self.journal.write(SaveSubscription(self.number, number, *held.encoded()))

    def save_normal_form(self, number: int, normal_form: bytes) -> None:
        self.save_subscription(number, self.subscriptions[number]._replace(normal_form=normal_form))

    def mark_owned(self, identity: str) -> None:
        if not self.is_owned or (identity and not self.identity):
            self.is_owned, self.identity = True, identity
            self.save()

    def has_lost_owner(self, gate: Gate) -> bool:
        """Return whether the session's user has been removed, even if a new user has the name."""
        return self.is_owned and gate.has_removed(owner_of(self.client_id), self.identity)

    def close(self, number: int) -> None:
        """Remove a subscription from memory and from disk."""
        held = self.subscriptions.pop(number, None)
        if held is not None:
            self.journal.write(RemoveSubscription(self.number, number))
            if self.mqtt is not None and (self.progress.flight or self.progress.deliveries):
                self.mqtt.closed[number] = held.filter
                self.save()
        if number in self.reservations:
            self.reservations.close(number)
        if number in self.paused.numbers:
            self.paused.close(number)
            self.save()

    def keep(self, live: Column) -> int:
        """Remove the unsent notifications of closed subscriptions. `live[n]` is True if subscription n is open.

        Returns their number, without the copies of retained messages for a repeated MQTT SUBSCRIBE. The next SUBSCRIBE
        replaces those, so they are no loss. Nor is the result that only marks the end of a subscription.
        """
        is_mqtt = self.mqtt is not None
        removed = self.settlement.purge_closed(live, keeps_redeliveries=bool(self.mqtt and self.mqtt.closed))
        messages = (one for one in removed if one.facts is None or one.facts.what != "ended")
        return sum(not (is_mqtt and one.given and one.numbers[0] & FETCHER_BIT) for one in messages)

    @property
    def redelivered_for(self) -> Collection[int]:
        """The subscriptions whose notifications are redelivered. MQTT requires that for closed ones too [3.10.4-3]."""
        return self.subscriptions if self.mqtt is None else self.subscriptions.keys() | self.mqtt.closed.keys()

    # Subscriptions that are set aside ---------------------------------------------------------------------------------

    @property
    def aside(self) -> frozenset[int]:
        return frozenset(self.paused.numbers)

    def set_aside(self, numbers: Iterable[int], kept: Collection[int] = ()) -> int:
        """Pause these subscriptions and resume all others. Return how many notifications left or rejoined the queue.

        Their queued and in-flight notifications move to the paused queue, in order. Those of the resumed
        subscriptions are appended to the queue.

        Args:
            numbers: The subscriptions to set aside. None of them may still be receiving retained messages.
            kept: Unsettled positions that the client has already passed to its application. They stay in the queue.
        """
        wanted = {number for number in numbers if number in self.subscriptions}
        assert not wanted & self.reservations.serving.keys(), "a subscription with a reservation cannot be paused"
        moved = self.enable_pausing().set_aside(wanted, kept) if wanted or self.paused.numbers else 0
        self.save()
        if moved:
            self.trim()
        return moved

    def enable_pausing(self) -> UnreadSubscriptions:
        if self.unread is None:
            self.paused = PausedQueue(self.number, self.usage, self._config)
            self.unread = UnreadSubscriptions(self.paused, self.queue, self.progress, self.settlement, self.losses)
        return self.unread

    def resume_all(self) -> None:
        """Resume all paused subscriptions and requeue their notifications, dropping the oldest beyond the quota."""
        if self.unread is not None and not self._is_spared_for_move:
            self.unread.trim_for_merge()
        self.set_aside(())

    def share_context_retained(self) -> set[int]:
        """Return `context_retained` as a set that the caller may keep and change."""
        if self.context_retained is NO_SET:
            self.context_retained = set()
        return self.context_retained

    # The connection ----------------------------------------------------------------------------------------------

    @property
    def is_connected(self) -> bool:
        return self.progress.window > 0

    def has_credit(self) -> bool:
        return self.progress.has_credit

    def attach(
        self, window: int, instance: int, *, expires_s: int = 0, max_deliver: int = 0, reports_handed: bool = False
    ) -> None:
        """Start a connection. Once it is recorded on disk, all unacknowledged notifications are sent.

        A value of 0 for `expires_s` or `max_deliver` keeps the session's current setting.
        """
        assert not self.is_connected, f"{self.client_id} is connected"
        assert window > 0, "a window of nothing"
        if instance != self.instance:
            self.losses.reported = NO_DICT
            self.resume_all()  # a new client instance sets subscriptions aside itself, if it supports that
        self.instance = instance
        self.expires_s = expires_s or self.expires_s
        self.settlement.max_deliver = max_deliver or self.settlement.max_deliver
        self.settlement.reports_handed = reports_handed
        self.detached_ms = None
        self.is_prompt = window >= WINDOW_MIN
        self.progress.attach(window)
        self.settlement.attach()
        self.save()

    def store_window(self) -> None:
        """Record that notifications may be in flight from now on, if the login's write has left that out."""
        if self.progress.stored_window is not StoredWindow.OMITTED:
            return
        self.progress.stored_window, self._is_outdated = StoredWindow.PENDING, True
        if self.queue.entries:  # otherwise the write of the first notification has the window, which saves one
            self.save()

    def keep_for(self, expires_s: int) -> None:
        """Set how long the session is kept after the connection ends. 0 keeps the current setting."""
        if (expires_s := min(max(expires_s, 0), self._config.expires_s_max)) not in (0, self.expires_s):
            self.expires_s = expires_s
            self.save()

    def detach(self, now_ms: int, *, is_expected: bool = False) -> None:
        """End the connection. The notifications in flight will be sent again, flagged as redelivered.

        `is_expected` is true if a reader will connect soon.
        """
        if not self.is_connected:
            return
        self.detached_ms = now_ms
        self.settlement.detach(is_expected=is_expected)
        self.settlement.narrow_all(self.redelivered_for)
        self.trim()
        if self.queue.entries or self.mqtt is None or self.awaits_return or self.journal.has_deferred(self):
            self.save()
        else:  # the stored window only flags queued notifications after a crash, so the first one can correct it
            self._is_outdated = True

    def take(self, guard: Guard | None = None, most_bytes: int = sys.maxsize) -> list[NotifyBatch]:
        """Return the notifications that may be sent now, one batch per frame, and mark them as in flight.

        Notifications that the guard rejects are settled instead. The one that reaches `most_bytes` is the last.
        """
        if not self.progress.ready:
            return []
        withheld: list[OwedNotification] = []
        batches = self.progress.take(self.reservations.last_sendable, guard, withheld, most_bytes)
        for batch in batches if (counts := self.progress.deliveries) else ():
            half = max(1, self.settlement.max_deliver // 2)
            batch.suspects.extend(at for at, one in enumerate(batch.entries) if counts.get(one.position, 0) >= half)
            if batch.delayed:
                delayed = (batch.entries[at].position for at in batch.delayed)
                self.make_exempt([one for one in delayed if self.progress.retries[one].is_exempt])
        for entry in withheld:
            self.settlement.narrow(entry, b"")
        return batches

    def make_exempt(self, positions: Collection[int]) -> None:
        """Let notifications that wait for a retry widen the client's window."""
        if positions:
            self.progress.make_exempt(positions)
            self.save()

    def consume(self, upto: int) -> bool:
        """Acknowledge all notifications up to position `upto`. Return False if that position was never sent."""
        return self.settlement.consume(upto)

    def acknowledge(self, positions: Collection[int], *, can_wait: bool = False) -> bool:
        """Remove the notifications that the client acknowledges. Return False if one of them was never sent.

        Args:
            can_wait: Allow the disk write to wait for a tick, unless the client needs its window slots back sooner.
        """
        before = self.queue.entries.count
        were_sent = self.settlement.acknowledge(positions)
        if self.queue.entries.count < before:
            self.journal.changed(self, can_wait=can_wait and self.progress.is_half_free)
        return were_sent

    @property
    def hold_s(self) -> int:
        return 0 if self.mqtt is None else self.mqtt.will_hold_s

    @property
    def awaits_return(self) -> bool:
        """Whether the broker has ended the MQTT client's connection, so that the session and its will are held."""
        return self.hold_s > 0

    # Persistence ------------------------------------------------------------------------------------------------------

    def save(self, *, can_wait: bool = False) -> None:
        """Write the state with the journal's current batch, or by the next tick if it `can_wait`."""
        self._is_outdated = True
        self.journal.changed(self, can_wait=can_wait)

    def save_marks(self, marks: dict[tuple[str, int], int] | None) -> None:
        self.journal.write(ForgetMarks(self.number) if marks is None else SaveMarks(self.number, marks))

    @property
    def upto(self) -> int:
        """The queue position up to which all notifications are acknowledged or removed."""
        return self.queue.upto(self.reservations.first_unused)

    def gather(self) -> tuple[list[Write], _Receipt]:
        """Return the session's pending disk writes, and a receipt to pass to `on_disk` once they are done."""
        queue, reservations = self.queue, self.reservations
        out_of_order = list(queue.unstored.intersection(queue.unsaved_positions())) if queue.unstored else NO_LIST
        # An offset cannot record these: gaps in the acknowledgements, and exchanges that do not follow from positions.
        is_irregular = queue.has_new_gaps or (self.mqtt is not None and (self.mqtt.sent or self.mqtt.closed))
        writes = queue.gather(reservations.first_unused if reservations.serving else None)
        # A reader would delete the segments soon anyway.
        if writes and self.settlement.reader is Reader.AWAY and (merged := queue.merge_if_due()):
            writes += merged
            self._is_outdated = True
        if self.unread is not None:
            writes += self.paused.gather()
        if self._is_outdated or is_irregular:
            writes.append(self._gather_state())
        if self.progress.has_unsaved_counts:
            self.progress.has_unsaved_counts = False
            writes.append(SaveDeliveries(self.number, msgspec.msgpack.encode(self.progress.deliveries)))
        closed = reservations.closed.copy() if reservations.closed else NO_LIST
        return writes, _Receipt(queue.next - 1, self.progress.gather(), out_of_order, closed)

    def _gather_state(self) -> SaveSession:
        mqtt = self.mqtt
        if mqtt is not None and mqtt.closed:
            needed = self.settlement.unacknowledged_subscriptions()
            mqtt.closed = {number: text for number, text in mqtt.closed.items() if number in needed}
        # Exchanges end without a call of `save`, so a state that has any is outdated from the start.
        self._is_outdated = mqtt is not None and bool(mqtt.sent_range or mqtt.sent or mqtt.closed)
        state = self.state()
        state.digests = self.publishers.stored
        return SaveSession(self.number, msgspec.msgpack.encode(state))

    def state(self) -> SavedState:
        """Return what a restart or a move needs, besides the subscriptions, notifications and delivery counts."""
        queue, progress, settlement = self.queue, self.progress, self.settlement
        reservations, residence = self.reservations, self.residence
        is_logging_in = progress.stored_window is StoredWindow.OMITTED and self.is_connected
        state = SavedState(
            client_id=self.client_id,
            name=self.name,
            owned=self.is_owned,
            identity=self.identity,
            receives=self.receives,
            instance=self.instance,
            expires_s=self.expires_s,
            default_expires_s=self._config.default_expires_s,
            takes_originals=self.takes_originals,
            mqtt=self.mqtt,
            max_deliver=settlement.max_deliver,
            blocks_all=settlement.blocks_all,
            expects_reader=is_logging_in or settlement.reader is Reader.EXPECTED,
            window=0 if is_logging_in else progress.window + len(progress.exempt),  # all that may be in flight
            retries=progress.retries,
            next_position=queue.next,
            upto=self.upto,
            settled=queue.settled.pairs(),
            unreported=self.losses.unreported,
            reported=self.losses.reported,
            context=self.context,
            context_retained=sorted(self.context_retained),
            digests=self.publishers.digests,
            moved=self.marks is not None,
            carried_upto=self.usage.carried_upto,
        )
        if reservations.serving:
            state.places, state.retransmitted = reservations.saved_ranges(), reservations.retransmitted()
        if reservations.initials:
            state.given = reservations.given()
        if self.unread is not None:
            state.aside, state.has_set_aside = sorted(self.paused.numbers), self.unread.has_set_aside
        if (peer := residence.peer) is not None and residence.is_arriving:
            state.arriving = peer, residence.handover
        elif peer is not None and residence.is_cut:
            state.frozen_to, state.shared_matches = peer, residence.shared_matches
        return state

    def on_disk(self, receipt: Any) -> None:
        """Apply the changes that were waiting for the writes with this receipt."""
        assert isinstance(receipt, _Receipt), "a receipt of somebody else"
        if receipt.last > self.queue.stored:
            self.queue.stored = receipt.last
        if receipt.out_of_order:
            self.queue.unstored = self.queue.unstored.difference(receipt.out_of_order) or NO_SET
        if receipt.closed:
            self.reservations.on_disk(receipt.closed)
        self.progress.on_disk(receipt.freed)

    def end(self) -> None:
        """End the session, and release its share of the connection point's byte limit."""
        self.queue.end()
        if self.unread is not None:
            self.paused.end()
        self.settlement.end()
        self.journal.gone(self)
