"""A scripted MQTT client for the simulated cluster."""

from cluster.messages import ClientClosed
from cluster.mqtt import packets
from cluster.mqtt.packets import PublishPacket, TopicRequest
from tests.support.mqtt.world import KeptClient


class Scripted(KeptClient):
    """A client that connects once and sends only the packets that the test supplies."""

    reconnects = False

    def __init__(self, world, name, slot=0, *topics, **login):
        super().__init__(name)
        self.came, self._world = [], world
        self.login = packets.ConnectPacket(version=5, client_id=name, **login)
        world.clients.append(self)
        world.connect(self, world.assembly.connection_points()[slot])
        self.say(*(packets.SubscribePacket(1, (TopicRequest(topic, 0),)) for topic in topics))

    def receive(self, data):
        self.came += self._reader.feed(data)

    def say(self, *said):
        for packet in said:
            self._send(packet)
        self._world.wait(0)

    def drop(self):
        self._world.assembly.feed(self.socket[0], ClientClosed(self.socket[1]))
        self.lose()

    def messages(self):
        came, self.came = self.came, []
        return [(one.topic, one.payload.decode()) for one in came if isinstance(one, PublishPacket)]


WILL = [("lamp/state", "offline")]
