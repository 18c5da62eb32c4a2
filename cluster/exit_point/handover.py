"""Moves publishers' deduplication state between exit points when their routes change.

An exit point detects duplicates by each publisher's last released sequence. When a publisher moves, its new exit point
needs that state before it can release the publisher's messages:

1. On Begin, the old exit point copies the state of the moving publishers in small batches, and reports Ready.
2. Once the old epoch is fully released, it sends the state that has changed since, and EpochEnd to connection points.
3. Once all have replied EpochEnded, its deliveries cannot be overtaken, and it sends a final PublisherStates.
4. The new exit point takes over when it has the final message from every old exit point.

Released but unacknowledged runs stay at the old exit point, which reports when they complete. The new exit point keeps
a placeholder for each, so that acknowledgements stay in order.
"""

from array import array
from collections import deque
from collections.abc import MutableMapping
from dataclasses import dataclass, field

import msgspec

from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    EpochEnd,
    Instruction,
    Peer,
    PublisherState,
    PublisherStates,
    Ready,
    Run,
    Send,
)
from cluster.view import View
from cluster.view.routing import exit_point_from, is_barrier, reroutes

PublisherKey = tuple[str, int, int | None]
"""A publisher's name, instance and `Run.home`. An MQTT connection changes its home only with nothing in flight."""

STEP_PUBLISHERS = 500
"""The number of publishers whose state is sent to other exit points per step, at about 3 microseconds each."""


class Pending(msgspec.Struct, gc=False):
    """A group of consecutive publications that awaits acknowledgement to its publisher."""

    waits: int
    """The number of confirmations still awaited: from connection points, and from the disk if requested."""
    client: int  # the publisher's client key, which routes the acknowledgement
    last: int  # the sequence number of the last publication
    rejected: list[tuple[int, str]]  # (sequence number, reason)
    former: bool = False
    """Whether this is a placeholder for publications that are still in flight at the publisher's old exit point."""
    outcome: tuple[int, int, int] = (0, 0, 0)
    """The numbers of matched, rejected and duplicate publications."""
    handed: int = 0
    """The part of `waits` that connection points owe. The run's delivery token is deleted when it reaches 0."""
    is_continued: bool = False  # see `Run.is_continued`


REFUSED_BEFORE = "it was rejected when first sent"
_NONE_REFUSED = array("Q")
"""Shared by the publishers without rejections. `Publisher.refused` is replaced before it is extended."""


@dataclass(slots=True)
class Publisher:
    """An exit point's deduplication and acknowledgement state for one publisher instance."""

    released: int = 0
    """The publisher's last sequence number that was passed on for delivery. Anything up to it is a duplicate."""
    pending: list[Pending] = field(default_factory=list)
    """Oldest first. A deque would take 760 bytes for each publisher."""
    follower: int | None = None
    """The slot of the publisher's new exit point, if it has moved."""
    covered: int = -1
    """The last sequence number that the matched output covers, or -1 without one. Later ones had no match so far."""
    refused: array[int] = field(default_factory=lambda: _NONE_REFUSED)
    """The sequence numbers of rejected publications that the publisher may still retransmit, ascending."""
    first: int = 1
    """The first sequence number seen from this publisher. Whether earlier ones were rejected is unknown."""
    accepted_us: int = 0  # the acceptance time of the last released run whose time was not adjusted
    accepted: int = 0  # that run's last sequence number
    accepted_by: int = 0  # that run's client key

    def release(self, run: Run) -> Run:
        """Record a run with new publications. Return it with an acceptance time that follows that of its predecessors.

        After a reconnection, the client's retransmission races with the copy that its former session still holds. The
        later time of one and the earlier time of the other could then alternate, and `since` or `before` would cut a
        hole into the stream. Only a run that was in flight together with another session's is adjusted, so a clock
        that is set back takes effect at once.
        """
        self.released = run.first_sequence + run.count - 1
        if run.time_us < self.accepted_us and run.client != self.accepted_by and run.settled < self.accepted:
            return msgspec.structs.replace(run, time_us=self.accepted_us)
        self.accepted_us, self.accepted, self.accepted_by = run.time_us, self.released, run.client
        return run

    def rejected(self, run: Run, duplicates: int, rejections: list[tuple[int, str]]) -> list[tuple[int, str]]:
        """Return (sequence number, reason) for each rejected publication in `run`, given the matchers' rejections.

        The duplicates at the start of the run keep their original outcome if it is known, because the user's permission
        may have changed since.
        """
        first_new = run.first_sequence + duplicates
        fresh = [(sequence, reason) for sequence, reason in rejections if sequence >= first_new]
        repeated = [(sequence, reason) for sequence, reason in rejections if sequence < min(first_new, self.first)]
        if duplicates and self.refused:
            reasons = dict(rejections)
            repeated += [
                (sequence, reasons.get(sequence, REFUSED_BEFORE))
                for sequence in self.refused
                if run.first_sequence <= sequence < first_new
            ]
        if fresh:
            self.refused = array("Q", [sequence for sequence in self.refused if sequence > run.settled])
            self.refused.extend(sequence for sequence, _ in fresh)
        return repeated + fresh


Waiting = tuple[PublisherKey, Publisher, Pending]
"""Consecutive publications that await acknowledgement, with their publisher's key and state."""


def _state(key: PublisherKey, publisher: Publisher, pending: int) -> PublisherState:
    name, instance, home = key
    refused = publisher.refused.tobytes()
    accepted = publisher.accepted_us, publisher.accepted, publisher.accepted_by
    return PublisherState(
        name, instance, publisher.released, pending, publisher.covered, refused, publisher.first, *accepted, home
    )


class Handover:
    """Moves publishers to and from this exit point when the cluster view changes. Modifies `publishers` in place."""

    def __init__(self, slot: int, view: View, after: View, publishers: MutableMapping[PublisherKey, Publisher]) -> None:
        self.epoch = after.epoch
        self._slot = slot
        self._after = after  # the next view
        self._publishers = publishers
        self._routes_change = reroutes(view, after, EXIT_POINT)
        was_member = slot in view.exit_points
        self.released = not was_member
        """Whether this exit point has forwarded all publications from before the membership change."""
        connection_points = {*view.connection_points, *after.connection_points}
        self._awaited_connection_points = connection_points if was_member and is_barrier(view, after) else set()
        self._handed_over = not was_member  # whether step 3 is done
        self._awaited_exit_points = (
            set(view.exit_points) - {slot} if self._routes_change and slot in after.exit_points else set()
        )
        self._uncopied: deque[PublisherKey] | None = None  # publishers still to be copied; None before Begin
        self._is_copied = False  # whether step 1 is done
        self._changed: dict[PublisherKey, None] = {}  # publishers that changed after being copied
        self._arriving: dict[PublisherKey, Publisher] = {}  # received, and installed in step 4
        self.departed: dict[PublisherKey, Publisher] = {}  # moved away, with runs that are still unacknowledged here

    @property
    def has_all_states(self) -> bool:
        """Whether all other exit points have finished sending their publishers' state."""
        return not self._awaited_exit_points

    def _new_exit_point(self, key: PublisherKey) -> int | None:
        name, _, home = key
        follower = exit_point_from(self._after, name, home)
        return None if follower == self._slot else follower

    def begin(self, out: list[Instruction]) -> None:
        """Start sending the state of the publishers that move away to their new exit points."""
        if self._uncopied is None:
            self._uncopied = deque(self._publishers if self._routes_change and not self.released else ())
            self.step(out)

    def touched(self, key: PublisherKey) -> None:
        """Mark a publisher's state as changed, so that it is sent to its new exit point again."""
        if self._routes_change and not self.released:
            self._changed[key] = None

    def step(self, out: list[Instruction]) -> bool:
        """Send the next batch of publisher states to their new exit points, and return whether more remain."""
        if self._uncopied is None or self._is_copied:
            return False
        states: dict[int, list[PublisherState]] = {}
        for _ in range(min(STEP_PUBLISHERS, len(self._uncopied))):
            key = self._uncopied.popleft()
            publisher = self._publishers.get(key)
            follower = self._new_exit_point(key)
            if publisher is None or follower is None:
                continue
            states.setdefault(follower, []).append(_state(key, publisher, pending=0))
            if publisher.pending:
                self._changed[key] = None
        for slot, batch in states.items():
            out.append(Send(Peer(EXIT_POINT, slot), PublisherStates(self.epoch, batch, last=False)))
        if not self._uncopied:
            self._is_copied = True
            out.append(Send(COORDINATOR_PEER, Ready(self.epoch, 0, 0)))
        return bool(self._uncopied)

    def release(self, out: list[Instruction]) -> None:
        """Do step 2, once all publications of the old view have been passed on for delivery."""
        self.released = True
        if self._routes_change:
            self._remove_departing(out)
        for slot in sorted(self._awaited_connection_points):
            out.append(Send(Peer(CONNECTION_POINT, slot), EpochEnd(self.epoch)))
        if not self._awaited_connection_points:
            self._hand_over(out)

    def _remove_departing(self, out: list[Instruction]) -> None:
        """Remove the publishers that move away, and resend each state that has changed since it was copied."""
        states: dict[int, list[PublisherState]] = {}
        for key in list(self._publishers):
            follower = self._new_exit_point(key)
            if follower is None:
                continue
            publisher = self._publishers.pop(key)
            publisher.follower = follower
            if key in self._changed:
                states.setdefault(follower, []).append(_state(key, publisher, len(publisher.pending)))
            if publisher.pending:
                self.departed[key] = publisher
        for slot, batch in sorted(states.items()):
            out.append(Send(Peer(EXIT_POINT, slot), PublisherStates(self.epoch, batch, last=False)))

    def epoch_ended(self, connection_point: int, out: list[Instruction]) -> None:
        """Record that a connection point has received all notifications sent under the old cluster view."""
        self._awaited_connection_points.discard(connection_point)
        if not self._awaited_connection_points and self.released:
            self._hand_over(out)

    def _hand_over(self, out: list[Instruction]) -> None:
        """Notify the other exit points that all departing publishers have been handed over."""
        if self._handed_over:
            return
        self._handed_over = True
        if self._routes_change:
            for slot in self._after.exit_points:
                if slot != self._slot:
                    out.append(Send(Peer(EXIT_POINT, slot), PublisherStates(self.epoch, [], last=True)))

    def arrived(self, slot: int, message: PublisherStates) -> dict[PublisherKey, Publisher]:
        """Receive publisher state from another exit point during a handover.

        The state is buffered until all of it has arrived. Only then are the publishers installed and returned.
        Acknowledging these publishers any earlier could overtake acknowledgements from their old exit point.
        """
        for state in message.states:
            coming = self._arriving.setdefault((state.publisher, state.instance, state.home), Publisher())
            if state.released >= coming.released:
                coming.released, coming.refused, coming.first = state.released, array("Q", state.refused), state.first
                coming.accepted_us, coming.accepted = state.accepted_us, state.accepted
                coming.accepted_by = state.accepted_by
            coming.covered = max(coming.covered, state.covered)
            coming.pending.extend(
                Pending(waits=1, client=0, last=0, rejected=[], former=True) for _ in range(state.pending)
            )
        if message.last:
            self._awaited_exit_points.discard(slot)
            if not self._awaited_exit_points:
                came, self._arriving = self._arriving, {}
                self._publishers.update(came)
                return came
        return {}

    def coming_or_departed(self, key: PublisherKey) -> Publisher:
        """Return the state of an arriving or departed publisher, which must have unacknowledged publications."""
        return self._arriving[key] if key in self._arriving else self.departed[key]

    @property
    def finished(self) -> bool:
        """Whether all state has been sent and received, and the departed publishers have all their acknowledgements."""
        departing = any(publisher.pending for publisher in self.departed.values())
        return self._handed_over and self.has_all_states and not departing
