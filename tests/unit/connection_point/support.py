"""Small helpers that the tests in this folder share."""

from typing import Any

import msgspec

from cluster.config import Config
from cluster.messages import COORDINATOR_PEER, Message, Rebuild, Received, Recover, Resume, Users
from cluster.users.document import Limits, Role, User, UsersDocument, encode
from cluster.view import View
from cluster.wire import frames
from tests.support.cluster.connection_point import Edge, hello


def edge_for(receive: str = "all", config: Config | None = None, **limits: Any) -> Edge:
    """Return a connection point with the users pza and other, whose role has these limits."""
    edge = Edge(config or Config())
    role = Role(publish="all", receive=receive, limits=Limits(**limits))
    users = {name: User(role="one", certificate=name) for name in ("pza", "other")}
    edge.feed(Received(COORDINATOR_PEER, Users(1, encode(UsersDocument({"one": role}, users)))))
    return edge


def enter(edge: Edge, user: str = "pza", name: str = "1") -> int:
    connection = edge.connect(certificate_name=user)
    edge.say(connection, msgspec.structs.replace(hello(f"{user}/{name}"), user=user))
    assert isinstance(edge.heard(connection)[0], frames.Welcome)
    edge.to_peers()
    return connection


def asked(edge: Edge, connection: int, *texts: str) -> list[frames.ServerFrame]:
    edge.say(connection, *(frames.Subscribe(number, number, text, "block") for number, text in enumerate(texts)))
    for _ in range(len(texts)):
        edge.drain()
        edge.confirm_changes()
    return edge.heard(connection)


def tell(edge: Edge, message: Message) -> None:
    edge.feed(Received(COORDINATOR_PEER, message))


def recover(edge: Edge, after: View, *replaced: tuple[str, int]) -> None:
    """Start a recovery and advance it to this connection point's phase."""
    edge.to_peers()
    tell(edge, Recover(after.epoch, list(after.members), after.owners, list(replaced)))
    assert edge.to_peers() == [], "until everybody serves the view nothing is said to anybody"
    tell(edge, Rebuild(after.epoch, list(replaced)))


def resume(edge: Edge, epoch: int = 2) -> None:
    tell(edge, Resume(epoch))
    edge.drain()
