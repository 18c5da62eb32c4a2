"""`DurableSession`, the facade through which the connection point uses one durable session.

A session can move to another connection point (`migration/`). First the new home also registers the session's
subscriptions, and queues their matches at much higher positions (`arriving`). Then the former home stops accepting
notifications for the session (`frozen_to`) and hands over its state. Publications that both homes received are
deduplicated with the former home's watermarks, which the session keeps in `marks`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import islice, repeat
from typing import Any

import msgspec

from cluster.config import Durable, Flow
from cluster.connection_point.delivery.guard import Guard, fingerprint
from cluster.connection_point.delivery.queue.interface import HeldSubscription, SessionQueue
from cluster.connection_point.delivery.queue.outbox import Chunk, Position
from cluster.connection_point.durable.delivery_progress import DeliveryProgress, Freed
from cluster.connection_point.durable.entries import (
    NotifyBatch,
    OwedNotification,
    StoredNotification,
    decode_entries,
)
from cluster.connection_point.durable.losses import DAMAGED, Losses
from cluster.connection_point.durable.marks import SessionMarks
from cluster.connection_point.durable.paused_queue import PausedQueue
from cluster.connection_point.durable.queue import SessionUsage, SharedUsage, UnsettledQueue
from cluster.connection_point.durable.recent_publishers import RecentPublishers
from cluster.connection_point.durable.reservations import RESERVED, Reservations
from cluster.connection_point.durable.settlement import Settlement
from cluster.connection_point.durable.state import SavedState, decode_deliveries, decode_state
from cluster.connection_point.durable.unread import UnreadSubscriptions
from cluster.connection_point.journal import (
    ASIDE,
    ForgetMarks,
    Journal,
    RemoveSubscription,
    SaveDeliveries,
    SavedSession,
    SaveMark,
    SaveSession,
    SaveSubscription,
    Write,
)
from cluster.connection_point.retained.initial import Initial
from cluster.helpers.empty import NO_DICT, NO_SET
from cluster.language.tree import Scalar
from cluster.messages import RetainedPublication
from cluster.messages.handover import SharedMatch
from cluster.users.gate import Gate
from cluster.users.names import owner_of
from cluster.wire import columns
from cluster.wire.columns import Column
from cluster.wire.frames import Dropped, Facts
from cluster.wire.mqtt_state import MqttState, SentMessage
from cluster.wire.results import PUBLISHER_PREFIX
from cluster.wire.sequences import Ranges

AHEAD = 512
"""How many retained publications may be queued ahead of sending, even if the queue is over half full.

This applies only while the client is connected.
"""
SPARED = 250_000
"""How many results a condition may queue, whatever its quota, between its arrival here and its runner's login.

It processes all buffered readings on arrival, and without a connection nothing slows its publishers.
"""
CARRIED = 0
"""The key of `SessionUsage.carried` in the stored delivery counts. It is no position, so older releases ignore it."""


_NO_SHELF = PausedQueue(0, SessionUsage(SharedUsage(), ""), Durable())
"""The shelf of all sessions that have never set a subscription aside. It stays empty."""


class _Receipt(msgspec.Struct, frozen=True):
    """The changes that take effect once the writes of one `gather` call are on disk."""

    last: int
    """The highest position that the writes cover."""
    freed: Freed
    given: list[int]
    """The queue positions in these writes that were filled out of order."""
    closed: list[int]
    """The reservations for retained publications that these writes end, each given by its last queue position."""


def _rows(chunk: Chunk) -> Iterable[tuple[int, int, bytes, bytes, Facts | None]]:
    """Return the run, sequence, subscription numbers, payload and rule result of each notification."""
    if len(chunk.run) == 4 and len(chunk.runs) == 1 and not chunk.facts:
        return ((0, int.from_bytes(chunk.sequence, "little"), chunk.numbers, chunk.payload, None),)
    return zip(
        columns.unpack(columns.UINT32, chunk.run),
        columns.unpack(columns.UINT64, chunk.sequence),
        columns.cut(chunk.numbers, [4 * count for count in columns.unpack(columns.UINT32, chunk.matches)]),
        columns.cut(chunk.payload, columns.unpack(columns.UINT32, chunk.lengths)),
        chunk.facts or repeat(None, len(chunk)),
        strict=True,
    )


class DurableSession(SessionQueue):
    """The persistent queue, subscriptions and delivery state of one durable session.

    Args:
        number: Identifies the session at this connection point. It is never reused.
        usage: The byte count that all durable sessions of the connection point share.
        frame_bytes: The maximum size of a Notify frame.
    """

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
        self.number = number
        self.name = number
        """The session id that the client knows: the number under which the session was first created."""
        self.client_id = client_id
        self.arriving: tuple[int, int] | None = None
        self.frozen_to: int | None = None
        """The slot of the connection point that the session is moving to. `frozen` is set once this is on disk."""
        self.frozen = False
        self.marks: SessionMarks | None = None
        self.publishers = RecentPublishers()
        self.identity = ""
        """The `Permission.identity` of the session's user."""
        self._share = SessionUsage(usage, client_id)
        self.receives: str | None = None
        """The user's receive permission at the time when the session's rules built their state.

        None if the session has never had a rule.
        """
        self.is_known_here = True
        """False after a migration, until the coordinator confirms that the session is now stored here."""
        self.mqtt: MqttState | None = None
        """The packet identifiers and will message, if an MQTT client has used the session."""
        self.instance = 0
        self.expires_s = config.expires_s
        self._config = config
        self.subscriptions: dict[int, HeldSubscription] = {}
        self.context: dict[str, Scalar] = {}
        """The values of the `$names` in the session's subscriptions."""
        self.context_retained: set[int] = NO_SET
        """The subscriptions that get retained publications again whenever the client changes its filter variables."""
        self.detached_ms: int | None = None
        """When the last connection ended; None while connected, and until the first Tick after a restart."""
        self._journal = journal
        self._is_outdated = True
        """Whether the stored state needs more than the deletion of its acknowledged notifications."""
        self._queue = UnsettledQueue(number, self._share, config)
        self._places = Reservations(self._queue)
        self._delivery_progress = DeliveryProgress(self._queue, config, flow, frame_bytes)
        self._losses = Losses()
        self._shelf = _NO_SHELF
        self._settlement = Settlement(
            client_id, config.max_deliver, self._queue, self._delivery_progress, self._losses, journal, self.save
        )
        self._unread: UnreadSubscriptions | None = None
        """None, like the shelf, until a subscription is set aside."""

    @classmethod
    def restored(
        cls, saved: SavedSession, journal: Journal, usage: SharedUsage, config: Durable, flow: Flow, frame_bytes: int
    ) -> DurableSession:
        """Rebuild a session from disk, flagging the notifications that may have been in flight as redelivered."""
        state = decode_state(saved.state)
        session = cls(saved.session, state.client_id, journal, usage, config, flow, frame_bytes)
        queue, delivery_progress = session._queue, session._delivery_progress
        session.instance = state.instance
        session.expires_s = state.expires_s
        session._settlement.max_deliver = state.max_deliver
        session.name = state.name or saved.session
        session._share.is_owned, session.identity, session.receives = state.owned, state.identity, state.receives
        session.mqtt = state.mqtt
        session.context = state.context
        session.arriving, session.frozen_to = state.arriving, state.frozen_to
        session.frozen = state.frozen_to is not None
        session.publishers.inherit(state.recent_digests)
        if state.moved:
            session.marks = SessionMarks(saved.marks)
        queue.next = state.next_position
        queue.stored = state.next_position - 1
        queue.settled = Ranges(state.settled)
        queue.discarded = state.upto
        session._losses.unreported = state.unreported or NO_DICT
        for held in saved.subscriptions:
            session.subscriptions[held.number] = HeldSubscription(held.filter, held.policy, held.normal_form)
        aside = [(first, decode_entries(encoded)) for first, _, encoded in saved.segments if first >= ASIDE]
        if state.has_set_aside or state.aside or aside:
            session._with_shelf().has_set_aside = state.has_set_aside
            session._shelf.restore(state.aside, aside)
        for first, _, encoded in saved.segments:
            if first >= ASIDE:
                break
            for position, one in enumerate(decode_entries(encoded), first):
                if position > state.upto and position not in queue.settled:
                    queue.add(OwedNotification.stored(position, one), stored=True)
        if session._unread is not None:
            session._unread.remove_duplicates()
        session._resume_places(state)
        if saved.deliveries:
            known = decode_deliveries(saved.deliveries)
            session._share.saved = known.get(CARRIED, 0)
            session._share.carry(session._share.saved)
            delivery_progress.deliveries = {one: count for one, count in known.items() if one in queue.entries}
        session._settlement.only(session._redelivered_for)
        # `only` has settled the notifications of closed subscriptions, but the client may still acknowledge them.
        delivery_progress.sent = max((session._state(session.upto).sent, *delivery_progress.deliveries))
        first_place = session._places.first
        last = queue.stored if first_place is None else first_place[1].last
        # Drops at the quota do not wait for the disk, so the client may be further than one window into this queue.
        delivery_progress.inherited = last
        if state.window:
            may_go = [position for position in queue.entries if position <= last]
            session._settlement.unacknowledged(may_go[: state.window])
            session.save()
        return session

    def save(self, *, can_wait: bool = False) -> None:
        self._is_outdated = True
        self._journal.changed(self, can_wait=can_wait)

    # The queue --------------------------------------------------------------------------------------------------------

    @property
    def queued(self) -> int:
        return len(self._queue.entries) - len(self._delivery_progress.flight) + len(self._shelf.entries)

    @property
    def unsettled(self) -> int:
        return len(self._queue.entries) + len(self._shelf.entries)

    @property
    def held_bytes(self) -> int:
        return self._queue.bytes + self._shelf.bytes

    def next_accepted_us(self) -> int | None:
        first = next(filter(None, map(self._queue.entries.get, self._delivery_progress.ready)), None)
        return None if first is None else first.run[2]

    def owes(self, position: int) -> bool:
        return position in self._queue.entries

    def take_counts(self) -> tuple[int, int]:
        return self._losses.take_counts()

    def find(self, publisher: str, sequence: int) -> dict[str, Any] | None:
        """Describe a publication's unacknowledged notification for `kittiwake why`; None if there is none."""
        for entry in reversed(self._queue.entries.values()):
            if entry.sequence == sequence and entry.run[0] == publisher:
                state = "sent" if entry.position in self._delivery_progress.flight else "waiting"
                numbers = columns.unpack(columns.UINT32, entry.numbers)
                return {"state": state, "taken_us": entry.run[2], "numbers": numbers, "position": entry.position}
        for entry in reversed(self._shelf.entries.values()):
            if entry.sequence == sequence and entry.run[0] == publisher:
                numbers = columns.unpack(columns.UINT32, entry.numbers)
                return {"state": "waiting", "taken_us": entry.run[2], "numbers": numbers}
        return None

    def push(self, chunk: Chunk, *, given: bool = False) -> Position:
        """Append notifications to the queue, and schedule them for writing to disk.

        Returns the position of the last one that can block its publisher, or 0 if none can. `given` flags the
        notifications as older than their subscription.
        """
        blocked = Position(0)
        told_under = fingerprint(self.receives or "") if chunk.facts else b""
        blocks: dict[bytes, bool] = {}
        queue, ready, shelf = self._queue, self._delivery_progress.growing(), self._shelf
        for run, sequence, own, payload, facts in _rows(chunk):
            if own not in blocks:
                blocks[own] = self._blocks(own)
            entry = OwedNotification(0, chunk.runs[run], sequence, own, payload, blocks[own], given, facts, told_under)
            if shelf.numbers:
                entry.numbers, aside = shelf.split(own)
                entry.blocks = self._blocks(entry.numbers)
                if aside:
                    shelf.put(entry, aside)
                if not entry.numbers:
                    continue
            queue.push(entry)
            ready.append(entry.position)
            if entry.blocks:
                blocked = Position(entry.position)
        self.save()
        self._trim()
        return blocked

    def space(self, number: int) -> int:
        """Return how many notifications a subscription can add without evicting any or delaying a publisher."""
        queue, flight, flow = self._queue, self._delivery_progress.flight, self._delivery_progress.flow
        if number in self._shelf.numbers or not queue.half_empty:
            return 0
        head = self._delivery_progress.next() if self.window else None
        if head is not None and 2 * queue.extent(head, queue.next)[1] >= flow.queue_bytes:
            return 0
        return min(queue.free, (flow.queue_messages + 1) // 2 - len(queue) + len(flight)) if self.window else queue.free

    def _trim(self) -> None:
        """Drop the notifications that exceed the quota."""
        if self._is_carrying():
            self._share.carry(self._share.held)
        if self._unread is not None:
            self._unread.trim()
        self._settlement.trim()

    def _is_carrying(self) -> bool:
        """Return whether new notifications are exempt from the limits because of a migration."""
        config, share = self._config, self._share
        if self.arriving is not None or self.frozen_to is not None:
            return share.held <= 2 * config.queue_bytes  # bounds a migration that is stuck
        if not share.carried and (self.marks is None or self.window):
            return False
        # Until they have caught up, migrated sessions share a budget of their own, as they did before the move.
        is_within_quota = self.unsettled <= config.queue_messages and share.held <= config.queue_bytes
        return is_within_quota and share.can_carry_all(config.total_bytes)

    @property
    def last(self) -> Position:
        return Position(self._queue.next - 1 if self.window else 0)

    def _blocks(self, numbers: bytes) -> bool:
        """Return whether the client is connected and one of these subscriptions has the block policy."""
        if not self.window:
            return False
        for number in columns.unpack(columns.UINT32, numbers):
            subscription = self.subscriptions.get(number)
            if subscription is not None and subscription.policy.startswith("block"):
                return True
        return False

    def admits(self, position: Position) -> bool:
        """Return whether the queue has space for everything up to `position`, so that the publisher need not wait.

        This is the case if each of those notifications has left the queue or is within the queue's limit.

        The result can stay False slightly longer than necessary. It is always True for a disconnected session, which is
        limited by its quota instead.
        """
        if not self.window:
            return True
        head = self._delivery_progress.next()
        if head is None:
            return True
        messages, size = self._queue.extent(head, position)
        flow = self._delivery_progress.flow
        return messages < flow.queue_messages and size <= flow.queue_bytes

    @property
    def has_gap(self) -> bool:
        """Whether a damaged file may have lost a part of this session, and the client does not know yet."""
        return DAMAGED in self._losses.unreported

    def take_drops(self) -> list[Dropped]:
        """Return the Dropped frames for the notifications removed since the last call."""
        if not self._losses.unreported:
            return []
        self.save()
        return self._losses.take()

    # Subscriptions -----------------------------------------------------------------------------------------------

    def save_subscription(self, number: int, held: HeldSubscription) -> None:
        self.subscriptions[number] = held
        self._journal.write(SaveSubscription(self.number, number, *held))

    def save_normal_form(self, number: int, normal_form: bytes) -> None:
        self.save_subscription(number, self.subscriptions[number]._replace(normal_form=normal_form))

    @property
    def is_owned(self) -> bool:
        """Whether the session has ever belonged to a user. If so, its stored filters may include that permission."""
        return self._share.is_owned

    def mark_owned(self, identity: str) -> None:
        if not self.is_owned or (identity and not self.identity):
            self._share.is_owned, self.identity = True, identity
            self.save()

    def has_lost_owner(self, gate: Gate) -> bool:
        """Return whether the session's user has been removed, even if a new user has the name."""
        return self.is_owned and gate.has_removed(owner_of(self.client_id), self.identity)

    def close(self, number: int) -> None:
        """Remove a subscription from memory and from disk."""
        held = self.subscriptions.pop(number, None)
        if held is not None:
            self._journal.write(RemoveSubscription(self.number, number))
            if self.mqtt is not None and (self._delivery_progress.flight or self._delivery_progress.deliveries):
                self.mqtt.closed[number] = held.filter
                self.save()
        if number in self._places:
            self.served(number)
        if number in self._shelf.numbers:
            self._shelf.close(number)
            self.save()

    def keep(self, live: Column) -> None:
        self._settlement.keep(live, keeps_redeliveries=self.mqtt is not None and bool(self.mqtt.closed))

    @property
    def _redelivered_for(self) -> Collection[int]:
        """The subscriptions whose notifications are redelivered after a reconnect.

        For an MQTT client, this includes closed subscriptions [3.10.4-3].
        """
        return self.subscriptions if self.mqtt is None else self.subscriptions.keys() | self.mqtt.closed.keys()

    def discard_closed(self) -> None:
        """Remove the notifications that are only kept for an MQTT client's closed subscriptions."""
        if self.mqtt is not None and self.mqtt.closed:
            self.mqtt.closed = {}
            self._settlement.only(self.subscriptions)
            self.save()

    # Subscriptions that are set aside ---------------------------------------------------------------------------------

    @property
    def aside(self) -> frozenset[int]:
        return frozenset(self._shelf.numbers)

    def set_aside(self, numbers: Iterable[int], kept: Collection[int] = ()) -> int:
        """Pause these subscriptions and resume all others. Return how many notifications left or rejoined the queue.

        Their queued and in-flight notifications move to the shelf, in order. The shelved notifications of all other
        subscriptions are appended to the queue.

        Args:
            numbers: The subscriptions to set aside. None of them may be in `serving`.
            kept: Unsettled positions that the client has already passed to its application. They stay in the queue.
        """
        wanted = {number for number in numbers if number in self.subscriptions}
        assert not wanted & self.serving.keys(), "what is valid comes in its place in the queue"
        moved = self._with_shelf().set_aside(wanted, kept, self._blocks) if wanted or self._shelf.numbers else 0
        self.save()
        self._trim()
        return moved

    def _with_shelf(self) -> UnreadSubscriptions:
        if self._unread is None:
            self._shelf = PausedQueue(self.number, self._share, self._config)
            self._unread = UnreadSubscriptions(
                self._shelf, self._queue, self._delivery_progress, self._settlement, self._losses
            )
        return self._unread

    def _read_all(self) -> None:
        """Resume all paused subscriptions and requeue their notifications, dropping the oldest beyond the quota."""
        if self._unread is not None:
            self._unread.trim_for_merge()
        self.set_aside(())

    # Valid publications -----------------------------------------------------------------------------------------------

    @property
    def serving(self) -> dict[int, Initial]:
        """The subscriptions, by number, that are still receiving their retained publications."""
        return self._places.serving

    @property
    def initials(self) -> dict[int, Initial]:
        """The subscriptions that may still receive a retained publication a second time, as a live match."""
        return self._places.initials

    def serve(self, number: int, initial: Initial) -> None:
        """Reserve queue positions, so that a new subscription receives its retained publications before live ones."""
        self._places.open(number, initial)
        self.save()

    def accepts_retained(self, number: int) -> bool:
        """Return whether more retained publications may be queued for a subscription.

        They may fill half of the quota. For a connected client they may exceed that, up to AHEAD unsent ones at a time,
        because the client receives no live notification until it has them all.
        """
        first = self._places.first
        if self.window and first is not None and number == first[0]:
            last, entries = first[1].last, self._queue.entries
            ahead = islice(self._delivery_progress.ready, AHEAD)
            if sum(1 for position in ahead if position <= last and position in entries) < AHEAD:
                return True
        return self._queue.half_empty

    def give(self, number: int, publications: Iterable[RetainedPublication]) -> None:
        """Queue retained publications for a subscription, and write them with the journal's current batch."""
        entries = self._queue.entries
        last = next(reversed(entries)) if entries else 0
        blocks = self._blocks(columns.pack(columns.UINT32, [number]))
        positions = self._places.give(number, publications, blocks=blocks)
        self.save()
        if positions and positions[0] < last:
            # Live notifications are already queued at later positions.
            self._queue.sort()
            self._delivery_progress.insert(positions)
        else:
            self._delivery_progress.growing().extend(positions)
        self._settlement.trim()

    def served(self, number: int) -> None:
        """Mark a subscription's retained publications as all queued, so that the live ones behind them can be sent."""
        self._places.close(number)
        self.save()

    def share_context_retained(self) -> set[int]:
        """Return `context_retained` as a set that the caller may keep and change."""
        if self.context_retained is NO_SET:
            self.context_retained = set()
        return self.context_retained

    def _resume_places(self, state: SavedState) -> None:
        if self._places.resume(state.places, state.given, self.subscriptions):
            self.save()
        if numbers := self.subscriptions.keys() & state.context_retained:
            self.share_context_retained().update(numbers)
        for number in self.context_retained & self.serving.keys():
            self.serving[number].live_has_gaps = True

    # The connection ----------------------------------------------------------------------------------------------

    @property
    def window(self) -> int:
        """The client's receive window; 0 without a connection."""
        return self._delivery_progress.window

    @property
    def is_open(self) -> bool:
        """Whether the current connection is recorded on disk."""
        return self._delivery_progress.is_open

    def has_credit(self) -> bool:
        return self._delivery_progress.has_credit

    def attach(
        self, window: int, instance: int, *, expires_s: int = 0, max_deliver: int = 0, reports_handed: bool = False
    ) -> None:
        """Start a connection. Once it is recorded on disk, all unacknowledged notifications are sent.

        A value of 0 for `expires_s` or `max_deliver` keeps the session's current setting.
        """
        assert not self.window, f"{self.client_id} is connected"
        assert window > 0, "a window of nothing"
        if instance != self.instance:
            self._read_all()  # a new client instance sets subscriptions aside itself, if it supports that
        self.instance = instance
        self.expires_s = expires_s or self.expires_s
        self._settlement.max_deliver = max_deliver or self._settlement.max_deliver
        self._settlement.reports_handed = reports_handed
        self.detached_ms = None
        self._delivery_progress.attach(window)
        for entry in self._queue.entries.values() if self._settlement.spared else ():
            entry.blocks = True
        self._settlement.spared = 0
        self.save()

    def keep_for(self, expires_s: int) -> None:
        """Set how long the session is kept after the connection ends. 0 keeps the current setting."""
        if (expires_s := min(max(expires_s, 0), self._config.expires_s_max)) not in (0, self.expires_s):
            self.expires_s = expires_s
            self.save()

    def detach(self, now_ms: int | None) -> None:
        """End the connection. The notifications in flight will be sent again, flagged as redelivered.

        If `now_ms` is None, the expiry period starts at the next check by `ResidentSessions.expired`.
        """
        if not self.window:
            return
        self.detached_ms = now_ms
        self._settlement.detach()
        self._settlement.only(self._redelivered_for)
        for entry in self._queue.entries.values():
            entry.blocks = False
        self._settlement.trim()
        # The stored window only flags queued notifications after a crash, and is corrected when one is queued.
        if self._queue.entries or self.mqtt is None or self.will_hold_s or self._journal.has_deferred(self):
            self.save()

    def take(self, guard: Guard | None = None) -> list[NotifyBatch]:
        """Return the notifications that may be sent now, one batch per frame, and mark them as in flight.

        Notifications that the guard rejects are settled instead.
        """
        if not self._delivery_progress.ready:
            return []
        withheld: list[OwedNotification] = []
        batches = self._delivery_progress.take(self._places.end, guard, withheld)
        for entry in withheld:
            self._settlement.narrow(entry, b"")
        return batches

    def consume(self, upto: int) -> bool:
        """Acknowledge all notifications up to position `upto`. Return False if that position was never sent."""
        return self._settlement.consume(upto)

    def acknowledge(self, positions: Iterable[int], *, can_wait: bool = False) -> bool:
        """Remove the notifications that the client acknowledges. Return False if one of them was never sent.

        Args:
            can_wait: Allow the disk write to wait for a tick, unless the client needs its window slots back sooner.
        """
        before = len(self._queue.entries)
        is_valid = self._settlement.acknowledge(positions)
        if len(self._queue.entries) < before:
            self.save(can_wait=can_wait and self._delivery_progress.is_half_free)
        return is_valid

    def begin_exchange(self, packet_id: int, sent: SentMessage) -> None:
        """Store the identifier of an outgoing QoS 1 message, unless its PUBACK precedes the next write."""
        assert self.mqtt is not None, "not an MQTT session"
        self.mqtt.sent[packet_id] = sent
        self._journal.changed(self, can_wait=True)

    def end_exchange(self, packet_id: int, position: int) -> None:
        """Apply the PUBACK of a notification's only packet."""
        assert self.mqtt is not None, "not an MQTT session"
        was_sent = self._settlement.acknowledge((position,))
        assert was_sent, f"{self.client_id} has an exchange for position {position}, which was never sent"
        self.mqtt.sent.pop(packet_id, None)
        self.mqtt.sent = self.mqtt.sent or {}  # frees the hash table
        self._journal.changed(self, can_wait=self._delivery_progress.is_half_free)

    def count_handed(self, positions: Iterable[int]) -> bool:
        """Increment the delivery count of the notifications at these queue positions.

        The client has reported that it passed them to its application. Returns False if a position was never sent.
        """
        return self._settlement.handed(positions)

    def refuse(self, positions: Iterable[int], now_ms: int) -> bool:
        """Schedule the redelivery of notifications that the client has refused.

        Returns False if one of the queue positions was never sent.
        """
        return self._settlement.refuse(positions, self._redelivered_for, now_ms)

    def reject(self, rejections: Iterable[tuple[int, str]]) -> bool:
        """Make dead letters of these (position, reason) pairs. Return False if a position was never sent."""
        return self._settlement.reject(rejections)

    def resend(self, entry: OwedNotification) -> bool:
        """Append a dead letter to the queue. Return False if the queue is half full, so that it evicts nothing."""
        if not self._queue.half_empty:
            return False
        entry.told_under = fingerprint(self.receives or "") if entry.facts else b""
        self._delivery_progress.growing().append(self._queue.push(entry).position)
        self.save()
        return True

    @property
    def has_delayed(self) -> bool:
        return bool(self._delivery_progress.delayed)

    def retry_due(self, now_ms: int) -> None:
        if self._delivery_progress.retry_due(now_ms):
            self.save()

    # Migration --------------------------------------------------------------------------------------------------------

    def after(self) -> int:
        """Return the queue position at which the session will continue after a migration.

        It is beyond any position that this queue will use.
        """
        return self._queue.next + RESERVED

    def arrive(self, after: int, source: int, handover: int, subscriptions: dict[int, HeldSubscription]) -> None:
        """Start queueing notifications for a session that is migrating to this connection point.

        `source` is the slot of the connection point that it comes from, and `after` is the first queue position to use.
        """
        self.arriving = source, handover
        self.marks = SessionMarks()
        self._queue.next = after
        self._queue.stored = after - 1
        for number, held in subscriptions.items():
            self.save_subscription(number, held)
        self.save()

    @property
    def will_hold_s(self) -> int:
        return 0 if self.mqtt is None else self.mqtt.will_hold_s

    def keep_marks(self, marks: Iterable[tuple[str, int, int]]) -> None:
        """Give a departing session its own watermarks, because the connection point's advance without it."""
        if self.marks is None:
            self.marks = SessionMarks()
            for publisher, instance, sequence in marks:
                self.mark((publisher, instance), sequence)
            self.save()

    def freeze(self, to: int) -> None:
        """Start moving the session to the slot `to`. It stops accepting notifications once that is on disk."""
        self.frozen_to = to
        self._share.carry(self._share.held)
        self._read_all()
        self.save()

    def handed(self) -> tuple[bytes, bytes, list[tuple[int, StoredNotification]]]:
        """Export the session for migration, as (encoded state, encoded delivery counts, notifications).

        The target connection point passes them to `take_over`.
        """
        assert not self.window, f"{self.client_id} is connected"
        entries = [(entry.position, entry.to_store()) for entry in self._queue.entries.values()]
        return (
            msgspec.msgpack.encode(self._state(self.upto)),
            msgspec.msgpack.encode(self._delivery_progress.deliveries),
            entries,
        )

    def take_over(
        self,
        encoded: bytes,
        deliveries: bytes,
        entries: Iterable[tuple[int, StoredNotification]],
        marks: Iterable[tuple[str, int, int]],
        *,
        shared: Collection[int] = (),
        given: Collection[SharedMatch] = (),
    ) -> None:
        """Complete a migration by importing the session's state and notifications from its previous connection point.

        The imported notifications go before those that were queued here meanwhile. Duplicates are removed from the
        latter. `SessionMarks` describes `shared` and `given`.
        """
        assert self.arriving is not None, f"{self.client_id} is at home"
        state = decode_state(encoded)
        self.arriving = None
        self._settlement.spared = SPARED if self.client_id.startswith(PUBLISHER_PREFIX) else 0
        self.instance, self.expires_s = state.instance, state.expires_s
        self._settlement.max_deliver = state.max_deliver
        self.name, self.receives = state.name, state.receives
        self.mqtt = state.mqtt
        self.publishers.inherit(state.recent_digests)
        self._share.is_owned, self.identity = self.is_owned or state.owned, state.identity or self.identity
        self._losses.unreported = state.unreported or NO_DICT
        own = self._queue.put_before(state.upto, state.next_position, state.settled, entries)
        delivery_progress = self._delivery_progress
        delivery_progress.deliveries = decode_deliveries(deliveries)
        delivery_progress.counted = True
        delivery_progress.sent = max((state.sent, *delivery_progress.deliveries))
        delivery_progress.inherited = state.next_position - 1
        self._resume_places(state)
        theirs = {(publisher, instance): sequence for publisher, instance, sequence in marks}
        for origin, sequence in theirs.items():
            self.mark(origin, sequence)
        if self.marks is not None:
            self.marks.given = given
        for entry in own:
            numbers = columns.unpack(columns.UINT32, entry.numbers)
            origin = entry.run[:2]
            if theirs.get(origin, 0) >= entry.sequence:
                kept = [one for one in numbers if one in shared and (one, *origin, entry.sequence) not in given]
            else:
                kept = [
                    number
                    for number in numbers
                    if number not in self.initials or self.initials[number].admits(origin, entry.sequence)
                ]
            if len(kept) < len(numbers):
                self._settlement.narrow(entry, columns.pack(columns.UINT32, kept))
        self._settlement.only(self._redelivered_for)
        self._share.carry(self._share.held)
        self.save()

    def deduplicate(self, chunk: Chunk, shared: Collection[int] = ()) -> Chunk:
        """Remove the publications that this migrated session has already received, here or before it moved."""
        assert self.marks is not None, f"{self.client_id} has not moved"
        new = self.marks.new_of(chunk, shared)
        for origin in dict.fromkeys(new.runs[run][:2] for run in set(columns.unpack(columns.UINT32, new.run))):
            self._journal.write(SaveMark(self.number, *origin, self.marks.upto(origin)))
        return new

    def mark(self, origin: tuple[str, int], sequence: int) -> bool:
        """Record a publisher's sequence number for deduplication, and return whether it is new.

        Returns False if the session does no deduplication of its own. Only a recently migrated session does.
        """
        if self.marks is None or not self.marks.raise_to(origin, sequence):
            return False
        self._journal.write(SaveMark(self.number, *origin, sequence))
        return True

    def received_from(self, publishers: Iterable[str]) -> None:
        """Record the publishers of new notifications, whose watermarks the session would need after a migration."""
        if self.publishers.add(publishers):
            self.save()

    def restart_mark_expiry(self) -> None:
        """Restart the expiry timer of the deduplication state, because a recovery retransmits publications."""
        self.publishers.since_ms = None
        if self.marks is not None:
            self.marks.since_ms = None

    def expire_marks(self, now_ms: int, away_ms: int) -> None:
        """Expire the session's recent publishers, and the watermarks that it has from a migration (`marks.py`)."""
        if self.frozen_to is not None:
            return
        if self.publishers.tick(now_ms, away_ms):
            self.save()  # or an idle session would need all watermarks again after each restart
        if self.marks is not None and self.marks.over(now_ms, away_ms):
            self.marks = None
            self._journal.write(ForgetMarks(self.number))
            self.save()

    # Persistence ------------------------------------------------------------------------------------------------------

    @property
    def upto(self) -> int:
        """The queue position up to which all notifications are acknowledged or removed."""
        return self._queue.upto(self._places.free)

    @property
    def sent(self) -> int:
        """The highest queue position that may have been sent."""
        return self._delivery_progress.sent

    def gather(self) -> tuple[list[Write], _Receipt]:
        """Return the session's pending disk writes, and a receipt to pass to `on_disk` once they are done."""
        queue = self._queue
        if self.mqtt is not None and self.mqtt.closed:
            needed = self._settlement.unacknowledged_subscriptions()
            self.mqtt.closed = {number: text for number, text in self.mqtt.closed.items() if number in needed}
        given = queue.fresh_below_stored() if queue.unstored else []
        upto = self.upto
        writes = queue.appends() + queue.discard(upto)
        if self._unread is not None:
            writes += self._shelf.gather()
        # If all positions are settled, deleting their segments records that: `restored` derives `upto` from the rest.
        if self._is_outdated or upto < queue.next - 1:
            self._is_outdated = self.mqtt is not None and bool(self.mqtt.sent or self.mqtt.closed)
            writes.append(SaveSession(self.number, msgspec.msgpack.encode(self._state(upto))))
        share = self._share
        share.carried = min(share.carried, share.held)  # the exemption shrinks as the client catches up
        if self._delivery_progress.counted or share.carried != share.saved:
            self._delivery_progress.counted, share.saved = False, share.carried
            counts = self._delivery_progress.deliveries | ({CARRIED: share.carried} if share.carried else {})
            writes.append(SaveDeliveries(self.number, msgspec.msgpack.encode(counts)))
        return writes, _Receipt(queue.next - 1, self._delivery_progress.gather(), given, list(self._places.closed))

    def _state(self, upto: int) -> SavedState:
        queue, places = self._queue, self._places
        return SavedState(
            self.client_id,
            self.instance,
            self.expires_s,
            self._settlement.max_deliver,
            queue.next,
            upto,
            queue.settled.pairs(),
            self._delivery_progress.window,
            self._losses.unreported,
            places.placed() if places.serving else [],
            places.given() if places.initials else [],
            self.name,
            self.arriving,
            self.frozen_to,
            self.marks is not None,
            sorted(self._shelf.numbers),
            self._unread is not None and self._unread.has_set_aside,
            self._share.is_owned,
            self.receives,
            mqtt=self.mqtt,
            context=self.context,
            context_retained=sorted(self.context_retained),
            identity=self.identity,
            digests=self.publishers.digests,
        )

    def on_disk(self, receipt: Any) -> None:
        """Apply the changes that were waiting for the writes with this receipt."""
        assert isinstance(receipt, _Receipt), "a receipt of somebody else"
        self._queue.stored = max(self._queue.stored, receipt.last)
        if receipt.given:
            self._queue.unstored = self._queue.unstored.difference(receipt.given) or NO_SET
        if receipt.closed:
            self._places.on_disk(receipt.closed)
        self._delivery_progress.on_disk(receipt.freed)

    def end(self) -> None:
        """End the session, and release its share of the connection point's byte limit."""
        self._queue.end()
        if self._unread is not None:
            self._shelf.end()
        self._settlement.end()
        self._journal.gone(self)

    def check(self) -> None:
        queue, places = self._queue, self._places
        for part in (queue, places, self._delivery_progress, self._shelf):
            part.check()
        upto = self.upto
        known = [(position, position) for position in queue.entries]
        known += [(max(first, upto + 1), last) for first, last in queue.settled.pairs() if last > upto]
        known += places.free_stretches()
        following = upto + 1
        for first, last in sorted(known):
            assert first == following, f"positions from {following} to {first - 1} are lost, or {first} is there twice"
            following = last + 1
        assert following == queue.next, f"positions from {following} on are lost"
