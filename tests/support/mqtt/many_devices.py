"""Drives many scripted MQTT devices against the state machines."""

from collections import defaultdict

from cluster.config import ClientLimits, Config, Flow, MqttSettings
from cluster.messages import ClientBytes, ClientConnected, ClientReads, Tick
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, PublishPacket, SubscribePacket, TopicRequest
from cluster.mqtt.reader import PacketReader
from cluster.testing.assembly import Assembly


class Fleet:
    """A cluster with numbered MQTT 5 clients. Client 0 subscribes to everything."""

    def __init__(self, devices, flow=None, limits=None, mqtt=None, **login):
        self.written = defaultdict(bytearray)
        self.closed = set()
        self.now_ms = 1000
        config = Config(flow=flow or Flow(), client_limits=limits or ClientLimits(), mqtt=mqtt or MqttSettings())
        self.assembly = Assembly(config, self._write, now_ms=lambda: self.now_ms)
        self.settle()
        (self.peer,) = self.assembly.connection_points()
        self.wait(50)
        for number in range(devices + 1):
            self.assembly.feed(self.peer, ClientConnected(number, protocol="mqtt"))
            self.send({number: ConnectPacket(version=5, client_id=f"device-{number}", **(login if number else {}))})
        self.send({0: SubscribePacket(1, (TopicRequest("#", 0),))})
        self.settle()

    def _write(self, _, number, data):
        if data is None:
            self.closed.add(number)
        else:
            self.written[number] += data

    def send(self, packets):
        data = {number: one if isinstance(one, bytes) else encode(one, 5) for number, one in packets.items()}
        self.assembly.feed(self.peer, ClientReads([ClientBytes(*read, 1000 * self.now_ms) for read in data.items()]))

    def step(self):
        for peer in sorted(self.assembly.touched):
            self.assembly.drain(peer)
        for peer in self.assembly.unsynced():
            self.assembly.sync(peer)
        if self.assembly.lanes:
            self.assembly.deliver(*next(iter(self.assembly.lanes)))

    def settle(self):
        while self.assembly.touched or self.assembly.lanes or self.assembly.unsynced():
            self.step()

    def wait(self, milliseconds):
        for _ in range(milliseconds // 50):
            self.now_ms += 50
            self.assembly.feed(self.peer, Tick(self.now_ms))
            self.settle()

    def got(self, number, kind=PublishPacket):
        packets = PacketReader(1 << 24, version=5).feed(bytes(self.written[number]))
        return [packet for packet in packets if isinstance(packet, kind)]

    def gauges(self):
        return self.assembly.roles[self.peer].gauges()
