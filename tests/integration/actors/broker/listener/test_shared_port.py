"""All connection points listen on the same ports, report their readiness, and forward durable clients."""

import asyncio
import contextlib
import socket
import struct

import pytest

from actors.broker.listener.clients import Clients
from cluster.client import connect
from cluster.config import ClientPort, MqttListener, MqttSettings, Timing, config_from
from cluster.connection_point.endpoints.forwarded_clients import WINDOW_BYTES
from cluster.connection_point.peer_messages import PeerMessages
from cluster.errors import ConfigError
from cluster.messages import CONNECTION_POINT, COORDINATOR_PEER, Peer, Received, Serve, Users
from cluster.mqtt.packets import Properties
from cluster.mqtt.reasons import Reason
from cluster.testing import LocalCluster
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from cluster.wire.frames import VERSION, Bye, Done, Hello, Move, Ping, RenewToken, Subscribe, TokenRenewed, Welcome
from tests.integration.actors.broker.listener.one_address import MACHINES, ask_ready, shared_cluster, unused_ports
from tests.support.brokers.listeners import SECRET, USERS, durable_hello, free_ports, leave_session
from tests.support.brokers.shells import LOOPBACK
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.waiting import until


@contextlib.asynccontextmanager
async def listening(port, *, secret=b"one", ready_port=None):
    """Yield the client ports of a connection point that has no state machine."""
    clients = Clients(lambda event: None, (LOOPBACK, port))
    try:
        await clients.configure(ClientPort(port=port, shared=True, ready_port=ready_port), secret)
        await clients.bind()
        yield clients
    finally:
        clients.close()


class Wire:
    """An SDK connection that sends and receives single frames."""

    async def open(self, cluster, slot, *frames):
        self.reader, self.writer = await asyncio.open_connection(MACHINES[slot], cluster.config.client_port.port)
        self.frames, self._splitter = [], FrameReader(1 << 24)
        self.writer.write(b"".join(map(encode_frame, frames)))
        return self

    async def next(self):
        while not self.frames:
            data = await self.reader.read(1 << 16)
            assert data, "the connection has ended"
            found = map(decode_server_frame, self._splitter.feed(data))
            self.frames += [one for one in found if not isinstance(one, Ping)]
        return self.frames.pop(0)


@conversation
async def test_only_connection_points_that_serve_get_new_clients():
    (port,) = unused_ports(1)
    async with listening(port) as one, listening(port) as two:

        async def spread():
            writers = [(await asyncio.open_connection(LOOPBACK, port))[1] for _ in range(40)]
            await until(lambda: len(one.sockets) + len(two.sockets) == 40)
            found = bool(one.sockets), bool(two.sockets)
            for writer in writers:
                writer.close()
            await until(lambda: not one.sockets and not two.sockets)
            return found

        with pytest.raises(ConnectionRefusedError):
            await spread()
        one.open()
        assert await spread() == (True, False)
        two.open()
        assert await spread() == (True, True)
        one.suspend("leaving")
        assert await spread() == (False, True)
        one.open()
        assert await spread() == (True, True)


@pytest.mark.parametrize("reuse_port", [False, True])
@conversation
async def test_another_program_on_the_port_is_a_conflict(reuse_port):
    with socket.create_server((LOOPBACK, 0), reuse_port=reuse_port) as other:
        port = other.getsockname()[1]
        with pytest.raises(OSError, match=f"port {port}: Address already in use"):
            async with listening(port):
                pass


@conversation
async def test_another_cluster_on_the_port_is_a_conflict_even_while_nothing_listens():
    (port,) = unused_ports(1)
    async with listening(port) as one:
        for change in (lambda: None, one.open, lambda: one.suspend("leaving")):
            change()
            with pytest.raises(OSError, match="already in use"):
                async with listening(port, secret=b"two"):
                    pass
            with pytest.raises(OSError, match="already in use"):
                socket.create_server((LOOPBACK, port))
    async with listening(port, secret=b"two"):
        pass


@conversation
async def test_ready_answers_for_the_whole_machine():
    port, ready = unused_ports(2)

    async def answers(request=b"GET /ready HTTP/1.1\r\nHost: x"):
        return {await ask_ready(ready, request=request) for _ in range(12)}

    async with listening(port, ready_port=ready) as one:
        async with listening(port, ready_port=ready) as two:
            assert await answers() == {(503, "starting")}
            two.open()
            assert await answers() == {(200, "ready")}
            one.suspend("leaving")
            assert await answers() == await answers(b"GET /ready?leaving=404 HTTP/1.0") == {(200, "ready")}
        assert await answers() == {(503, "leaving")}
        assert await answers(b"GET /ready?leaving=404 HTTP/1.0") == {(404, "leaving")}
        one.suspend("cut off")
        assert await answers(b"GET /ready?leaving=404 HTTP/1.0") == {(503, "cut off")}
        one.open()
        assert await ask_ready(ready, request=b"HEAD /ready HTTP/1.0") == (200, "")
        assert (await ask_ready(ready, request=b"POST /ready HTTP/1.0"))[0] == 405
        for wrong in (b"GET / HTTP/1.0", b"\xff\x00", b""):
            assert (await ask_ready(ready, request=wrong))[0] == 400


@conversation
async def test_a_blocked_event_loop_does_not_make_the_machine_look_dead():
    port, ready = unused_ports(2)
    async with listening(port, ready_port=ready) as one:
        one.open()
        with socket.create_connection((LOOPBACK, ready), timeout=30) as probe:
            probe.sendall(b"GET /ready HTTP/1.0\r\n\r\n")
            assert probe.recv(1000).startswith(b"HTTP/1.1 200")


@conversation
async def test_idle_connections_do_not_block_the_readiness_port(monkeypatch):
    monkeypatch.setattr("actors.broker.listener.readiness.REQUESTS_MAX", 2)
    monkeypatch.setattr("actors.broker.listener.readiness.REQUEST_S", 1000)
    port, ready = unused_ports(2)
    async with listening(port, ready_port=ready):
        idle = [await asyncio.open_connection(LOOPBACK, ready) for _ in range(2)]
        assert await ask_ready(ready) == (503, "starting")
        assert await idle[0][0].read() == b""
        for _, writer in idle:
            writer.close()


@conversation
async def test_adjacent_mqtt_listeners_serve_on_all_connection_points():
    (first,) = free_ports(1)
    mqtt = MqttSettings(listeners=[MqttListener(port=first), MqttListener(port=first + 1)])
    async with shared_cluster(mqtt=mqtt) as cluster:
        for number in range(60):
            assert (await Device().connect(first + number % 2, f"d{number}")).answer.reason == Reason.SUCCESS
        for slot in (0, 1):
            listeners = {one.listener for one in cluster.point(slot).parts.table.connections.values()}
            assert listeners == {str(first), str(first + 1)}
        assert len(set(cluster.doors)) == 1


@pytest.mark.parametrize(
    ("document", "message"),
    [
        ({"client_port": {"advertise": "broker"}}, "not a HOST:PORT"),
        ({"client_port": {"advertise": "kittiwake://broker:7400"}}, "not a HOST:PORT"),
        ({"client_port": {"advertise": "[::1]:7400", "port": 0}}, "need a fixed number"),
        ({"client_port": {"shared": True}, "mqtt": {"port": 0}}, "need a fixed number"),
        ({"client_port": {"ready_port": 7401}}, "needs client_port.shared"),
        ({"client_port": {"shared": True, "ready_port": 7400}}, "ready_port: client_port uses the same port"),
        ({"client_port": {"proxies": ["balancer"]}}, "not an IP address or network"),
        ({"mqtt": {"listeners": [{"port": 1883, "shared": True}]}}, "shared"),
    ],
)
def test_wrong_settings_are_refused(document, message):
    with pytest.raises(ConfigError, match=message):
        config_from(document)


@pytest.mark.parametrize(
    ("shared", "ray", "ping_ms"), [(True, "auto", 750), (True, None, 10_000), (False, "auto", 10_000)]
)
def test_sdk_clients_are_pinged_often_only_if_another_machine_can_serve_them(shared, ray, ping_ms):
    assert (
        config_from(
            {"client_port": {"shared": shared}, "ray": {"address": ray, "lane_host": "127.0.0.1"}}
        ).client_ping_ms
        == ping_ms
    )


@pytest.mark.full
@conversation
async def test_a_forwarded_client_keeps_its_session_its_permission_and_its_address():
    login = {"client_id": "ann/lab", "user": "ann", "password": SECRET}
    async with shared_cluster(apart=True) as cluster:
        await cluster.set_users(USERS)
        await leave_session(cluster, 0, **login)
        async with connect(cluster.url(1), **login, durable=True) as client:
            subscription = await client.subscribe("exists n")
            padding = "x" * 60_000  # several windows in both directions
            await client.publish_many({"n": n % 20, "padding": padding} for n in range(60))
            assert [(await anext(subscription)).attributes["n"] for _ in range(30)] == [*range(10)] * 3
            assert client.url == cluster.url(1)
            assert client.reconnections == 0
            (forwarded,) = cluster.point(0)._forwarded.endpoints.values()
            assert forwarded.connection.address == LOOPBACK
        await until(lambda: not cluster.point(1).parts.connections.sockets)
        await until(lambda: not cluster.point(0)._forwarded.endpoints)
        assert not cluster.point(1)._forwarded.homes
        assert cluster.gauge(CONNECTION_POINT, "refused") == 0


@pytest.mark.parametrize(("wrong", "code"), [(b"\1\0\0\0\xc1", "malformed"), (struct.pack("<I", 1 << 30), "too_large")])
@conversation
async def test_a_forwarded_client_may_send_before_the_welcome_and_is_refused_like_any_other(wrong, code):
    async with shared_cluster(apart=True) as cluster:
        await leave_session(cluster, 0)
        wire = await Wire().open(cluster, 1, durable_hello(), Subscribe(7, 99, "n > 5", "block"))
        assert (await wire.next()).resumed
        while not isinstance(frame := await wire.next(), Done):
            pass
        assert frame.request == 7
        wire.writer.write(wrong)
        assert (await wire.next()).code == code
        await until(lambda: not cluster.point(0)._forwarded.endpoints and not cluster.point(1)._forwarded.homes)
        wire.writer.close()


@conversation
async def test_a_forwarded_client_is_not_read_while_its_home_does_not_read():
    async with shared_cluster(apart=True) as cluster:
        await leave_session(cluster, 0)
        wire = await Wire().open(cluster, 1, durable_hello())
        assert isinstance(await wire.next(), Welcome)
        (at_home,), (home,) = cluster.point(0)._forwarded.endpoints.values(), cluster.point(1)._forwarded.homes.values()
        home.client.set_full(True)
        wire.writer.write(encode_frame(RenewToken("x" * 50_000)) * 40)
        (client,) = cluster.shells[Peer(CONNECTION_POINT, 1)].clients.sockets.values()
        await until(lambda: not client._transport.is_reading() and at_home._unacknowledged >= WINDOW_BYTES)
        assert sum(map(len, at_home.connection.backlog)) < 2 * WINDOW_BYTES
        home.client.set_full(False)
        answered = 0
        while answered < 40:
            answered += isinstance(await wire.next(), TokenRenewed)
        wire.writer.close()


@pytest.mark.full
@conversation
async def test_a_login_waits_for_the_replacement_of_its_home_and_is_authenticated_there():
    login = {"user": "ann", "password": SECRET}
    async with shared_cluster(apart=True) as cluster:
        await cluster.set_users(USERS)
        await leave_session(cluster, 0, client_id="ann/lab", **login)
        first = await Wire().open(cluster, 1, durable_hello("/lab", **login))
        assert (await first.next()).resumed
        cluster.broken.add(Peer(CONNECTION_POINT, 0))
        await cluster.die(Peer(CONNECTION_POINT, 0))
        second = await Wire().open(cluster, 1, durable_hello("/lab", **login))
        await until(lambda: any(cluster.point(1).parts.login._retry_ms.values()))
        cluster.broken.clear()
        welcome = await second.next()
        assert (welcome.resumed, welcome.client_id) == (True, "ann/lab")
        while not isinstance(frame := await first.next(), Bye):
            pass
        assert (frame.code, frame.address) == ("unavailable", "")
        first.writer.close()
        second.writer.close()


@conversation
async def test_a_leaving_connection_point_names_only_the_advertised_address():
    advertised = "broker.example:7400"
    async with shared_cluster(apart=True, port={"advertise": advertised}) as cluster:
        await leave_session(cluster, 0, client_id="at-0")
        await leave_session(cluster, 1, client_id="at-1")
        plain = await Wire().open(cluster, 1, Hello(VERSION, "plain", 1, 100))
        through, into = [await Wire().open(cluster, 1 - k, durable_hello(f"at-{k}")) for k in (0, 1)]
        for wire in (plain, through, into):
            assert isinstance(await wire.next(), Welcome)
        scaling = asyncio.create_task(cluster.admin.scale(connection_points=1))
        assert await plain.next() == Move([advertised])
        ports = cluster.config.client_port
        assert await ask_ready(ports.ready_port, MACHINES[1]) == (503, "leaving")
        assert await ask_ready(ports.ready_port, MACHINES[0]) == (200, "ready")
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(MACHINES[1], ports.port)
        for wire in (through, into):
            while not isinstance(frame := await wire.next(), Bye):
                pass
            assert (frame.code, frame.address) == ("redirect", advertised)
        for wire in (plain, through, into):
            wire.writer.close()
        await scaling


@conversation
async def test_a_connection_point_that_is_cut_off_takes_no_clients_until_it_is_back():
    async with shared_cluster(1) as cluster:
        ports, availability = cluster.config.client_port, cluster.point(0).parts.availability
        acceptor = cluster.shells[Peer(CONNECTION_POINT, 0)].clients.acceptor
        availability.set_cut_off(True)
        await until(lambda: not acceptor.is_open)
        assert await ask_ready(ports.ready_port) == (503, "cut off")
        availability.set_cut_off(False)
        await until(lambda: acceptor.is_open)
        assert await ask_ready(ports.ready_port) == (200, "ready")


@pytest.mark.full
@conversation
async def test_a_forwarded_client_is_pinged_often_but_may_be_silent_for_long():
    timing = Timing(role_lost_ms=60_000, client_ping_ms=20)
    async with shared_cluster(apart=True, timing=timing) as cluster:
        await leave_session(cluster, 0)
        wire, pings = await Wire().open(cluster, 1, durable_hello()), 0
        while pings < 6:
            frames = list(map(decode_server_frame, wire._splitter.feed(await wire.reader.read(1 << 16))))
            assert not any(isinstance(one, Bye) for one in frames)
            pings += frames.count(Ping())
        wire.writer.close()


@conversation
async def test_a_login_forwarded_during_a_recovery_waits_until_its_home_knows_the_users(monkeypatch):
    async with shared_cluster(apart=True) as cluster:
        await cluster.set_users(USERS)
        home, front = Peer(CONNECTION_POINT, 0), cluster.point(1)
        await leave_session(cluster, 0, client_id="ann/lab", user="ann", password=SECRET)
        former, delayed, take = cluster.point(0), [], PeerMessages.handle

        def delay_the_users(messages, peer, message):
            if isinstance(message, Users | Serve) and messages is not front._peer_messages:
                delayed.append(message)
            else:
                take(messages, peer, message)

        monkeypatch.setattr(PeerMessages, "handle", delay_the_users)
        await cluster.die(home)
        await until(lambda: len(delayed) == 2 and not front.parts.membership.recovering)
        assert cluster.point(0) is not former
        wire = await Wire().open(cluster, 1, durable_hello("/lab", user="ann", password=SECRET))
        await until(lambda: cluster.point(0)._forwarded._early or cluster.point(0)._forwarded.endpoints)
        monkeypatch.undo()
        for message in delayed:
            cluster.shells[home].dispatch(Received(COORDINATOR_PEER, message))
        welcome = await wire.next()
        assert (welcome.resumed, welcome.client_id) == (True, "ann/lab")
        wire.writer.close()


@conversation
async def test_a_forwarded_mqtt_client_is_sent_away_when_its_forwarder_leaves():
    async with LocalCluster(connection_points=2) as cluster:
        ports = [await cluster.listen_mqtt(connection_point=slot) for slot in (0, 1)]
        session = {"clean_start": False, "properties": Properties(session_expiry_interval=60)}
        await Device().connect(ports[0], **session)
        forwarded = await Device().connect(ports[1], **session)
        assert forwarded.answer.session_present
        await cluster.admin.scale(connection_points=1)
        assert await forwarded.ended() == []
        await Device.close_all()
