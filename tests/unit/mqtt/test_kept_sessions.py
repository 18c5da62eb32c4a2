"""Tests of persistent MQTT sessions, which a client can resume at any connection point."""

import asyncio
from base64 import b64encode

import msgspec
import pytest
from msgspec.structs import replace

from cluster.config import ClientLimits, Config
from cluster.mqtt.packets import (
    DisconnectPacket,
    Properties,
    PubackPacket,
    PublishPacket,
    PubrecPacket,
    PubrelPacket,
    TopicRequest,
    Will,
)
from cluster.mqtt.reasons import Reason
from cluster.testing import LocalCluster
from cluster.users.secrets import stored_secret
from tests.support.cluster.faults import (
    connection_points_of,
    crash,
    machine_of,
)
from tests.support.mqtt.device import Device
from tests.support.mqtt.steps import in_cluster
from tests.support.waiting import deadline
from tests.unit.mqtt.kept_sessions_support import HOUR, publish


@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("elsewhere", [False, True])
def test_what_came_meanwhile(version: int, elsewhere: bool) -> None:
    async def body(_: LocalCluster, one: int, other: int) -> None:
        kept = {"clean_start": False, "properties": HOUR}
        first = await Device(version).connect(one, "phone", **kept)
        assert not first.answer.session_present
        identifier = Properties(subscription_identifier=(7,))
        assert await first.subscribe("where/n > 1/air/#", properties=identifier) == (2,)
        await publish(one, b'{"n":2}', b'{"n":3}')
        got = await first.get(PublishPacket)
        first.send(PubackPacket(got.packet_id), DisconnectPacket())
        await first.ended()
        await publish(other, b'{"n":4}', b'{"n":0}', b'{"n":5}')

        again = await Device(version).connect(other if elsewhere else one, "phone", **kept)
        assert again.answer.session_present
        for number in (3, 4, 5):
            got = await again.get(PublishPacket)
            assert (got.topic, got.payload) == ("where/n > 1/air/28", b'{"n":%d}' % number)
            assert got.duplicate == (number == 3)
            assert got.properties.subscription_identifier == ((7,) if version == 5 else ())
            again.send(PubackPacket(got.packet_id))
        await publish(one, b'{"n":6}')
        assert (await again.message())[1] == b'{"n":6}'
        again.send(PublishPacket("air/1", b'{"n":7}', 2, packet_id=9))
        await again.get(PubrecPacket)
        again.send(PubrelPacket(9))
        assert (await again.message())[1] == b'{"n":7}'

    in_cluster(body)


@pytest.mark.parametrize("elsewhere", [False, True])
@pytest.mark.parametrize("is_kept", [False, True])
def test_a_clean_start_discards_the_session(elsewhere: bool, is_kept: bool) -> None:
    async def body(_: LocalCluster, one: int, other: int) -> None:
        first = await Device().connect(one, "phone", properties=HOUR)
        await first.subscribe("air/#")
        first.drop()
        await publish(one, b"old")
        clean = await Device().connect(
            other if elsewhere else one, "phone", properties=HOUR if is_kept else Properties()
        )
        assert not clean.answer.session_present
        await clean.subscribe(TopicRequest("air/+", 0))
        await publish(one, b"new")
        assert await clean.message() == ("air/28", b"new")
        clean.send(DisconnectPacket())
        await clean.ended()
        last = await Device().connect(one, "phone", clean_start=False, properties=HOUR)
        assert last.answer.session_present == is_kept

    in_cluster(body)


def test_a_session_ends_when_the_client_requests_it() -> None:
    async def body(cluster: LocalCluster, one: int, other: int) -> None:
        first = await Device().connect(one, "phone", properties=HOUR)
        first.send(DisconnectPacket(properties=Properties(session_expiry_interval=0)))
        await first.ended()
        second = await Device().connect(other, "phone", clean_start=False, properties=HOUR)
        assert not second.answer.session_present
        second.send(DisconnectPacket())
        await second.ended()
        third = await Device().connect(one, "phone", clean_start=False)  # resumes the session and ends it
        assert third.answer.session_present
        third.send(DisconnectPacket())
        await third.ended()
        short = await Device().connect(one, "short", properties=Properties(session_expiry_interval=1))
        short.send(DisconnectPacket(properties=HOUR))
        await short.ended()
        fourth = await Device().connect(one, "phone", clean_start=False)
        assert not fourth.answer.session_present
        fifth = await Device().connect(other, "phone", clean_start=False)
        assert (await fourth.get(DisconnectPacket)).reason == Reason.SESSION_TAKEN_OVER
        assert fifth.answer.reason == 0
        found = machine_of(cluster, connection_points_of(cluster)[0]).parts.resident_sessions.find("short")
        assert found is not None
        assert found.expires_s == 3600

    in_cluster(body)


def test_the_way_to_the_home_changes_with_the_cluster() -> None:
    async def body(cluster: LocalCluster, one: int, other: int) -> None:
        kept = {"clean_start": False, "properties": HOUR}
        first = await Device().connect(one, "phone", **kept)
        await first.subscribe("air/#")
        first.drop()
        expected = {b"%d" % number for number in range(60)}
        found: set[bytes] = set()
        phone = await Device().connect(other, "phone", **kept)
        for step in ({"access_points": 2}, {"access_points": 1, "matchers": 1}, {"connection_points": 1}):
            if step == {"connection_points": 1}:
                phone.drop()  # its connection point is being removed
                phone = await Device().connect(one, "phone", **kept)
            scaling = asyncio.create_task(cluster.admin.scale(**step))
            batch = [expected_one for expected_one in sorted(expected) if expected_one not in found][:20]
            await publish(one, *batch)
            await scaling
            while not found.issuperset(batch):
                got = await phone.get(PublishPacket)
                found.add(got.payload)
                phone.send(PubackPacket(got.packet_id))
        assert found == expected

    in_cluster(body)


def test_users_find_their_sessions_elsewhere() -> None:
    users = {
        "roles": {"reader": {"publish": "all", "receive": "all"}},
        "users": {"anna": {"role": "reader", "secrets": [str(stored_secret("geheim-4711"))]}},
    }

    async def body(_: LocalCluster, one: int, other: int) -> None:
        login = {"clean_start": False, "properties": HOUR, "username": "anna", "password": b"geheim-4711"}
        first = await Device().connect(one, "phone", **login)
        await first.subscribe(TopicRequest("air/#", 1, no_local=True))
        first.send(PublishPacket("air/1", b"own"))
        first.drop()
        sensor = await Device().connect(one, "sensor", **login)
        sensor.send(PublishPacket("air/1", b"other", 1, packet_id=1))
        await sensor.get(PubackPacket)
        again = await Device().connect(other, "phone", **login)
        assert again.answer.session_present
        assert await again.message() == ("air/1", b"other")
        again.send(PublishPacket("air/1", b"own", 1, packet_id=1))
        await again.get(PubackPacket)
        assert not again.came

    in_cluster(body, users=users)


@pytest.mark.parametrize("crashed", [0, 1])
def test_a_connection_point_dies(crashed: int) -> None:
    """Connection point 0 stores the session, and the client is connected to connection point 1."""

    async def body(cluster: LocalCluster, one: int, other: int) -> None:
        kept = {"clean_start": False, "properties": HOUR}
        first = await Device().connect(one, "phone", **kept)
        await first.subscribe("air/#")
        first.drop()
        phone = await Device().connect(other, "phone", **kept)
        await publish(other, b"1")
        await phone.get(PublishPacket)  # left unacknowledged
        crash(cluster, connection_points_of(cluster)[crashed])
        await phone.ended()
        async with deadline():
            while (status := await cluster.admin.status())["state"] != "serving" or not status["recoveries"]:
                await asyncio.sleep(0.01)
        phone = await Device().connect(other, "phone", **kept)
        assert (phone.answer.reason, phone.answer.session_present) == (0, True)
        await publish(other, b"2")
        again, new = await phone.get(PublishPacket), await phone.get(PublishPacket)
        assert (again.payload, again.duplicate, new.payload, new.duplicate) == (b"1", True, b"2", False)

    in_cluster(body)


def test_exchanges_go_on_under_their_packet_identifiers() -> None:
    async def body(_: LocalCluster, one: int, other: int) -> None:
        first = await Device(4).connect(one, "phone", clean_start=False)
        await first.subscribe("air/#")
        sent = [PublishPacket("air/1", b"%d" % n, qos, packet_id=n) for n, qos in enumerate((1, 2, 2, 1), 1)]
        first.send(*sent)
        done, released, *unanswered = [await first.get(PublishPacket) for _ in sent]
        first.send(PubackPacket(done.packet_id), PubrecPacket(released.packet_id))
        await first.get(PubrelPacket)
        first.drop()

        again = await Device(4).connect(other, "phone", clean_start=False)
        assert await again.get(PubrelPacket) == PubrelPacket(released.packet_id)
        for packet in unanswered:
            assert await again.get(PublishPacket) == replace(packet, duplicate=True)
        # The first packet is a retransmission. The second reuses a packet id for a new message, as after a restart.
        again.send(replace(sent[1], duplicate=True), replace(sent[2], payload=b"new"))
        assert await again.message() == ("air/1", b"new")

    in_cluster(body)


def test_subscribing_again_keeps_the_backlog_and_gives_what_is_retained() -> None:
    async def body(_: LocalCluster, one: int, other: int) -> None:
        kept = {"clean_start": False, "properties": replace(HOUR, receive_maximum=1)}
        phone = await Device().connect(one, "phone", **kept)
        phone.send(PublishPacket("air/1", b"retained", 1, retain=True, packet_id=1))
        await phone.get(PubackPacket)
        await phone.subscribe(TopicRequest("air/#", 1, retain_handling=2))
        for port in (other, one):
            phone.send(DisconnectPacket())
            await phone.ended()
            await publish(one, b"1", b"2", b"3")
            phone = await Device().connect(port, "phone", **kept)
            await phone.subscribe("air/#")
            await publish(one, b"4")
            for payload in (b"1", b"2", b"3", b"retained", b"4"):
                got = await phone.get(PublishPacket)
                assert (got.payload, got.retain) == (payload, payload == b"retained")
                phone.send(PubackPacket(got.packet_id))

    in_cluster(body)


def test_a_permission_holds_for_wills_repetitions_and_the_brokers_metrics() -> None:
    role = {"publish": 'topic == "mine"', "receive": 'topic in ("mine", "other", "$SYS/broker/bytes/sent")'}
    users = {"roles": {"r": role}, "users": {"anna": {"role": "r", "secrets": [str(stored_secret("geheim-4711"))]}}}

    async def body(_: LocalCluster, one: int, other: int) -> None:
        login = {"clean_start": False, "username": "anna", "password": b"geheim-4711"}
        watcher = await Device().connect(one, "watcher", **login)
        await watcher.subscribe("#")
        forbidden = PublishPacket("other", b"", 2, packet_id=1)
        watcher.send(forbidden, PubrelPacket(1))  # without waiting for PUBREC
        assert (await watcher.get(PubrecPacket)).reason == Reason.NOT_AUTHORIZED
        for topic in ("other", "mine"):
            device = await Device(4).connect(other, "device", will=Will(topic, b"gone"), **login)
            device.send(forbidden)
            await device.get(PubrecPacket)
            device.drop()
        assert await watcher.message() == ("mine", b"gone")
        await watcher.subscribe("$SYS/#")
        assert (await watcher.message())[0] == "$SYS/broker/bytes/sent"  # the last $SYS metric

    in_cluster(body, users=users)


def test_subscribing_again_does_not_count_towards_the_limit() -> None:
    async def body(_: LocalCluster, one: int, other: int) -> None:
        for _again in range(3):
            phone = await Device().connect(one, "phone", clean_start=False, properties=HOUR)
            assert await phone.subscribe("a", "a", "b", "c") == (2, 2, 2, Reason.QUOTA_EXCEEDED)

    in_cluster(body, config=Config(client_limits=ClientLimits(subscriptions=2)))


def test_a_subscription_as_an_earlier_release_has_stored_it() -> None:
    async def body(cluster: LocalCluster, one: int, other: int) -> None:
        carried = b64encode(msgspec.msgpack.encode((TopicRequest("air/28", 1), 7, ()))).decode()
        async with cluster.connect("phone", durable=True) as earlier:
            await earlier.subscribe(f'(topic == "air/28") or not true and mqtt == "{carried}"')
        await publish(one, b"1")
        phone = await Device().connect(other, "phone", clean_start=False)
        got = await phone.get(PublishPacket)
        assert (got.payload, got.qos, got.properties.subscription_identifier) == (b"1", 1, (7,))

    in_cluster(body)
