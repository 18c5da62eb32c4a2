"""The interface that the in-memory `MemoryQueue` and the on-disk `DurableSession` have in common."""

from abc import ABC, abstractmethod
from typing import NamedTuple, NewType

from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.marks import SessionMarks
from cluster.connection_point.queue.recent_publishers import RecentPublishers
from cluster.connection_point.queue.residence import Residence
from cluster.connection_point.stored_policy import StoredPolicy

Position = NewType("Position", int)
"""A point in a session's queue. Notifications that are queued later have higher positions."""
WINDOW_MIN = 16
"""A client with a smaller window is a slow consumer whenever its queue is full."""


class HeldSubscription(NamedTuple):
    """A subscription as a durable session stores it."""

    filter: str
    """The text that the client sent, including any rule."""
    policy: StoredPolicy
    normal_form: bytes

    def encoded(self) -> tuple[str, str, bytes]:
        return self.filter, self.policy.text, self.normal_form


class SessionQueue(ABC):
    """The notifications of one session that its client has not consumed.

    The defaults describe a queue that ends with its connection, and stores nothing. `DurableSession` overrides them.
    """

    is_durable = False
    is_prompt = False
    """Whether the client keeps up, so that a full queue drops nothing (`delivery/prompt_subscribers.py`)."""
    may_block = True
    """Whether the policy `block` makes publishers wait. Otherwise it acts as `drop_oldest` (`Permission.may_block`)."""
    had_marks = False
    """Whether its marks have expired, so that retired watermarks may be ahead of it (`silent_publishers.py`)."""

    def __init__(self) -> None:
        self.residence = Residence()
        self.marks: SessionMarks | None = None
        """The session's own watermarks, which replace the connection point's during a move and for a time after it."""
        self.publishers = RecentPublishers()

    @property
    @abstractmethod
    def queued(self) -> int:
        """The number of notifications that wait to be sent."""

    @abstractmethod
    def unsent(self) -> tuple[int, int]:
        """Return the number and approximate size of those that the client has not set aside."""

    @property
    @abstractmethod
    def unsettled(self) -> int:
        """The number of notifications that are queued or in flight."""

    @property
    @abstractmethod
    def last(self) -> Position:
        """The position of the newest notification that can cause backpressure on a publisher."""

    @abstractmethod
    def next_accepted_us(self) -> int | None:
        """Return when the publication of the next notification to send was accepted, or None if there is none."""

    @abstractmethod
    def push(self, chunk: Chunk) -> Position:
        """Append notifications. Their publishers must wait until `admits` is true for the returned position."""

    @abstractmethod
    def trim(self) -> None:
        """Apply the policies to the notifications that exceed the limit, unless the client `is_prompt`."""

    @abstractmethod
    def set_may_block(self, may_block: bool) -> None:
        """Change `may_block`. Once it is False, the queue `admits` the notifications that it has."""

    @abstractmethod
    def admits(self, position: Position) -> bool:
        """Return whether the queue has space for all notifications up to `position`.

        Notifications that have already left the queue need no space.
        """

    @abstractmethod
    def has_credit(self) -> bool:
        """Return whether the client's receive window allows another notification."""

    @abstractmethod
    def consume(self, upto: int) -> bool:
        """Apply the client's cumulative acknowledgement. Return False if it is out of range."""

    @property
    def aside(self) -> frozenset[int]:
        """The numbers of the subscriptions that the client has paused with a SetAside frame."""
        return frozenset()

    def save(self) -> None:  # noqa: B027
        """Write the session's state to disk with the journal's current batch."""

    def save_marks(self, marks: dict[tuple[str, int], int] | None) -> None:  # noqa: B027
        """Write changed marks to disk with the journal's current batch. None deletes all of them."""

    def save_subscription(self, number: int, held: HeldSubscription) -> None:  # noqa: B027
        """Write a new or updated subscription to disk with the journal's current batch."""

    def save_normal_form(self, number: int, normal_form: bytes) -> None:  # noqa: B027
        """Write a subscription's normalised filter to disk, after the user's permission or `$names` have changed."""

    def mark_owned(self, identity: str) -> None:  # noqa: B027
        """Record on disk that the session belongs to the user with this `Permission.identity`."""
