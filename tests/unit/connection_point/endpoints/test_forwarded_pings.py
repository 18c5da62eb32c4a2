"""Which connection point pings a forwarded client, on a simulated clock."""

import pytest

from cluster.config import ClientPort, Config, Layers, Timing
from cluster.connection_point.endpoints.forwarded_clients import HOME_LOST
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    ClientBytes,
    ClientClosed,
    ClientConnected,
    ClientWaited,
    Peer,
    Received,
    Relay,
    Tick,
)
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket
from cluster.testing.assembly import Assembly
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from cluster.wire.frames import VERSION, Bye, Hello, Ping, Pong, Welcome

HOME, FORWARDER = Peer(CONNECTION_POINT, 0), Peer(CONNECTION_POINT, 1)
TIMING = Timing(client_ping_ms=750, role_heartbeat_ms=10**6, role_lost_ms=10**8)
TICK_MS = 250
SDK_LOGIN = encode_frame(Hello(VERSION, "lab", 1, 100, durable=True))
MQTT_LOGIN = encode(ConnectPacket(version=4, client_id="lab", clean_start=False), 4)


class Forwarded:
    """A cluster with one client, whose durable session is at HOME and whose socket is at FORWARDER."""

    def __init__(self, login=SDK_LOGIN, timing=TIMING):
        config = Config(layers=Layers(connection_points=2), client_port=ClientPort(shared=True), timing=timing)
        self.silent = None
        self.written, self.relays, self.now_ms, self.is_relaying = b"", 0, 1000, True
        self.assembly = Assembly(config, self._write, now_ms=lambda: self.now_ms)
        self._settle()
        self.wait(TICK_MS)
        for peer in (HOME, FORWARDER):
            self.assembly.feed(HOME, ClientClosed(1))
            self.assembly.feed(peer, ClientConnected(1, protocol="mqtt" if login is MQTT_LOGIN else ""))
            self.written = b""
            self.send(login, peer)
        (endpoint,) = self.assembly.roles[HOME].machine._forwarded.endpoints.values()
        self.at_home = endpoint.connection

    def _write(self, peer, connection, data):
        self.written += data or b""

    def _feed(self, peer, event):
        if self.silent is None or self.assembly.roles.get(peer) is not self.silent:
            self.assembly.feed(peer, event)

    def _settle(self):
        assembly = self.assembly
        while assembly.lanes or assembly.touched or assembly.unsynced():
            while assembly.lanes:
                sender, receiver = next(iter(assembly.lanes))
                message = assembly.take(sender, receiver)
                self.relays += isinstance(message, Relay)
                if self.is_relaying or not isinstance(message, Relay):
                    self._feed(receiver, Received(sender, message))
            for peer in sorted(assembly.touched):
                assembly.drain(peer)
            for peer in assembly.unsynced():
                assembly.sync(peer, None)

    def send(self, data, peer=FORWARDER):
        self.assembly.feed(peer, ClientBytes(1, data, self.now_ms * 1000))
        self._settle()

    def wait(self, duration_ms):
        for _ in range(duration_ms // TICK_MS):
            self.now_ms += TICK_MS
            for peer in (COORDINATOR_PEER, *self.assembly.roles):
                self._feed(peer, Tick(self.now_ms))
            self._settle()

    def read(self, duration_ms):
        """Let time pass, and return the SDK frames written since the last call."""
        self.wait(duration_ms)
        data, self.written = self.written, b""
        return list(map(decode_server_frame, FrameReader(1 << 20).feed(data)))


@pytest.fixture
def client():
    """A forwarded SDK client that has answered its first Ping."""
    client = Forwarded()
    assert list(map(type, client.read(750))) == [Welcome, Ping]
    client.send(encode_frame(Pong()))
    return client


@pytest.mark.parametrize(("waited_us", "code"), [(5000, "unavailable"), (0, "taken_over")])
def test_a_forwarded_login_does_not_end_a_process_that_has_overtaken_it(waited_us, code):
    client = Forwarded()
    client.read(0)
    client.assembly.feed(FORWARDER, ClientConnected(2))
    client.assembly.feed(FORWARDER, ClientWaited(2, 2, waited_us, has_left=False))
    client.assembly.feed(FORWARDER, ClientBytes(2, encode_frame(Hello(VERSION, "lab", 2, 100, durable=True)), 1))
    assert [one.code for one in client.read(TICK_MS) if isinstance(one, Bye)] == [code]


def test_an_mqtt_session_follows_its_socket_and_the_client_notices_nothing():
    client = Forwarded(MQTT_LOGIN)
    client.written = b""
    client.wait(4000)
    gauges = client.assembly.roles[FORWARDER].machine.gauges()
    assert (gauges["sessions"], gauges["durable_sessions"], gauges["forwarded_clients"]) == (1, 1, 0)
    assert client.written == b""
    client.relays = 0
    client.wait(6000)
    assert client.relays == 0


def test_an_idle_sdk_client_is_pinged_without_traffic_between_connection_points(client):
    client.read(500)
    client.relays = 0
    assert client.read(6000) == [Ping()] * 8
    client.send(encode_frame(Pong()) * 8)
    assert client.relays == 0


def test_pings_go_on_while_nothing_is_relayed_until_the_home_counts_as_lost(client):
    client.is_relaying = False
    assert client.read(15_000) == [Ping()] * 20
    assert client.read(16_000)[-1] == Bye("unavailable", HOME_LOST)


@pytest.mark.parametrize("pong", [encode_frame(Pong()), b"\3\0\0\0\x91\xcc\x06"])
def test_the_home_gets_only_the_answer_to_its_own_ping(client, pong):
    pings = []
    while not client.at_home.unanswered_pings:
        pings += client.read(TICK_MS)
    client.send(pong * (len(pings) - 1))
    assert client.at_home.unanswered_pings == 1
    client.send(pong)
    assert client.at_home.unanswered_pings == 0


def test_a_client_on_a_slow_link_stays_connected(client):
    unanswered = 0
    for _ in range(14):
        frames = client.read(3000)
        assert set(frames) == {Ping()}
        client.send(encode_frame(Pong()) * unanswered)
        unanswered = len(frames)


def test_a_client_resumes_its_session_once_a_silent_home_is_replaced():
    client = Forwarded(timing=Timing(client_ping_ms=750))
    client.silent = client.assembly.roles[HOME]
    assert client.read(5000)[-1] == Bye("unavailable", HOME_LOST)
    client.assembly.feed(FORWARDER, ClientConnected(1))
    client.send(SDK_LOGIN)
    assert client.read(TICK_MS)[0].resumed


def test_a_client_that_answers_no_ping_is_disconnected(client):
    assert client.read(31_000)[-1].code == "timeout"
