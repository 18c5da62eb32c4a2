"""The phases of a recovery, in which new processes take over the slots of dead ones.

    STARTING     start the replacements and wait for them to join; the other slices keep running
    CONNECTING   persist the new view, send Recover to all slices, and wait for Installed
    REBUILDING   send Rebuild to connection points and to exit points that write output, and wait for Rebuilt

Resume is then sent to the connection points. A further death restarts the recovery with a higher epoch, so every step
is idempotent. A failed start is retried with exponential backoff.

Leaving slices must also acknowledge Recover. Their view change was interrupted, so Recover is the only message that
instructs them to leave, and a restarted coordinator would not resend it.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum

from cluster.coordinator.phases import PhaseTimes
from cluster.messages import CONNECTION_POINT, EXIT_POINT, Installed, Instruction, Peer, Rebuild, Rebuilt, Recover, Send
from cluster.view import View

RETRY_MS, RETRY_MS_MAX = 500, 30_000
"""The initial and maximum backoff before a failed start is retried."""
LOADING_MS = 10_000
"""How long a replacement counts as making progress after it has reported some. It reports twice as often."""
STEP_MS_MAX = 1000
"""The most that the time between two ticks counts as a stall, because the processes may have been suspended."""


class RecoveryPhase(Enum):
    """The phase of a recovery. The values label the phase durations."""

    STARTING = "start"
    CONNECTING = "connect"
    REBUILDING = "rebuild"


@dataclass(slots=True)
class Recovery:
    """The state of one crash recovery, from the first process death until client traffic resumes."""

    now_ms: int
    replaced: dict[Peer, int] = field(default_factory=dict)
    """The slices to replace, each with the incarnation that died last in its slot."""
    writes: bool = False
    """Whether exit points write the matched output, which they must then reread to avoid writing duplicates."""
    has_silent: bool = False
    """Whether a replaced process was only silent, and so may still be running."""
    phase: RecoveryPhase = RecoveryPhase.STARTING
    view: View | None = None  # the new view, once all replacements have joined
    waiting: set[Peer] = field(default_factory=set)  # the slices whose reply this phase still needs
    troubles: dict[Peer, str] = field(default_factory=dict)  # why each failed start has failed
    retries: dict[Peer, int] = field(default_factory=dict)
    """The time of the next attempt, in ms, for each process that failed to start."""
    times: PhaseTimes = field(default_factory=PhaseTimes)
    stalled_ms: int = 0
    """The total time spent in STARTING while no replacement was loading or waiting for the disk or the store."""
    started_ms: int = field(init=False)
    _loading_until_ms: int = 0
    _backoffs_ms: dict[Peer, int] = field(default_factory=dict)  # each slice's latest backoff, in ms

    def __post_init__(self) -> None:
        self.started_ms = self.times.since_ms = self.now_ms

    def tick(self, now_ms: int, *, waits_for_storage: bool) -> None:
        """Advance the clock. `waits_for_storage` is whether any slice waits for the disk or the store."""
        if self.phase is RecoveryPhase.STARTING and now_ms > self._loading_until_ms and not waits_for_storage:
            self.stalled_ms += min(now_ms - self.now_ms, STEP_MS_MAX)
        self.now_ms = now_ms

    def loading(self) -> None:
        """Record that a starting process has made progress."""
        self._loading_until_ms = self.now_ms + LOADING_MS

    def died(self, peers: Mapping[Peer, int]) -> None:
        """Add these dead processes, given with their incarnations (start numbers), and restart the recovery."""
        self.replaced.update(peers)
        self._enter(RecoveryPhase.STARTING, ())
        self.view = None

    def failed(self, peer: Peer, reason: str) -> None:
        """Schedule a retry for a process that failed to start, unless one is already scheduled."""
        if peer in self.retries:
            return
        self._loading_until_ms = 0
        wait = min(self._backoffs_ms.get(peer, RETRY_MS // 2) * 2, RETRY_MS_MAX)
        self._backoffs_ms[peer] = wait
        self.retries[peer] = self.now_ms + wait
        self.troubles[peer] = f"{reason}; retrying in {wait} ms"

    def pop_due_retries(self) -> list[Peer]:
        """Return the processes whose failed start is due for a retry, and unschedule them."""
        due = sorted(peer for peer, at in self.retries.items() if at <= self.now_ms)
        for peer in due:
            del self.retries[peer]
        return due

    def connect(self, view: View, recipients: Iterable[Peer]) -> list[Instruction]:
        """Start the CONNECTING phase: send the new cluster view, which must already be persisted, to `recipients`."""
        self.view = view
        recipients = list(recipients)
        self.troubles.clear()
        self._enter(RecoveryPhase.CONNECTING, recipients)
        message = Recover(view.epoch, list(view.members), view.owners, self.names())
        return [Send(peer, message) for peer in sorted(recipients)]

    def answered(self, peer: Peer, message: Installed | Rebuilt) -> bool:
        """Record a process's reply, and return whether it was the last one that this phase was waiting for."""
        expected = {RecoveryPhase.CONNECTING: Installed, RecoveryPhase.REBUILDING: Rebuilt}.get(self.phase)
        if self.view is None or expected is None or not isinstance(message, expected):
            return False
        if message.epoch != self.view.epoch or peer not in self.waiting:
            return False
        self.waiting.discard(peer)
        return not self.waiting

    def rebuild(self) -> list[Instruction]:
        """Ask connection points to resend their subscriptions, and exit points to reread any on-disk output."""
        assert self.view is not None, "nothing to rebuild for"
        writers = self.view.peers(EXIT_POINT) if self.writes else ()
        asked = (*self.view.peers(CONNECTION_POINT), *writers)
        self._enter(RecoveryPhase.REBUILDING, asked)
        return [Send(peer, Rebuild(self.view.epoch, self.names())) for peer in asked]

    def end(self) -> None:
        """Record the duration of the final phase."""
        self._enter(RecoveryPhase.STARTING, ())

    def names(self) -> list[tuple[str, int]]:
        """Return the layer and slot of each dead process."""
        return [(peer.layer, peer.slot) for peer in sorted(self.replaced)]

    def _enter(self, phase: RecoveryPhase, waiting: Iterable[Peer]) -> None:
        self.times.end(self.phase, self.now_ms)
        self.phase = phase
        self.waiting = set(waiting)
