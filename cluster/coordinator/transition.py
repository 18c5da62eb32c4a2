"""The phases of a view change: the two-phase commit that changes the cluster's members or subscription owners.

    PREPARING    send Prepare to all slices, and wait for Prepared
    COPYING      send Begin to access points and exit points, and wait for Ready from matchers and exit points
    SWITCHING    persist the decision, send Commit to all slices, and wait for EpochDone
    RETIRING     send Retire to all slices, and wait for Settled
    ABORTING     send Abort to all slices, and wait for Settled from the reachable ones

Any failure before the decision is persisted aborts the change. After that, the change completes even if the coordinator
crashes.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum

from cluster.coordinator.phases import PhaseTimes
from cluster.messages import (
    ACCESS_POINT,
    EXIT_POINT,
    MATCHER,
    Abort,
    Begin,
    Commit,
    EpochDone,
    Failed,
    Instruction,
    Message,
    Peer,
    Prepared,
    Ready,
    Retire,
    Send,
    Settled,
)
from cluster.view import View
from cluster.view.assignment import moved_groups


class TransitionPhase(Enum):
    """The phase of a view change. The values label the phase durations in the history."""

    PREPARING = "prepare"
    COPYING = "copy"
    SWITCHING = "switch"
    RETIRING = "retire"
    ABORTING = "abort"
    COMMITTED = "committed"
    ABORTED = "aborted"


ANSWERS: dict[TransitionPhase, type[Message]] = {
    TransitionPhase.PREPARING: Prepared,
    TransitionPhase.COPYING: Ready,
    TransitionPhase.SWITCHING: EpochDone,
    TransitionPhase.RETIRING: Settled,
    TransitionPhase.ABORTING: Settled,
}


@dataclass(slots=True)
class Transition:
    """The coordinator's state for one change of the cluster view, from `before` to `after`."""

    before: View
    after: View
    peers: tuple[Peer, ...]
    """The processes of the old and the new cluster view, plus any others that must learn the outcome."""
    now_ms: int
    phase: TransitionPhase = TransitionPhase.PREPARING
    waiting: set[Peer] = field(default_factory=set)  # the slices whose reply this phase still needs
    times: PhaseTimes = field(default_factory=PhaseTimes)
    entries: int = 0  # with `bytes`, the amount of copied state that the Ready replies report
    bytes: int = 0
    progressed_ms: int = field(init=False)
    """When the view change began, or when the matchers last reported more copied subscriptions."""
    _copied: int | None = None  # the latest argument of `saw_copied`

    def __post_init__(self) -> None:
        self.progressed_ms = self.now_ms

    @property
    def epoch(self) -> int:
        return self.after.epoch

    @property
    def groups(self) -> int:
        """The number of key groups (hash buckets of subscriptions) that move to another matcher."""
        return len(moved_groups(self.before.owners, self.after.owners))

    @property
    def decided(self) -> bool:
        """Whether the new view is committed, so that the change can no longer be aborted."""
        return self.phase in (TransitionPhase.SWITCHING, TransitionPhase.RETIRING, TransitionPhase.COMMITTED)

    @property
    def can_abort(self) -> bool:
        return not self.decided and self.phase is not TransitionPhase.ABORTING

    @property
    def over(self) -> bool:
        return self.phase in (TransitionPhase.COMMITTED, TransitionPhase.ABORTED)

    def start(self, *, is_urgent: bool = False) -> list[Instruction]:
        """Start the PREPARING phase: announce the next cluster view to all processes."""
        return self._enter(TransitionPhase.PREPARING, self.peers, self.after.prepare(is_urgent=is_urgent))

    def saw_copied(self, entries: int) -> None:
        """Record how many subscriptions the matchers have received so far. A copy that advances does not time out."""
        if self._copied is not None and entries > self._copied:
            self.progressed_ms = self.now_ms
        self._copied = entries

    def copy(self) -> list[Instruction]:
        """Start the COPYING phase, in which matchers and exit points transfer state to its new owners."""
        copiers = [peer for peer in self.peers if peer.layer in (MATCHER, EXIT_POINT)]
        begin = Begin(self.epoch)
        recipients = [peer for peer in self.peers if peer.layer in (ACCESS_POINT, EXIT_POINT)]
        return self._enter(TransitionPhase.COPYING, copiers, begin, recipients)

    def commit(self) -> list[Instruction]:
        """Start the SWITCHING phase, which moves traffic to the new view. The commit must already be persisted."""
        return self._enter(TransitionPhase.SWITCHING, self.peers, Commit(self.epoch))

    def retire(self) -> list[Instruction]:
        """Start the RETIRING phase, which discards the old view once all messages sent under it are processed."""
        return self._enter(TransitionPhase.RETIRING, self.peers, Retire(self.epoch))

    def abort(self, gone: Iterable[Peer]) -> list[Instruction]:
        """Start aborting an uncommitted view change, without waiting for replies from the processes in `gone`."""
        assert not self.decided, f"epoch {self.epoch} is decided and cannot be aborted"
        lost = set(gone)
        reachable = [peer for peer in self.peers if peer not in lost]
        # Lost slices also receive Abort, because they may still be running.
        out = self._enter(TransitionPhase.ABORTING, reachable, Abort(self.epoch), self.peers)
        self._finish_if_done()
        return out

    def without(self, peer: Peer) -> TransitionPhase | None:
        """Stop waiting for a process that has left or died. Return the phase that this completes, or None."""
        self.peers = tuple(one for one in self.peers if one != peer)
        return self._heard(peer) if peer in self.waiting else None

    def answered(self, peer: Peer, message: Message) -> TransitionPhase | None:
        """Record a process's reply. Return the phase of the view change that it completes, or None."""
        if getattr(message, "epoch", None) != self.epoch or not isinstance(message, ANSWERS[self.phase]):
            return None
        if isinstance(message, Ready) and peer in self.waiting:
            self.entries += message.entries
            self.bytes += message.bytes
        return self._heard(peer)

    def _heard(self, peer: Peer) -> TransitionPhase | None:
        self.waiting.discard(peer)
        if self.waiting:
            return None
        ended = self.phase
        self._finish_if_done()
        return ended

    def failed(self, peer: Peer, message: Failed) -> str | None:
        """Return the reason to abort after a slice's failure, or None if the report is stale or comes too late."""
        if message.epoch != self.epoch or not self.can_abort:
            return None
        return f"{peer}: {message.reason}"

    def _finish_if_done(self) -> None:
        if self.waiting or self.phase not in (TransitionPhase.RETIRING, TransitionPhase.ABORTING):
            return
        self.times.end(self.phase, self.now_ms)
        self.phase = TransitionPhase.COMMITTED if self.phase is TransitionPhase.RETIRING else TransitionPhase.ABORTED

    def _enter(
        self,
        phase: TransitionPhase,
        waiting: Iterable[Peer],
        message: Message,
        recipients: Iterable[Peer] | None = None,
    ) -> list[Instruction]:
        self.times.end(self.phase, self.now_ms)
        self.phase = phase
        self.waiting = set(waiting)
        return [Send(peer, message) for peer in (sorted(self.waiting) if recipients is None else recipients)]
