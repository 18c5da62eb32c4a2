"""Subscribing, unsubscribing and reconnecting do not visit the queue. The work is counted in function calls."""

import asyncio
import functools

import numpy as np
import pytest

from cluster.config import Config, Durable, Flow
from cluster.connection_point.durable.delivery_progress import LISTED_MIN
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.stored_policy import parse_policy
from cluster.messages import ClientClosed, ClientConnected
from cluster.mqtt import packets
from cluster.mqtt.encoding import encode
from cluster.testing import LocalCluster
from tests.support.cluster.durable_home import Home, chunk
from tests.support.cluster.invariants import check_durable_session
from tests.support.conversation import simulated
from tests.support.mqtt.many_devices import Fleet
from tests.unit.mqtt.cost_support import calls_of, counted_calls

LONG = 100_000
FLOW = Flow(queue_messages=2 * LONG, queue_bytes=1 << 28)
WINDOW_CALLS = 600
"""What a connection may spend on the window of 5 messages that it gets from a queue, and on finding a match there."""


class Subscriber:
    """An MQTT client that has `queued` messages on the topic `data`, and acknowledges none."""

    def __init__(self, queued, *, is_persistent):
        self.fleet, self.number, self._expires_s = Fleet(1, FLOW), 1, 3600 * is_persistent
        self.fleet.send({0: packets.UnsubscribePacket(2, ("#",))})
        self.connect()
        self.subscribe("data", "early")
        self.publish("kept", retain=True)
        batch = b"".join(encode(packets.PublishPacket("data", b"1", 1, packet_id=at + 1), 5) for at in range(200))
        for _ in range(queued // 200):
            self.fleet.send({1: batch})
            self.fleet.wait(50)
        self.fleet.wait(2000)

    @property
    def queued(self):
        sessions = self.fleet.assembly.roles[self.fleet.peer].machine.parts.table.sessions.values()
        return next(one.queue.unsettled for one in sessions if one.client_id == "s")

    def send(self, packet, number=None):
        self.fleet.send({number or self.number: packet})
        self.fleet.settle()

    def publish(self, topic, *, retain=False):
        self.send(packets.PublishPacket(topic, b"1", 1, retain, packet_id=1), 1)

    def connect(self):
        self.number += 1
        self.fleet.assembly.feed(self.fleet.peer, ClientConnected(self.number, protocol="mqtt"))
        properties = packets.Properties(session_expiry_interval=self._expires_s, receive_maximum=5)
        self.send(
            packets.ConnectPacket(version=5, client_id="s", clean_start=not self._expires_s, properties=properties)
        )

    def disconnect(self):
        self.fleet.assembly.feed(self.fleet.peer, ClientClosed(self.number))
        self.fleet.settle()

    def subscribe(self, *topics):
        self.send(packets.SubscribePacket(1, tuple(packets.TopicRequest(topic, 1) for topic in topics)))

    def unsubscribe(self, topic):
        self.send(packets.UnsubscribePacket(1, (topic,)))


def request(client, topic="reply", *, is_answered=False):
    client.subscribe(topic)
    if is_answered:
        client.publish("reply")
    client.unsubscribe(topic)


REQUESTS = {
    "a reply topic": request,
    "a reply that is queued": functools.partial(request, is_answered=True),
    "a shared subscription": functools.partial(request, topic="$share/g/reply", is_answered=True),
    "a retained message": functools.partial(request, topic="kept"),
    "a subscription that is older than the queue": lambda client: client.unsubscribe("early"),
    "a repeated SUBSCRIBE": lambda client: client.subscribe("data"),
}
RECONNECTS = {
    "a reconnect": lambda client: (client.disconnect(), client.connect()),
    "a takeover with the usual SUBSCRIBE": lambda client: (client.connect(), client.subscribe("data")),
}


@pytest.mark.parametrize("is_persistent", [False, True])
def test_the_requests_of_an_mqtt_client(is_persistent):
    empty, long = (Subscriber(queued, is_persistent=is_persistent) for queued in (0, LONG))
    extra = {
        name: calls_of(functools.partial(work, long)) - calls_of(functools.partial(work, empty))
        for name, work in (REQUESTS | RECONNECTS if is_persistent else REQUESTS).items()
    }
    assert {name: calls for name, calls in extra.items() if calls > WINDOW_CALLS} == {}
    assert long.queued == LONG
    assert long.fleet.got(long.number, packets.SubackPacket)


async def sdk_calls(queued, session, subscription):
    """Return the calls for a reply's subscription, and for a reconnect, while `queued` notifications wait."""
    async with LocalCluster(config=Config(flow=FLOW)) as local, local.connect() as publisher:

        async def connect():
            client = await local.connect("s", receive_window=5, **session)
            await client.subscribe("n >= 0", **subscription)
            await asyncio.sleep(0.2)
            return client

        client = await connect()
        for first in range(0, queued, 200):
            await publisher.publish_many({"n": n, "truck": n % 8} for n in range(first, first + 200))
        with counted_calls() as requesting:
            replies = await client.subscribe("reply == 1")
            await publisher.publish({"reply": 1})
            await replies.close()
            await asyncio.sleep(0.2)
        with counted_calls() as reconnecting:
            await client.close()
            client = await connect()
        await client.close()
        return requesting(), reconnecting()


@pytest.mark.parametrize(
    ("session", "subscription"),
    [
        pytest.param({}, {}, id="ordinary"),
        pytest.param({"durable": True}, {}, id="durable"),
        pytest.param({}, {"group": "billing", "per": "truck", "durable": True, "partitions": 2}, id="worker group"),
    ],
)
@simulated
async def test_the_requests_of_an_sdk_client(session, subscription):
    empty, long = [await sdk_calls(queued, session, subscription) for queued in (0, LONG)]
    assert long[0] - empty[0] <= WINDOW_CALLS
    assert long[1] - empty[1] <= WINDOW_CALLS


def home_with(queued, quota=2 * LONG):
    """Return a connected session with `queued` notifications of subscription 0, and the idle subscriptions 1 and 2."""
    home = Home(Durable(queue_messages=quota))
    for number in 1, 2:
        home.session.save_subscription(number, HeldSubscription("b > 1", parse_policy("drop_oldest"), b""))
    home.attach(5)
    for first in range(0, queued, 1000):
        home.session.push(chunk(first, 1000))
    home.sync()
    return home


def test_setting_another_subscription_aside_and_resuming_it():
    session = home_with(LONG).session
    session.push(chunk(LONG, 1, (1,)))
    assert calls_of(lambda: (session.set_aside([1]), session.set_aside([]))) <= WINDOW_CALLS
    assert [one.sequence for one in session.queue.entries.matching({1})] == [LONG]


def test_resuming_and_closing_idle_subscriptions_beside_a_long_paused_queue():
    home = home_with(20_000)
    session = home.session
    session.set_aside([0, 1, 2])
    home.sync()
    assert calls_of(lambda: (session.set_aside([0, 2]), session.close(2), home.sync())) <= WINDOW_CALLS
    assert len(session.paused) == 20_000


def test_a_reconnect_with_a_blocking_queue_beyond_its_quota():
    home = home_with(LONG, quota=LONG - 10)
    session = home.session

    def reconnect():
        session.detach(0, is_expected=True)
        home.attach(5)
        session.push(chunk(LONG, 1, (1,)))

    assert calls_of(reconnect) <= WINDOW_CALLS
    assert (len(session.queue), session.losses.take_counts()) == (LONG, (1, 0))


def test_the_backlog_of_a_closed_subscription_is_removed_in_ranges():
    home = home_with(20_000)
    session = home.session
    session.push(chunk(20_000, 3, (0, 1)))
    session.close(0)
    assert calls_of(lambda: session.settlement.purge_closed(np.array([False, True]), keeps_redeliveries=False)) < 25_000
    home.sync()
    assert [position for position, _ in home.take()] == [20_001, 20_002, 20_003]
    check_durable_session(session)


def test_a_login_lists_only_the_front_of_the_queue_and_the_client_still_gets_all_in_order():
    home = home_with(20_000)
    session, received = home.session, []
    session.detach(0)
    home.attach(1000)
    assert len(session.progress.ready) <= 2 * LISTED_MIN
    session.push(chunk(20_000, 10))
    home.sync()
    while positions := [position for position, _ in home.take()]:
        received += positions
        session.acknowledge(positions)
        home.sync()
    assert received == list(range(1, 20_011))


def test_the_quota_drops_beyond_the_listed_front_of_the_queue():
    home = Home(Durable(queue_messages=10_000), policy="drop_oldest")
    home.session.push(chunk(0, 10_000))
    home.attach(5)
    home.session.push(chunk(10_000, 9000))
    home.sync()
    assert (len(home.session.queue), home.session.queue.entries.first_position) == (10_000, 9001)
    check_durable_session(home.session)
