"""Publishers wait for a subscriber that keeps up, under every policy. `tests/sim/test_overload.py` adds real time."""

import asyncio

import pytest

from cluster import latest_per_key
from cluster.config import Config, Durable, Flow
from cluster.connection_point.publishing.publisher_credit import LATE_BYTES, LATE_US
from cluster.messages import CONNECTION_POINT, Delivered, Tick
from cluster.testing import LocalCluster
from cluster.wire import frames
from tests.support.cluster.connection_point import NOW_US, Edge, hello, publish
from tests.support.conversation import simulated

CONFIG = Config(flow=Flow(queue_messages=50), durable=Durable(queue_messages=100))


def gauge(local, name):
    return sum(
        one.machine.gauges()[name] for peer, one in local._assembly.roles.items() if peer.layer == CONNECTION_POINT
    )


@pytest.mark.parametrize(
    ("policy", "durable"),
    [
        *((one, False) for one in ("drop_oldest", "drop_newest", latest_per_key("n"), "disconnect")),
        ("drop_oldest", True),
    ],
)
@simulated
async def test_a_burst_far_above_the_queues_limit_costs_a_reader_nothing(policy, durable):
    async with (
        LocalCluster(config=CONFIG) as local,
        local.connect("p") as publisher,
        local.connect("s", receive_window=20, durable=durable) as client,
    ):
        stream = await client.subscribe("exists n", policy=policy)
        publishing = asyncio.create_task(publisher.publish_many([{"n": n} for n in range(2000)]))
        assert [(await anext(stream)).attributes["n"] for _ in range(2000)] == list(range(2000))
        await publishing
        assert (gauge(local, "dropped"), gauge(local, "held_runs")) == (0, 0)


class Holding(Edge):
    """A connection point whose only subscriber is prompt, and has 20 notifications in flight and 40 queued."""

    def __init__(self):
        super().__init__(CONFIG)
        self.subscriber = self.login(receive_window=20)
        self.subscribe(self.subscriber, 0, policy="drop_oldest")
        for token in range(60):
            self.deliver((token, token + 1, [(self.session_number(self.subscriber), [0])]))
            self.drain()
        assert self.released() == list(range(45))

    def released(self):
        self.drain()
        return [token for _, message in self.to_peers() if type(message) is Delivered for token in message.tokens]


def test_publishers_go_on_as_the_subscriber_reads():
    edge = Holding()
    edge.say(edge.subscriber, frames.Consumed(5))
    assert edge.released() == list(range(45, 50))


@pytest.mark.parametrize(
    "end",
    [
        pytest.param(lambda edge: edge.close(edge.subscriber), id="it leaves"),
        pytest.param(
            lambda edge: (edge.say(edge.subscriber, frames.Unsubscribe(1, 0)), edge.confirm_changes()),
            id="it unsubscribes",
        ),
        pytest.param(lambda edge: edge.pass_ms(250), id="it stops"),
        pytest.param(lambda edge: edge.machine.parts.run_tokens.stop_holding(), id="the cluster stops"),
    ],
)
def test_no_publisher_is_left_waiting(end):
    edge = Holding()
    end(edge)
    assert edge.released() == list(range(45, 60))


def test_late_publishers_share_a_window_until_they_are_in_time_and_the_others_keep_theirs():
    edge = Edge(Config())
    first, second, other = connections = [edge.connect() for _ in range(3)]
    for connection in connections:
        edge.say(connection, hello(f"p{connection}"))

    def window_bytes_after(connection, sequence, waited_us):
        edge.say(connection, publish(sequence, 2))
        edge.feed(Tick(edge.now_ms, 0, NOW_US + waited_us))
        edge.acknowledge(edge.key(connection), sequence + 1)
        return edge.heard(connection)[-1].window_bytes

    full = Config().flow.publish_window_bytes
    assert window_bytes_after(first, 1, LATE_US + 1) == full
    assert window_bytes_after(second, 1, LATE_US + 1) == LATE_BYTES // 2 + 1
    assert window_bytes_after(other, 1, LATE_US) == full
    assert window_bytes_after(second, 3, LATE_US) == LATE_BYTES // 2 + 1
    assert window_bytes_after(second, 5, LATE_US // 2) == full
