"""The helpers that `test_users.py` shares with other test modules."""

from typing import Any

import msgspec
import pytest

from cluster.config import Config
from cluster.messages import COORDINATOR_PEER, Authenticate, Instruction, Received, Users
from cluster.users.directory import Hook
from cluster.users.document import Limits, Role, User, UsersDocument, encode
from cluster.users.secrets import StoredSecret, _hash, stored_secret
from cluster.wire import frames
from tests.support.cluster.connection_point import Edge, hello

SECRET = "made"


def password(text: str) -> str:
    """Hash a password as the users file stores it, with the minimum work factor."""
    return str(StoredSecret(_hash(text, bytes(8), (1, 1, 1)), bytes(8), (1, 1, 1)))


EVERYBODY = {
    "pza": User(role="sensor", secrets=(str(stored_secret(SECRET)),)),
    "maria": User(role="district", secrets=(password("chosen"),)),
    "away": User(role="district", secrets=(str(stored_secret(SECRET)),), disabled=True),
    "gateway": User(role="sensor", certificate="gateway.city.example"),
}
ROLES = {
    "sensor": Role(publish="all", limits=Limits(connections=2, durable_sessions=1)),
    "district": Role(receive="district == 3"),
}


def users(version: int = 1, hook: Hook | None = None, **changes: User | None) -> Received:
    everybody = {name: user for name, user in (EVERYBODY | changes).items() if user is not None}
    return Received(COORDINATOR_PEER, Users(version, encode(UsersDocument(ROLES, everybody, hook=hook))))


def greeting(user: str, secret: str = SECRET, client_id: str = "/1", **more: Any) -> frames.Hello:
    return msgspec.structs.replace(hello(client_id), user=user, password=secret, **more)


@pytest.fixture
def edge() -> Edge:
    made = Edge(Config())
    made.feed(users())
    made.to_peers()
    return made


def say(edge: Edge, said: frames.Hello, address: str = "192.0.2.1", certificate_name: str = "") -> int:
    connection = edge.connect(address, certificate_name)
    edge.say(connection, said)
    return connection


def checks(instructions: list[Instruction]) -> list[Authenticate]:
    return [one for one in instructions if isinstance(one, Authenticate)]
