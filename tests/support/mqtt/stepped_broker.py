"""One connection point with MQTT clients, whose disk a test can stall or fill."""

from cluster.messages import (
    COORDINATOR_PEER,
    DISK_FULL,
    ClientClosed,
    ClientConnected,
    Died,
    WritesWait,
)
from cluster.mqtt.packets import (
    ConnectPacket,
    Properties,
    PubackPacket,
    PublishPacket,
    SubscribePacket,
    TopicRequest,
)
from tests.support.cluster.crashes import crash_peer
from tests.support.mqtt.many_devices import Fleet


class Broker(Fleet):
    def __init__(self):
        super().__init__(0)
        self.last = 0

    def login(self, name, *topics, expiry_s=0, qos=1, **fields):
        self.last += 1
        self.assembly.feed(self.peer, ClientConnected(self.last, protocol="mqtt"))
        fields |= {"clean_start": not expiry_s, "properties": Properties(session_expiry_interval=expiry_s)}
        self.say(self.last, ConnectPacket(version=5, client_id=name, **fields))
        for topic in topics:
            self.say(self.last, SubscribePacket(1, (TopicRequest(topic, qos),)))
        return self.last

    def say(self, number, packet):
        self.send({number: packet})
        self.settle()

    def drop(self, number):
        self.assembly.feed(self.peer, ClientClosed(number))

    def is_acknowledged(self, topic):
        self.say(sensor := self.login("sensor"), PublishPacket(topic, b"1", 1, packet_id=1))
        self.wait(100)
        return bool(self.got(sensor, PubackPacket))

    def fill_disk(self):
        self.assembly.unsynced = list
        self.assembly.feed(self.peer, WritesWait(DISK_FULL))

    def free_disk(self):
        del self.assembly.unsynced
        self.assembly.feed(self.peer, WritesWait(""))
        self.wait(100)

    def crash(self, peer):
        died = Died(peer, self.assembly.incarnations[peer], "killed by the test")
        crash_peer(self.assembly, peer)
        self.assembly.feed(COORDINATOR_PEER, died)
        self.wait(200)
