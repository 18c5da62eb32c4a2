"""Moves state from this connection point, the *donor*, to another, the *receiver*, while notifications flow.

A *handover* moves one `Cargo`: a durable session, some keys of a condition, a clean MQTT session or an SDK client. Its
subscriber gets every notification once and in order. The steps are the same for all of them:

    OFFERED    PrepareMove asks the receiver to subscribe too. It buffers the notifications, and sends none.
    HELD       The receiver has subscribed. The handover waits for a barrier (`barrier.py`).
    FLUSHED    The barrier has passed, so the receiver gets every notification that is not here yet. The handover
               waits until the cargo may be cut. By now, the session has its own *marks* (`queue/marks.py`).
    CUTTING    The *cut* ends the cargo's service here. It is being written to disk.
    CUT        The cut is on disk. The handover waits until the channel has space, and the client is released.
    SENT       The receiver is sent the cut and the marks, with which it removes the duplicates from its buffer. Its
               reply `taken` ends the handover, and the donor deletes the cargo.
    REOFFERED  One side has restarted after the cut. The offer is repeated, and `held` leads back to CUT.

**Before the cut**, the donor owns the cargo, and the handover can be cancelled. A departure, a division and an SDK
client then try again. A recovery cancels it too: the receiver may have a publication without an earlier one that was on
its way here, and would take that one's retransmission for a duplicate. A donor that crashes before the cut is on disk
restarts with the cargo at home, and cancels the handover when the receiver repeats `held`.

**Once the cut is on disk**, only the receiver has the newer notifications, so there is no way back. The receiver's copy
was on disk before `held`. A restarted donor restores the cargo with the residence CUT, and passes it to `resume`. It
repeats the offer under a new number, ignores `held` for the old number, and sends the cut again. If the receiver has
the cut already, it just replies `taken` (`session_receiver.py`).

A cargo without a disk is sent as soon as it is cut. It ends with the process that has it, as it would without a move.
Its will does have a disk, and stays with the donor until `taken` (`mqtt/will.py`).
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from itertools import islice

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.durable.entries import HeldMessage
from cluster.connection_point.journal import Journal
from cluster.connection_point.migration.barrier import Barrier
from cluster.connection_point.migration.moving_messages import SentMessages
from cluster.connection_point.queue.deduplication import keep_marks
from cluster.connection_point.queue.marks import Base
from cluster.connection_point.queue.residence import Residence
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.records import Session
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.helpers.empty import NO_DICT
from cluster.messages.handover import AboutHandover, CancelMove, Cut, Offer, PrepareMove, ShareMarks, TransferSession
from cluster.messages.ids import first_number
from cluster.wire.sequences import Watermarks

STEP_MS = 20_000
"""How long one step of a move may take, before the move is cancelled or the client is disconnected."""
RETRY_MS = ADVANCE_MS = 1_000
PER_TICK = 250
"""How many offers, and how many cuts, are sent per tick. All of them at once could take seconds."""
MARKS_AT_ONCE = 250
"""Paces large moves: this many marks count as one cut in PER_TICK, and delay the next offers by 1 ms."""


class Step(Enum):
    OFFERED = auto()
    HELD = auto()
    FLUSHED = auto()
    CUTTING = auto()
    CUT = auto()
    SENT = auto()
    REOFFERED = auto()


class Cargo(ABC):
    """One kind of state. It supplies its data and releases its client, but knows nothing of the sequence."""

    is_durable = False
    is_whole_session = True
    expires = False  # whether the handover is given up after STEP_MS
    residence: Residence
    client_id: str  # under which the receiver knows it

    def __init__(self, session: Session) -> None:
        self.residence, self.client_id, self.session = session.residence, session.client_id, session

    @property
    def needs_barrier(self) -> bool:
        return True

    def offer(self) -> Offer:
        """Return what the receiver must subscribe to. Only `DrainedClient` omits this, as it has no receiver."""
        raise NotImplementedError

    def must_stay(self) -> bool:
        """Return whether the handover must be cancelled, for example because the subscriptions have changed."""
        return False

    def may_cut(self) -> bool:
        return True

    def cut(self) -> None:  # noqa: B027
        """Write a durable cut, with everything that a restart needs, to the journal's current batch."""

    def release_client(self) -> bool:
        """Pass on or disconnect a durable cargo's client, and return whether that is done. Idempotent."""
        return True

    def may_send(self) -> bool:
        return True

    @property
    def extra_cuts(self) -> int:
        """How many more cuts of PER_TICK this one counts as, because of its queue."""
        return 0

    def messages(self) -> Iterable[HeldMessage]:
        """Return the messages that the cut refers to, which the receiver needs first."""
        return ()

    @abstractmethod
    def export(self) -> Cut | None:
        """Return the cut for the receiver, or None if it travels in another way. A durable one is exported again."""

    def taken(self) -> None:  # noqa: B027
        """Handle the reply `taken`, before `end`. A cargo without a disk can also have moved without one."""

    def end(self, *, has_moved: bool) -> None:  # noqa: B027
        """Delete what has moved, or continue to serve what stays."""


@dataclass(slots=True, eq=False)
class Handover:
    number: int  # also in the cargo's residence
    cargo: Cargo
    receiver: int | None
    """None if no connection point takes part, because the client takes its state along, or starts again."""
    since_ms: int  # when the handover began, or was SENT
    step: Step = Step.OFFERED
    on_end: list[Callable[[], None]] = field(default_factory=list)


class Handovers:
    """The handovers of which this connection point is the donor."""

    def __init__(
        self,
        incarnation: int,
        clock: Clock,
        membership: Membership,
        channel: PeerChannel,
        journal: Journal,
        barrier: Barrier,
        watermarks: Watermarks,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._channel = channel
        self._journal = journal
        self._barrier = barrier
        self._watermarks = watermarks
        self.sent_messages = SentMessages(membership, channel)
        self._last_number = first_number(incarnation)
        self.pending: dict[int, Handover] = {}  # by number
        self.counts: Counter[type[Cargo]] = Counter()
        self._in: dict[Step, dict[Handover, None]] = {step: {} for step in Step}  # a round visits only what can go on
        self._offers_due: dict[Handover, int] = {}  # when to send each offer
        self._offers_left = self._cuts_left = PER_TICK
        self._next_offers_ms = 0
        self._stepped_ms = 0  # when a handover last began or took a step
        self._resumed: set[tuple[int | None, str]] = set()
        """(receiver, client id) of each handover resumed after a restart. Replies may still have its old number."""
        channel.on_restart.append(self._receiver_restarted)

    @property
    def is_gathering(self) -> bool:
        """Whether more handovers are about to need a barrier, so that a request for one should wait."""
        return bool(self._in[Step.OFFERED])

    @property
    def are_advancing(self) -> bool:
        """Whether handovers are pending, and are not just waiting for a client or a receiver that is stuck."""
        return bool(self.pending) and self._clock.now_ms - self._stepped_ms < ADVANCE_MS

    # Beginning and ending ---------------------------------------------------------------------------------------------

    def begin(self, cargo: Cargo, receiver: int | None) -> None:
        handover = self._add(cargo, receiver)
        cargo.residence.offer(receiver, handover.number)
        if receiver is None:
            self._hold(handover)
        else:
            self._offers_due[handover] = 0

    def resume(self, cargoes: Sequence[Cargo]) -> None:
        """After a restart, continue with the cargoes whose cut is on disk."""
        for cargo in cargoes:
            handover = self._add(cargo, cargo.residence.peer)
            cargo.residence.handover = handover.number
            self._resumed.add((handover.receiver, cargo.client_id))
            self._offer_again(handover)
        self._keep_marks(cargoes)  # earlier releases did not store them

    def cancel(self, residence: Residence) -> None:
        """Cancel the cargo's handover, if any. A cargo without a disk that is already cut completes its move."""
        handover = self.pending.get(residence.handover) if residence.is_leaving else None
        if handover is not None and (handover.cargo.is_durable or not residence.is_cut):
            self._cancel(handover)

    def cancel_all(self, *kinds: type[Cargo]) -> None:
        """Cancel the handovers of these kinds that are not cut."""
        for handover in list(self.pending.values()):
            if isinstance(handover.cargo, kinds) and not handover.cargo.residence.is_cut:
                self._cancel(handover)

    def when_ended(self, residence: Residence, action: Callable[[], None]) -> None:
        self.pending[residence.handover].on_end.append(action)

    def _add(self, cargo: Cargo, receiver: int | None) -> Handover:
        self._last_number += 1
        handover = self.pending[self._last_number] = Handover(self._last_number, cargo, receiver, self._clock.now_ms)
        self._in[handover.step][handover] = None
        self.counts[type(cargo)] += 1
        self._stepped_ms = self._clock.now_ms
        return handover

    def _enter(self, handover: Handover, step: Step) -> None:
        del self._in[handover.step][handover]
        handover.step, self._stepped_ms = step, self._clock.now_ms
        self._in[step][handover] = None

    def _cancel(self, handover: Handover) -> None:
        if handover.receiver is not None and self._membership.has_slot(handover.receiver):
            self._channel.send(handover.receiver, CancelMove(handover.number, handover.cargo.client_id))
        if not handover.cargo.residence.is_cut:
            handover.cargo.residence.stay()
        self._end(handover, has_moved=False)

    def _end(self, handover: Handover, *, has_moved: bool) -> None:
        del self.pending[handover.number], self._in[handover.step][handover]
        self._offers_due.pop(handover, None)
        self._resumed.discard((handover.receiver, handover.cargo.client_id))
        self.counts[type(handover.cargo)] -= 1
        handover.cargo.end(has_moved=has_moved)
        for action in handover.on_end:
            action()

    # The steps --------------------------------------------------------------------------------------------------------

    def received(self, sender: int, reply: AboutHandover) -> None:
        handover = self.pending.get(reply.handover)
        if handover is None or handover.receiver != sender:
            if reply.word in ("held", "refused") and (sender, reply.client_id) not in self._resumed:
                self._channel.send(sender, CancelMove(reply.handover, reply.client_id))
            return
        match handover.step, reply.word:
            case Step.OFFERED, "held":
                self._hold(handover)
            case Step.OFFERED | Step.HELD | Step.FLUSHED, "refused":
                self._cancel(handover)
            case Step.OFFERED, "busy":
                self._offers_due[handover] = self._clock.now_ms + RETRY_MS
            case Step.REOFFERED, "held":
                self._offers_due.pop(handover, None)
                self._enter(handover, Step.CUT)
            case Step.SENT | Step.REOFFERED, "busy" | "unknown":
                self._offer_again(handover, self._clock.now_ms + RETRY_MS * (reply.word == "busy"))
            case _, "taken":
                handover.cargo.taken()
                self._end(handover, has_moved=True)
            case Step.SENT, "refused" if not handover.cargo.is_durable:  # a durable copy stays, even if it is refused
                self._end(handover, has_moved=True)

    def _hold(self, handover: Handover) -> None:
        self._enter(handover, Step.HELD)
        if handover.cargo.needs_barrier:
            self._barrier.after(partial(self._flushed, handover))
        else:
            self._flushed(handover)

    def _flushed(self, handover: Handover) -> None:
        if handover.number in self.pending:
            self._enter(handover, Step.FLUSHED)

    def step(self) -> None:
        """Take the steps that are due. Call this in each round, after the notifications are written to the clients."""
        if not self._membership.can_route:
            return
        if self._offers_due and self._offers_left and self._clock.now_ms >= self._next_offers_ms:
            self._send_offers()
        for handover in [one for one in self._in[Step.FLUSHED] if one.cargo.must_stay()]:
            self._cancel(handover)
        if flushed := list(self._in[Step.FLUSHED]):
            self._keep_marks([one.cargo for one in flushed if one.cargo.is_durable])
        for handover in flushed:
            is_allowed = handover.cargo.is_durable or self._cuts_left > 0  # the others are sent at once
            if is_allowed and handover.number in self.pending and handover.cargo.may_cut():
                self._cut(handover)
        for handover in list(self._in[Step.CUT]) if self._cuts_left > 0 else ():
            cargo = handover.cargo
            if self._has_turn(handover) and cargo.release_client() and cargo.may_send():
                self._send(handover)

    def _has_turn(self, handover: Handover) -> bool:
        """Return whether a stored cut may be sent now. The channel would buffer any number of bytes."""
        assert handover.receiver is not None, "a stored cut for nobody"
        is_due = self._cuts_left > 0 and handover.number in self.pending
        return is_due and not self._channel.is_backlogged(handover.receiver)

    def _keep_marks(self, cargoes: Sequence[Cargo]) -> bool:
        return keep_marks([one.session.queue for one in cargoes if one.is_whole_session], self._watermarks)

    def _send_offers(self) -> None:
        """Send the offers that are due, grouped by their receiver and by the watermarks that their sessions share."""
        now_ms = self._clock.now_ms
        due = list(islice((one for one, due_ms in self._offers_due.items() if due_ms <= now_ms), self._offers_left))
        self._offers_left -= len(due)
        # A durable session's marks wait for the barrier, because they are written. Shared ones must precede a socket.
        if self._keep_marks([one.cargo for one in due if not one.cargo.is_durable]):
            self._next_offers_ms = now_ms + len(self._watermarks) // MARKS_AT_ONCE
        groups: dict[tuple[int | None, int], list[Handover]] = {}
        for handover in due:
            del self._offers_due[handover]
            groups.setdefault((handover.receiver, id(_base_of(handover))), []).append(handover)
        for (receiver, _), group in groups.items():
            assert receiver is not None, "an offer to nobody"
            if base := _base_of(group[0]):
                marks = [(*origin, upto) for origin, upto in base.items()]
                self._channel.send(receiver, ShareMarks([one.number for one in group], marks))
            for one in group:
                is_cut = one.step is Step.REOFFERED
                self._channel.send(receiver, PrepareMove(one.number, one.cargo.client_id, is_cut, one.cargo.offer()))

    def _offer_again(self, handover: Handover, due_ms: int = 0) -> None:
        self._enter(handover, Step.REOFFERED)
        self._offers_due[handover] = due_ms

    def _cut(self, handover: Handover) -> None:
        self._enter(handover, Step.CUTTING)
        handover.cargo.residence.cut()
        handover.cargo.cut()
        if handover.cargo.is_durable:
            self._journal.then(partial(self._stored, handover))
        else:
            self._stored(handover)
            self._send(handover)

    def _stored(self, handover: Handover) -> None:
        if handover.number in self.pending:
            self._enter(handover, Step.CUT)
            handover.cargo.residence.store_cut()

    def _send(self, handover: Handover) -> None:
        self._enter(handover, Step.SENT)
        cargo = handover.cargo
        self._cuts_left -= 1 + cargo.extra_cuts + len(cargo.session.queue.marks or ()) // MARKS_AT_ONCE
        handover.since_ms, cut = self._clock.now_ms, cargo.export()
        if handover.receiver is None:
            self._end(handover, has_moved=True)
        elif cut is not None:
            self.sent_messages.share(handover.receiver, cargo.messages())
            self._channel.send(handover.receiver, TransferSession(handover.number, cargo.client_id, cut))

    # Failures ---------------------------------------------------------------------------------------------------------

    def recover(self) -> None:
        """Cancel the handovers that are not cut. Call this after `Barrier.recover`, which drops their requests."""
        for handover in [one for one in self.pending.values() if not one.cargo.residence.is_cut]:
            if handover.receiver is None:
                self._hold(handover)  # nobody would begin it again
            else:
                self._cancel(handover)

    def _receiver_restarted(self, slot: int) -> None:
        for handover in [one for one in self.pending.values() if one.receiver == slot]:
            if not handover.cargo.is_durable or not handover.cargo.residence.is_cut:
                self._give_up(handover)
            elif handover.step is not Step.CUTTING:
                self._offer_again(handover)

    def _give_up(self, handover: Handover) -> None:
        if handover.cargo.residence.is_cut:
            self._end(handover, has_moved=True)
        else:
            self._cancel(handover)

    def tick(self) -> None:
        """End the handovers whose receiver has left the cluster, or that have taken too long."""
        self._offers_left = self._cuts_left = PER_TICK
        if self.sent_messages.by_receiver:
            self.sent_messages.tick(self._clock.now_ms, has_handovers=bool(self.pending))
        for handover in list(self.pending.values()) if self._membership.can_route else ():
            if handover.receiver is None or handover.step is Step.CUTTING or handover.number not in self.pending:
                continue
            is_late = handover.cargo.expires and self._clock.now_ms - handover.since_ms > STEP_MS
            must_complete = handover.cargo.is_durable and handover.cargo.residence.is_cut
            # A receiver leaves only after it has passed a stored cut on. If it has left, a crash has lost its reply.
            if not self._membership.has_slot(handover.receiver) or (is_late and not must_complete):
                self._give_up(handover)

    def deadline_ms(self) -> Deadline:
        return soon_if(self.pending or self.sent_messages.by_receiver)


def _base_of(handover: Handover) -> Base:
    marks = handover.cargo.session.queue.marks
    return NO_DICT if marks is None else marks.base
