"""Messages that track where each client is logged in, and which connection point stores its durable session.

That connection point is called the session's home. See `cluster/coordinator/sessions.py`.
"""

from __future__ import annotations

from cluster.messages.base import Message


class SessionOpened(Message, frozen=True, array_like=True, tag=25, gc=False):
    """Connection point to coordinator: a client logged in, so any session that it has elsewhere must be closed."""

    client_id: str
    client: int  # the session's client key (`ids.py`)
    instance: int
    continues: bool = False
    """Whether an MQTT connection has moved here. It then yields to a newer login, instead of closing it."""
    will_digest: bytes = b""  # see `AwaitClient.will_digest`


class SessionClosed(Message, frozen=True, array_like=True, tag=26, gc=False):
    """Connection point to coordinator: the client is no longer logged in here."""

    client_id: str
    client: int


class SessionTaken(Message, frozen=True, array_like=True, tag=27, gc=False):
    """Coordinator to connection point: the client logged in elsewhere, so close its session here."""

    client: int
    same_instance: bool
    """Whether the same client instance logged in. The disconnect code is then `moved`, otherwise `taken_over`."""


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


class DurableMoved(Message, frozen=True, array_like=True, tag=84, gc=False):
    """Connection point to coordinator: a durable session migrated here. A HomeFound message confirms it."""

    client_id: str


class DurableEnded(Message, frozen=True, array_like=True, tag=83, gc=False):
    """Connection point to coordinator: this client's durable session was deleted."""

    client_id: str


class ClientBegan(Message, frozen=True, array_like=True, tag=97, gc=False):
    """An MQTT client made a clean start, so its durable session must be deleted. Routed via the coordinator."""

    client_id: str


class TakeoverBarrier(Message, frozen=True, array_like=True, tag=98, gc=False):
    """A barrier that waits for an MQTT client's older connections to publish their wills after a takeover.

    It follows the login, and returns to its sender when the wills are published. The coordinator routes the barrier
    through each other connection point that has a session of the client.
    """

    client_id: str
    connection: int
    visited: list[int]
    """The slots of the connection points that the barrier has passed. The first is the sender."""


class AwaitClient(Message, frozen=True, array_like=True, tag=99, gc=False):
    """Asks the coordinator to send this message back once the client has logged in as another instance."""

    client_id: str
    instance: int
    is_over: bool = False
    """Whether this withdraws the request."""
    will_digest: bytes = b""
    """Identifies a device that returns under another client id, by its user and its will."""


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
    | AwaitClient
)
