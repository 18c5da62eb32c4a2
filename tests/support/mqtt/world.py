"""A simulated cluster and standard-compliant MQTT clients, for scripted tests."""

import json
import random
from collections import deque

import msgspec
from msgspec.structs import replace

from cluster.config import Config, Layers, MqttSettings
from cluster.messages import COORDINATOR_PEER, ClientBytes, ClientConnected, OperatorRequest, Tick
from cluster.mqtt import packets
from cluster.mqtt.encoding import encode
from cluster.mqtt.reader import PacketReader
from cluster.testing.assembly import Assembly
from tests.support.cluster.crashes import crash_peer, restart_coordinator_of


class KeptClient:
    """An MQTT 5 client with a persistent session. Like most clients, it resubscribes on each connection.

    to_publish: payloads to send with QoS 2. got: (topic, payload) pairs delivered to the application.
    sending:    packets to retransmit, by identifier. held: identifiers awaiting the broker's PUBREL.
    up, down:   bytes in flight to and from the broker; None means that the broker closed the connection.
    """

    reconnects = True

    def __init__(self, name, *topics):
        self.name, self.topics = name, topics
        self.to_publish, self.got = deque(), []
        self.sending, self.held = {}, set()
        self.is_subscribed = not topics
        properties = packets.Properties(session_expiry_interval=86_400, receive_maximum=3)
        self.login = packets.ConnectPacket(version=5, client_id=name, clean_start=False, properties=properties)
        self.lose()

    def lose(self):
        self.socket, self.is_in = None, False
        self.up, self.down = deque(), deque()

    def connect(self, socket):
        self.socket, self._reader = socket, PacketReader(1 << 20, version=5)
        self._send(self.login)

    def _send(self, packet):
        self.up.append(encode(packet, 5))

    @property
    def can_publish(self):
        return self.is_in and self.to_publish and len(self.sending) < 3

    def publish(self):
        packet_id = min({1, 2, 3} - self.sending.keys())
        packet = packets.PublishPacket("air/1", self.to_publish.popleft(), 2, packet_id=packet_id)
        self.sending[packet_id] = msgspec.structs.replace(packet, duplicate=True)
        self._send(packet)

    def receive(self, data):
        for packet in self._reader.feed(data):
            match packet:
                case packets.ConnackPacket(reason=0):
                    self.is_in = True
                    for again in self.sending.values():
                        self._send(again)
                    if self.topics:
                        self._send(packets.SubscribePacket(9, tuple(packets.TopicRequest(t, 2) for t in self.topics)))
                case packets.SubackPacket(reasons=reasons):
                    assert set(reasons) == {2}
                    self.is_subscribed = True
                case packets.PublishPacket(qos=1):  # a stored publication, replayed as JSON
                    message = packet.topic, b"%d" % json.loads(packet.payload)["value"]
                    if not (packet.duplicate and message in self.got):
                        self.got.append(message)
                    self._send(packets.PubackPacket(packet.packet_id))
                case packets.PublishPacket(packet_id=packet_id):
                    if packet_id not in self.held:
                        self.got.append((packet.topic, packet.payload))
                    self.held.add(packet_id)
                    self._send(packets.PubrecPacket(packet_id))
                case packets.PubrelPacket(packet_id=packet_id):
                    self.held.discard(packet_id)
                    self._send(packets.PubcompPacket(packet_id))
                case packets.PubrecPacket(packet_id=packet_id):
                    self.sending[packet_id] = packets.PubrelPacket(packet_id)
                    self._send(self.sending[packet_id])
                case packets.PubcompPacket(packet_id=packet_id):
                    del self.sending[packet_id]
                case _:
                    assert packet.reason not in (0x80, 0x81, 0x82, 0x93), packet


class MqttWorld:
    """A simulated cluster, its MQTT clients and a virtual clock."""

    def __init__(self, seed, clients, mqtt=None, **sections):
        self.rng, self.clients = random.Random(seed), clients
        self.now_ms, self._sockets = 1000, 0
        config = Config(
            layers=Layers(connection_points=2, access_points=2, matchers=2, exit_points=2),
            mqtt=mqtt or MqttSettings(),
            **sections,
        )
        self.assembly = Assembly(config, self._output, self._time_us, now_ms=lambda: self.now_ms)

    def _time_us(self):
        return 1_800_000_000_000_000 + 1000 * self.now_ms

    def _output(self, peer, number, data):
        for client in self.clients:
            if client.socket == (peer, number):
                client.down.append(data)

    def step(self):
        """Run one random event. Return False if none was pending and only time advanced."""
        assembly = self.assembly
        moves = [(assembly.deliver, *lane) for lane in assembly.lanes]
        moves += [(assembly.drain, peer) for peer in sorted(assembly.touched)]
        if not moves or self.rng.random() < 0.1:  # disks are slower than lanes
            moves += [(assembly.sync, peer, 1) for peer in assembly.unsynced()]
        for client in self.clients:
            if client.socket and client.socket[0] not in assembly.roles:
                client.lose()
            moves += [(self._carry_up, client)] if client.up else []
            moves += [(self._carry_down, client)] if client.down else []
            moves += [(client.publish,)] if client.can_publish else []
        action, *arguments = self.rng.choice(moves) if moves and self.rng.random() > 0.005 else (self._tick,)
        action(*arguments)
        return bool(moves)

    def _carry_up(self, client):
        self.assembly.feed(client.socket[0], ClientBytes(client.socket[1], client.up.popleft(), self._time_us()))

    def _carry_down(self, client):
        data = client.down.popleft()
        if data is None:
            client.lose()
        else:
            client.receive(data)

    def _tick(self):
        self.now_ms += 200
        for peer in (COORDINATOR_PEER, *self.assembly.roles):
            self.assembly.feed(peer, Tick(self.now_ms))
        for client in self.clients:
            if client.reconnects and client.socket is None and self.assembly.serving:
                self.connect(client, self.rng.choice(sorted(self.assembly.serving)))

    def connect(self, client, peer):
        self._sockets += 1
        client.connect((peer, self._sockets))
        self.assembly.feed(peer, ClientConnected(self._sockets, "127.0.0.1", "", "mqtt"))

    def wait(self, seconds):
        end_ms = self.now_ms + 1000 * seconds
        self.run_until(lambda: self.now_ms >= end_ms)

    def run_until(self, condition, faults=()):
        """Run until the condition holds and nothing is in flight, injecting `faults` in order at random times."""
        faults, deadline_ms = deque(faults), self.now_ms + 300_000
        while self.step() or faults or not condition():
            assert self.now_ms < deadline_ms, "what is owed does not come"
            if faults and self.rng.random() < 0.005:
                faults.popleft()()

    def crash(self, peer=None):
        """Kill a slice, most often a connection point."""
        assembly = self.assembly
        peer = peer or self.rng.choice([*sorted(assembly.roles), *assembly.connection_points() * 3])
        for client in self.clients:
            if client.socket and client.socket[0] == peer:
                client.lose()
        crash_peer(assembly, peer, lambda count: self.rng.randint(0, count))

    def restart(self, *, is_clean=True, connection_points=2):
        """Stop or kill the whole cluster, and start it again. The bytes on their way to the clients are lost."""
        assembly = self.assembly
        if is_clean:
            for instruction in assembly.coordinator.stop():
                assembly.perform(COORDINATOR_PEER, instruction)
            deadline_ms = self.now_ms + 3000
            while not assembly.coordinator.has_closed_clients:
                assert self.now_ms < deadline_ms, "the stop does not end"
                self.step()
            for peer in assembly.unsynced():
                assembly.sync(peer)
        for client in self.clients:
            client.lose()
        layers = replace(assembly._config.layers, connection_points=connection_points)
        assembly._config = replace(assembly._config, layers=layers)
        restart_coordinator_of(assembly, cold=True)
        while len(assembly.serving) < connection_points:
            self.step()

    def scale(self, **sizes):
        """Request the given layer sizes, or a random size for a random layer."""
        layer = self.rng.choice(("connection_points", "connection_points", "access_points", "matchers", "exit_points"))
        self.assembly.request(
            OperatorRequest("scale", msgspec.json.encode(sizes or {layer: self.rng.choice((1, 1, 3))}))
        )
