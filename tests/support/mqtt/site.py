"""A simulated cluster with scripted devices of any MQTT version, which also records the operator's log."""

import msgspec

from cluster.messages import Log, OperatorRequest
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, Properties, SubscribePacket, TopicRequest
from cluster.mqtt.reader import PacketReader
from cluster.users import document
from cluster.users.document import Role, User, UsersDocument
from cluster.users.secrets import stored_secret
from tests.support.mqtt.scripted import Scripted
from tests.support.mqtt.world import MqttWorld

PERSISTENT = {"clean_start": False, "properties": Properties(session_expiry_interval=3600)}
ROLES = {
    "operator": Role({}, "all", "all"),
    "truck": Role({}, 'topic starts_with "trucks/"', "all"),
    "sensor": Role({}, 'kind == "air"', "all"),
}
SECRETS = (str(stored_secret("made")),)


class Site(MqttWorld):
    """A cluster with two of each slice. With `users`, there is one user for each of ROLES."""

    def __init__(self, seed=0, *, users=False, **sections):
        super().__init__(seed, [], **sections)
        self.log, self.has_users = [], users
        self.assembly.instruct = self._record
        if users:
            text = document.encode(UsersDocument(ROLES, {name: User(name, SECRETS) for name in ROLES}))
            self.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": text})))
        self.wait(1)

    def _record(self, _, instructions):
        self.log += [one.text for one in instructions if isinstance(one, Log) and not one.is_change]
        return instructions

    def login(self, name, version=5, user="operator", **fields):
        """Return a CONNECT packet."""
        secret = {"username": user, "password": b"made"} if self.has_users else {}
        return ConnectPacket(version=version, client_id=name, **(secret | fields))

    def device(self, name, *topics, slot=0, **fields):
        """Return a device that has logged in and subscribed with QoS 0."""
        device = Firmware(self, self.login(name, **fields), slot)
        device.say(*(SubscribePacket(1, (TopicRequest(topic),)) for topic in topics))
        return device


class Firmware(Scripted):
    """A client whose CONNECT is in `up`, and is sent when the simulation next runs."""

    def __init__(self, site, login, slot=0):
        self.came, self._world, self.login = [], site, login
        self.lose()
        site.clients.append(self)
        site.connect(self, site.assembly.connection_points()[slot])
        self._reader = PacketReader(1 << 24, version=login.version)

    def _send(self, packet):
        self.up.append(packet if isinstance(packet, bytes) else encode(packet, self.login.version))
