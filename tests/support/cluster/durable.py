"""Connects, disconnects and crashes durable sessions."""

from typing import Any

from cluster.client import Client, Subscription
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    HomeFound,
    Message,
    Peer,
    Received,
    Relay,
)
from cluster.testing import LocalCluster
from cluster.wire import frames
from tests.support.cluster.connection_point import Edge
from tests.support.cluster.peer import contents_of

HOME = Peer(CONNECTION_POINT, 0)
QUICK: dict[str, Any] = {"backoff_s": (0.001, 0.01)}


def durable(local: LocalCluster, client_id: str = "lab", **options: Any) -> Client:
    """Return a client with a durable session."""
    return local.connect(client_id, **({"durable": True} | QUICK | options))


async def publish(client: Client, *values: int) -> None:
    for value in values:
        await client.publish({"n": value})


async def take(subscription: Subscription, count: int) -> list[tuple[int, bool]]:
    """Read `count` notifications and return (n, redelivered) for each."""
    return [
        (int(one.attributes["n"] or 0), one.redelivered) for one in [await anext(subscription) for _ in range(count)]
    ]


def greet(edge: Edge, client_id: str = "lab", *, max_deliver: int = 0) -> int:
    """Connect and send Hello for a durable session; return the connection."""
    connection = edge.connect()
    edge.say(connection, frames.Hello(frames.VERSION, client_id, 5, 10, durable=True, max_deliver=max_deliver))
    return connection


def live_here(edge: Edge, connection: int, client_id: str = "lab") -> None:
    """Simulate the coordinator assigning the session to this connection point."""
    edge.feed(Received(COORDINATOR_PEER, HomeFound(client_id, connection, edge.slot, "")))
    edge.drain()


LEAVER, OTHER = Peer(CONNECTION_POINT, 1), Peer(CONNECTION_POINT, 0)


class Tap:
    """Intercepts migration messages. `at`: hooks by type, which decide whether to deliver its first message. `held`:
    delayed messages from exit points to the source. `lost`: the connection point whose messages are dropped.
    """

    def __init__(self, local: LocalCluster) -> None:
        self.seen: list[Any] = []
        self.at: dict[type, Any] = {}
        self.held: list[tuple[Peer, Peer, Message]] | None = None
        self.lost = -1
        self.dropped = 0
        self._put = local._assembly._put
        local._assembly._put = self.put  # type: ignore[method-assign]

    def put(self, sender: Peer, receiver: Peer, message: Message) -> None:
        if isinstance(message, Relay) and sender.layer == CONNECTION_POINT:
            self.seen += (contents := contents_of(message))
            if self.lost == message.receiver:
                self.dropped += 1
                return
            if not all(self.at.pop(type(one))() for one in contents if type(one) in self.at):
                return
        if self.held is not None and sender.layer == EXIT_POINT and receiver == LEAVER:
            self.held.append((sender, receiver, message))
            return
        self._put(sender, receiver, message)

    def let_go(self) -> None:
        held, self.held = self.held, None
        for one in held or []:
            self._put(*one)
