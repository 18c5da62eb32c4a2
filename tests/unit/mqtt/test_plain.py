"""Tests that the fast paths for simple readings agree with the general paths, also in recoveries and view changes."""

import math
import random

import msgspec
import pytest

from cluster.helpers import fast_paths
from cluster.messages import COORDINATOR_PEER, EXIT_POINT, MATCHER, Died, OperatorRequest, Peer
from cluster.mqtt.encoding import encode
from cluster.mqtt.link import MqttLink, MqttSettings
from cluster.mqtt.packets import ConnectPacket, Properties, PubackPacket, PublishPacket, SubscribePacket, TopicRequest
from cluster.mqtt.payloads import PayloadReader, PayloadRule
from cluster.mqtt.plain_reading import PlainReader
from cluster.mqtt.publishing import MqttPublishing, publication_of
from cluster.mqtt.reader import KnownTopics, PacketReader
from cluster.wire.columns import UINT32, UINT64, pack
from cluster.wire.content import CONTENT, CONTINUED, payload_attributes
from cluster.wire.frames import Acknowledged, Notify, Publish, Unpublish
from cluster.wire.results import SHARED_ATTRIBUTE
from cluster.wire.split import PART, READINGS
from tests.support.cluster.crashes import crash_peer
from tests.support.mqtt.many_devices import Fleet
from tests.support.mqtt.steps import connected, tick_all, welcome

TOPICS = ["a", "a/b", "a/ñ", "a/b/c", "a/x/y/c", "ab", " a", "$own/x", "$SYS/broker/x", "a/" + "x" * 254]
VALUES = [None, True, False, 0, -(2**63), 2**64 - 1, 21.5, 1.0, -0.0, 1e300, 5e-324, math.nan, math.inf, "", 'ñ"\0😀']


@pytest.mark.full(after=1)
@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize(
    "settings", [MqttSettings(), MqttSettings(string_bytes=600, attributes=2), MqttSettings(frame_bytes=4096)]
)
def test_a_plain_packet_is_read_like_any_other(version, settings):
    rng, topics, taken = random.Random(version), KnownTopics(), 0
    payloads = PayloadReader((PayloadRule("a/{room}"),), settings.attributes, settings.string_bytes)
    plain = PlainReader(settings, topics, payloads)
    login = encode(ConnectPacket(version=version, client_id="a"), version)
    for _ in range(4000):
        text = rng.choice("xñ").encode() * (rng.choice([0, 105, 1000, 2030]) + rng.randrange(20))
        payload = rng.choice([b"", b"21.5", b"\xff", b'{"a": {"b": 1}, "topic": 2}', text, b'{"t": "%s"}' % text])
        qos, retain = rng.choice([0, 0, 1, 1, 2]), rng.random() < 0.1
        properties = Properties(content_type="t" if rng.random() < 0.1 else None)
        packet = PublishPacket(
            rng.choice(TOPICS), payload, qos, retain, False, rng.choice([1, 256, 65_535]), properties
        )
        data = encode(packet, version)
        for _ in range(rng.choice([0, 0, 1, 2])):
            at, byte = rng.randrange(12), bytes([rng.choice([0, 1, 128, rng.randrange(256)])])
            data = rng.choice([data[:at] + byte + data[at + 1 :], data[:at] + byte + data[at:], data[:-at], data * 2])
        found = plain.read(data, version)
        reader = PacketReader(settings.packet_bytes, topics=topics)
        _, *packets = reader.feed(login + data)
        if found is not None:
            taken += 1
            (packet,) = packets
            attributes = payloads.attributes(packet.topic, packet.payload, 1)
            assert found == (packet, attributes, publication_of(packet, settings, payloads))
            assert (packet.qos, reader.pending) == (packet.packet_id > 0, 0)
    assert taken > 300


def mqtt_message(rng, size):
    content = payload_attributes(
        rng.choice([b"x"] * 9 + [b"\xff"]) * size,
        rng.choice([0, 0, 0, 1, 2]),
        rng.random() < 0.3,
        rng.choice([65_536] * 9 + [100]),
    )
    return content | {"n": 2, "topic": rng.choice([*TOPICS, *["a/b"] * 10, "a/#", "a/\n", "", 7])}


def sdk_publication(rng, size):
    """Return attributes of all kinds in any order, sometimes with a reserved name or a value that is none."""
    attributes = [("text", "x" * max(size - 20, 0)), (rng.choice(["n", "ñ", 'a"\\', "\n"]), rng.choice(VALUES))]
    if rng.random() < 0.8:
        attributes.append(("topic", rng.choice([*TOPICS, *["a/b"] * 10, "a/#", "a/\n", "", 7, None])))
    if rng.random() < 0.1:
        odd = [(CONTENT, None), (CONTENT, "?"), (CONTINUED, "x"), (PART, 2), (PART, "x"), (READINGS, '{"n": 2}')]
        attributes.append(rng.choice([*odd, (SHARED_ATTRIBUTE, "x"), ("list", [1]), ("bytes", b"x")]))
    rng.shuffle(attributes)
    return dict(attributes)


def any_publication(rng, size):
    return rng.choice([mqtt_message, sdk_publication])(rng, size)


def notify(rng, sizes, publication):
    """Build notifications with these payload sizes. The last of the subscriptions they refer to is not open."""
    publications = [msgspec.msgpack.encode(publication(rng, size)) for size in sizes]
    hits = [rng.sample(range(0, 14, 2), rng.choice([1, 1, 1, 2])) for _ in sizes]
    return Notify(
        [(name, 1, 1) for name in ("a", "other", "user/+ñ%", "")],
        pack(UINT32, [rng.randrange(4) for _ in sizes]),
        pack(UINT64, range(len(sizes))),
        pack(UINT32, map(len, publications)),
        pack(UINT32, map(len, hits)),
        pack(UINT32, [number for own in hits for number in own]),
        b"".join(publications),
    )


@pytest.mark.full(after=1)
@pytest.mark.parametrize(("version", "limit"), [(4, None), (5, None), (5, 129), (5, 131), (5, 16_380)])
@pytest.mark.parametrize("publication", [any_publication, mqtt_message, sdk_publication])
def test_a_plain_packet_is_written_like_any_other(publication, version, limit, monkeypatch):
    def written():
        rng = random.Random(1)
        connection = connected(
            ConnectPacket(version=version, client_id="a", properties=Properties(maximum_packet_size=limit))
        )
        connection.handle_frame(welcome())
        for place, text in enumerate(["#", "a/#", "a/+/c/#", "a/b", "where/n > 1/a/+", "$share/g/a/#"]):
            request = TopicRequest(text, place % 2, place == 3, place < 2)
            identifier = Properties(subscription_identifier=(200,) * (place % 3 == 1))
            connection.received(encode(SubscribePacket(1, (request,), identifier), version), 1)
        for size in [0, 1, *range(100, 130), *range(16_355, 16_385)]:
            for count in (1, 2, 12):
                connection.handle_frame(notify(rng, [size] * count, publication))
                yield connection.take()

    plain = list(written())
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    assert sum(bool(data) for _, data in plain) > 30
    for one, general in zip(plain, written(), strict=True):
        assert one == general


def test_tokens_that_nobody_waits_for_return_with_the_tick():
    fleet = Fleet(3)

    def in_flight_after(*qualities):
        fleet.send({number: PublishPacket("t", b"1", qos, packet_id=qos) for number, qos in enumerate(qualities, 1)})
        fleet.settle()
        return fleet.gauges()["in_flight"]

    assert in_flight_after(0, 0, 0) == 0  # the first reading of a device takes the general path
    assert in_flight_after(0, 0, 1) == 0
    assert in_flight_after(0, 0, 0) == 3
    assert len(fleet.got(0)) == 9
    fleet.wait(50)
    assert fleet.gauges()["in_flight"] == 0


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize(
    "change", [Peer(MATCHER, 0), Peer(EXIT_POINT, 0), "matchers", "exit_points", "access_points"], ids=str
)
def test_batches_of_devices_arrive_once_and_in_order_while_the_cluster_changes(change, seed):
    rng, fleet = random.Random(seed), Fleet(24, properties=Properties(session_expiry_interval=seed % 2 * 60))
    assembly, sent = fleet.assembly, {number: [] for number in range(1, 25)}
    fleet.send({1: SubscribePacket(1, (TopicRequest("2", 0),))})
    fleet.settle()
    sizes = set()
    for turn in range(1, 90):
        batch = {
            number: PublishPacket(str(number), b"%d" % turn, int(rng.random() < 0.07), packet_id=turn)
            for number in rng.sample(sorted(sent), 5)
        }
        fleet.send(batch)
        for number, packet in batch.items():
            sent[number].append(packet)
        for _ in range(rng.randrange(25)):
            fleet.step()
        if turn in (25, 60) and isinstance(change, str):
            assembly.request(OperatorRequest("scale", msgspec.json.encode({change: 2 if turn == 25 else 1})))
        elif turn in (25, 60):
            died = Died(change, assembly.incarnations[change], "killed")
            crash_peer(assembly, change)
            assembly.feed(COORDINATOR_PEER, died)
        if rng.random() < 0.6:
            tick_all(fleet)
        sizes.add(len(assembly.roles))
    for _ in range(100):
        tick_all(fleet)
        fleet.settle()
    got = fleet.got(0)
    for number, packets in sent.items():
        assert [one.payload for one in got if one.topic == str(number)] == [one.payload for one in packets]
        assert fleet.got(number, PubackPacket) == [PubackPacket(one.packet_id) for one in packets if one.qos]
    assert [one.payload for one in fleet.got(1)] == [one.payload for one in sent[2]]
    assert fleet.gauges()["unacknowledged_bytes"] == fleet.gauges()["in_flight"] == 0
    if isinstance(change, str):
        assert len(assembly.roles) == max(sizes) - 1


def replies_to_a_device(seed, *, is_fast):
    """Mix a device's messages with the broker's answers, and return all that is visible after each step."""
    rng, link, settings, topics = random.Random(seed), MqttLink(), MqttSettings(), KnownTopics()
    payloads = PayloadReader((), settings.attributes, settings.string_bytes)
    publishing, plain = MqttPublishing(link, settings, payloads), PlainReader(settings, topics, payloads)
    link.version, upto, sent, requests, seen = 5, 0, [], [], []
    topics.names.update({b"a": "a", b"b": "b"})
    publishing.allow(0, 1000, 100)
    for step in range(1, 400):
        if (choice := rng.random()) < 0.4:
            topic, qos, deletes = rng.choice([*"ababab", "$SYS/x"]), rng.choice([0, 1, 1, 1, 2]), rng.random() < 0.1
            packet = PublishPacket(topic, b"" if deletes else b"%d" % step, qos, deletes, False, step * bool(qos))
            is_single = is_fast and upto == len(sent) and not deletes
            if is_single and (reading := publishing.take_reading(plain, encode(packet, 5), upto + 1)):
                sent.append((upto + 1, reading[-1]))
            else:
                publishing.publish(packet)
            sent += [(one.first_sequence, one.payload) for one in link.to_broker if isinstance(one, Publish)]
            requests += [one.request for one in link.to_broker if isinstance(one, Unpublish)]
            link.to_broker.clear()
        elif choice < 0.85 and upto < len(sent):
            upto = rng.randint(upto + 1, len(sent))
            rejected = [(upto, "permission: no")] if rng.random() < 0.2 else []
            if is_fast and not rejected and (puback := publishing.puback(upto)):
                link.to_client.append(puback)
            else:
                publishing.acknowledged(Acknowledged(upto, 1000, 100, rejected))
        elif choice > 0.9 and requests:
            publishing.done(requests.pop(0), rng.choice(["", "no"]))
        else:
            publishing.acknowledged(Acknowledged(upto, 1000, 100, []))
        seen.append((len(sent), len(link.to_client), publishing.awaits_broker))
    return seen, sent, link.to_client, link.to_log


@pytest.mark.parametrize("seed", range(10))
def test_single_readings_are_answered_like_any_message(seed):
    assert replies_to_a_device(seed, is_fast=True) == replies_to_a_device(seed, is_fast=False)
