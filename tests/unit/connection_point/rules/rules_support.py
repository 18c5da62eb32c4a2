"""The helpers that `test_rules.py` shares with other test modules."""

from typing import Any

import msgspec

from cluster.client import Notification, Subscription
from cluster.config import Config, FoldingSettings
from cluster.connection_point.journal import Recovered
from cluster.messages import JournalRestored
from cluster.wire import frames
from tests.support.cluster.connection_point import NOW_US, Edge, hello, small_config

DEFAULT = FoldingSettings()
SOON = Config(folding=FoldingSettings(grace_ms=50, parts=20))


async def take(subscription: Subscription, count: int) -> list[Notification]:
    return [await anext(subscription) for _ in range(count)]


def users(receive: str) -> dict[str, Any]:
    """Return two users: `ann` may receive what the filter matches, and `station` may publish anything."""
    return {
        "roles": {
            "reader": {"receive": receive, "publish": "none"},
            "sensor": {"receive": "none", "publish": "all"},
        },
        "users": {"ann": {"role": "reader"}, "station": {"role": "sensor"}},
    }


def edge_with(client: frames.Hello, folding: FoldingSettings = DEFAULT, **flow: int) -> tuple[Edge, int]:
    """Return a connection point whose clock is set, and a client's connection to it."""
    edge = Edge(msgspec.structs.replace(small_config(**flow), folding=folding))
    edge.feed(JournalRestored(Recovered([], [], [], []), NOW_US))
    connection = edge.connect()
    edge.say(connection, client)
    edge.heard(connection)
    edge.to_peers()
    return edge, connection


KNOWING = msgspec.structs.replace(hello(), folds=True)
