"""Publishers move between exit points in a view change: one exit point's part in it.

An exit point remembers the last sequence that it has released of every publisher, and so knows doubles. When exit
points come or go, some publishers get another one, which must know the same before it releases anything of them:

    Begin       what is known of publishers that move is copied, a little at a time         -> Ready
    released    everything of the former epoch is released: send what has changed since the copy, and EpochEnd to the
                connection points
    EpochEnded  from all connection points: nothing can overtake what was delivered here, and the new exit points are
                told that this was all
    taken       all former exit points have said so

Runs that were released here and are not acknowledged yet stay here, as their notifications are on their way. The
publisher's new exit point keeps a place for each among its own, so that acknowledgements keep their order, and is told
when they are done.
"""

from __future__ import annotations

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
from cluster.view.routing import exit_point_of

PublisherKey = tuple[str, int]
"""A publisher and its instance."""

STEP_PUBLISHERS = 500
"""Looked at in one step, at about 3 microseconds each."""


class Pending(msgspec.Struct, gc=False):
    """A released run that is not acknowledged yet.

    waits:    how many answers are missing: Delivered of connection points, and Stored if the publisher asked for it.
    client:   the publisher, who gets the acknowledgement. last: its last sequence.
    rejected: (sequence, reason) of those that are not well-formed.
    former:   whether the publisher's former exit point has released it, and will say when it is done.
    outcome:  how many of its publications are matched, not well-formed, and doubles.
    handed:   how many of the missing answers are connection points'.
    """

    waits: int
    client: int
    last: int
    rejected: list[tuple[int, str]]
    former: bool = False
    outcome: tuple[int, int, int] = (0, 0, 0)
    handed: int = 0


REFUSED_BEFORE = "it was refused when it was sent first"


@dataclass(slots=True)
class Publisher:
    """What an exit point knows of a publisher's instance.

    released: the last sequence that was released.
    pending:  its runs that are not acknowledged, oldest first.
    follower: its new exit point, if it has moved to another one.
    covered:  the last sequence that a record of the matched output covers, or that needs none; -1 if that is not known.
              Publications that were released beyond it have matched nothing.
    refused:  the sequences that were rejected and may be sent again, ascending, as uint64.
    """

    released: int = 0
    pending: deque[Pending] = field(default_factory=deque)
    follower: int | None = None
    covered: int = -1
    refused: array[int] = field(default_factory=lambda: array("Q"))
    first: int = 1
    """The first sequence seen. The outcome of earlier publications was lost in a recovery, or evicted."""

    def rejected(self, run: Run, doubles: int, found: list[tuple[int, str]]) -> list[tuple[int, str]]:
        """Return which publications of a run are rejected, as (sequence, reason).

        doubles: so many of the first ones were released before. For these the first outcome stands, as what their user
                 may publish can have changed since. Where that outcome is unknown, the matchers' present one counts.
        found:   what the matchers reject of the run.
        """
        begin = run.first_sequence + doubles
        fresh = [one for one in found if one[0] >= begin]
        again = [one for one in found if one[0] < min(begin, self.first)]
        if doubles and self.refused:
            reasons = dict(found)
            again += [
                (sequence, reasons.get(sequence, REFUSED_BEFORE))
                for sequence in self.refused
                if run.first_sequence <= sequence < begin
            ]
        if fresh:
            self.refused = array("Q", [sequence for sequence in self.refused if sequence > run.settled])
            self.refused.extend(sequence for sequence, _ in fresh)
        return again + fresh


Waiting = tuple[PublisherKey, Publisher, Pending]
"""A run that waits for answers, with its publisher."""


def _state(key: PublisherKey, publisher: Publisher, pending: int) -> PublisherState:
    refused = publisher.refused.tobytes()
    return PublisherState(*key, publisher.released, pending, publisher.covered, refused, publisher.first)


class Handover:
    """The part of the exit point `slot` in the change from `view` to `after`.

    publishers: the exit point's own. Those that move away are taken out, and those that come are put in.
    released:   whether everything of the former epoch is released.
    taken:      whether all publishers that come have come.
    """

    def __init__(self, slot: int, view: View, after: View, publishers: MutableMapping[PublisherKey, Publisher]) -> None:
        self.epoch = after.epoch
        self._slot = slot
        self._after = after
        self._publishers = publishers
        self._hands_over = view.exit_points != after.exit_points
        former = slot in view.exit_points
        self.released = not former
        connection_points = {*view.connection_points, *after.connection_points}
        # A view change that changes nothing is there to let everything arrive that is on its way.
        only_flushes = view.members == after.members and view.owners == after.owners
        parts = self._hands_over or only_flushes or view.connection_points != after.connection_points
        self._unended = connection_points if former and parts else set()
        self._handed_over = not former
        self._unheard = set(view.exit_points) - {slot} if self._hands_over and slot in after.exit_points else set()
        self._keys: deque[PublisherKey] | None = None  # still to be copied
        self._ready = False
        self._changed: dict[PublisherKey, None] = {}  # since they were copied
        self._coming: dict[PublisherKey, Publisher] = {}
        self._departed: dict[PublisherKey, Publisher] = {}

    @property
    def taken(self) -> bool:
        """Whether everything has come that comes from other exit points."""
        return not self._unheard

    # What moves away ---------------------------------------------------------------------------------------------

    def _follower(self, key: PublisherKey) -> int | None:
        follower = exit_point_of(self._after.exit_points, key[0])
        return None if follower == self._slot else follower

    def begin(self, out: list[Instruction]) -> None:
        """Start the copy."""
        if self._keys is None:
            self._keys = deque(self._publishers if self._hands_over and not self.released else ())
            self.step(out)

    def touched(self, key: PublisherKey) -> None:
        """Take note that more of a publisher is released, so that its state is sent once more."""
        if self._hands_over and not self.released:
            self._changed[key] = None

    def step(self, out: list[Instruction]) -> bool:
        """Copy a little; return whether there is more to do at once."""
        if self._keys is None or self._ready:
            return False
        states: dict[int, list[PublisherState]] = {}
        for _ in range(min(STEP_PUBLISHERS, len(self._keys))):
            key = self._keys.popleft()
            publisher = self._publishers.get(key)
            follower = self._follower(key)
            if publisher is None or follower is None:
                continue
            states.setdefault(follower, []).append(_state(key, publisher, 0))
            if publisher.pending:
                self._changed[key] = None
        for slot, some in states.items():
            out.append(Send(Peer(EXIT_POINT, slot), PublisherStates(self.epoch, some, False)))
        if not self._keys:
            self._ready = True
            out.append(Send(COORDINATOR_PEER, Ready(self.epoch, 0, 0)))
        return bool(self._keys)

    def release(self, out: list[Instruction]) -> None:
        """Begin to hand over: everything of the former epoch has been released and sent on."""
        self.released = True
        if self._hands_over:
            self._part(out)
        for slot in sorted(self._unended):
            out.append(Send(Peer(CONNECTION_POINT, slot), EpochEnd(self.epoch)))
        if not self._unended:
            self._hand_over(out)

    def _part(self, out: list[Instruction]) -> None:
        """Send the states that have changed since the copy, and take out the publishers that move."""
        states: dict[int, list[PublisherState]] = {}
        for key in list(self._publishers):
            follower = self._follower(key)
            if follower is None:
                continue
            publisher = self._publishers.pop(key)
            publisher.follower = follower
            if key in self._changed:
                states.setdefault(follower, []).append(_state(key, publisher, len(publisher.pending)))
            if publisher.pending:
                self._departed[key] = publisher
        for slot, some in sorted(states.items()):
            out.append(Send(Peer(EXIT_POINT, slot), PublisherStates(self.epoch, some, False)))

    def epoch_ended(self, connection_point: int, out: list[Instruction]) -> None:
        """Take the EpochEnded of a connection point: it has everything of the former epoch."""
        self._unended.discard(connection_point)
        if not self._unended and self.released:
            self._hand_over(out)

    def _hand_over(self, out: list[Instruction]) -> None:
        """Tell the exit points that follow that they have everything."""
        if self._handed_over:
            return
        self._handed_over = True
        if self._hands_over:
            for slot in self._after.exit_points:
                if slot != self._slot:
                    out.append(Send(Peer(EXIT_POINT, slot), PublisherStates(self.epoch, [], True)))

    # What comes --------------------------------------------------------------------------------------------------

    def arrived(self, slot: int, message: PublisherStates) -> dict[PublisherKey, Publisher]:
        """Take states from a former exit point. They take effect together, when all former exit points have sent all.

        Returns the publishers that have come, then, and nothing before. Until then nothing may be acknowledged for
        them, as acknowledgements of the former exit point may still be on their way.
        """
        for state in message.states:
            coming = self._coming.setdefault((state.publisher, state.instance), Publisher())
            if state.released >= coming.released:
                coming.released, coming.refused, coming.first = state.released, array("Q", state.refused), state.first
            coming.covered = max(coming.covered, state.covered)
            coming.pending.extend(Pending(1, 0, 0, [], former=True) for _ in range(state.pending))
        if message.last:
            self._unheard.discard(slot)
            if not self._unheard:
                came, self._coming = self._coming, {}
                self._publishers.update(came)
                return came
        return {}

    def coming_or_departed(self, key: PublisherKey) -> Publisher:
        """Return a publisher that moves and has pending runs."""
        return self._coming[key] if key in self._coming else self._departed[key]

    @property
    def finished(self) -> bool:
        """Whether everything is handed over and taken, and no departed publisher is owed anything."""
        departing = any(publisher.pending for publisher in self._departed.values())
        return self._handed_over and self.taken and not departing
