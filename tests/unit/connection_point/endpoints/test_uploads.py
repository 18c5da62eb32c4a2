"""Large packets wait for space in the publish pool. The clients' sockets obey PauseClient, on a simulated clock."""

import random
from collections import defaultdict

import pytest

from actors.broker.listener import spool_file
from cluster.config import ClientPort, Config, Durable, Flow, Layers, Timing
from cluster.connection_point.endpoints.unread_pings import UnreadPings
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    CatchUpClient,
    ClientBytes,
    ClientClosed,
    ClientConnected,
    Log,
    PauseClient,
    Peer,
    ResumeClient,
    Tick,
)
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import (
    ConnectPacket,
    DisconnectPacket,
    PingreqPacket,
    PingrespPacket,
    PubackPacket,
    PublishPacket,
    SubscribePacket,
    TopicRequest,
    Will,
)
from cluster.mqtt.reader import PacketReader
from cluster.testing.assembly import Assembly
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from cluster.wire.frames import VERSION, Acknowledged, Bye, Consumed, Hello, Notify, Subscribe
from tests.support.cluster.connection_point import publish

HOME, FORWARDER = Peer(CONNECTION_POINT, 0), Peer(CONNECTION_POINT, 1)
TICK_MS, READ_BYTES = 250, 4000
SIZE, POOL_BYTES = 45_000, 130_000
"""The pool has space for two uploads."""
MQTT_UPLOAD = encode(PublishPacket("camera", b"\xff" * SIZE, 1, packet_id=1), 4)
SDK_UPLOAD = encode_frame(publish(1, topic="camera", picture="x" * (SIZE * 4 // 3)))
PROTOCOLS = pytest.mark.parametrize("protocol", ["mqtt", "sdk"])
PLACES = pytest.mark.parametrize("is_forwarded", [False, True], ids=["local", "forwarded"])


class Site(Assembly):
    """A cluster whose clients all have their sockets at FORWARDER."""

    def __init__(self, **flow):
        self.time_ms, self.paused, self.closed, self.log = 1000, set(), set(), []
        self.written, self.unread, self.protocols = defaultdict(bytes), defaultdict(bytes), {}
        config = Config(
            layers=Layers(connection_points=2),
            client_port=ClientPort(shared=True),
            timing=Timing(role_heartbeat_ms=10**6, role_lost_ms=10**8),
            durable=Durable(queue_messages=2),
            flow=Flow(publish_pool_bytes=POOL_BYTES, publish_floor_bytes=READ_BYTES, **flow),
        )
        super().__init__(config, self._write, now_ms=lambda: self.time_ms)
        self.wait(TICK_MS)

    @property
    def uploads(self):
        return self.roles[FORWARDER].machine.uploads

    def _write(self, peer, number, data):
        if peer == FORWARDER and data is None:
            self.closed.add(number)
        elif peer == FORWARDER:
            self.written[number] += data

    def perform(self, peer, instruction):
        if type(instruction) is PauseClient:
            self.paused.add(instruction.connection)
        elif type(instruction) is ResumeClient:
            self.paused.discard(instruction.connection)
        elif type(instruction) is Log:
            self.log.append(str(instruction))
        elif type(instruction) is CatchUpClient and self.unread[instruction.connection]:
            return  # the shell would answer after reading
        super().perform(peer, instruction)

    def settle(self):
        while self.lanes or self.touched or self.unsynced():
            while self.lanes:
                self.deliver(*next(iter(self.lanes)))
            for peer in sorted(self.touched):
                self.drain(peer)
            for peer in self.unsynced():
                self.sync(peer)

    def read(self):
        """Read the sockets in step, until all are empty or paused."""
        self.settle()
        while ready := [one for one, data in self.unread.items() if data and one not in self.paused | self.closed]:
            for number in ready:
                data, self.unread[number] = self.unread[number][:READ_BYTES], self.unread[number][READ_BYTES:]
                self.feed(FORWARDER, ClientBytes(number, data, 1000 * self.time_ms))
            self.settle()

    def wait(self, duration_ms):
        for _ in range(duration_ms // TICK_MS):
            self.time_ms += TICK_MS
            for peer in (COORDINATOR_PEER, *self.roles):
                self.feed(peer, Tick(self.time_ms))
            self.read()

    def send(self, number, data):
        self.unread[number] += data
        self.read()

    def login(self, protocol, *, is_forwarded=False, window=100, **connect):
        number = len(self.protocols) + 1
        self.protocols[number], name = protocol, f"client-{number}"
        if protocol == "mqtt":
            login = encode(ConnectPacket(version=4, client_id=name, clean_start=not is_forwarded, **connect), 4)
        else:
            login = encode_frame(Hello(VERSION, name, 1, window, durable=is_forwarded))
        if is_forwarded:  # the first login creates the session
            self.feed(HOME, ClientConnected(number, protocol=protocol.removeprefix("sdk")))
            self.feed(HOME, ClientBytes(number, login, 1000 * self.time_ms))
            self.settle()
            self.feed(HOME, ClientClosed(number))
        self.feed(FORWARDER, ClientConnected(number, protocol=protocol.removeprefix("sdk")))
        self.send(number, login)
        return number

    def upload(self, number):
        return SDK_UPLOAD if self.protocols[number] == "sdk" else MQTT_UPLOAD

    def stall(self, protocol="mqtt"):
        """Fill the pool with two senders that stop after their first bytes, and return them."""
        stalled = [self.login(protocol) for _ in range(2)]
        for number in stalled:
            self.send(number, self.upload(number)[:100])
        return stalled

    def got(self, number, kind):
        if self.protocols[number] == "mqtt":
            replies = PacketReader(1 << 24, version=4).feed(self.written[number])
        else:
            replies = list(map(decode_server_frame, FrameReader(1 << 24).feed(self.written[number])))
        return [one for one in replies if isinstance(one, kind)]

    def is_acknowledged(self, number):
        return any(type(one) is PubackPacket or one.upto for one in self.got(number, PubackPacket | Acknowledged))

    def blocking_subscriber(self, **login):
        """Return a subscriber whose queue is full, and which has a window of one."""
        number, publisher = self.login("sdk", window=1, **login), self.login("sdk")
        self.send(number, encode_frame(Subscribe(1, 1, "topic == 'camera'", "block")))
        self.send(publisher, encode_frame(publish(1, 3, topic="camera")))
        return number


@PROTOCOLS
@PLACES
def test_uploads_are_read_only_as_far_as_the_pool_has_space_and_all_arrive(protocol, is_forwarded):
    site = Site()
    cameras = [site.login(protocol, is_forwarded=is_forwarded) for _ in range(10)]
    for number in cameras:
        site.unread[number] += site.upload(number)[:-1]
    site.read()
    assert [number for number in cameras if not site.unread[number]] == cameras[:2]
    for number in cameras:
        site.send(number, site.upload(number)[-1:])
    assert all(map(site.is_acknowledged, cameras))
    assert not site.paused


@PROTOCOLS
def test_uploads_wait_for_the_acknowledgement_of_earlier_ones(protocol):
    site = Site(queue_messages=1)
    subscriber = site.blocking_subscriber()
    cameras = [site.login(protocol) for _ in range(10)]
    for number in cameras:
        site.send(number, site.upload(number))
    assert sum(not site.unread[number] for number in cameras) <= 3
    for count in range(1, 14):
        site.send(subscriber, encode_frame(Consumed(count)))
        site.wait(TICK_MS)
    assert all(map(site.is_acknowledged, cameras))
    assert len(site.got(subscriber, Notify)) == 13


def test_a_client_without_credit_reserves_nothing():
    site = Site(queue_messages=1, publish_window=1)
    subscriber, camera = site.login("sdk", window=1), site.login("mqtt")
    site.send(subscriber, encode_frame(Subscribe(1, 1, "topic == 'camera'", "block")))
    site.send(camera, 3 * encode(PublishPacket("camera", b"1"), 4) + MQTT_UPLOAD)
    assert len(site.unread[camera]) > SIZE - 2 * READ_BYTES
    for count in range(1, 5):
        site.send(subscriber, encode_frame(Consumed(count)))
        site.wait(TICK_MS)
    assert site.is_acknowledged(camera)


def test_a_packet_within_the_equal_share_does_not_wait():
    site = Site()
    site.stall()
    camera, sensor = site.login("mqtt"), site.login("mqtt")
    site.send(camera, MQTT_UPLOAD)
    site.send(sensor, encode(PublishPacket("sensor", b"x" * (POOL_BYTES // 6), 1, packet_id=1), 4))
    assert (site.is_acknowledged(camera), site.is_acknowledged(sensor)) == (False, True)


@pytest.mark.parametrize(
    ("protocol", "per_second", "is_disconnected"),
    [("mqtt", 0, True), ("mqtt", 10, True), ("mqtt", 200, False), ("sdk", 0, True), ("sdk", 10, True)],
)
def test_a_sender_that_stalls_or_trickles_loses_its_reservation(protocol, per_second, is_disconnected):
    site = Site()
    stalled, camera = site.stall(protocol), site.login("mqtt")
    site.send(camera, MQTT_UPLOAD)
    assert not site.is_acknowledged(camera)
    for _ in range(12):
        for number in stalled:
            site.send(number, b"x" * per_second)
        site.wait(1000)
    assert site.is_acknowledged(camera) == (stalled[0] in site.closed) == is_disconnected
    if protocol == "sdk":
        assert [bye.code for bye in site.got(stalled[0], Bye)] == ["timeout"]
    elif is_disconnected:
        assert any("client-1" in line and "while other clients waited" in line for line in site.log)


def test_the_pool_is_reported_as_the_limit_while_an_upload_waits():
    site = Site()
    site.stall()
    site.send(site.login("mqtt"), MQTT_UPLOAD)
    site.wait(2000)
    gauges = site.roles[FORWARDER].gauges()
    assert [name for name in gauges if name.startswith("slowed_ms:")] == ["slowed_ms:pool"]
    assert gauges["slowed_publishers"] == 1


def test_a_slow_sender_keeps_its_reservation_while_nobody_waits():
    site = Site()
    slow, _ = site.stall()
    site.wait(40_000)
    site.send(slow, MQTT_UPLOAD[100:])
    assert site.is_acknowledged(slow)


@PROTOCOLS
def test_a_closed_connection_frees_its_reservation_and_its_place(protocol):
    site = Site()
    stalled, (left, camera) = site.stall(protocol), (site.login(protocol) for _ in range(2))
    site.send(left, site.upload(left)[:100])
    site.send(camera, site.upload(camera))
    assert not site.is_acknowledged(camera)
    for number in (left, stalled[0]):
        site.feed(FORWARDER, ClientClosed(number))
    site.wait(TICK_MS)
    assert site.is_acknowledged(camera)


@PROTOCOLS
@PLACES
def test_a_client_that_waits_does_not_time_out(protocol, is_forwarded):
    site = Site()
    slow = site.stall()
    camera = site.login(protocol, is_forwarded=is_forwarded, keep_alive=10, will=Will("gone", b"1"))
    site.send(camera, site.upload(camera))
    for _ in range(7):
        for number in slow:
            site.send(number, b"x" * 2000)
        site.wait(9000)
    assert protocol == "sdk" or len(site.got(camera, PingrespPacket)) == 5, "its PINGREQs cannot be read"
    assert (site.is_acknowledged(camera), site.closed) == (False, set())
    site.feed(FORWARDER, ClientClosed(slow[0]))
    site.wait(1000)
    assert (site.is_acknowledged(camera), site.closed) == (True, set())


@PLACES
def test_a_subscriber_that_the_pool_waits_for_is_read(is_forwarded):
    """Its acknowledgements are behind its own upload, and only they can free the pool."""
    site = Site(queue_messages=1)
    subscriber = site.blocking_subscriber(is_forwarded=is_forwarded)
    for camera in [site.login("mqtt") for _ in range(4)]:
        site.send(camera, MQTT_UPLOAD)
    site.send(subscriber, encode_frame(publish(1, topic="log", text="x" * SIZE)))
    assert not site.is_acknowledged(subscriber)
    site.wait(2000)
    assert site.is_acknowledged(subscriber)


@pytest.mark.parametrize(("qos", "accepted"), [(0, 1), (1, 0)])
def test_a_takeover_admits_a_waiting_upload_only_if_the_client_will_not_send_it_again(qos, accepted):
    site = Site()
    site.stall()
    camera = site.login("mqtt")
    site.send(camera, encode(PublishPacket("camera", bytes(SIZE), qos, packet_id=qos), 4))
    site.protocols[4] = "mqtt"
    site.feed(FORWARDER, ClientConnected(4, protocol="mqtt"))
    site.send(4, encode(ConnectPacket(version=4, client_id=f"client-{camera}"), 4))
    assert site.roles[FORWARDER].gauges()["accepted"] == accepted


@PROTOCOLS
@PLACES
def test_a_client_that_waits_for_its_turn_in_an_overload_does_not_time_out(protocol, is_forwarded):
    site = Site()
    client = site.login(protocol, is_forwarded=is_forwarded, keep_alive=10)
    site.roles[FORWARDER].machine.parts.connections.held_back = {client}
    for elapsed_ms in range(0, 45_000, TICK_MS):
        site.time_ms += TICK_MS
        for peer in (COORDINATOR_PEER, *site.roles):
            site.feed(peer, Tick(site.time_ms, unread_us=1000 * elapsed_ms * (peer == FORWARDER)))
        site.settle()
    assert not site.closed
    assert protocol == "sdk" or len(site.got(client, PingrespPacket)) == 3


def test_an_mqtt_3_client_gets_no_pingresp_that_it_has_not_asked_for():
    """Paho's Java client would disconnect."""
    site, ping = Site(), encode(PingreqPacket(), 4)
    client, connections = site.login("mqtt", keep_alive=10), site.roles[FORWARDER].machine.parts.connections
    connections.held_back = {client}
    for _ in range(8):  # it has its turns, so it need not ping
        site.send(client, 100 * encode(PublishPacket("sensor", b"1"), 4))
        site.wait(5000)
    assert not site.got(client, PingrespPacket)
    connections.held_back = ()
    site.wait(1000)
    slow = site.stall()
    site.send(client, MQTT_UPLOAD)
    for seconds, pings in [(10, 0), (8, 1)]:
        for _ in range(seconds):
            for number in slow:
                site.send(number, b"x" * 200)
            site.wait(1000)
        assert len(site.got(client, PingrespPacket)) == pings
        site.send(client, b"" if pings else ping)
    site.feed(FORWARDER, ClientClosed(slow[0]))
    site.wait(1000)
    assert site.is_acknowledged(client)
    assert len(site.got(client, PingrespPacket)) == 1
    site.send(client, ping)
    assert len(site.got(client, PingrespPacket)) == 2


def test_an_mqtt_5_client_gets_a_pingresp_every_half_keep_alive():
    pings = UnreadPings(10, 5, now_ms=0)
    for now_ms in range(1000, 21_000, 1000):
        pings.was_read([], now_ms)
        assert pings.held_back(now_ms) == (now_ms % 5000 == 0)


def test_a_large_connect_waits_without_timing_out():
    site = Site()
    slow = site.stall()
    camera = site.login("mqtt", will=Will("gone", b"x" * SIZE))
    for _ in range(7):
        for number in slow:
            site.send(number, b"x" * 2000)
        site.wait(9000)
    assert (site.written[camera], site.closed) == (b"", set())
    site.feed(FORWARDER, ClientClosed(slow[0]))
    site.wait(1000)
    assert site.written[camera] == b"\x20\2\0\0"


@pytest.fixture
def spooling(tmp_path, monkeypatch):
    """A site with a spool, and with one stalled sender that has half of the pool."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(spool_file, "BLOCK_BYTES", 3000)
    site = Site(queue_messages=1)
    site.uploads.spool = spool_file.SpoolFile()
    site.send(site.login("mqtt"), MQTT_UPLOAD[:100])
    yield site
    site.uploads.spool.close()


def picture(number, qos=1, packet_id=1):
    return PublishPacket("pictures", random.Random(number).randbytes(SIZE), qos, packet_id=packet_id * qos)


def archive(site):
    """Subscribe to the pictures, and return a function that lists those that have arrived."""
    number = site.login("mqtt")
    site.send(number, encode(SubscribePacket(1, (TopicRequest("pictures", 0),)), 4))
    return lambda: [one.payload for one in site.got(number, PublishPacket)]


@PLACES
def test_slow_lines_are_all_read_at_once_and_delay_no_fast_one(spooling, is_forwarded):
    site, arrived = spooling, archive(spooling)
    cameras = [site.login("mqtt", is_forwarded=is_forwarded, keep_alive=10) for _ in range(10)]
    for at in range(0, SIZE + 1000, 1000):
        for number in cameras:
            site.send(number, encode(picture(number), 4)[at : at + 1000])
        if at == 10_000:
            for fast in (site.login("mqtt"), site.login("sdk")):
                site.send(fast, site.upload(fast))
                assert site.is_acknowledged(fast)
        assert site.uploads.reserved_bytes <= POOL_BYTES
        site.wait(1000)
    assert all(map(site.is_acknowledged, cameras))
    assert sorted(arrived()) == sorted(picture(number).payload for number in cameras)
    assert site.closed.isdisjoint([1, *cameras])
    assert not site.uploads.spooled


@pytest.mark.parametrize("file_bytes", [0, 100_000, 1 << 20, None], ids=["none", "little", "ample", "no folder"])
def test_streams_of_uploads_arrive_in_order_whatever_space_the_spool_has(spooling, file_bytes, monkeypatch, tmp_path):
    if file_bytes is None:
        tmp_path.rmdir()
    else:
        monkeypatch.setattr(spool_file, "FILE_BYTES", file_bytes)
    site, arrived = spooling, archive(spooling)
    streams = {site.login("mqtt"): [picture(10 * at + n, packet_id=n) for n in (1, 2, 3)] for at in range(6)}
    for number, packets in streams.items():
        site.unread[number] += b"".join(encode(one, 4) for one in packets)
    site.wait(2000)
    payloads = arrived()
    for packets in streams.values():
        own = [one.payload for one in packets]
        assert [one for one in payloads if one in own] == own
    assert not site.paused


def fill_pool(site):
    """Fill the pool with publications that wait for a subscriber, and return the subscriber."""
    subscriber = site.blocking_subscriber()
    for camera in [site.login("mqtt") for _ in range(3)]:
        site.send(camera, MQTT_UPLOAD)
    return subscriber


@PLACES
def test_a_spooled_upload_outlasts_its_socket_only_if_it_is_whole(spooling, is_forwarded):
    site, arrived = spooling, archive(spooling)
    subscriber = fill_pool(site)
    wills = [] if is_forwarded else [b"will"]  # the login that creates a forwarded session would publish one too
    will = Will("pictures", *wills) if wills else None
    whole, cut = (site.login("mqtt", is_forwarded=is_forwarded, will=will) for _ in range(2))
    site.send(whole, encode(picture(1, qos=0), 4) + encode(DisconnectPacket(), 4))
    site.send(cut, encode(picture(2, qos=0), 4)[:-1])
    for number in (whole, cut):
        site.feed(FORWARDER, ClientClosed(number))
    site.wait(1000)
    assert arrived() == wills
    for count in range(1, 7):
        site.send(subscriber, encode_frame(Consumed(count)))
        site.wait(TICK_MS)
    assert arrived() == [*wills, picture(1).payload]
    assert not site.uploads.spooled


@pytest.mark.parametrize("has_closed", [False, True])
def test_a_takeover_publishes_a_spooled_upload_with_qos_0(spooling, has_closed):
    site, arrived = spooling, archive(spooling)
    fill_pool(site)
    camera = site.login("mqtt")
    site.send(camera, encode(picture(1, qos=0), 4))
    if has_closed:
        site.feed(FORWARDER, ClientClosed(camera))
    assert not arrived()
    site.feed(FORWARDER, ClientConnected(99, protocol="mqtt"))
    site.send(99, encode(ConnectPacket(version=4, client_id=f"client-{camera}"), 4))
    site.wait(1000)
    assert arrived() == [picture(1).payload]


@pytest.mark.parametrize("is_whole", [False, True])
def test_a_spooled_upload_survives_the_move_of_its_session(spooling, is_whole):
    site, arrived = spooling, archive(spooling)
    subscriber = fill_pool(site)
    camera, packet = site.login("mqtt", is_forwarded=True), encode(picture(1), 4)
    cut = len(packet) if is_whole else SIZE // 2
    site.send(camera, packet[:cut])
    assert site.uploads.spooled_bytes(camera)
    home, forwarder = (site.roles[peer].machine.parts for peer in (HOME, FORWARDER))
    home.client_moves.move([home.table.by_client_id[f"client-{camera}"]], FORWARDER.slot, "")
    site.wait(3000)
    assert f"client-{camera}" in forwarder.table.by_client_id
    site.send(camera, packet[cut:])
    for count in range(1, 7):
        site.send(subscriber, encode_frame(Consumed(count)))
        site.wait(TICK_MS)
    assert (arrived(), site.is_acknowledged(camera)) == ([picture(1).payload], True)


def test_an_upload_that_cannot_be_read_back_ends_its_connection(spooling, monkeypatch):
    monkeypatch.setattr(spool_file.os, "pread", lambda *_: b"")
    camera = spooling.login("mqtt")
    spooling.send(camera, MQTT_UPLOAD)
    assert (spooling.is_acknowledged(camera), spooling.closed) == (False, {camera})
    assert any("temporary file" in line for line in spooling.log)


def test_a_short_wait_of_others_does_not_end_a_slow_sender():
    site = Site()
    slow, other = site.stall()
    site.wait(30_000)
    site.send(site.login("mqtt"), MQTT_UPLOAD)
    site.wait(2000)
    for number in (other, slow):
        site.send(number, MQTT_UPLOAD[100:])
    assert site.is_acknowledged(slow)
