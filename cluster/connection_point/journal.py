"""What a connection point writes to its slot's own file, and the actions that wait until it is on disk.

The machine does not write itself. It returns Store with a numbered batch, goes on, and gets Stored when this batch
and all before it are on disk. Some messages may be sent only then: Delivered to an exit point, Done and Welcome to a
client, a durable session's notifications. Each is an action that waits here for its batch.

A batch is everything that was gathered in one round. A durable session is asked once a round what is to be written of
it, however much has happened to it (`durable/`). Valid publications are written one by one (`valid/valid.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from cluster.messages import Store

ASIDE = 1 << 62
"""Positions from here on are for notifications of subscriptions that nobody reads (`durable/shelf.py`); the positions
of a queue never get this far."""

# What Store asks for. A session is named by its number, which is never used for another one --------------------


class SaveSession(NamedTuple):
    """The session is in this state; it replaces the one of before."""

    session: int
    state: bytes


class SaveDeliveries(NamedTuple):
    """How often which positions were delivered; replaces what was saved before."""

    session: int
    deliveries: bytes


class SaveMark(NamedTuple):
    """The session, which has moved, has been offered what this publisher sent, up to this sequence."""

    session: int
    publisher: str
    instance: int
    sequence: int


class ForgetMarks(NamedTuple):
    """Forget all that SaveMark has said of the session."""

    session: int


class EndSession(NamedTuple):
    """Forget the session, its subscriptions and its notifications."""

    session: int


class SaveSubscription(NamedTuple):
    """The session holds this subscription. filter: as it was asked for."""

    session: int
    number: int
    filter: str
    policy: str
    normal_form: bytes


class RemoveSubscription(NamedTuple):
    """The session does not hold it any more."""

    session: int
    number: int


class SaveFold(NamedTuple):
    """Changes to the state of a subscription's rule (`fold_store.py`).

    removed: keys of which all parts are removed first. records: (key, part, bytes); each replaces what was there.
    """

    session: int
    number: int
    removed: list[bytes]
    records: list[tuple[bytes, int, bytes]]


class RemoveFold(NamedTuple):
    """Forget all that SaveFold has said of the subscription."""

    session: int
    number: int


class SaveListening(NamedTuple):
    """Readings could reach the connection point until this time, microseconds since 1970."""

    until_us: int


class Append(NamedTuple):
    """Notifications at the positions from `first` to `last`; encoded."""

    session: int
    first: int
    last: int
    entries: bytes


class Discard(NamedTuple):
    """Forget every Append that ends at or below the position."""

    session: int
    upto: int


class DiscardAside(NamedTuple):
    """Discard, for notifications of subscriptions that are set aside (`durable/shelf.py`)."""

    session: int
    upto: int


class Took(NamedTuple):
    """Everything that the publisher sent up to this sequence has been received; it is in this batch or an earlier
    one."""

    publisher: str
    instance: int
    sequence: int


class SaveValid(NamedTuple):
    """The publication is valid, up to `until_us` (microseconds since 1970; None: until it is withdrawn).

    It replaces what was saved under (publisher, instance, sequence). time_us: when it was taken in. settled, key,
    version: see Kept.
    """

    publisher: str
    instance: int
    sequence: int
    time_us: int
    until_us: int | None
    settled: bool
    payload: bytes
    key: str = ""
    version: int = 0


class RemoveValid(NamedTuple):
    """The publication is not valid any more, or is another connection point's to keep."""

    publisher: str
    instance: int
    sequence: int


class SaveWithdrawal(NamedTuple):
    """The publication has been withdrawn, and is not to be taken in again. The latest ones come last in Recovered."""

    publisher: str
    instance: int
    sequence: int


class RemoveWithdrawal(NamedTuple):
    """Forget that the publication was withdrawn: only the latest withdrawals are remembered."""

    publisher: str
    instance: int
    sequence: int


class DeadLetter(NamedTuple):
    """Add this line (JSON) to the dead-letter file; it is there before the rest of the batch is."""

    line: bytes


OfSession = (
    SaveSession
    | SaveDeliveries
    | SaveMark
    | ForgetMarks
    | EndSession
    | SaveSubscription
    | RemoveSubscription
    | SaveFold
    | RemoveFold
    | Append
    | Discard
    | DiscardAside
)
OfValid = SaveValid | RemoveValid | SaveWithdrawal | RemoveWithdrawal
Write = OfSession | OfValid | Took | SaveListening | DeadLetter


class SavedSession(NamedTuple):
    """A session as it is on disk. deliveries: empty if never saved; segments: (first, last, entries), ascending;
    marks: (publisher, instance, sequence); folds: by subscription, the records of SaveFold, ascending."""

    session: int
    state: bytes
    deliveries: bytes
    subscriptions: list[SaveSubscription]
    segments: list[tuple[int, int, bytes]]
    marks: list[tuple[str, int, int]] = []  # noqa: RUF012
    folds: dict[int, list[tuple[bytes, int, bytes]]] = {}  # noqa: RUF012


class Recovered(NamedTuple):
    """Everything that is on disk, for JournalRestored. listening_us: of the last SaveListening; 0 if there was none."""

    sessions: list[SavedSession]
    took: list[Took]
    valid: list[SaveValid]
    withdrawals: list[SaveWithdrawal]
    listening_us: int = 0


class Journalled(Protocol):
    """Something that is asked once a round what is to be written of it."""

    def gather(self) -> tuple[list[Write], Any]:
        """Return the writes, and a receipt to be handed back when they are on disk."""
        ...

    def on_disk(self, receipt: Any) -> None:
        """Take note that the writes which `gather` returned with this receipt are on disk."""
        ...


@dataclass(slots=True)
class _Batch:
    receipts: list[tuple[Journalled, Any]] = field(default_factory=list)
    actions: list[Callable[[], None]] = field(default_factory=list)


class Journal:
    """Batches, from being gathered to being on disk."""

    def __init__(self) -> None:
        self.is_disk_full = False
        """Whether the oldest batch waits for disk space."""
        self._writes: list[Write] = []
        self._changed: dict[Journalled, None] = {}  # an ordered set
        self._actions: list[Callable[[], None]] = []
        self._batches: deque[tuple[int, _Batch]] = deque()
        self._last = 0  # the number of the last batch asked for
        self._upto = 0  # the last one that is on disk

    @property
    def present(self) -> int:
        """The number of the batch that is being gathered; for `when`."""
        return self._last + 1

    @property
    def pending(self) -> int:
        """Batches that were asked for and are not on disk."""
        return len(self._batches)

    def write(self, write: Write) -> None:
        """Add a write to the present batch."""
        self._writes.append(write)

    def changed(self, one: Journalled) -> None:
        """Ask this one what is to be written, before the present batch is ended."""
        self._changed[one] = None

    def gone(self, one: Journalled) -> None:
        """Do not ask this one any more."""
        self._changed.pop(one, None)

    def has(self, number: int) -> bool:
        """Tell whether that batch is on disk."""
        return number <= self._upto

    def then(self, action: Callable[[], None]) -> None:
        """Call the action when the present batch is on disk."""
        self._actions.append(action)

    def when(self, number: int, action: Callable[[], None]) -> None:
        """Call the action when that batch is on disk; at once, if it is already."""
        if number <= self._upto:
            action()
        elif number == self.present:
            self.then(action)
        else:
            assert number < self.present, f"batch {number} is not there yet"
            next(batch for known, batch in self._batches if known == number).actions.append(action)

    def take(self) -> Store | None:
        """End the batch and return it; None if there is nothing in it and no action waits for it."""
        if not (self._writes or self._changed or self._actions):
            return None
        batch = _Batch(actions=self._actions)
        writes, self._writes, self._actions = self._writes, [], []
        changed, self._changed = self._changed, {}
        for one in changed:
            more, receipt = one.gather()
            writes += more
            batch.receipts.append((one, receipt))
        self._last += 1
        self._batches.append((self._last, batch))
        return Store(self._last, tuple(writes))

    def stored(self, upto: int) -> list[Journalled]:
        """Take Stored: call the actions that have waited, in order; return those whose writes are on disk by it."""
        assert self._upto <= upto <= self._last, f"stored up to {upto}, asked for up to {self._last}"
        touched: dict[Journalled, None] = {}
        while self._batches and self._batches[0][0] <= upto:
            number, batch = self._batches.popleft()
            self._upto = number
            for one, receipt in batch.receipts:
                one.on_disk(receipt)
                touched[one] = None
            for action in batch.actions:
                action()
        return list(touched)
