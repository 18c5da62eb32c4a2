"""All subscriptions of disconnected clients are removed, in small batches."""

import pytest

from cluster.connection_point.routing.changes import CHANGES_IN_FLIGHT, REMOVALS_IN_FLIGHT
from cluster.messages import (
    COORDINATOR_PEER,
    MATCHER,
    Changed,
    ChangeSubscriptions,
    Emptied,
    MoveClients,
    Received,
    SubscriptionChange,
)
from cluster.wire import frames
from tests.support.cluster.connection_point import Edge
from tests.support.cluster.views import view
from tests.unit.connection_point.subscribing.support import ACCESS, HELD, answer, crowd, sent
from tests.unit.connection_point.support import recover, resume


def remove_all(edge: Edge, first: list[SubscriptionChange]) -> list[int]:
    """Confirm changes until no more are sent; return the removed subscriptions in order."""
    removed: list[int] = []
    changes = first
    while changes:
        assert all(change.normal_form is None for change in changes)
        assert edge.machine.gauges()["changes_underway"] <= REMOVALS_IN_FLIGHT
        removed += [change.subscription for change in changes]
        half = len(changes) // 2
        answer(edge, changes[:half])
        more = sent(edge)
        assert len(more) <= half, "as many as were answered"
        answer(edge, changes[half:])
        changes = more + sent(edge)
    return removed


@pytest.mark.full
def test_subscriptions_of_many_departed_clients_are_all_removed_in_batches() -> None:
    edge, clients, ids = crowd("a", "b", "c")
    for client in clients:
        edge.close(client)
    edge.drain()
    first = sent(edge)
    assert len(first) == REMOVALS_IN_FLIGHT
    edge.drain()
    assert sent(edge) == [], "not before some are answered"
    assert remove_all(edge, first) == ids
    assert edge.machine.parts.changes.settled


def test_others_subscribe_while_it_is_removed() -> None:
    edge, clients, _ = crowd("a")
    other = edge.login("other")
    edge.close(clients[0])
    edge.drain()
    removals = sent(edge)
    edge.say(other, frames.Subscribe(1, 0, "a > 1", "block"))
    (change,) = sent(edge)
    assert change.normal_form is not None
    assert len(removals) < CHANGES_IN_FLIGHT // 2
    answer(edge, [change])
    assert frames.Done(1) in edge.heard(other)


@pytest.mark.full
@pytest.mark.parametrize("held", [HELD, REMOVALS_IN_FLIGHT, 2 * REMOVALS_IN_FLIGHT, 1])
def test_a_connection_point_is_empty_when_the_last_is_removed(held: int) -> None:
    edge, clients, ids = crowd("a", "b", held=held)
    edge.feed(Received(COORDINATOR_PEER, MoveClients(["host:1"], 1)))
    for client in clients:
        edge.close(client)
    emptied = 0
    changes = removed = sent(edge)
    while changes:
        assert not emptied
        edge.feed(Received(ACCESS, Changed([change.change for change in changes], 99)))
        edge.drain()
        messages = edge.to_peers()
        emptied = sum(isinstance(message, Emptied) for _, message in messages)
        changes = [
            one for _, message in messages if isinstance(message, ChangeSubscriptions) for one in message.changes
        ]
        removed = removed + changes
    assert [change.subscription for change in removed] == ids
    assert emptied == 1


@pytest.mark.full
def test_a_recovery_in_between_loses_none() -> None:
    """Recovery resends unconfirmed removals under the same numbers; the remaining removals follow."""
    edge, clients, ids = crowd("a", "b")
    for client in clients:
        edge.close(client)
    first = sent(edge)
    recover(edge, view(2), (MATCHER, 0))
    again = sent(edge)
    assert again == first
    answer(edge, again)
    assert sent(edge) == [], "in a recovery no more than that"
    resume(edge)
    assert remove_all(edge, sent(edge)) == ids[len(first) :]
    assert edge.machine.parts.changes.settled
