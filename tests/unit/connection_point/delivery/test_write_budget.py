"""Much output for many clients: a large payload exists once, a round writes a bounded amount, and all take turns."""

import random
from collections import defaultdict

import pytest

from cluster.config import Config, Flow, Layers
from cluster.messages import ClientBytes, ClientConnected, ClientFree, ClientFull, RoundEnded, Tick
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import (
    ConnectPacket,
    DisconnectPacket,
    Properties,
    PubackPacket,
    PubcompPacket,
    PublishPacket,
    PubrecPacket,
    PubrelPacket,
    SubscribePacket,
    TopicRequest,
)
from cluster.mqtt.reader import PacketReader
from cluster.testing.assembly import Assembly
from cluster.wire import frames
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame

FILE = random.Random(1).randbytes(500_000)
DEVICES = range(1, 41)
PUBLISHER = 0
ROUND_BYTES_MAX = 5 << 20
"""The budget of a round, and what its last client is sent. All devices together get four times as much."""


class Site:
    """A cluster whose clients are numbered. It keeps the objects that it is asked to write, and counts its rounds."""

    def __init__(self, flow=None, connection_points=1):
        self.now_ms = 1000
        self.pieces = []
        self.round_bytes = [0]
        self.unwritten_bytes = 0  # what the write buffers are said to hold
        self.turn_us = 0  # how long the clients' bytes are said to have waited
        self.closed = set()
        self.unread = defaultdict(list)
        self.got = defaultdict(list)  # the payloads that each client has read
        self.persistent = set()
        self.readers, self.versions, self.peers = {}, {}, {}
        config = Config(flow=flow or Flow(), layers=Layers(connection_points=connection_points))
        self.assembly = Assembly(config, self._write, now_ms=lambda: self.now_ms)
        self._feed, self.assembly.feed = self.assembly.feed, self.feed  # type: ignore[method-assign]
        self.settle()
        self.peer = self.assembly.connection_points()[0]
        self.tick()
        self.connect(PUBLISHER)

    def feed(self, peer, event):
        if type(event) is not RoundEnded or peer.layer != "connection_point":
            self._feed(peer, event)
            return
        self._feed(peer, event._replace(unwritten_bytes=self.unwritten_bytes, turn_us=self.turn_us))
        self.round_bytes.append(0)

    def _write(self, _, number, data):
        if data is None:
            self.closed.add(number)
            return
        self.pieces.append(data)
        self.round_bytes[-1] += len(data)
        self.unread[number].append(data)

    @property
    def held_bytes(self):
        """The memory that all output would take if no client read."""
        return sum({id(piece): len(piece) for piece in self.pieces}.values())

    def send(self, number, *packets):
        version = self.versions[number]
        data = b"".join(encode(one, version) if version else encode_frame(one) for one in packets)
        self.feed(self.peers[number], ClientBytes(number, data, 1000 * self.now_ms))

    def connect(self, number, version=5, *, is_persistent=False, name=None, peer=None, window=1000):
        """Log in with this MQTT version, or with the SDK's protocol if it is 0."""
        name, self.versions[number], self.peers[number] = name or f"device-{number}", version, peer or self.peer
        self.feed(self.peers[number], ClientConnected(number, protocol="mqtt" if version else ""))
        if is_persistent:
            self.persistent.add(number)
        if version:
            self.readers[number] = PacketReader(1 << 24, version=version)
            properties = Properties(session_expiry_interval=600 * is_persistent, receive_maximum=window)
            login = ConnectPacket(version=version, client_id=name, clean_start=not is_persistent, properties=properties)
            self.send(number, login)
        else:
            self.readers[number] = FrameReader(1 << 24)
            self.send(number, frames.Hello(frames.VERSION, name, number, window, durable=is_persistent))

    def subscribe(self, numbers, topic="all", qos=1, policy="block", **login):
        for number in numbers:
            self.connect(number, **login)
        self.settle()
        for number in numbers:
            if self.versions[number]:
                self.send(number, SubscribePacket(1, (TopicRequest(topic, qos),)))
            else:
                self.send(number, frames.Subscribe(1, 1, f"topic = '{topic}'", policy))
        self.settle()

    def publish(self, payload, topic="all", qos=1, *, retain=False):
        packet_id = len(self.round_bytes) % 60_000 + 1
        self.send(PUBLISHER, PublishPacket(topic, payload, qos, retain, packet_id=packet_id if qos else 0))

    def step(self):
        for peer in sorted(self.assembly.touched):
            self.assembly.drain(peer)
        for peer in self.assembly.unsynced():
            self.assembly.sync(peer)
        for lane in list(self.assembly.lanes):
            while lane in self.assembly.lanes:
                self.assembly.deliver(*lane)

    def settle(self):
        while self.assembly.touched or self.assembly.lanes or self.assembly.unsynced():
            self.step()

    def tick(self, milliseconds=50):
        self.now_ms += milliseconds
        for peer in self.assembly.connection_points():
            self.feed(peer, Tick(self.now_ms))

    def read(self, number):
        """Let a client read its output, and answer it. A durable SDK session acknowledges nothing."""
        for one in self.readers[number].feed(b"".join(self.unread.pop(number, ()))):
            match one if self.versions[number] else decode_server_frame(one):
                case PublishPacket(qos=qos, packet_id=packet_id, payload=payload):
                    self.got[number].append(payload)
                    if qos:
                        self.send(number, (PubackPacket if qos == 1 else PubrecPacket)(packet_id))
                case PubrelPacket(packet_id=packet_id):
                    self.send(number, PubcompPacket(packet_id))
                case PubackPacket() as puback:
                    self.got[number].append(puback)
                case frames.Notify(payload=payload) | frames.NotifyValid(payload=payload) if payload:
                    self.got[number].append(payload)
                    if number not in self.persistent:
                        self.send(number, frames.Consumed(len(self.got[number])))
                case frames.Ping():
                    self.send(number, frames.Pong())

    def read_all(self):
        self.settle()
        while self.unread:
            for number in list(self.unread):
                self.read(number)
            self.tick()
            self.settle()

    def assert_all_got_one_copy(self, numbers=DEVICES):
        self.read_all()
        assert [number for number in numbers if self.got[number] != [FILE]] == []
        assert self.held_bytes < 1.1 * len(FILE)
        assert max(self.round_bytes) < ROUND_BYTES_MAX


@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize(("version", "qos"), [(4, 0), (4, 1), (5, 0), (5, 1), (5, 2)])
def test_a_fleet_shares_one_copy_of_a_file(version, qos, is_persistent):
    site = Site()
    site.subscribe(DEVICES, qos=qos, version=version, is_persistent=is_persistent)
    site.publish(FILE, qos=max(qos, 1))
    site.assert_all_got_one_copy()


@pytest.mark.parametrize("is_persistent", [False, True])
def test_sdk_clients_share_one_copy_of_a_file(is_persistent):
    site = Site()
    site.subscribe(DEVICES, version=0, is_persistent=is_persistent)
    site.publish(FILE)
    site.read_all()
    (publication,) = site.got[1]
    assert len(publication) > len(FILE)
    assert [number for number in DEVICES if site.got[number] != [publication]] == []
    assert site.held_bytes < 1.1 * len(publication)
    assert max(site.round_bytes) < ROUND_BYTES_MAX


def leave(site):
    for number in DEVICES:
        site.send(number, DisconnectPacket())
    site.read_all()


def test_sessions_that_return_together_share_one_copy():
    site = Site()
    site.subscribe(DEVICES, is_persistent=True)
    leave(site)
    site.publish(FILE)
    site.settle()
    for number in DEVICES:
        site.connect(100 + number, is_persistent=True, name=f"device-{number}")
    site.assert_all_got_one_copy([100 + number for number in DEVICES])


@pytest.mark.parametrize("is_persistent", [False, True])
def test_new_subscriptions_share_one_copy_of_a_retained_file(is_persistent):
    site = Site()
    site.publish(FILE, retain=True)
    site.settle()
    site.subscribe(DEVICES, is_persistent=is_persistent)
    site.assert_all_got_one_copy()


def test_forwarded_clients_wait_for_the_channel_and_share_one_copy():
    site = Site(connection_points=2)
    home, other = site.assembly.connection_points()
    site.subscribe(DEVICES, is_persistent=True)
    leave(site)
    returned = [100 + number for number in DEVICES]
    for number in returned:
        site.connect(number, is_persistent=True, name=f"device-{number - 100}", peer=other)
    site.settle()
    machine = site.assembly.roles[home].machine
    assert sum(one.forwarded_by is not None for one in machine.parts.table.connections.values()) == len(DEVICES)
    site.publish(FILE)
    assert 0 < most_in_channel(site, home) < ROUND_BYTES_MAX
    site.assert_all_got_one_copy(returned)


def most_in_channel(site, peer):
    """Settle the cluster, and return the most bytes that have waited for a connection point's channel."""
    most, streams = 0, site.assembly.roles[peer].machine.parts.channel._streams
    while site.assembly.touched or site.assembly.lanes or site.assembly.unsynced():
        site.step()
        most = max(most, sum(len(data) for one in streams.values() for data, _ in one.unsent))
    return most


@pytest.mark.parametrize("version", [5, 0])
def test_a_retained_file_at_another_connection_point_waits_for_the_channel_and_is_shared(version):
    site = Site(connection_points=2)
    holder, other = site.assembly.connection_points()
    site.publish(FILE, retain=True)
    for number in DEVICES:
        site.connect(number, version, peer=other)
    site.settle()
    for number in DEVICES:
        request = frames.Subscribe(1, 1, "topic = 'all'", "block", frames.INITIAL_VALID)
        site.send(number, SubscribePacket(1, (TopicRequest("all", 1),)) if version else request)
    assert 0 < most_in_channel(site, holder) < 2 * len(FILE)
    site.read_all()
    (file,) = site.got[1]
    assert len(file) >= len(FILE)
    assert [number for number in DEVICES if site.got[number] != [file]] == []
    assert site.held_bytes < 1.1 * len(file)


def files_written(site):
    return sum(sum(map(len, site.unread.get(number, ()))) > len(FILE) for number in DEVICES)


@pytest.mark.parametrize("size", [len(FILE), 2_900_000])
def test_the_acknowledgement_of_a_file_does_not_wait_for_the_fleet(size):
    site = Site()
    site.subscribe(DEVICES, is_persistent=True)
    site.publish(b"\xff" * size)
    while not site.got[PUBLISHER]:
        site.step()
        site.read(PUBLISHER)
    assert files_written(site) < len(DEVICES)


@pytest.mark.parametrize("count", [1, 100])
def test_readings_do_not_wait_behind_a_file_for_the_fleet(count):
    site, fleet = Site(), range(1, 201)
    site.subscribe(fleet)
    site.subscribe([500], "readings")
    site.publish(FILE)
    while not files_written(site):
        site.step()
    for _ in range(count):
        site.publish(b"x" * 200, "readings", 0)
    while len(site.got[500]) < count:
        site.step()
        site.read(500)
    assert sum(site.round_bytes) < len(fleet) * len(FILE) / 2


def test_clients_that_do_not_read_keep_nothing_from_the_last_one():
    site = Site()
    site.subscribe(DEVICES)
    site.publish(FILE)
    while site.assembly.touched or site.assembly.lanes:
        site.step()
        for number in DEVICES[:-1]:
            if sum(map(len, site.unread[number])) > len(FILE) and number not in site.closed:
                site.closed.add(number)
                site.feed(site.peer, ClientFull(number))
    site.read(DEVICES[-1])
    assert site.got[DEVICES[-1]] == [FILE]


@pytest.mark.parametrize("policy", ["drop_oldest", "block"])
def test_a_subscriber_that_waits_for_its_turn_is_neither_slow_nor_stalled(policy):
    """Each round takes a second here, and the queues are over their limit while they wait."""
    site, fleet = Site(Flow(queue_bytes=700_000, stall_ms=3500)), range(1, 61)
    site.subscribe(fleet, version=0, policy=policy)
    publishers = 101, 102, 103
    for number in publishers:
        site.connect(number)
    site.settle()
    for number in publishers:
        site.send(number, PublishPacket("all", FILE, 1, packet_id=1))
    site.turn_us = 1_000_000
    for _ in range(60):
        site.step()
        for number in list(site.unread):
            site.read(number)
        site.tick(1000)
    assert site.closed == set()
    assert [number for number in fleet if len(site.got[number]) != len(publishers)] == []


@pytest.mark.parametrize("is_persistent", [False, True])
def test_while_memory_is_scarce_a_full_socket_holds_little_and_a_reader_gets_everything(is_persistent):
    site = Site()
    site.subscribe([1, 2], is_persistent=is_persistent)
    site.read_all()
    readings = [b"%1000d" % number for number in range(500)]
    for number in (1, 2):
        site.feed(site.peer, ClientFull(number))
    for one in readings:
        site.publish(one)
        site.settle()
    site.unwritten_bytes = 1 << 30
    for number in (1, 2):
        site.feed(site.peer, ClientFree(number))
    site.step()
    site.feed(site.peer, ClientFull(1))
    rounds = len(site.round_bytes)
    site.settle()
    assert 0 < sum(map(len, site.unread[1])) < 6000
    site.read(2)
    assert site.got[2] == readings
    assert len(site.round_bytes) - rounds < 40, "without growing, the allowance takes over 100 rounds"
    site.feed(site.peer, ClientFree(1))
    site.read_all()
    assert site.got[1] == readings
