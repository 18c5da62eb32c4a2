"""The operator can give persistent MQTT sessions the policy `block`."""

import msgspec
import pytest
from msgspec.structs import replace

from cluster.config import Durable, Flow, MqttSettings
from cluster.messages import OperatorRequest
from cluster.mqtt.packets import PubackPacket, PublishPacket, SubscribePacket, TopicRequest
from cluster.users import document
from cluster.users.document import Limits, Role, User, UsersDocument
from tests.support.mqtt.site import PERSISTENT, ROLES, SECRETS, Site

QUOTA, MANY, STALL_S = 10, 30, 20


def site_with(policy="block", *, users=False):
    mqtt = MqttSettings(persistent_policy=policy, in_flight_messages=2)
    flow = Flow(queue_messages=4, receive_window=2, stall_ms=1000 * STALL_S)
    return Site(users=users, mqtt=mqtt, flow=flow, durable=Durable(queue_messages=QUOTA))


def set_role(site, receive="all", **keys):
    roles = ROLES | {"operator": Role({}, "all", receive, **keys)}
    text = document.encode(UsersDocument(roles, {name: User(name, SECRETS) for name in roles}))
    site.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": text})))
    site.wait(1)


def backend(site, topic="t", slot=0, **login):
    device = site.device("backend", slot=slot, **(login or PERSISTENT))
    if topic:
        device.say(SubscribePacket(1, (TopicRequest(topic, 1),)))
    return device


class Sensor:
    """Publishes MANY messages, each after the PUBACK of the one before."""

    def __init__(self, site):
        self.device, self.sent = site.device("sensor"), 0

    def publish(self):
        """Publish until the broker withholds a PUBACK, and return whether it does."""
        while (acknowledged := sum(type(one) is PubackPacket for one in self.device.came)) == self.sent < MANY:
            self.sent += 1
            self.device.say(PublishPacket("t", b"%d" % self.sent, 1, packet_id=self.sent))
            self.device._world.wait(0.4)
        return acknowledged < MANY


def read_all(site, device, sensor, pause_s=0.4):
    """Acknowledge one window at a time, and return the numbers received."""
    got = []
    while sensor.publish() | bool(came := [one for one in device.came if type(one) is PublishPacket]):
        assert came, "the publisher waits for a subscriber that has nothing to read"
        device.came = []
        got += [int(one.payload) for one in came]
        device.say(*(PubackPacket(one.packet_id) for one in came))
        site.wait(pause_s)
    return got


@pytest.mark.parametrize("topic", ["t", "$share/group/t"])
@pytest.mark.parametrize("slot", [0, 1], ids=["at home", "forwarded"])
def test_a_slow_subscriber_loses_nothing_and_its_pubacks_are_progress(topic, slot):
    site = site_with()
    backend(site, topic).drop()
    device, sensor = backend(site, "", slot), Sensor(site)
    assert sensor.publish()
    assert read_all(site, device, sensor, pause_s=STALL_S / 4) == list(range(1, MANY + 1))


@pytest.mark.parametrize(("policy", "login"), [("drop_oldest", PERSISTENT), ("block", {"clean_start": True})])
def test_other_sessions_hold_nobody_back(policy, login):
    site = site_with(policy)
    backend(site, **login)
    assert not Sensor(site).publish()


@pytest.mark.parametrize("slot", [0, 1], ids=["at home", "forwarded"])
@pytest.mark.parametrize("role_s", [None, 8])
def test_a_stalled_subscriber_is_disconnected_at_the_stall_limit(role_s, slot):
    site = site_with(users=True)
    set_role(site, limits=Limits(stall_ms=role_s and 1000 * role_s))
    backend(site).drop()
    backend(site, "", slot)
    sensor = Sensor(site)
    sensor.publish()
    site.wait((role_s or STALL_S) - 3)
    assert sensor.publish()
    site.wait(7)
    assert not sensor.publish()
    assert any("nothing consumed for" in line for line in site.log)


@pytest.mark.parametrize("topic", ["t", "$share/group/t"])
@pytest.mark.parametrize("keys", [{}, {"persistent_policy": "block"}, {"limits": Limits(stall_ms=30_000)}])
def test_a_restricted_subscriber_blocks_only_if_its_own_role_allows_it(keys, topic):
    site = site_with(users=True)
    set_role(site, 'topic == "t"', **keys)
    backend(site, topic)
    assert Sensor(site).publish() == bool(keys)


@pytest.mark.parametrize("is_connected", [True, False])
def test_restricting_a_role_releases_the_publishers(is_connected):
    site = site_with(users=True)
    device, sensor = backend(site), Sensor(site)
    if not is_connected:
        device.drop()
    assert sensor.publish()
    set_role(site, limits=Limits(stall_ms=0))
    assert not sensor.publish()
    assert not any("nothing consumed for" in line for line in site.log)


@pytest.mark.parametrize(("of_broker", "of_role"), [("drop_oldest", "block"), ("block", "drop_oldest")])
def test_a_role_overrides_the_broker_from_the_next_login(of_broker, of_role):
    site = site_with(of_broker, users=True)
    device = backend(site)
    set_role(site, persistent_policy=of_role)
    device.drop()
    backend(site, "")
    assert Sensor(site).publish() == (of_role == "block")


@pytest.mark.parametrize(("before", "after"), [("drop_oldest", "block"), ("block", "drop_oldest")])
def test_a_stored_session_follows_a_changed_setting(before, after):
    site = site_with(before)
    backend(site)
    config = site.assembly._config
    site.assembly._config = replace(config, mqtt=replace(config.mqtt, persistent_policy=after))
    site.restart()
    backend(site, "")
    assert Sensor(site).publish() == (after == "block")


INTERRUPTIONS = {
    "lost connection": lambda site, device: device.drop(),
    "restart": lambda site, _: site.restart(),
    "crash": lambda site, _: site.restart(is_clean=False),
    "move": lambda site, device: (device.drop(), site.scale(connection_points=1), site.wait(3)),
}


@pytest.mark.parametrize("returns", [True, False], ids=["returns", "stays away"])
@pytest.mark.parametrize("interruption", INTERRUPTIONS)
def test_publishers_wait_for_an_expected_subscriber(interruption, returns):
    site = site_with()
    INTERRUPTIONS[interruption](site, backend(site, "$share/group/t", slot=1))
    sensor = Sensor(site)
    assert sensor.publish()
    assert sensor.sent == QUOTA + 1
    if returns:
        assert read_all(site, backend(site, ""), sensor) == list(range(1, MANY + 1))
    else:
        site.wait(STALL_S + 2)
        assert not sensor.publish()
