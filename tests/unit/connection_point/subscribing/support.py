"""Small helpers that the tests in this folder share."""

from cluster.config import Config
from cluster.connection_point.routing.changes import REMOVALS_IN_FLIGHT
from cluster.connection_point.routing.forwarder import MESSAGE_CHANGES
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    Changed,
    ChangeSubscriptions,
    Peer,
    Received,
    SubscriptionChange,
    client_key,
    subscription_id,
)
from tests.support.cluster.connection_point import Edge


def sent_changes(cluster):
    """Return a list that records every subscription change that connection points send from now on."""
    changes, put = [], cluster._assembly._put

    def noting(sender, receiver, message):
        if sender.layer == CONNECTION_POINT and isinstance(message, ChangeSubscriptions):
            changes.extend(message.changes)
        put(sender, receiver, message)

    cluster._assembly._put = noting
    return changes


ACCESS = Peer(ACCESS_POINT, 0)
HELD = REMOVALS_IN_FLIGHT + 300
"""Number of subscriptions per client."""


def crowd(*names: str, held: int = HELD) -> tuple[Edge, list[int], list[int]]:
    """Return a connection point, its clients with `held` subscriptions each, and all subscription ids."""
    edge = Edge(Config())
    clients = [edge.login(name) for name in names]
    ids = []
    for client in clients:
        key = client_key(0, edge.session_number(client))
        for number in range(held):
            edge.drain()
            edge.subscribe(client, number)
            ids.append(subscription_id(key, number))
    edge.to_peers()
    assert edge.machine.gauges()["changes_underway"] == 0
    return edge, clients, ids


def sent(edge: Edge) -> list[SubscriptionChange]:
    """Return the changes that were sent since the last call."""
    messages = [message for _, message in edge.to_peers() if isinstance(message, ChangeSubscriptions)]
    assert all(0 < len(message.changes) <= MESSAGE_CHANGES for message in messages)
    return [change for message in messages for change in message.changes]


def answer(edge: Edge, changes: list[SubscriptionChange]) -> None:
    edge.feed(Received(ACCESS, Changed([change.change for change in changes], 99)))
    edge.drain()
