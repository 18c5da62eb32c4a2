"""Without any setting, the configured ports serve for as long as the cluster does."""

import asyncio
import contextlib
import re
import socket

import pytest

from actors.broker.edge.broker import single_process_broker
from actors.broker.listener import siblings
from actors.broker.listener.clients import Clients
from actors.broker.runtime import start
from actors.broker.startup.addresses import member_addresses
from cluster.client import connect
from cluster.config import ClientPort, Config, Layers, MqttListener, MqttSettings
from cluster.config.ports import why_unavailable
from cluster.errors import KittiwakeError
from cluster.messages import CONNECTION_POINT, Peer
from tests.support.brokers.listeners import free_ports
from tests.support.brokers.shells import LOOPBACK, PATIENT, sockets
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.waiting import until

TWO = Layers(connection_points=2)


def ports_in(cluster):
    """Return the SDK and MQTT ports that `kittiwake status` names."""
    status = cluster.coordinator.status()
    addresses = [one for key in ("client_address", "mqtt_address") for one in member_addresses(status, key)]
    return [int(one.rpartition(":")[2]) for one in addresses]


async def reached(cluster, port):
    """Return (slot, is_pinned) for the places at which 30 connections to a port arrive."""

    def accepted():
        shells = cluster.shells.items()
        return [(peer.slot, one.is_pinned) for peer, shell in shells for one in shell.clients.sockets.values()]

    writers = [(await asyncio.open_connection(LOOPBACK, port))[1] for _ in range(30)]
    await until(lambda: len(accepted()) == 30)
    found = set(accepted())
    for writer in writers:
        writer.close()
    await until(lambda: not accepted())
    return found


@pytest.mark.full
@conversation
async def test_all_configured_ports_are_shared_beside_those_per_slice():
    ports = sdk, mqtt, listener = free_ports(3)
    settings = MqttSettings(port=mqtt, listeners=[MqttListener(port=listener)])
    async with sockets(client_port=ClientPort(port=sdk), mqtt=settings) as cluster:
        await cluster.admin.replace(CONNECTION_POINT, 0)
        assert ports_in(cluster) == [sdk, mqtt]
        assert not cluster.coordinator.faults()
        for port in ports:
            assert await reached(cluster, port) == {(1, False)}
        await until(lambda: Peer(CONNECTION_POINT, 0) not in cluster.roles)  # only then is its slot free again
        await cluster.admin.scale(connection_points=2)
        for port in ports:
            assert await reached(cluster, port) == {(0, False), (1, False)}
            assert await reached(cluster, port + 1) == {(1, True)}


def advertised(cluster):
    """Return the last connection point's own SDK and MQTT addresses."""
    status = cluster.coordinator.status()
    return [member_addresses(status, key, per_slice=True)[-1] for key in ("client_address", "mqtt_address")]


def fallbacks(caplog):
    """Return the port that a connection point has logged in place of each unavailable one."""
    return {int(old): int(new) for old, new in re.findall(r"port (\d+) is .*; using port (\d+) instead", caplog.text)}


@pytest.mark.parametrize("shared", [None, False])
@conversation
async def test_a_further_worker_takes_free_ports_only_while_the_following_ones_are_in_use(caplog, shared):
    ports = sdk, mqtt, listener = free_ports(3)
    settings = MqttSettings(port=mqtt, listeners=[MqttListener(port=listener)])
    peer = Peer(CONNECTION_POINT, 1)
    async with sockets(client_port=ClientPort(port=sdk, shared=shared), mqtt=settings) as cluster:
        with contextlib.ExitStack() as others:
            for port in ports:
                others.enter_context(socket.create_server((LOOPBACK, port + 1)))
            await cluster.admin.scale(connection_points=2)
            instead = fallbacks(caplog)
            assert instead.keys() == {port + 1 for port in ports}
            addresses = [f"{LOOPBACK}:{instead[port + 1]}" for port in (sdk, mqtt)]
            assert advertised(cluster) == addresses
            for port in instead.values():
                assert await reached(cluster, port) == {(1, True)}
            await cluster.die(peer)
            await until(lambda: peer in cluster.shells and cluster.coordinator.calm)
            assert advertised(cluster) == addresses
        await cluster.admin.scale(connection_points=1)
        await until(lambda: peer not in cluster.roles)
        await cluster.admin.scale(connection_points=2)
        for port in ports:
            assert await reached(cluster, port + 1) == {(1, True)}


@conversation
async def test_a_further_worker_leaves_a_configured_port_to_its_listener(caplog):
    (first,) = free_ports(1)
    settings = MqttSettings(listeners=[MqttListener(port=first), MqttListener(port=first + 1)])
    async with sockets(client_port=ClientPort(port=0), mqtt=settings) as cluster:
        await cluster.admin.scale(connection_points=2)
        assert f"port {first + 1} is that of mqtt.listeners[1]" in caplog.text
        assert await reached(cluster, first + 1) == {(0, False), (1, False)}


@conversation
async def test_a_port_that_does_not_exist_or_that_another_worker_is_about_to_open_is_replaced_too():
    first, second, third = everyone = [Clients(lambda _: None, (LOOPBACK, 0)) for _ in range(3)]
    address = await first.bind(or_any=True, is_own=True)
    assert await second.bind(address, or_any=True, is_own=True) != address
    third.why_unavailable = lambda host, port: why_unavailable(Config(), host, port)
    await third.bind((LOOPBACK, 65536), or_any=True, is_own=True)
    for one in everyone:
        one.open()
        one.close()


@pytest.mark.full
@conversation
async def test_chosen_ports_outlast_a_replacement_and_a_crash(monkeypatch):
    with socket.create_server((LOOPBACK, free_ports(1)[0])) as other:
        monkeypatch.setattr(start, "MQTT_PORT", other.getsockname()[1])
        async with sockets(client_port=ClientPort(port=0)) as cluster:
            ports, peer = ports_in(cluster), Peer(CONNECTION_POINT, 1)
            await cluster.admin.replace(CONNECTION_POINT, 0)
            await cluster.die(peer)
            await until(lambda: peer in cluster.shells and cluster.shells[peer].clients.acceptor.is_open)
            assert ports_in(cluster) == ports
            for port in ports:
                assert await reached(cluster, port) == {(1, False)}


@pytest.mark.full
@conversation
async def test_a_durable_session_of_slot_zero_is_reached_through_any_port():
    async with sockets(client_port=ClientPort(port=0), mqtt=MqttSettings(enabled=False)) as cluster:
        async with connect(cluster.doors[0], client_id="lab", durable=True) as client:
            await client.subscribe("n > 0")
        await cluster.admin.scale(connection_points=2)
        for address in member_addresses(cluster.coordinator.status(), "client_address", per_slice=True):
            async with connect(f"kittiwake://{address}", client_id="lab", durable=True) as client:
                assert (len(client.held), client.url) == (1, f"kittiwake://{address}")


@conversation
async def test_a_second_broker_on_the_port_is_refused():
    first, second = (Clients(lambda _: None, (LOOPBACK, 0)) for _ in range(2))
    await first.configure(ClientPort(), b"first")
    await second.configure(ClientPort(), b"second")
    address = await first.bind()
    with pytest.raises(OSError, match="already in use"):
        await second.bind(address)
    first.close()
    second.close()


@pytest.mark.full
@conversation
async def test_without_linux_each_connection_point_has_only_its_own_ports(monkeypatch, tmp_path):
    monkeypatch.setattr(siblings, "SOCKET_TABLE", tmp_path / "missing")
    (port,) = free_ports(1)
    async with sockets(client_port=ClientPort(port=port), mqtt=MqttSettings(enabled=False), layers=TWO) as cluster:
        assert ports_in(cluster) == [port, port + 1]
        assert await reached(cluster, port) == {(0, True)}
        with pytest.raises(KittiwakeError, match=f"would close port {port}"):
            await cluster.admin.replace(CONNECTION_POINT, 0)


@pytest.mark.full
@conversation
async def test_after_a_restart_without_slot_zero_the_ports_serve_or_the_cluster_is_unhealthy(tmp_path):
    sdk, mqtt = sorted(free_ports(2))

    def started(shared):
        ports = {"client_port": ClientPort(port=sdk, shared=shared), "mqtt": MqttSettings(port=mqtt)}
        return single_process_broker(Config(data_directory=str(tmp_path), timing=PATIENT, **ports))

    async with started(None) as broker:
        await broker.admin.replace(CONNECTION_POINT, 0)
    async with started(None) as broker:
        assert (broker.endpoints, broker.coordinator.faults()) == ([f"kittiwake://{LOOPBACK}:{sdk}"], [])
        await Device().connect(mqtt)
        await Device.close_all()
    async with started(False) as broker:
        (fault,) = broker.coordinator.faults()
        assert fault.text == f"no connection point serves port {sdk} or {mqtt}"
        assert "`kittiwake replace connection_point 1`" in fault.advice
        await broker.admin.replace(CONNECTION_POINT, 1)
        assert not broker.coordinator.faults()
