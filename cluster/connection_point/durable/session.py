"""One durable session, as the rest of the connection point sees it: each call is passed on to the parts it concerns.

A session may move to another connection point (`session_sender.py`, `session_receiver.py`). First the new home holds
the session's subscriptions as well, and keeps what they match at positions far above the others (`arriving`). Then the
former home takes nothing more for the session (`frozen_to`), and the new one takes over everything that it holds.
Publications that both have received are recognised by how far the former home had got with each publisher; the session
keeps that in `marks`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import islice, repeat
from typing import Any, NamedTuple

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
from cluster.connection_point.durable.losses import Losses
from cluster.connection_point.durable.marks import SessionMarks
from cluster.connection_point.durable.places import RESERVED, Places
from cluster.connection_point.durable.queue import SharedUsage, UnsettledQueue
from cluster.connection_point.durable.settlement import Settlement
from cluster.connection_point.durable.shelf import Shelf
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
from cluster.connection_point.valid.initial import Initial
from cluster.language.tree import Scalar
from cluster.messages import ValidPublication
from cluster.wire import columns
from cluster.wire.columns import Column
from cluster.wire.frames import Dropped
from cluster.wire.mqtt_state import MqttState
from cluster.wire.sequences import Ranges

AHEAD = 512
"""What is valid is given to a client that is connected as long as fewer than so many wait to be sent before it."""


class _Receipt(NamedTuple):
    """What changes when the writes that `gather` has returned are on disk.

    last: every position up to here is there. given: positions of valid publications that are there, too.
    """

    last: int
    freed: Freed
    given: list[int]
    closed: list[int]


class DurableSession(SessionQueue):
    """The session. number: names it at this connection point, and is never used for another one.

    journal: is told when something is to be written. room: the bytes of all sessions of the connection point.
    frame_bytes: the limit of a Notify frame.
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
        """The number by which the client knows the session: the one that it had at its first home."""
        self.client_id = client_id
        self.arriving: tuple[int, int] | None = None
        """Set while the session is about to move here: its present home, and the number of the attempt."""
        self.frozen_to: int | None = None
        """Set when the session is about to move: its new home. It takes nothing more as soon as that is on disk."""
        self.frozen = False
        """Whether it is on disk that the session takes nothing more."""
        self.marks: SessionMarks | None = None
        """For a session that has moved lately, or is about to: the last sequence it was offered of each publisher."""
        self.is_owned = False
        """Whether it has belonged to a user: then its normal forms may have been made with a permission."""
        self.receives: str | None = None
        """What its user could receive while its rules made their state; None if it has had no rule."""
        self.is_known_here = True
        """False while the coordinator has not confirmed that this is the home of a session that has moved here."""
        self.mqtt: MqttState | None = None
        """Packet identifiers and will, if an MQTT client has used the session (`mqtt_sessions.py`)."""
        self.instance = 0
        self.expires_s = config.expires_s
        self._expires_s_max = config.expires_s_max
        self.subscriptions: dict[int, HeldSubscription] = {}
        self.context: dict[str, Scalar] = {}
        """The values of the `$names` in its subscriptions."""
        self.context_valid: set[int] = set()
        """The subscriptions that are given valid publications whenever these values change."""
        self.detached_ms: int | None = None
        """Since when there is no connection; None while there is one, or until the first Tick after a restart."""
        self._journal = journal
        self._flow = flow
        self._queue = UnsettledQueue(number, usage, config)
        self._places = Places(self._queue)
        self._delivery_progress = DeliveryProgress(self._queue, config, flow, frame_bytes)
        self._losses = Losses()
        self._shelf = Shelf(number, usage, config)
        self._settlement = Settlement(
            client_id, config.max_deliver, self._queue, self._delivery_progress, self._losses, journal, self.save
        )
        self._unread = UnreadSubscriptions(
            self._shelf, self._queue, self._delivery_progress, self._settlement, self._losses, self._blocks
        )

    @classmethod
    def restored(
        cls, saved: SavedSession, journal: Journal, usage: SharedUsage, config: Durable, flow: Flow, frame_bytes: int
    ) -> DurableSession:
        """Return the session from disk. Notifications that may have been in flight are flagged."""
        state = decode_state(saved.state)
        session = cls(saved.session, state.client_id, journal, usage, config, flow, frame_bytes)
        queue, delivery_progress = session._queue, session._delivery_progress
        session.instance = state.instance
        session.expires_s = state.expires_s
        session._settlement.max_deliver = state.max_deliver
        session.name = state.name or saved.session
        session.is_owned, session.receives = state.owned, state.receives
        session.mqtt = state.mqtt
        session.context = state.context
        session.arriving, session.frozen_to = state.arriving, state.frozen_to
        session.frozen = state.frozen_to is not None
        if state.moved:
            session.marks = SessionMarks(saved.marks)
        queue.next = state.next_position
        queue.stored = state.next_position - 1
        queue.settled = Ranges(state.settled)
        queue.discarded = state.upto
        session._losses.unreported = dict(state.untold)
        for held in saved.subscriptions:
            session.subscriptions[held.number] = HeldSubscription(held.filter, held.policy, held.normal_form)
        session._unread.parted = state.parted
        aside = [(first, decode_entries(encoded)) for first, _, encoded in saved.segments if first >= ASIDE]
        session._shelf.restore(state.aside, aside)
        for first, _, encoded in saved.segments:
            if first >= ASIDE:
                break
            for position, one in enumerate(decode_entries(encoded), first):
                if position > state.upto and position not in queue.settled:
                    queue.add(OwedNotification.stored(position, one), stored=True)
        session._unread.remove_duplicates()
        session._resume_places(state)
        if saved.deliveries:
            known = decode_deliveries(saved.deliveries)
            delivery_progress.deliveries = {one: count for one, count in known.items() if one in queue.entries}
        session._settlement.only(session.subscriptions)
        # That settles what was underway for closed subscriptions. The client may still acknowledge it.
        delivery_progress.sent = max((session._state().sent, *delivery_progress.deliveries))
        if state.window:
            first_place = session._places.first
            last = queue.next if first_place is None else first_place[1].last
            may_go = [position for position in queue.entries if position <= last]
            session._settlement.unacknowledged(may_go[: state.window])
            journal.changed(session)
        return session

    def save(self) -> None:
        self._journal.changed(self)

    # What it is owed ---------------------------------------------------------------------------------------------

    @property
    def queued(self) -> int:
        """Notifications that are not settled and not underway."""
        return len(self._queue) - len(self._delivery_progress.flight) + len(self._shelf)

    @property
    def unsettled(self) -> int:
        """Notifications that are not settled."""
        return len(self._queue) + len(self._shelf)

    @property
    def held_bytes(self) -> int:
        """What these cost to keep."""
        return self._queue.bytes + self._shelf.bytes

    def owes(self, position: int) -> bool:
        """Tell whether the notification at this position is in the queue."""
        return position in self._queue.entries

    def take_counts(self) -> tuple[int, int]:
        """Return how many were removed for want of room, and how many went to the dead letters, since last asked."""
        return self._losses.take_counts()

    def find(self, publisher: str, sequence: int) -> dict[str, Any] | None:
        """Return where the notification of a publication is, for `why.py`; None if none is unsettled."""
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

    def push(self, chunk: Chunk) -> Position:
        """Take notifications; they are on disk with the journal's present portion. Ask `admits` about the position."""
        lengths = columns.unpack(columns.UINT32, chunk.lengths)
        matches = columns.unpack(columns.UINT32, chunk.matches)
        numbers = columns.cut(chunk.numbers, [4 * count for count in matches])
        payloads = columns.cut(chunk.payload, lengths)
        blocked = Position(0)
        told_under = fingerprint(self.receives or "") if chunk.facts else b""
        for run, sequence, own, payload, facts in zip(
            columns.unpack(columns.UINT32, chunk.run),
            columns.unpack(columns.UINT64, chunk.sequence),
            numbers,
            payloads,
            chunk.facts or repeat(None, len(chunk)),
            strict=True,
        ):
            read, aside = self._shelf.split(own)
            entry = OwedNotification(
                0, chunk.runs[run], sequence, read, payload, self._blocks(read), False, facts, told_under
            )
            if aside:
                self._shelf.put(entry, aside)
                if not read:
                    continue
            self._queue.push(entry)
            self._delivery_progress.ready.append(entry.position)
            if entry.blocks:
                blocked = Position(entry.position)
        self.save()
        self._trim()
        return blocked

    def _trim(self) -> None:
        """Remove what goes beyond the limits."""
        self._unread.trim()
        self._settlement.trim()

    @property
    def last(self) -> Position:
        """The position of the last one that a publisher may wait for, for `admits`."""
        return Position(self._queue.next - 1 if self.window else 0)

    def _blocks(self, numbers: bytes) -> bool:
        """Tell whether the publisher of a notification for these subscriptions has to wait until there is room."""
        if not self.window:
            return False
        for number in columns.unpack(columns.UINT32, numbers):
            subscription = self.subscriptions.get(number)
            if subscription is not None and subscription.policy == "block":
                return True
        return False

    def admits(self, position: Position) -> bool:
        """Tell whether everything up to the position is gone or within the queue's limit, so that its publisher need
        not wait. The answer may be no for a little longer than needed. Without a connection it is yes: the quota
        applies."""
        if not self.window:
            return True
        head = self._delivery_progress.next()
        if head is None:
            return True
        messages, size = self._queue.extent(head, position)
        return messages < self._flow.queue_messages and size <= self._flow.queue_bytes

    def take_drops(self) -> list[Dropped]:
        """Return what the client is to be told of what was removed since the last call."""
        frames = self._losses.take()
        if frames:
            self.save()
        return frames

    # Subscriptions -----------------------------------------------------------------------------------------------

    def save_subscription(self, number: int, held: HeldSubscription) -> None:
        """Add or update a subscription; it is on disk with the journal's present portion."""
        self.subscriptions[number] = held
        self._journal.write(SaveSubscription(self.number, number, *held))

    def save_normal_form(self, number: int, normal_form: bytes) -> None:
        """Note a subscription's new normal form, as its user's permission or its context has changed."""
        self.save_subscription(number, self.subscriptions[number]._replace(normal_form=normal_form))

    def mark_owned(self) -> None:
        """Take note that the session belongs to a user."""
        if not self.is_owned:
            self.is_owned = True
            self.save()

    def close(self, number: int) -> None:
        """Remove a subscription, here and on disk."""
        if self.subscriptions.pop(number, None) is not None:
            self._journal.write(RemoveSubscription(self.number, number))
        if number in self._places:
            self.served(number)
        if number in self._shelf.numbers:
            self._shelf.close(number)
            self.save()

    def keep(self, live: Column) -> None:
        """Settle what waits for subscriptions that are not `live` (a mask by number): nobody wants it any more."""
        self._settlement.keep(live)

    # Subscriptions that nobody reads -----------------------------------------------------------------------------

    @property
    def aside(self) -> frozenset[int]:
        """The subscriptions that are set aside."""
        return frozenset(self._shelf.numbers)

    def set_aside(self, numbers: Iterable[int], kept: Collection[int] = ()) -> int:
        """Set aside these subscriptions and no others; return how many notifications that has moved.

        kept: positions that the client has handed out, of those that it was sent and has not settled. Everything else
        that waits for these subscriptions, or is underway for them, goes to the shelf, in its order. What waited there
        for others that are read again comes behind what is in the queue. None of them is `serving`.
        """
        wanted = {number for number in numbers if number in self.subscriptions}
        assert not wanted & self.serving.keys(), "what is valid comes in its place in the queue"
        moved = self._unread.set_aside(wanted, kept)
        self.save()
        self._trim()
        return moved

    def _read_all(self) -> None:
        """Put all that was set aside into the queue; what both together have beyond the quota is removed from it
        first."""
        self._unread.trim_for_merge()
        self.set_aside(())

    # What is valid -----------------------------------------------------------------------------------------------

    @property
    def serving(self) -> dict[int, Initial]:
        """By number, the subscriptions that are being given what is valid."""
        return self._places.serving

    @property
    def initials(self) -> dict[int, Initial]:
        """These, and those to which a given publication may still come live; the connection point removes them."""
        return self._places.initials

    def serve(self, number: int, initial: Initial) -> None:
        """Reserve positions for a new subscription that is to be given valid publications before live ones."""
        self._places.open(number, initial)
        self.save()

    def accepts_valid(self, number: int) -> bool:
        """Tell whether a subscription may be given more valid publications.

        Without a connection they fill the queue to half of its quota. With one they may go beyond, up to AHEAD at a
        time: the client gets nothing live before it has them all.
        """
        first = self._places.first
        if self.window and first is not None and number == first[0]:
            last, entries = first[1].last, self._queue.entries
            ahead = islice(self._delivery_progress.ready, AHEAD)
            if sum(1 for position in ahead if position <= last and position in entries) < AHEAD:
                return True
        return self._queue.half_empty

    def give(self, number: int, publications: Iterable[ValidPublication]) -> None:
        """Put valid publications for a subscription into the queue; they are on disk with the present portion."""
        entries = self._queue.entries
        last = next(reversed(entries)) if entries else 0
        blocks = self._blocks(columns.pack(columns.UINT32, [number]))
        positions = self._places.give(number, publications, blocks=blocks)
        self.save()
        if positions and positions[0] < last:
            # Live ones are behind them.
            self._queue.sort()
            self._delivery_progress.insert(positions)
        else:
            self._delivery_progress.ready.extend(positions)
        self._settlement.trim()

    def served(self, number: int) -> None:
        """End giving valid publications to a subscription: it has them all, or is closed. Live ones may be sent now."""
        self._places.close(number)
        self.save()

    def _resume_places(self, state: SavedState) -> None:
        if self._places.resume(state.places, state.given, self.subscriptions):
            self.save()
        self.context_valid.update(self.subscriptions.keys() & state.context_valid)
        for number in self.context_valid & self.serving.keys():
            self.serving[number].live_has_gaps = True

    # The connection ----------------------------------------------------------------------------------------------

    @property
    def window(self) -> int:
        """How many notifications the client takes at once; 0 without a connection."""
        return self._delivery_progress.window

    @property
    def is_open(self) -> bool:
        """Whether it is on disk that the client is connected."""
        return self._delivery_progress.is_open

    def has_credit(self) -> bool:
        """Tell whether the client may be sent more."""
        return self._delivery_progress.has_credit

    def attach(
        self, window: int, instance: int, *, expires_s: int = 0, max_deliver: int = 0, reports_handed: bool = False
    ) -> None:
        """Begin a connection; once it is on disk, everything unsettled is sent. expires_s, max_deliver: 0 changes
        nothing."""
        assert not self.window, f"{self.client_id} is connected"
        assert window > 0, "a window of nothing"
        if instance != self.instance:
            self._read_all()  # another program says anew what it reads, or does not know how to
        self.instance = instance
        self.expires_s = expires_s or self.expires_s
        self._settlement.max_deliver = max_deliver or self._settlement.max_deliver
        self._settlement.reports_handed = reports_handed
        self.detached_ms = None
        self._delivery_progress.attach(window)
        self.save()

    def keep_for(self, expires_s: int) -> None:
        """End so long after the connection that is about to end; 0 changes nothing."""
        self.expires_s = min(max(expires_s, 0), self._expires_s_max) or self.expires_s

    def detach(self, now_ms: int | None) -> None:
        """The connection is gone: what was in flight comes again, flagged. None: not known when; the session
        is kept for its time from when `ResidentSessions.expired` first looks."""
        if not self.window:
            return
        self.detached_ms = now_ms
        self._settlement.detach()
        self._settlement.only(self.subscriptions)
        for entry in self._queue.entries.values():
            entry.blocks = False
        self._settlement.trim()
        self.save()

    def take(self, guard: Guard | None = None) -> list[NotifyBatch]:
        """Return what may be sent now, as portions that fit one frame each; it counts as underway. What the guard does
        not admit is settled."""
        withheld: list[OwedNotification] = []
        batches = self._delivery_progress.take(self._places.end, guard, withheld)
        for entry in withheld:
            self._settlement.narrow(entry, b"")
        return batches

    def consume(self, upto: int) -> bool:
        """Settle everything up to the position, as the client asks. Returns False if it was never sent that far."""
        return self._settlement.consume(upto)

    def acknowledge(self, positions: Iterable[int]) -> bool:
        """Settle the positions that the client acknowledges. Returns False if one of them was never sent."""
        return self._settlement.acknowledge(positions)

    def count_handed(self, positions: Iterable[int]) -> bool:
        """Count a delivery of what the client has handed to its program. Returns False if a position was never sent."""
        return self._settlement.handed(positions)

    def refuse(self, positions: Iterable[int], now_ms: int) -> bool:
        """Have the positions that the client refuses sent again. Returns False if one of them was never sent."""
        return self._settlement.refuse(positions, now_ms)

    @property
    def has_delayed(self) -> bool:
        """Whether refused notifications wait for their retry."""
        return bool(self._delivery_progress.delayed)

    def retry_due(self, now_ms: int) -> None:
        """Send the refused notifications again whose delay is over."""
        if self._delivery_progress.retry_due(now_ms):
            self.save()

    # Another home ------------------------------------------------------------------------------------------------

    def after(self) -> int:
        """Return a position that this home will never reach, from which a new home may count."""
        return self._queue.next + RESERVED

    def arrive(self, after: int, source: int, handover: int, subscriptions: dict[int, HeldSubscription]) -> None:
        """Begin to keep what the subscriptions match, for a session whose home is still another connection point."""
        self.arriving = source, handover
        self.marks = SessionMarks()
        self._queue.next = after
        self._queue.stored = after - 1
        for number, held in subscriptions.items():
            self.save_subscription(number, held)
        self.save()

    def freeze(self, to: int) -> None:
        """Take nothing more as soon as that is on disk, as the session is about to move."""
        self._read_all()
        self.frozen_to = to
        self.save()

    def handed(self) -> tuple[bytes, bytes, list[tuple[int, StoredNotification]]]:
        """Return everything, for `take_over`: the state, the deliveries, and the notifications by position."""
        assert not self.window, f"{self.client_id} is connected"
        entries = [(entry.position, entry.to_store()) for entry in self._queue.entries.values()]
        return (
            msgspec.msgpack.encode(self._state()),
            msgspec.msgpack.encode(self._delivery_progress.deliveries),
            entries,
        )

    def take_over(
        self,
        encoded: bytes,
        deliveries: bytes,
        entries: Iterable[tuple[int, StoredNotification]],
        marks: Iterable[tuple[str, int, int]],
    ) -> None:
        """Make this the session's home: put what the former home had before what has come here, and remove from the
        latter what the former home had too."""
        assert self.arriving is not None, f"{self.client_id} is at home"
        state = decode_state(encoded)
        self.arriving = None
        self.instance, self.expires_s = state.instance, state.expires_s
        self._settlement.max_deliver = state.max_deliver
        self.name, self.receives = state.name, state.receives
        self.mqtt = state.mqtt
        self.is_owned = self.is_owned or state.owned
        self._losses.unreported = dict(state.untold)
        own = self._queue.put_before(state.upto, state.next_position, state.settled, entries)
        delivery_progress = self._delivery_progress
        delivery_progress.deliveries = decode_deliveries(deliveries)
        delivery_progress.counted = True
        delivery_progress.sent = max((state.sent, *delivery_progress.deliveries))
        self._resume_places(state)
        theirs = {(publisher, instance): sequence for publisher, instance, sequence in marks}
        for origin, sequence in theirs.items():
            self.mark(origin, sequence)
        for entry in own:
            numbers = columns.unpack(columns.UINT32, entry.numbers)
            origin = entry.run[:2]
            if theirs.get(origin, 0) >= entry.sequence:
                kept: list[int] = []
            else:
                kept = [
                    number
                    for number in numbers
                    if number not in self.initials or self.initials[number].admits(origin, entry.sequence)
                ]
            if len(kept) < len(numbers):
                self._settlement.narrow(entry, columns.pack(columns.UINT32, kept))
        self._settlement.only(self.subscriptions)
        self.save()
        self._settlement.trim()

    def deduplicate(self, chunk: Chunk) -> Chunk:
        """Return the chunk without what this session, which has moved, was offered before, here or at a former home."""
        assert self.marks is not None, f"{self.client_id} has not moved"
        return self.marks.new_of(chunk, self.mark)

    def mark(self, origin: tuple[str, int], sequence: int) -> bool:
        """Note that the session is offered a publication, if it has marks; tell whether it is new to the session."""
        if self.marks is None or not self.marks.raise_to(origin, sequence):
            return False
        self._journal.write(SaveMark(self.number, *origin, sequence))
        return True

    def restart_mark_expiry(self) -> None:
        """Keep the marks for the whole time again, as a recovery begins: what was underway comes again."""
        if self.marks is not None:
            self.marks.since_ms = None

    def expire_marks(self, now_ms: int, away_ms: int) -> None:
        """Delete the marks when they can no longer matter; see `marks.py`."""
        if self.marks is not None and self.frozen_to is None and self.marks.over(now_ms, away_ms):
            self.marks = None
            self._journal.write(ForgetMarks(self.number))
            self.save()

    # On disk -----------------------------------------------------------------------------------------------------

    @property
    def upto(self) -> int:
        """Every position up to this one is settled."""
        return self._queue.upto(self._places.free)

    def gather(self) -> tuple[list[Write], _Receipt]:
        """Return what is to be written; see Journal."""
        queue = self._queue
        given = queue.fresh_below_stored()
        writes = [*queue.appends(), *queue.discard(self.upto), *self._shelf.gather()]
        writes.append(SaveSession(self.number, msgspec.msgpack.encode(self._state())))
        if self._delivery_progress.counted:
            self._delivery_progress.counted = False
            writes.append(SaveDeliveries(self.number, msgspec.msgpack.encode(self._delivery_progress.deliveries)))
        return writes, _Receipt(queue.next - 1, self._delivery_progress.gather(), given, list(self._places.closed))

    def _state(self) -> SavedState:
        queue, places = self._queue, self._places
        return SavedState(
            self.client_id,
            self.instance,
            self.expires_s,
            self._settlement.max_deliver,
            queue.next,
            self.upto,
            queue.settled.pairs(),
            self.window,
            self._losses.unreported,
            places.placed(),
            places.given(),
            self.name,
            self.arriving,
            self.frozen_to,
            self.marks is not None,
            sorted(self._shelf.numbers),
            self._unread.parted,
            self.is_owned,
            self.receives,
            mqtt=self.mqtt,
            context=self.context,
            context_valid=sorted(self.context_valid),
        )

    def on_disk(self, receipt: Any) -> None:
        """Take note that the writes of the `gather` with this receipt are on disk."""
        assert isinstance(receipt, _Receipt), "a receipt of somebody else"
        self._queue.stored = max(self._queue.stored, receipt.last)
        self._queue.unstored.difference_update(receipt.given)
        self._places.on_disk(receipt.closed)
        self._delivery_progress.on_disk(receipt.freed)

    def end(self) -> None:
        """End the session, and free its room."""
        self._queue.end()
        self._shelf.end()
        self._journal.gone(self)

    def check(self) -> None:
        """Assert every invariant; costly, for tests."""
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
