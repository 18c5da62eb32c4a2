"""Tests that deciding a topic once gives the same outcome as checking each publication."""

import random

import msgspec
import pytest

from cluster.errors import NotPermittedError
from cluster.helpers import fast_paths
from cluster.mqtt.link import MqttSettings
from cluster.mqtt.packets import Properties, PublishPacket
from cluster.mqtt.payloads import PayloadReader, PayloadRule
from cluster.mqtt.publishing import publication_of
from cluster.users.publishing_rights import ALLOWED_TOPICS_MAX
from tests.unit.users.support import permission

OWN = 'topic matches "devices/{user}/#"'
ROLES = [
    {"publish": OWN},
    {"publish": OWN, "carry": True},
    {"publish": 'topic starts_with "devices/{user}/" or missing topic'},
    {"publish": f"{OWN} and not n > 1"},
    {"publish": f"{OWN} or n == 1"},
    {"publish": OWN, "set": {"n": 1}},
    {"publish": OWN, "set": {"topic": "devices/{user}/a"}},
    {"publish": "none"},
]
TOPICS = ["devices/pza/a", "devices/pza/b", "devices/pza", "devices/other/a", "devices/pza/" + "x" * 300]
PAYLOADS = [
    *(b'{"n": 1}', b'{"n": 2}', b'{"n": 2, "n": 1}', b'{"n": 1, "a": {"b": 2}}', b'{"n": 1', b"", b"\xff", b"x" * 700),
    *(b'{"topic": "devices/pza/a"}', b'{"topic": "devices/other/a"}', b'{"\\u0000content": "0@x"}'),
    *(b'{"edge": {"time": 1}, "n": 1}', b'{"origin.cluster": "x"}', b'{"ngsi": {"writer": 1}}'),
]
PROPERTIES = [Properties(), Properties(user_property=(("topic", "devices/other/a"), ("n", "2")))]


@pytest.mark.parametrize("role", ROLES, ids=str)
def test_a_remembered_topic_changes_no_outcome(role, monkeypatch):
    def outcomes():
        rng, user, found = random.Random(1), permission(**role), []
        payloads, settings = PayloadReader((PayloadRule("devices/{who}/b"),), 8, 600), MqttSettings(string_bytes=600)
        for _ in range(600):
            topic, properties = rng.choice(TOPICS), rng.choice(PROPERTIES)
            data = publication_of(PublishPacket(topic, rng.choice(PAYLOADS), properties=properties), settings, payloads)
            if not (is_mqtt := rng.random() < 0.5):  # an SDK client can send any map
                members = list(msgspec.msgpack.decode(data).items())[rng.randrange(2) :]
                members += rng.choice([[], [], [("topic", rng.choice([*TOPICS, 1, None]))], [("\0own", 1)]])
                data = bytes([0x80 + len(members)]) + b"".join(msgspec.msgpack.encode(one)[1:] for one in members)
            try:
                found.append(user.published(data, payloads, is_mqtt=is_mqtt))
            except NotPermittedError as error:
                found.append(str(error))
        return found, payloads.losses.gauges()

    fast = outcomes()
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    assert fast == outcomes()


def test_only_a_few_short_and_allowed_topics_are_remembered():
    rights = permission(publish=OWN)._rights
    assert rights.allows_topic(TOPICS[-1])
    assert not rights.allows_topic("devices/other/a")
    assert not rights.allowed_topics
    for number in range(10 * ALLOWED_TOPICS_MAX):
        assert rights.allows_topic(topic := f"devices/pza/{number}")
        assert topic in rights.allowed_topics
        assert len(rights.allowed_topics) <= ALLOWED_TOPICS_MAX
