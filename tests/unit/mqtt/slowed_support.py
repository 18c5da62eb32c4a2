"""The helpers that `test_slowed.py` shares with other test modules."""

import msgspec

from cluster.config import ClientLimits
from cluster.messages import OperatorRequest
from cluster.mqtt.packets import PublishPacket
from cluster.users import document
from cluster.users.document import Role, User, UsersDocument
from cluster.users.secrets import stored_secret
from tests.support.mqtt.scripted import Scripted
from tests.support.mqtt.world import MqttWorld

SECRETS = (str(stored_secret("made")),)


def limited(limits, publish="all", **login):
    """Return a simulated cluster, a subscriber, and a device with these rate limits and this publish filter."""
    world = MqttWorld(0, [], client_limits=ClientLimits(partial_frame_ms=9000))
    roles = {"lamp": Role({}, publish, "all", limits), "operator": Role({}, "all", "all")}
    users = document.encode(UsersDocument(roles, {name: User(name, SECRETS) for name in roles}))
    world.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": users})))
    world.wait(1)
    watcher = Scripted(world, "watcher", 0, "lamp/#", username="operator", password=b"made")
    return world, watcher, Scripted(world, "lamp", 1, username="lamp", password=b"made", **login)


def readings(count, qos=0):
    return [PublishPacket("lamp/n", b"%d" % n, qos, packet_id=n + 1 if qos else 0) for n in range(count)]


def expected(count):
    return [("lamp/n", str(n)) for n in range(count)]
