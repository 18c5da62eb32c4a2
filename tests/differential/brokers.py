"""One interface to both brokers. `settle` is a barrier: on return, the broker has sent everything that is due."""

import itertools
import socket

from cluster.config import Config, Layers
from cluster.messages import COORDINATOR_PEER, ClientBytes, ClientClosed, ClientConnected, Tick
from cluster.mqtt import packets
from cluster.mqtt.encoding import encode
from cluster.mqtt.reader import PacketReader
from cluster.testing.assembly import Assembly

LAYERS = Layers(connection_points=2, access_points=2, matchers=2, exit_points=2)


class Client:
    """One connection, which records the packets that it receives and completes the QoS handshakes."""

    def __init__(self, version):
        self.version = version
        self.seen, self.unsent = [], []
        self.is_open = self.acknowledges = True
        self.pings = 0
        self._reader = PacketReader(1 << 20, version=version)

    def send(self, packet):
        self.unsent.append(encode(packet, self.version))

    def take(self):
        data, self.unsent = b"".join(self.unsent), []
        return data

    def receive(self, data):
        for packet in self._reader.feed(data):
            match packet:
                case packets.PingrespPacket():
                    self.pings -= 1
                    continue
                case packets.PublishPacket(qos=1) if self.acknowledges:
                    self.send(packets.PubackPacket(packet.packet_id))
                case packets.PublishPacket(qos=2) if self.acknowledges:
                    self.send(packets.PubrecPacket(packet.packet_id))
                case packets.PubrecPacket():
                    self.send(packets.PubrelPacket(packet.packet_id))
                case packets.PubrelPacket():
                    self.send(packets.PubcompPacket(packet.packet_id))
                    continue
            self.seen.append(packet)


class Mosquitto:
    """Sockets to a running Mosquitto. It has one thread, so a PINGRESP follows the effects of all earlier packets."""

    def __init__(self, port):
        self._port = port
        self._sockets = {}

    def open(self, client, _slot):
        link = self._sockets[client] = socket.create_connection(("127.0.0.1", self._port), timeout=30)
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def drop(self, client):
        """Send what the client has queued, close the connection, and wait until the broker has closed it too."""
        self._sockets[client].sendall(client.take())
        self._sockets[client].shutdown(socket.SHUT_WR)
        while client.is_open:
            self._read(client)

    def settle(self):
        while True:
            while senders := [client for client in self._sockets if client.unsent]:
                self._ping(senders)
            self._ping(list(self._sockets))
            if not any(client.unsent for client in self._sockets):
                return

    def _ping(self, clients):
        for client in clients:
            client.pings += 1
            client.send(packets.PingreqPacket())
            self._sockets[client].sendall(client.take())
        for client in clients:
            while client.pings and client.is_open:
                self._read(client)

    def _read(self, client):
        try:
            data = self._sockets[client].recv(1 << 16)
        except ConnectionResetError:
            data = b""
        client.receive(data)
        if not data:
            client.is_open = False
            self._sockets.pop(client).close()

    def close(self):
        for link in self._sockets.values():
            link.close()


class Kittiwake:
    """The state machines of a cluster with two slices in each layer. `rng` chooses the order of their events."""

    def __init__(self, rng):
        self._rng = rng
        self._now_us = 1_800_000_000_000_000
        self._numbers = itertools.count(1)
        self._clients, self._sockets = {}, {}
        self._assembly = Assembly(Config(layers=LAYERS), self._output, self._time_us, now_ms=lambda: 1000)
        self.settle()
        for peer in (COORDINATOR_PEER, *self._assembly.roles):
            self._assembly.feed(peer, Tick(1000))

    def _time_us(self):
        self._now_us += 1
        return self._now_us

    def _output(self, _peer, number, data):
        client = self._clients[number]
        if data is None:
            client.is_open = False
        elif client.is_open:
            client.receive(data)

    def open(self, client, slot):
        peer, number = self._sockets[client] = self._assembly.connection_points()[slot], next(self._numbers)
        self._clients[number] = client
        self._assembly.feed(peer, ClientConnected(number, "127.0.0.1", "", "mqtt"))

    def drop(self, client):
        """Send what the client has queued, and close the connection."""
        self._write(client)
        client.is_open = False
        peer, number = self._sockets.pop(client)
        self._assembly.feed(peer, ClientClosed(number))

    def _write(self, client):
        peer, number = self._sockets[client]
        if client.unsent:
            self._assembly.feed(peer, ClientBytes(number, client.take(), self._time_us()))

    def settle(self):
        assembly = self._assembly
        while True:
            moves = [(assembly.deliver, *lane) for lane in assembly.lanes]
            moves += [(assembly.drain, peer) for peer in sorted(assembly.touched)]
            moves += [(self._write, client) for client in self._sockets if client.unsent and client.is_open]
            if not moves or self._rng.random() < 0.2:
                moves += [(assembly.sync, peer) for peer in assembly.unsynced()]
            if not moves:
                return
            action, *arguments = self._rng.choice(moves)
            action(*arguments)

    def close(self):
        self._assembly.roles.clear()  # releases the address space of the matchers' indexes
