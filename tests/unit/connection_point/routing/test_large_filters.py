"""A matcher's work grows with the size of a filter, so large ones are added and removed a few at a time."""

import pytest

from cluster import parse
from cluster.config import Config
from cluster.language import encode_normal
from cluster.messages import MATCHER, ChangeSubscriptions, SubscriptionChange
from cluster.wire import frames
from tests.support.cluster.connection_point import Edge
from tests.support.cluster.views import view
from tests.unit.connection_point.subscribing.support import ACCESS, answer, crowd, sent
from tests.unit.connection_point.support import recover

LARGE = encode_normal(parse(" and ".join(f"(a{n} > 1 or b{n} < 2)" for n in range(10))).normal_form)
"""A filter of about 100 kB when encoded."""
COUNT = 24


def holding_large_filters():
    """Return a connection point, and its client with COUNT large filters."""
    edge, (client,), _ = crowd("a", held=COUNT)
    parts = edge.machine.parts
    for number in range(COUNT):
        parts.changes.renew(parts.table.by_client_id["a"], number, LARGE)
    edge.drain()
    answer(edge, sent(edge))
    return edge, client


def portions(edge):
    """Confirm changes until no more are sent; return the number in flight in each round."""
    counts = []
    edge.drain()
    while changes := sent(edge):
        counts.append(len(changes))
        answer(edge, changes)
    return counts


def test_those_of_a_client_that_has_left_are_removed_one_by_one():
    edge, client = holding_large_filters()
    edge.close(client)
    assert not edge.machine.parts.changes.full, "others may subscribe meanwhile"
    assert portions(edge) == [1] * COUNT
    assert edge.machine.parts.changes.settled


@pytest.mark.parametrize(
    "request_for",
    [lambda n: frames.Unsubscribe(n, n), lambda n: frames.Subscribe(n, n, "a > 1", "block")],
    ids=["closed", "replaced"],
)
def test_a_short_request_counts_with_the_filter_that_it_removes(request_for):
    edge, client = holding_large_filters()
    edge.say(client, *map(request_for, range(COUNT)))
    assert portions(edge) == [2] * (COUNT // 2)
    assert edge.heard(client) == [frames.Done(number) for number in range(COUNT)]


def test_a_new_matcher_gets_them_a_megabyte_at_a_time():
    edge, _ = holding_large_filters()
    recover(edge, view(2), (MATCHER, 0))
    assert portions(edge) == [11, 11, 2]
    assert edge.machine.parts.changes.replay is None


def test_those_of_a_whole_session_are_sent_in_several_messages():
    edge = Edge(Config())
    changes = [SubscriptionChange(number, number, LARGE) for number in range(7)]
    edge.machine.parts.changes.send(ACCESS, changes)
    edge.drain()
    messages = [message.changes for _, message in edge.to_peers() if isinstance(message, ChangeSubscriptions)]
    assert messages == [changes[:3], changes[3:6], changes[6:]]
