"""Batches a connection point's disk writes, and defers actions until those writes are durable.

The state machine does no I/O. It returns a Store instruction with a numbered batch and continues. The shell reports
Stored once that batch and all earlier ones are on disk. Until then, a write keeps the output gate closed
(`state/output_gate.py`). The frequent writes do not, and what depends on them is a callback on their batch.

A batch contains the writes of one round. A changed durable session is asked for its writes once per round, however
often it changed (`durable/`). Retained messages are written individually (`retained/store.py`).

A change that nothing waits for does not start a batch, since each batch costs a disk sync. Such a change is written
with the next batch, or after the next tick. While batches are frequent, it may wait for one more tick.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import Store

ASIDE = 1 << 62
"""The first queue position for paused subscriptions' notifications, far above any normal position."""
BACKLOG = 100_000
"""The number of writes and callbacks that may wait for the store before logins to durable sessions are refused.

Publishers are limited by their windows, but a client that keeps reconnecting would add to the backlog without end.
"""
FREQUENT = 3
"""After this many batches since the previous tick, a tick leaves the deferred changes to the batch that will follow."""

# The write operations in a Store instruction. They identify a session by its number, which is never reused.


class SaveSession(NamedTuple):
    """Replace a session's saved state, and delete its offset (see `Discard`), which that state supersedes."""

    session: int
    state: bytes


class SaveDeliveries(NamedTuple):
    """Save how many times each of a session's queued notifications has been delivered."""

    session: int
    deliveries: bytes


class SaveMarks(NamedTuple):
    """Save the last sequence number that a migrated session has received from each of these publishers."""

    session: int
    sequences: dict[tuple[str, int], int]
    """By (publisher, instance). The disk thread reads the dictionary, so it must not change afterwards."""


class ForgetMarks(NamedTuple):
    """Delete the per-publisher sequence numbers that a migrated session kept for deduplication."""

    session: int


class EndSession(NamedTuple):
    """Delete a session with its subscriptions and notifications."""

    session: int


class SaveSubscription(NamedTuple):
    """Insert or replace a session's subscription. `filter` is the text that the client sent."""

    session: int
    number: int
    filter: str
    policy: str
    normal_form: bytes


class RemoveSubscription(NamedTuple):
    """Delete a session's subscription."""

    session: int
    number: int


class SaveRule(NamedTuple):
    """Update the saved state of a subscription's rule."""

    session: int
    number: int
    removed: list[bytes]
    """The keys of the rule state records to delete, before `records` are written."""
    records: list[tuple[bytes, int, bytes]]
    """The rule state records to insert or replace, as (key, part number, encoded data)."""


class RemoveRule(NamedTuple):
    """Delete the saved state of a subscription's rule."""

    session: int
    number: int


class SaveListening(NamedTuple):
    """Record when the connection point was last alive, in microseconds since 1970, so rules can measure an outage."""

    until_us: int


class SaveBlock(NamedTuple):
    """Insert or replace a block of the message store, which holds the messages from number `first` on."""

    first: int
    messages: bytes


class RemoveBlock(NamedTuple):
    """Delete a block of the message store. It is never saved again."""

    first: int


class Append(NamedTuple):
    """Append a segment to a session's queue. It refers to a message for each position from `first` to `last`."""

    session: int
    first: int
    last: int
    entries: bytes


class Discard(NamedTuple):
    """Save the queue position `upto` as the session's *offset*, and delete the segments that end at or before it.

    The offset is not the highest `upto`, because the queue that an arriving session brings along has lower positions.
    """

    session: int
    upto: int


class DiscardAside(NamedTuple):
    """Delete the stored segments of a session's paused subscriptions that end at or before `upto`."""

    session: int
    upto: int


class SaveWatermarks(NamedTuple):
    """Save each publisher's last sequence number whose notifications are on disk, to deduplicate after a restart."""

    sequences: dict[tuple[str, int], int]
    """By (publisher, instance). The disk thread reads the dictionary, so it must not change afterwards."""


class RemovePublisher(NamedTuple):
    """Delete the sequence number that `SaveWatermarks` has saved, because its publisher is finished or silent."""

    publisher: str
    instance: int


class SaveRetained(NamedTuple):
    """Insert or replace a retained message, identified by (publisher, instance, sequence).

    `settled`, `key` and `version` have the same meaning as in the store of retained messages (`retained/store.py`).
    """

    publisher: str
    instance: int
    sequence: int
    time_us: int
    """When the publication was accepted, in microseconds since 1970."""
    until_us: int | None
    """When the retained message expires, in microseconds since 1970; None if it stays until withdrawn."""
    settled: bool
    payload: bytes
    key: str = ""
    version: int = 0


class RemoveRetained(NamedTuple):
    """Delete a retained message that has expired, was replaced or withdrawn, or has moved elsewhere."""

    publisher: str
    instance: int
    sequence: int


class SaveWithdrawal(NamedTuple):
    """Record that a retained message was withdrawn, so that a retransmission does not restore it."""

    publisher: str
    instance: int
    sequence: int


class RemoveWithdrawal(NamedTuple):
    """Delete the record that a retained message was withdrawn. Only the most recent records are kept."""

    publisher: str
    instance: int
    sequence: int


class SaveBirth(NamedTuple):
    """Save the aliases and types that a Sparkplug birth message has declared. An empty `record` deletes them."""

    key: bytes
    record: bytes


class DeadLetter(NamedTuple):
    """Append a JSON line to the dead-letter file. The line is synced before the rest of the batch."""

    line: bytes


OfSession = (
    SaveSession
    | SaveDeliveries
    | SaveMarks
    | ForgetMarks
    | EndSession
    | SaveSubscription
    | RemoveSubscription
    | SaveRule
    | RemoveRule
    | Append
    | Discard
    | DiscardAside
)
OfRetained = SaveRetained | RemoveRetained | SaveWithdrawal | RemoveWithdrawal
OfBlock = SaveBlock | RemoveBlock
Write = OfSession | OfBlock | OfRetained | SaveWatermarks | RemovePublisher | SaveListening | SaveBirth | DeadLetter

UNGATED: frozenset[type] = frozenset({
    # Queues, rule state and watermarks change with every delivery. The publication's acknowledgement and the
    # notification wait for them. A request that changes such state calls `close_gate`.
    SaveSession, SaveDeliveries, Append, Discard, DiscardAside, SaveRule, SaveMarks, SaveWatermarks, DeadLetter,
    SaveBlock, RemoveBlock,
    # The publisher's acknowledgement waits for these. Live delivery does too, but not on a full disk.
    SaveRetained, RemoveRetained, SaveWithdrawal,
    # Undoing these restores a record that is no longer needed, or delays a timer.
    ForgetMarks, RemovePublisher, RemoveWithdrawal, SaveListening,
    # Sparkplug births have QoS 0, and a node repeats its birth when a crash has disconnected it.
    SaveBirth,
})  # fmt: skip
"""The writes that leave the output gate open."""


class SavedSession(NamedTuple):
    """A durable session as read from disk."""

    session: int
    state: bytes
    deliveries: bytes
    """The encoded delivery counts; empty if they were never saved."""
    subscriptions: list[SaveSubscription]
    segments: list[tuple[int, int, bytes]]
    """(first position, last position, encoded segment), in ascending order."""
    marks: list[tuple[str, int, int]] = []  # noqa: RUF012
    """A migrated session's last received sequence per publisher, as (publisher, instance, sequence)."""
    rule_states: dict[int, list[tuple[bytes, int, bytes]]] = {}  # noqa: RUF012
    """The sorted records of each subscription's rule state, by subscription number."""
    upto: int = 0
    """The offset: the position of the last `Discard` that followed the last `SaveSession`, or 0 if none did."""


class Recovered(NamedTuple):
    """The state that a connection point reads back from its database file when it starts."""

    sessions: list[SavedSession]
    took: list[tuple[str, int, int]]
    """The last sequence number that was received from each publisher, as (publisher, instance, sequence)."""
    retained: list[SaveRetained]
    withdrawals: list[SaveWithdrawal]
    """The records of withdrawn retained messages, from oldest to newest."""
    listening_us: int = 0
    """When the connection point last recorded that it was alive, in microseconds since 1970; 0 if never."""
    births: list[SaveBirth] = []  # noqa: RUF012
    """The declarations of Sparkplug birth messages, ordered by key."""
    blocks: list[SaveBlock] = []  # noqa: RUF012
    """The blocks of the message store, in ascending order."""


class Journalled(Protocol):
    """An object whose changes the journal collects once per batch of disk writes."""

    def gather(self) -> tuple[list[Write], Any]:
        """Return the pending writes, and a receipt that is passed to `on_disk` once they are durable."""
        ...

    def on_disk(self, receipt: Any) -> None:
        """Called when the writes that `gather` returned with this receipt are on disk."""
        ...


@dataclass(slots=True)
class _Batch:
    receipts: list[tuple[Journalled, Any]] = field(default_factory=list)
    actions: list[Callable[[], None]] = field(default_factory=list)


class Journal:
    """Collects writes into numbered batches, and runs callbacks when a batch is on disk."""

    def __init__(self) -> None:
        self.waits_for = ""
        """Why the oldest pending batch cannot be written (see `WritesWait`), or "" if nothing prevents it."""
        self.is_due = False
        """Whether the next `take` closes the current batch."""
        self.expects_pubacks = False
        """Whether a saturated worker keeps the batch open for a busy subscriber's PUBACKs. The next tick clears it."""
        self.gate_batch = 0
        """The batch until which the output gate is closed, or 0 if it is open."""
        self.gated: dict[int, int] = {}
        """By session number: the batch until which the frames for that session's client wait."""
        self.gather_last: Callable[[], list[Write]] = list
        """Returns the writes that depend on all others in a batch, which are those of the message store."""
        self._writes: list[Write] = []
        self._changed: dict[Journalled, None] = {}  # an ordered set
        self._deferred: dict[Journalled, None] = {}  # the changes that can wait
        self._actions: list[Callable[[], None]] = []
        self._batches: deque[tuple[int, _Batch]] = deque()  # those being written, with their numbers
        self._issued = 0  # the number of the last batch passed to the shell
        self._issued_at_tick = 0  # `_issued` at the previous tick
        self._on_disk = 0  # the number of the last batch on disk
        self._running_callbacks: deque[Callable[[], None]] = deque()  # the unfinished ones of batch `_on_disk`

    @property
    def present(self) -> int:
        """The number of the current batch, which is still collecting writes."""
        return self._issued + 1

    @property
    def pending(self) -> int:
        """The number of batches that were handed over for writing and are not on disk yet."""
        return len(self._batches)

    @property
    def is_written(self) -> bool:
        """Whether every `write` so far is on disk."""
        return not self._writes and not self._batches

    @property
    def has_callbacks(self) -> bool:
        """Whether a callback waits for the current batch, and that batch can be written now."""
        return self.is_due and not self.waits_for and bool(self._actions)

    def is_backlogged(self, held: int = 0) -> bool:
        """Return whether a batch waits for the store, and the next one and `held` instructions have reached BACKLOG."""
        return bool(self.waits_for) and len(self._writes) + len(self._actions) + held >= BACKLOG

    def write(self, write: Write) -> None:
        self._writes.append(write)
        self.is_due = True
        if type(write) not in UNGATED:
            self.close_gate(getattr(write, "session", None))

    def close_gate(self, session: int | None = None) -> None:
        """Close the output gate until the current batch is on disk, also for the client of this session."""
        self.is_due = True
        if self.gate_batch != self.present:
            self.gate_batch = self.present
            self.then(lambda: None)  # the batch must be written even if it is empty
        if session is not None:
            self.gated[session] = self.present

    def changed(self, one: Journalled, *, can_wait: bool = False) -> None:
        """Mark an object as changed, so that its writes are gathered into the current batch.

        Args:
            can_wait: Keep the batch open until another change needs the disk, or until the next tick.
        """
        (self._deferred if can_wait else self._changed)[one] = None
        self.is_due |= not can_wait

    def has_deferred(self, one: Journalled) -> bool:
        return one in self._deferred

    def tick(self, *, is_busy: bool = False) -> None:
        """Make the deferred changes due, unless another batch is likely to take them along before the next tick.

        Args:
            is_busy: Whether the process is short of time. Its batches are then few and large, so one is enough.
        """
        if self._deferred and self._issued - self._issued_at_tick < (1 if is_busy else FREQUENT):
            self._changed |= self._deferred
        self._issued_at_tick, self.expects_pubacks = self._issued, False
        self.is_due = bool(self._writes or self._changed or self._actions)

    def deadline_ms(self) -> Deadline:
        return soon_if(self._deferred or self.pending)  # `Slowdown` and the shell watch a write at each tick

    def postpone(self) -> None:
        """Keep the current batch open until another change needs the disk, or until the next tick.

        The caller must know that nobody waits for anything in the batch.
        """
        self.is_due = False

    def gone(self, one: Journalled) -> None:
        """Stop collecting the pending writes of an object that was deleted."""
        self._changed.pop(one, None)
        self._deferred.pop(one, None)

    def has(self, number: int) -> bool:
        """Return whether the batch with this number is on disk."""
        return number <= self._on_disk

    def then(self, action: Callable[[], None]) -> None:
        """Call `action` once the current batch is on disk."""
        self._actions.append(action)
        self.is_due = True

    def when(self, number: int, action: Callable[[], None]) -> None:
        """Call `action` once the batch with this number is on disk, or immediately if it already is."""
        if number == self._on_disk and self._running_callbacks:
            self._running_callbacks.append(action)  # it must not overtake the batch's earlier callbacks
        elif number <= self._on_disk:
            action()
        elif number == self.present:
            self.then(action)
        else:
            assert number < self.present, f"batch {number} is not there yet"
            next(batch for known, batch in self._batches if known == number).actions.append(action)

    def take(self) -> Store | None:
        """Close the current batch and return the instruction to write it; None if it is empty or not due.

        While an earlier batch waits for the store, the current batch stays open. An object that keeps changing then
        adds one write, however long the wait lasts.
        """
        if not self.is_due or self.waits_for:
            return None
        self.is_due = False
        if not (self._writes or self._changed or self._actions):
            return None
        batch = _Batch(actions=self._actions)
        writes, self._writes, self._actions = self._writes, [], []
        changed, self._changed, self._deferred = self._changed | self._deferred, {}, {}
        for one in changed:
            more, receipt = one.gather()
            writes += more
            batch.receipts.append((one, receipt))
        writes += self.gather_last()
        self._issued += 1
        self._batches.append((self._issued, batch))
        return Store(self._issued, tuple(writes))

    def stored(self, upto: int) -> list[Journalled]:
        """Run the callbacks of the batches up to `upto`, in order, and return the objects whose writes are durable."""
        assert self._on_disk <= upto <= self._issued, f"stored up to {upto}, asked for up to {self._issued}"
        touched: dict[Journalled, None] = {}
        while self._batches and self._batches[0][0] <= upto:
            number, batch = self._batches.popleft()
            self._on_disk = number
            for one, receipt in batch.receipts:
                one.on_disk(receipt)
                touched[one] = None
            self._running_callbacks.extend(batch.actions)
            while self._running_callbacks:
                self._running_callbacks[0]()  # it stays in `_running_callbacks` while it runs, which `when` relies on
                self._running_callbacks.popleft()
        if self.gate_batch:
            self.gated = {session: number for session, number in self.gated.items() if number > upto}
            self.gate_batch = self.gate_batch if self.gate_batch > upto else 0
        return list(touched)
