"""Links to and from a real Mosquitto, and the MQTT ends against scripted packets."""

import pytest

from cluster import connect
from cluster.client.address import tcp_connector
from cluster.links import mqtt_ends
from cluster.links.mqtt_ends import MqttDestination, MqttSource
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnackPacket, Properties, PubackPacket, PublishPacket
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.reasons import Reason
from cluster.uplink.reading import Place, Reading
from cluster.wire.content import Content
from tests.support import fault_proxy as proxy
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.links import linked, publish, subscribed
from tests.support.conversation import conversation
from tests.support.fault_proxy import FaultProxy
from tests.support.mqtt.device import Device
from tests.support.mqtt.mosquitto import NEEDED, mosquitto
from tests.support.waiting import take, until


@pytest.mark.full
@NEEDED
@conversation
async def test_the_same_topics_cross_both_ways_once_with_their_bytes_and_stay_retained(tmp_path):
    with mosquitto() as port:
        async with edge_broker(tmp_path / "city") as city, connect(city.url, client_id="lab") as lab:
            ports = (port, city.mqtt_port)
            there, here = senders = [await Device().connect(one, "sender") for one in ports]
            await publish(there, "site/before", b"\xff\x00", retain=True)
            watchers = [await subscribed(one, "watcher", "site/#") for one in ports]
            alarms = await lab.subscribe("no2 > 40")
            url = f"mqtt://127.0.0.1:{port}"
            async with linked(tmp_path / "link", url, city.url, topics=["site/#"], back_topics=["site/#"]) as link:

                async def everybody_gets(*message):
                    # Each message is awaited before the next is sent, so an echo would precede a later one.
                    assert [(await one.message())[:2] for one in watchers] == [message] * 2

                await everybody_gets("site/before", b"\xff\x00")
                for sender, topic in zip(senders * 2, ("site/a", "site/b", "site/c", "site/d"), strict=True):
                    await publish(sender, topic, b'{ "no2":84.50 }', retain=True, content_type="application/json")
                    await everybody_gets(topic, b'{ "no2":84.50 }')
                for sender, topic in ((here, "site/a"), (there, "site/b")):
                    await publish(sender, topic, b"", retain=True)
                    await everybody_gets(topic, b"")
                await publish(here, "other", b"1")
                await lab.publish({"topic": "site/sdk", "o3": 7})
                await everybody_gets("site/sdk", b'{"o3":7}')
                await until(lambda: (link.forward.status().sent, link.back.status().sent) == (4, 4))
            first, second = await take(alarms, 2)
            assert (first.origin.cluster, first.content_type, second.origin) == (
                f"mqtt:127.0.0.1:{port}",
                "application/json",
                None,
            )
            assert first.origin.time is not None, "it dates the readings that wait in the link's outbox"
            for one, sender in zip(ports, senders, strict=True):
                late = await subscribed(one, "late", "site/#")
                await publish(sender, "site/end", b"1")
                topics = [(await late.message())[0] for _ in range(4)]
                assert sorted(topics) == ["site/before", "site/c", "site/d", "site/end"]
            await Device.close_all()


@pytest.mark.full
@NEEDED
@pytest.mark.parametrize("version", [4, 5])
@conversation
async def test_cuts_and_a_restart_lose_no_message_in_either_direction(tmp_path, monkeypatch, version):
    monkeypatch.setattr(proxy._Way, "_watched", lambda _, piece: [piece])  # the bytes are not Kittiwake's frames
    with mosquitto() as port:
        async with (
            edge_broker(tmp_path / "city") as city,
            connect(city.url) as lab,
            FaultProxy(tcp_connector("127.0.0.1", port)) as line,
        ):
            url = line.url.replace("kittiwake", "mqtt")
            options = {"topics": ["out/#"], "back_topics": ["in/#"], "mqtt_version": version}
            sender, watcher = await Device().connect(port, "sender"), await subscribed(port, "watcher", "out/#")
            incoming = await lab.subscribe('topic == "in/n"')
            async with linked(tmp_path / "link", city.url, url, **options):
                pass
            for number in range(100):
                await publish(sender, "in/n", b"%d" % number)
            await lab.publish_many([{"topic": "out/n", "n": number} for number in range(100)])
            for _ in range(3):
                line.cut(up=400, down=400)
            async with linked(tmp_path / "link", city.url, url, **options):
                here, there = {}, {}
                while len(here) < 100:
                    here[(await take(incoming, 1))[0].attributes["value"]] = None
                while len(there) < 100:
                    there[(await watcher.message())[1]] = None
            assert (list(here), list(there)) == (list(range(100)), [b'{"n":%d}' % number for number in range(100)])
            await Device.close_all()


def opened(end, reason=Reason.SUCCESS, **granted):
    end.connected("", "", 0)
    end.received(encode(ConnackPacket(False, reason, Properties(**granted)), 5), 0)
    end.output.clear()
    return end


def test_the_destination_keeps_to_the_brokers_limits_and_reports_refusals():
    end = opened(MqttDestination("a", 5, "madrid-1"), receive_maximum=2, maximum_packet_size=100, retain_available=0)
    readings = [Reading({"topic": "t", "text": "x" * size}, valid_for_ms=1000 * (size == 1)) for size in (200, 1, 2, 3)]
    assert (end.send(1, readings), end.send(3, readings[2:]), end.credit) == (2, 1, 0)
    end.received(encode(PubackPacket(2, Reason.NOT_AUTHORIZED), 5), 0)
    assert end.acknowledged == 1, "the message before it is still unacknowledged"
    end.received(encode(PubackPacket(1), 5), 0)
    assert (end.acknowledged, list(end.refused), list(end.not_retained)) == (3, [1, 3], [2])
    assert "the broker takes 100" in end.refused[1]
    end.tick(41_000_000)
    assert end.closing == "nothing was heard of the broker for 40 s"
    assert "not authorized" in opened(MqttDestination("a", 5, "madrid-1"), Reason.NOT_AUTHORIZED).closing


def test_the_source_acknowledges_only_what_is_stored_and_counts_what_overflows(monkeypatch):
    monkeypatch.setattr(mqtt_ends, "ARRIVALS_MAX", 2)
    end = opened(MqttSource("a", 5, ["t"], PayloadReader(), 60, 0))
    for packet_id, topic, qos in ((1, "t", 1), (2, "of an earlier run", 1), (0, "t", 0), (0, "t", 0)):
        end.received(encode(PublishPacket(topic, b"1", qos, packet_id=packet_id), 5), 0)
    assert (len(end.arrivals), end.lost, end.output) == (2, 1, [])
    end.stored()
    assert end.output == [encode(PubackPacket(one), 5) for one in (1, 2)]


def split_readings(original):
    places = [Place(b"digest", index, 3, original if index == 0 else b"") for index in range(3)]
    return [Reading({"topic": "t", "n": one.index}, Content(payload=b"%d" % one.index), place=one) for one in places]


def test_a_refused_original_counts_as_all_of_its_readings():
    end = opened(MqttDestination("a", 5, "madrid-1"))
    assert (end.send(1, split_readings(b"[0, 1, 2]")), len(end.output), end.acknowledged) == (3, 1, 0)
    end.received(encode(PubackPacket(1, Reason.NOT_AUTHORIZED), 5), 0)
    assert (end.acknowledged, list(end.refused)) == (3, [1, 2, 3])


def test_the_readings_cross_alone_if_the_original_is_too_large_for_the_broker():
    end = opened(MqttDestination("a", 5, "madrid-1"), maximum_packet_size=100)
    assert end.send(1, split_readings(b"x" * 200)) == 3
    assert ([packet[-1:] for packet in end.output], end.refused) == ([b"0", b"1", b"2"], {})
