"""A client that subscribes again gets its retained messages from a fetcher, which is then closed."""

import pytest

from cluster.connection_point.delivery.initial_delivery import InitialDelivery
from cluster.messages import ClientClosed, ClientConnected
from cluster.mqtt import login
from cluster.mqtt.packets import (
    ConnectPacket,
    Properties,
    PubackPacket,
    PublishPacket,
    SubscribePacket,
    TopicRequest,
    UnsubscribePacket,
)
from tests.support.mqtt.many_devices import Fleet

SENSOR, PHONE = 1, 9
both_sessions = pytest.mark.parametrize("expiry_s", [0, 3600], ids=["clean", "persistent"])


class Phone:
    """A client with a Receive Maximum of 2, beside a sensor that has retained the topics a/0, a/1 and so on."""

    def __init__(self, retained, qos=1, expiry_s=3600):
        self.expiry_s = expiry_s
        self.fleet, self.qos, self.number, self.seen = Fleet(1), qos, PHONE, 0
        for number in range(retained):
            self.publish(f"a/{number}", retain=True)
        self.connect()
        self.subscribe()
        assert len(self.read_all()) == retained

    def send(self, packet):
        self.fleet.send({self.number: packet})
        self.fleet.settle()
        self.fleet.wait(100)

    def publish(self, topic, retain=False):
        self.begin_publishing(topic, retain=retain)
        self.fleet.settle()

    def begin_publishing(self, topic, value=1, retain=True):
        self.fleet.send({SENSOR: PublishPacket(topic, b"%d" % value, 1, retain, packet_id=value)})

    def connect(self):
        self.fleet.assembly.feed(self.fleet.peer, ClientClosed(self.number))
        self.number, self.seen = self.number + 1, 0
        self.fleet.assembly.feed(self.fleet.peer, ClientConnected(self.number, protocol="mqtt"))
        properties = Properties(session_expiry_interval=self.expiry_s, receive_maximum=2)
        self.send(ConnectPacket(version=5, client_id="phone", clean_start=not self.expiry_s, properties=properties))

    def subscribe(self):
        self.send(SubscribePacket(1, (TopicRequest("a/#", self.qos),)))

    def read_all(self):
        """Acknowledge messages until no more come, and return the topic and the retain flag of each."""
        first = self.seen
        while packets := self.fleet.got(self.number)[self.seen :]:
            self.seen += len(packets)
            for packet in packets:
                if packet.qos:
                    self.send(PubackPacket(packet.packet_id))
        return [(packet.topic, packet.retain) for packet in self.fleet.got(self.number)[first:]]

    def values(self, topic):
        self.read_all()
        return [(int(one.payload), one.retain) for one in self.fleet.got(self.number) if one.topic == topic]

    def stored(self):
        """Return the number of the session's subscriptions."""
        sessions = self.fleet.assembly.roles[self.fleet.peer].machine.parts.table.sessions.values()
        (session,) = (one for one in sessions if one.client_id == "phone")
        assert session.durable.subscriptions.keys() == session.subscriptions.held.keys()
        return len(session.subscriptions.held)


def retained(count):
    return [(f"a/{number}", True) for number in range(count)]


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("count", [0, 1, 5])
def test_a_fetcher_is_closed_after_its_retained_messages(count, qos):
    phone = Phone(count, qos)
    for _ in range(2):
        phone.connect()
        phone.subscribe()
        assert phone.read_all() == retained(count)
        assert phone.stored() == 1
        phone.publish("a/live")
        assert phone.read_all() == [("a/live", False)]


def test_a_fetcher_stays_until_its_retained_messages_are_acknowledged_on_a_later_connection():
    phone = Phone(5)
    phone.subscribe()
    assert phone.stored() == 2
    phone.connect()
    phone.publish("a/live")
    assert phone.stored() == 2
    assert phone.read_all() == [*retained(5), ("a/live", False)]
    assert phone.stored() == 1


@pytest.mark.parametrize("backlog", [0, 5])
def test_a_fetcher_that_an_earlier_release_has_left_is_closed_and_the_backlog_stays(backlog, monkeypatch):
    phone = Phone(1)
    with monkeypatch.context() as earlier:
        earlier.setattr(InitialDelivery, "end_fetchers", lambda *_: None)
        phone.subscribe()
        assert phone.read_all() == retained(1)
        phone.fleet.assembly.feed(phone.fleet.peer, ClientClosed(phone.number))
        for number in range(backlog):
            phone.publish(f"a/live/{number}")
    assert phone.stored() == 2
    phone.connect()
    assert phone.read_all() == [(f"a/live/{number}", False) for number in range(backlog)]
    assert phone.stored() == 1


def race(phone, steps, subscribe):
    """Publish the values 1 to 3 under a/new, and subscribe when the cluster has taken so many steps with them."""
    for value in (1, 2, 3):
        phone.begin_publishing("a/new", value)
    for _ in range(steps):
        phone.fleet.step()
    phone.send(subscribe)


@both_sessions
@pytest.mark.parametrize("qos", [0, 1])
def test_a_fetched_value_does_not_overtake_live_ones(expiry_s, qos):
    for steps in range(12):
        phone = Phone(1, qos, expiry_s)
        race(phone, steps, SubscribePacket(1, (TopicRequest("a/#", qos),)))
        live = [(1, False), (2, False), (3, False)]
        assert phone.values("a/new") in (live, [*live, (3, True)]), steps
        assert phone.values("a/0") == 2 * [(1, True)]


@both_sessions
def test_a_changed_filter_gets_a_value_that_only_the_former_one_has_missed(expiry_s):
    def subscribe(where):
        return SubscribePacket(1, (TopicRequest("a/#", 1),), Properties(user_property=(("$where", where),)))

    for steps in range(12):
        phone = Phone(0, expiry_s=expiry_s)
        phone.send(subscribe("value < 3"))
        race(phone, steps, subscribe("value < 9"))
        assert sorted(value for value, _ in phone.values("a/new")) == [1, 2, 3], steps


@both_sessions
@pytest.mark.parametrize("topics", ["a/#", "a/new"])
def test_retained_messages_follow_the_backlog(expiry_s, topics, monkeypatch):
    monkeypatch.setattr(login, "RECEIVE_WINDOW", 2)
    phone, values = Phone(0, expiry_s=expiry_s), range(1, 10)
    for value in values:
        phone.begin_publishing("a/new", value)
        phone.fleet.settle()
    phone.send(SubscribePacket(1, (TopicRequest(topics, 1),)))
    assert phone.values("a/new") == [*((value, False) for value in values), (values[-1], True)]


def test_a_replaced_fetch_is_no_loss_but_what_an_unsubscribe_deletes_is():
    phone = Phone(5)
    phone.subscribe()
    phone.subscribe()
    assert phone.read_all() == [*retained(2), *retained(5)]
    assert not phone.fleet.gauges().get("unread_unsubscribed")
    phone.subscribe()
    phone.publish("a/live")
    phone.send(UnsubscribePacket(1, ("a/#",)))
    assert phone.fleet.gauges()["unread_unsubscribed"] == 1
