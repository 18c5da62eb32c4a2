"""MQTT devices stay connected while their sockets move between the connection points of a machine."""

import asyncio
import os
from unittest.mock import AsyncMock, Mock

import pytest

from actors.broker.listener import moving_sockets
from actors.broker.listener.socket_passing import SocketPassing
from cluster.client import connect
from cluster.messages import CONNECTION_POINT, DivertClients, Peer
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import (
    DisconnectPacket,
    Properties,
    PubackPacket,
    PubcompPacket,
    PublishPacket,
    PubrecPacket,
    PubrelPacket,
    Will,
)
from tests.integration.actors.broker.listener.one_address import shared_cluster
from tests.support.conversation import conversation
from tests.support.inputs.payloads import metric, sparkplug
from tests.support.mqtt.device import Device
from tests.support.waiting import until

pytestmark = pytest.mark.full

PERSISTENT = {"clean_start": False, "properties": Properties(session_expiry_interval=600)}
both_kinds = pytest.mark.parametrize("kind", [{}, PERSISTENT], ids=["clean", "persistent"])


def device_of(cluster, name="device", **fields):
    return Device().connect(cluster.config.mqtt.port, name, will=Will(f"gone/{name}", b"offline"), **fields)


async def replace(cluster):
    await until(lambda: sum(peer.layer == CONNECTION_POINT for peer in cluster.roles) == 1)
    (slot,) = [peer.slot for peer in cluster.roles if peer.layer == CONNECTION_POINT]
    await cluster.admin.replace(CONNECTION_POINT, slot)


@both_kinds
@conversation
async def test_a_qos_0_stream_stays_whole_through_two_replacements_and_the_will_comes_only_with_the_loss(kind):
    async with shared_cluster(1) as cluster:
        sensor, reader = await device_of(cluster, "sensor", **kind), await device_of(cluster, **kind)
        await reader.subscribe("#")
        sent = []
        for _ in range(2):
            replacing = asyncio.create_task(replace(cluster))
            while not replacing.done():
                sent.append(("level", b"%d" % len(sent)))
                sensor.send(PublishPacket(*sent[-1]))
                await asyncio.sleep(0.002)
            await replacing
        assert [await reader.message() for _ in sent] == sent
        sensor.drop()
        assert await reader.message() == ("gone/sensor", b"offline")


@both_kinds
@conversation
async def test_open_exchanges_aliases_and_half_a_packet_move_with_the_socket(kind):
    async with shared_cluster(1) as cluster:
        device, alias = await device_of(cluster, **kind), Properties(topic_alias=1)
        await device.subscribe("door", "spBv1.0/#?t == 7")
        device.send(PublishPacket("spBv1.0/g/NBIRTH/n", sparkplug(metric(name="t", alias=1, int=0))))
        device.send(PublishPacket("door", b"open", 2, packet_id=5, properties=alias))
        await device.get(PubrecPacket)
        unanswered = await device.get(PublishPacket)
        halves = encode(PublishPacket("", b"shut", properties=alias), 5)
        device._writer.write(halves[:4])
        await replace(cluster)
        device._writer.write(halves[4:])
        assert await device.message() == ("door", b"shut")
        device.send(PubrelPacket(5), PubrecPacket(unanswered.packet_id))
        assert (await device.get(PubcompPacket)).packet_id == 5
        assert (await device.get(PubrelPacket)).packet_id == unanswered.packet_id
        data = "spBv1.0/g/NDATA/n", sparkplug(metric(alias=1, int=7))
        device.send(PubcompPacket(unanswered.packet_id), PublishPacket(*data))
        assert await device.message() == data


@conversation
async def test_returning_clients_reach_their_sessions_without_forwarding():
    async with shared_cluster() as cluster:
        for _ in range(8):
            device = await device_of(cluster, **PERSISTENT)
            device.send(PublishPacket("level", b"1", 1, packet_id=1))
            await device.get(PubackPacket)
            async with connect(cluster.doors[0], client_id="lab", durable=True):
                assert cluster.gauge(CONNECTION_POINT, "forwarded_clients") == 0
        assert cluster.gauge(CONNECTION_POINT, "clients_moved") == 0


@pytest.mark.parametrize("has_memfd", [True, False])
@conversation
async def test_a_large_state_moves_in_a_file(has_memfd, monkeypatch):
    monkeypatch.setattr("actors.broker.listener.socket_passing.INLINE_BYTES", 0)
    if not has_memfd:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    async with shared_cluster(1) as cluster:
        device = await device_of(cluster)
        await replace(cluster)
        device.send(PublishPacket("level", b"1", 1, packet_id=1))
        await device.get(PubackPacket)


@pytest.mark.parametrize(
    ("kind", "error"), [({}, ConnectionRefusedError), (PERSISTENT, RuntimeError)], ids=["clean", "persistent"]
)
@conversation
async def test_a_device_whose_socket_cannot_be_passed_reconnects_without_a_will(kind, error, monkeypatch, caplog):
    def refuse(*_):
        raise error("refused by the test")

    def sessions():
        roles = [role for peer, role in cluster.roles.items() if peer.layer == CONNECTION_POINT]
        return [one for role in roles for one in role.machine.parts.table.sessions.values()]

    # No timeout ends the wait for the socket.
    for module in ("endpoints.arrivals", "migration.handover", "migration.session_receiver"):
        monkeypatch.setattr(f"cluster.connection_point.{module}.STEP_MS", 10**9)
    monkeypatch.setattr(SocketPassing, "_connect", refuse)
    async with shared_cluster(1) as cluster, connect(cluster.doors[0], client_id="watcher") as watcher:
        seen, device = await watcher.subscribe('topic starts_with "gone/"'), await device_of(cluster, **kind)
        replacing = asyncio.create_task(replace(cluster))
        assert await device.ended() == []
        await until(lambda: not any(one.residence.awaits_socket or one.arrival for one in sessions()))
        device = await device_of(cluster, **kind)
        await replacing
        device.send(PublishPacket("gone/nobody", b"1"))
        assert (await anext(seen)).attributes["topic"] == "gone/nobody"
    assert "sockets cannot be passed to connection point 1: refused by the test" in caplog.text


@conversation
async def test_diverted_devices_reach_the_taker():
    async with shared_cluster() as cluster:
        cluster.shells[Peer(CONNECTION_POINT, 0)].perform([DivertClients(1, 12 * ["127.0.0.1"])])
        for number in range(12):
            await device_of(cluster, f"device-{number}")
        await until(lambda: cluster.point(1).gauges()["sessions"] == 12)


@conversation
async def test_disconnected_devices_return_to_their_taker_through_any_connection_point():
    async with shared_cluster(1) as cluster:
        for number in range(12):
            await device_of(cluster, f"device-{number}")
        await cluster.admin.scale(connection_points=3)
        donor = cluster.point(0).parts
        for connection in donor.table.connections.values():
            connection.is_passable = False  # as with TLS
        donor.client_moves.move(list(donor.table.sessions.values()), 2, "")
        shells = [cluster.shells[Peer(CONNECTION_POINT, slot)] for slot in (0, 1)]
        await until(lambda: not donor.table.sessions and all(one.clients.moving._diverted for one in shells))
        for number in range(12):
            await device_of(cluster, f"device-{number}")
        assert cluster.point(2).gauges()["sessions"] == 12


@conversation
async def test_a_device_that_is_passed_at_its_login_does_not_count_as_silent():
    async with shared_cluster(1) as cluster:
        await device_of(cluster, **PERSISTENT)
        await cluster.admin.scale(connection_points=2)
        cluster.shells[Peer(CONNECTION_POINT, 0)].clients.suspend("leaving")
        device, clients = await device_of(cluster, keep_alive=20, **PERSISTENT), cluster.point(0)._mqtt
        clients.tick(clients.clock.now_ms, 1000)
        device.send(PublishPacket("level", b"1", 1, packet_id=1))
        await device.get(PubackPacket)


@conversation
async def test_a_bridge_that_returns_to_a_new_connection_point_needs_no_new_sparkplug_birth():
    async with shared_cluster(1) as cluster:
        bridge, birth = await device_of(cluster), sparkplug(metric(name="t", alias=1, int=0))
        bridge.send(PublishPacket("spBv1.0/g/NBIRTH/n", birth), DisconnectPacket())
        await bridge.ended()
        await replace(cluster)
        bridge, data = await device_of(cluster), ("spBv1.0/g/NDATA/n", sparkplug(metric(alias=1, int=7)))
        await bridge.subscribe("#?t == 7")
        bridge.send(PublishPacket(*data))
        assert await bridge.message() == data


@pytest.mark.parametrize(("renewed", "taker"), [(3, 2), (1, 1)])
@conversation
async def test_each_client_behind_one_address_has_its_own_deadline(monkeypatch, renewed, taker):
    passing, loop = AsyncMock(), Mock()
    monkeypatch.setattr(moving_sockets, "SocketPassing", lambda *_: passing)
    moving = moving_sockets.MovingSockets(Mock(), 0, 0, Mock(), AsyncMock())
    moving._loop = loop
    for slot, now_s in ((1, 0), (2, moving_sockets.DIVERT_S - 1)):
        loop.time.return_value = now_s
        moving.divert(slot, ["127.0.0.1"])
    loop.time.return_value = moving_sockets.DIVERT_S - 0.5
    moving.divert(renewed, [])
    loop.time.return_value = moving_sockets.DIVERT_S + 1 if taker == 2 else 2 * moving_sockets.DIVERT_S - 0.7
    passed = Mock(port=("mqtt", ""), is_pinned=False, proxied=Mock(source="127.0.0.1"))
    assert [await moving.diverts(Mock(), passed) for _ in range(2)] == [True, False]
    assert passing.send.call_args.args[0] == taker


@conversation
async def test_a_clean_session_takes_the_marks_of_its_own_publishers_however_many_others_there_are():
    async with shared_cluster(1) as cluster, connect(cluster.doors[0], client_id="station") as station:
        reader = await device_of(cluster)
        await reader.subscribe("air/#")
        await station.publish({"topic": "air/1", "no2": 1})
        await reader.message()
        for number in range(20_000):
            cluster.point(0).parts.watermarks.raise_to((f"other{number}", 1), 1)
        await replace(cluster)
        marks = cluster.point(1).parts.table.by_client_id["device"].queue.marks
        assert [(name, sequence) for (name, _), sequence in marks.items()] == [("station", 1)]
