"""A link to a scripted MQTT 3.1.1 broker that closes connections, with simulated time."""

import random

import pytest

from cluster.links.mqtt_ends import MqttDestination, MqttSource
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnackPacket, PubackPacket, PublishPacket
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.reader import PacketReader
from cluster.uplink.dating import Now
from cluster.uplink.forms import Route
from cluster.uplink.machine import Uplink
from cluster.uplink.reading import NoPrivacyRules
from cluster.uplink.settings import OutboxSettings
from tests.sim.edge.network import MemoryStore


class Relay:
    def __init__(self, version=5):
        self.now_us, self.arrived, self.delays_s, self.version = 0, [], [], version
        self.source = MqttSource("a", version, ["#"], PayloadReader(), 60, 0)
        self.destination = MqttDestination("b", 4, "x")
        parts = MemoryStore(), OutboxSettings(send="all"), Route(), self.source, self.destination, NoPrivacyRules()
        self.machine = Uplink(*parts, instance=random.getrandbits(63), boot_id="", now=Now(0, 0))
        self.source.connected("", "", 0)
        self.source.received(encode(ConnackPacket(False, 0), version), 0)

    def publish(self, payload, retain=False):
        self.source.received(encode(PublishPacket("t", payload, 0, retain), self.version), self.now_us)

    def connection(self, breaks_on=lambda packet: False, lasts_s=3.0, answers=True, has_session=True):
        end, reader = self.destination, PacketReader(1 << 20, version=4)
        self.machine.disconnected(end)
        end.connected("", "", self.now_us)
        end.output.clear()
        end.received(encode(ConnackPacket(has_session, 0), 4), self.now_us)
        for _ in range(round(10 * lasts_s)):
            self.now_us += 100_000
            self.machine.turn(Now(self.now_us, self.now_us))
            packets, end.output = list(reader.feed(b"".join(end.output))), []
            if any(map(breaks_on, packets)):
                break
            for packet in packets if answers else ():
                self.arrived.append(packet.payload)
                end.received(encode(PubackPacket(packet.packet_id), 4), self.now_us)
        self.machine.disconnected(end)
        self.delays_s.append(end.retry_delay_s)


@pytest.mark.parametrize("guilty", [b"large", b""])
def test_a_message_or_withdrawal_that_breaks_each_connection_is_set_aside(guilty):
    relay = Relay()
    for payload in (b"1", guilty, b"3"):
        relay.publish(payload, retain=not payload)
    for _ in range(10):
        relay.connection(lambda packet: packet.payload == guilty)
    status = relay.machine.status()
    assert (relay.arrived, status.refused + status.not_retained, status.stalled_s) == ([b"1", b"3"], 1, 0)
    assert "the connection broke each time" in status.last_loss
    assert max(relay.delays_s) >= 0.4


def test_a_retained_message_is_set_aside_once_although_each_break_ends_the_session():
    relay = Relay(version=4)
    for _ in range(25):
        relay.publish(b"large", retain=True)  # the replay that each lost session requests
        relay.connection(lambda packet: True, has_session=False)
        if relay.machine.status().refused:
            break
    assert (relay.machine.status().taken, relay.machine.status().refused) == (1, 1)


def test_an_empty_message_of_mqtt_3_withdraws_the_value_that_has_crossed():
    relay, retained = Relay(version=4), []
    for payload, retain in ((b"1", True), (b"", False)):
        relay.publish(payload, retain)
        relay.connection(lambda packet: retained.append(packet.retain))
    assert (relay.arrived, retained) == ([b"1", b""], [True, True])


@pytest.mark.parametrize("lasts_s", [0.5, 15])
def test_a_line_that_breaks_by_itself_and_a_broker_that_hangs_refuse_nothing(lasts_s):
    relay = Relay()
    relay.publish(b"1")
    for _ in range(20):
        relay.connection(lasts_s=lasts_s, answers=False)
    assert relay.machine.status().stalled_s == 20 * lasts_s
    relay.connection()
    assert (relay.arrived, relay.machine.status().refused) == ([b"1"], 0)
