"""Tests that the loop for single readings has the effect of the general path, also while the users change."""

import random

import msgspec
import pytest

from cluster.config import Config, Flow, MqttSettings
from cluster.connection_point.journal import RemoveRetained, SaveRetained
from cluster.helpers import fast_paths
from cluster.messages import MATCHER, ClientConnected, OperatorRequest, SendClient, SendClients, Store
from cluster.mqtt.packets import ConnectPacket, Properties, PubackPacket, PublishPacket, SubscribePacket, TopicRequest
from cluster.mqtt.publishing import MqttPublishing
from cluster.mqtt.reasons import Reason
from cluster.users.document import encode, users_from
from cluster.users.secrets import stored_secret
from tests.support.mqtt.many_devices import Fleet
from tests.support.mqtt.stepped_broker import Broker
from tests.unit.mqtt.cost_support import calls_of

DEVICES = range(2, 8)
SUBSCRIBER = 1
OWN = 'topic matches "devices/{user}/#"'
ROLES = [
    {"publish": OWN},
    {"publish": 'topic == "devices/{user}/a"'},
    {"publish": f"{OWN} and not n > 1"},
    {"publish": OWN, "set": {"owner": "{user}"}},
    {"publish": OWN, "limits": {"publications_per_s": 1000, "bytes_per_s": 100_000}},
    {"publish": "all"},
]
PAYLOADS = [
    *[b'{"n": 1, "battery": {"volts": 3.6}}', b'{"n": 2}', b"21.5"] * 4,
    *(b"", b"\xff", b'{"topic": "devices/2/a"}', b'{"edge": {"time": 1}, "n": 1}', b'{"origin": {"cluster": "x"}}'),
]
GAUGES = (
    *("accepted", "acknowledged", "rejected", "refused_publish", "mqtt_messages", "in_flight", "unacknowledged_bytes"),
    *("mqtt_bytes_received", "mqtt_bytes_sent", "valid_kept", "valid_not_kept", "valid_publications", "valid_bytes"),
)


def set_role(fleet, role):
    users = {str(one): {"role": "device", "secrets": [str(stored_secret("secret"))]} for one in (SUBSCRIBER, *DEVICES)}
    users[str(SUBSCRIBER)]["role"] = "reader"
    document = msgspec.json.encode({"roles": {"device": role, "reader": {"receive": "all"}}, "users": users})
    encoded = encode(users_from(document, "users", Config().directory))
    fleet.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": encoded})))
    fleet.wait(100)


def fleet_with_logins(flow=None):
    fleet = Fleet(0, flow, mqtt=MqttSettings(topic_aliases=2))
    set_role(fleet, ROLES[0])
    for number in (SUBSCRIBER, *DEVICES):
        fleet.assembly.feed(fleet.peer, ClientConnected(number, protocol="mqtt"))
        fleet.send({number: ConnectPacket(version=5, client_id="c", username=str(number), password=b"secret")})
    fleet.send({SUBSCRIBER: SubscribePacket(1, (TopicRequest("#", 0),))})
    fleet.wait(100)
    return fleet


def random_packet(rng, number, packet_id):
    topic = rng.choice([*[f"devices/{number}/a"] * 8, f"devices/{number}/b", "devices/2/a"])
    properties = rng.choice([*[Properties()] * 10, Properties(topic_alias=1), Properties(user_property=(("n", "2"),))])
    qos = rng.choice([0, 0, 0, 1, 1, 1, 2])
    return PublishPacket(topic, rng.choice(PAYLOADS), qos, rng.random() < 0.1, False, packet_id * bool(qos), properties)


def history(seed):
    """Publish at random under changing roles, and return what the clients have received, and the counters."""
    rng, fleet = random.Random(seed), fleet_with_logins(Flow(publish_window=8) if seed % 2 else None)
    for turn in range(1, 151):
        fleet.send({number: random_packet(rng, number, turn) for number in rng.sample(DEVICES, 4)})
        if rng.random() < 0.8:  # otherwise, the next messages find these in flight
            fleet.wait(50)
        if turn % 15 == 0:
            fleet.wait(1000)
            set_role(fleet, rng.choice(ROLES))
    fleet.wait(1000)
    assert not fleet.closed - {0}
    received = sorted(fleet.got(SUBSCRIBER), key=lambda one: one.topic)
    own = [one for one in received if one.topic != "devices/2/a"]  # the order between publishers is free
    replies, gauges = [bytes(fleet.written[number]) for number in DEVICES], fleet.gauges()
    stored = fleet.assembly.session_disks[fleet.peer].read().retained
    retained = sorted((row.key, row.publisher, row.sequence, row.settled, row.payload) for row in stored)
    return own, sorted(one.payload for one in received), replies, retained, {name: gauges[name] for name in GAUGES}


@pytest.mark.full(after=2)
@pytest.mark.parametrize("seed", range(8))
def test_single_readings_have_the_effect_of_any_message(seed, monkeypatch):
    taken, take_reading = [], MqttPublishing.take_reading
    monkeypatch.setattr(MqttPublishing, "take_reading", lambda *given: taken.append(take_reading(*given)) or taken[-1])
    fast = history(seed)
    assert sum(map(bool, taken)) > 200
    assert fast[-1]["refused_publish"] > 10
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    assert fast == history(seed)


def send_readings(fleet, topic="devices/{}/b"):
    """Let each device publish with QoS 1, and return the reason codes of the PUBACKs."""
    fleet.written.clear()
    fleet.send({one: PublishPacket(topic.format(one), PAYLOADS[0], 1, packet_id=1) for one in DEVICES})
    fleet.settle()
    return [packet.reason for one in DEVICES for packet in fleet.got(one, PubackPacket)]


def test_an_allowed_topic_is_not_allowed_for_another_user_or_after_a_change_of_the_role():
    fleet, allowed, refused = fleet_with_logins(), [Reason.SUCCESS], [Reason.NOT_AUTHORIZED]
    for _ in range(3):
        assert send_readings(fleet) == allowed * len(DEVICES)
    assert send_readings(fleet, "devices/2/b") == allowed + refused * (len(DEVICES) - 1)
    set_role(fleet, ROLES[1])
    assert send_readings(fleet) == refused * len(DEVICES)
    assert fleet.got(SUBSCRIBER) == []


def test_the_pubacks_of_a_round_leave_in_one_instruction():
    fleet, instructions = fleet_with_logins(), []
    send_readings(fleet)
    fleet.assembly.instruct = lambda _, given: instructions.extend(given) or given
    send_readings(fleet)
    (pubacks,) = [one for one in instructions if type(one) is SendClients]
    assert pubacks.chunks == dict.fromkeys(DEVICES, b"\x40\2\0\1")
    assert {one.connection for one in instructions if type(one) is SendClient} == {SUBSCRIBER}


def state(number, value, *, retain=True):
    return PublishPacket(f"state/{number}", b'{"n":%d}' % value, 1, retain, packet_id=1)


def send_states(fleet, devices, value, *, retain=True):
    fleet.send({one: state(one, value, retain=retain) for one in devices})
    fleet.settle()


def test_a_round_of_retained_readings_takes_one_commit():
    fleet, devices, commits = Fleet(20), range(1, 21), []
    for value in range(2):
        send_states(fleet, devices, value)
    fleet.assembly.instruct = lambda _, given: commits.extend(one for one in given if type(one) is Store) or given
    send_states(fleet, devices, 2)
    (commit,) = commits
    assert list(map(type, commit.writes)) == [RemoveRetained, SaveRetained] * len(devices)
    assert [len(fleet.got(one, PubackPacket)) for one in devices] == [3] * len(devices)


def test_a_retained_reading_is_on_disk_before_it_is_delivered_or_acknowledged():
    broker = Broker()
    sensor = broker.login("sensor")
    broker.say(sensor, state(1, 0))
    broker.assembly.unsynced = list
    broker.say(sensor, state(1, 1))
    assert (len(broker.got(0)), len(broker.got(sensor, PubackPacket))) == (1, 1)
    broker.wait(1100)  # delivery does not wait for a slow disk, but the acknowledgement does
    assert (len(broker.got(0)), len(broker.got(sensor, PubackPacket))) == (2, 1)
    del broker.assembly.unsynced
    broker.settle()
    assert len(broker.got(sensor, PubackPacket)) == 2
    broker.crash(broker.peer)
    assert [one.payload for one in broker.got(broker.login("late", "state/#"))] == [b'{"n":1}']


def test_a_later_read_of_the_round_finds_the_retained_reading():
    fleet = Fleet(2)
    send_states(fleet, [1], 0)
    fleet.send({1: state(1, 1), 2: PublishPacket("state/1", b"", retain=True)})
    fleet.wait(100)
    assert fleet.gauges()["valid_publications"] == 0


def test_the_calls_that_retaining_adds_to_a_reading():
    fleet, devices = Fleet(20), range(1, 21)
    for value in range(2):
        send_states(fleet, devices, value, retain=False)
    plain = calls_of(lambda: send_states(fleet, devices, 2, retain=False))
    send_states(fleet, devices, 3)
    assert (calls_of(lambda: send_states(fleet, devices, 4)) - plain) / len(devices) <= 85


@pytest.mark.parametrize("event", ["nothing", "growth", "crash of a matcher"])
@pytest.mark.parametrize("steps", range(0, 12, 2))
@pytest.mark.parametrize("replaces", [False, True])
def test_a_new_subscription_gets_a_retained_reading_in_flight_once(event, steps, replaces):
    broker = Broker()
    sensor, late = broker.login("sensor"), broker.login("late")
    broker.say(sensor, state(1, 0, retain=replaces))
    if event == "growth":
        broker.assembly.request(OperatorRequest("scale", b'{"connection_points": 2}'))
    packets = [{sensor: state(1, 1)}, {late: SubscribePacket(1, (TopicRequest("state/#", 0),))}]
    for packet in packets if steps % 4 else reversed(packets):
        broker.send(packet)
        for _ in range(steps // 2):
            broker.step()
    if event == "crash of a matcher":
        broker.crash(next(peer for peer in broker.assembly.roles if peer.layer == MATCHER))
    broker.wait(200)
    assert [one.payload for one in broker.got(late)] in ([b'{"n":1}'], [b'{"n":0}'] * replaces + [b'{"n":1}'])
    assert len(broker.assembly.connection_points()) == 1 + (event == "growth")
    broker.crash(broker.peer)
    assert [one.payload for one in broker.got(broker.login("later", "state/#"))] == [b'{"n":1}']
