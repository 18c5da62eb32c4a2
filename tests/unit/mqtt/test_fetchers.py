"""A persistent session that subscribes again gets its retained messages from a fetcher, which is then closed."""

from __future__ import annotations

import pytest

from cluster.connection_point.delivery.initial_delivery import InitialDelivery
from cluster.messages import ClientClosed, ClientConnected
from cluster.mqtt.packets import (
    ConnectPacket,
    Properties,
    PubackPacket,
    PublishPacket,
    SubscribePacket,
    TopicRequest,
)
from tests.support.mqtt.many_devices import Fleet

SENSOR, PHONE = 1, 9


class Phone:
    """The client of a persistent session, beside a sensor that has retained the topics a/0, a/1 and so on."""

    def __init__(self, retained, qos=1):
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
        self.fleet.send({SENSOR: PublishPacket(topic, b"1", 1, retain, packet_id=1)})
        self.fleet.settle()

    def connect(self):
        self.fleet.assembly.feed(self.fleet.peer, ClientClosed(self.number))
        self.number, self.seen = self.number + 1, 0
        self.fleet.assembly.feed(self.fleet.peer, ClientConnected(self.number, protocol="mqtt"))
        properties = Properties(session_expiry_interval=3600, receive_maximum=2)
        self.send(ConnectPacket(version=5, client_id="phone", clean_start=False, properties=properties))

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
