"""Messages that track where each client is logged in, and which connection point stores its durable session.

That connection point is called the session's home. See `cluster/coordinator/sessions.py`.
"""

from typing import Literal

import msgspec

from cluster.messages.base import Message

Deletion = Literal["expired", "deleted", "removed", "ended", "unsubscribed", "disconnected"]
"""Why unread notifications were deleted; see `connection_point/clients/deletions.py`."""


class SessionOpened(Message, frozen=True, array_like=True, tag=25, gc=False):
    """Connection point to coordinator: a client logged in, so all but its newest connection must be closed."""

    client_id: str
    client: int  # the session's client key (`ids.py`)
    instance: int
    login_us: int = 0  # the login's time (`connection_point/clients/login_order.py`)
    is_clean: bool = False
    """Whether the login is an MQTT clean start, which ends an older durable session."""
    continues: bool = False
    """Whether an MQTT connection has moved here. It then yields to another login with the same time."""


class SessionClosed(Message, frozen=True, array_like=True, tag=26, gc=False):
    """Connection point to coordinator: the client is no longer logged in here."""

    client_id: str
    client: int


class SessionTaken(Message, frozen=True, array_like=True, tag=27, gc=False):
    """Coordinator to connection point: the client logged in elsewhere, so close its session here."""

    client: int
    same_instance: bool
    """Whether the same client instance logged in. The disconnect code is then `moved`, otherwise `taken_over`."""
    login_us: int = 0  # the time of the newer login


class DurableHomes(Message, frozen=True, array_like=True, tag=80, gc=False):
    """A connection point's first message to the coordinator: the clients whose durable sessions it stores."""

    client_ids: list[str]
    asked: list[str]
    """The clients with a pending session lookup at this connection point.

    The connection point may be about to create their sessions.
    """


class FindHome(Message, frozen=True, array_like=True, tag=81, gc=False):
    """Ask the coordinator which connection point stores a client's durable session.

    If there is no such session, the sender is chosen to store it.
    """

    client_id: str
    connection: int
    """The sender's id for the client's connection, echoed in the reply."""


UNKNOWN_HOME = -1


class HomeFound(Message, frozen=True, array_like=True, tag=82, gc=False):
    """Coordinator to connection point: which connection point stores (is the home of) a client's durable session."""

    client_id: str
    connection: int
    home: int
    """The slot of the connection point that stores the session, or -1 if not known yet."""
    address: str
    """That connection point's `host:port` for clients, or "" while it is not running."""
    deleted: tuple[Deletion, int] | None = None
    """Why the client's previous session was deleted, and how many notifications it had not read."""


class DurableMoved(Message, frozen=True, array_like=True, tag=84, gc=False):
    """Connection point to coordinator: a durable session migrated here. A HomeFound message confirms it."""

    client_id: str


class DurableEnded(Message, frozen=True, array_like=True, tag=83, gc=False):
    """Connection point to coordinator: this client's durable session was deleted."""

    client_id: str
    cause: Deletion | None = None
    """Set if the coordinator is to report the unread notifications."""
    unread: int = 0


class ClientBegan(Message, frozen=True, array_like=True, tag=97, gc=False):
    """An MQTT client made a clean start, so its durable session must be deleted. Routed via the coordinator."""

    client_id: str
    login_us: int


class TakeoverBarrier(Message, frozen=True, array_like=True, tag=98, gc=False):
    """A barrier that waits for an MQTT client's older connections to publish their wills after a takeover.

    It follows the login, and returns to its sender when the wills are published. The coordinator routes the barrier
    through each other connection point that has a session of the client.
    """

    client_id: str
    connection: int
    visited: list[int]
    """The slots of the connection points that the barrier has passed. The first is the sender."""
    is_confirmed: bool = False
    """Whether the coordinator knows that no other connection point still has a session of the client."""


class LatestLogin(Message, frozen=True, array_like=True, tag=99, gc=False):
    """The highest login time that the sender knows. The coordinator passes it on to all connection points."""

    login_us: int


class LoginNotice(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What one connection point reports to all others about an MQTT client, or their answer.

    word         meaning                                                  answer
    held         this login's will waits for the device's return          `returned`, if that happens
    due          this login's will is about to be published               `returned` or `clear`
    login        the coordinator has not confirmed this login             `clear`, once it is applied
    clean        the same, for a clean start                              `clear`, once it is applied and stored
    waiting      a login of this client waits for its persistent session
    match        a login has the digest of this held will                 `returned` if devices share it, or `clear`
    withdrawn    the notice with this number is obsolete
    """

    word: Literal["held", "due", "login", "clean", "waiting", "match", "withdrawn", "returned", "clear"]
    number: int  # chosen by the connection point that asks
    client_id: str = ""
    login_us: int = 0
    will_digest: bytes = b""
    """For a will that is or was held: identifies a device that returns under another client id, by user and will."""
    held_us: int = 0
    """The login time from which such a return counts."""
    topic: str = ""  # the start of a held will's topic, for the log


class LoginNotices(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=54, gc=False):
    notices: list[LoginNotice]


SessionMessage = (
    SessionOpened
    | SessionClosed
    | SessionTaken
    | DurableHomes
    | FindHome
    | HomeFound
    | DurableMoved
    | DurableEnded
    | ClientBegan
    | TakeoverBarrier
    | LatestLogin
)
