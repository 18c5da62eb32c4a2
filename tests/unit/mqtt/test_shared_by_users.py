"""Users of one role, whose `receive` uses `{user}`, join `$share` groups of one name."""

import json

import msgspec
import pytest

from cluster.config import MqttSettings
from cluster.config.listeners import MqttPayload
from cluster.messages import OperatorRequest
from cluster.mqtt.packets import PublishPacket, SubscribePacket, TopicRequest
from cluster.users import document
from cluster.users.document import Role, User, UsersDocument
from cluster.users.permission import role_warnings
from tests.support.mqtt.site import PERSISTENT, ROLES, SECRETS, Site

OWN_AND_CITY = 'owner in ("{user}", "city")'
OWNERS = ("acme", "bolt", "city")


def install(site, share_within):
    roles = {"operator": ROLES["operator"], "r": Role(receive=OWN_AND_CITY, share_within=share_within)}
    users = {"operator": User("operator", SECRETS), "acme": User("r", SECRETS), "bolt": User("r", SECRETS)}
    text = document.encode(UsersDocument(roles, users))
    site.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": text})))
    site.wait(1)


def site_with(share_within=None):
    site = Site(users=True, mqtt=MqttSettings(payloads=[MqttPayload("work/split", split=True)]))
    install(site, share_within)
    return site


def publish(site, count, *, is_split=False):
    readings = [{"n": n, "owner": OWNERS[n % 3]} for n in range(count)]
    messages = [("work/split", readings)] if is_split else [(f"work/{one['n']}", one) for one in readings]
    site.device("sensor").say(*(PublishPacket(topic, json.dumps(one).encode()) for topic, one in messages))
    site.wait(1)


def numbers(*devices):
    return sorted(json.loads(payload)["n"] for device in devices for _, payload in device.messages())


@pytest.mark.parametrize("count", [6, 300])  # the exit point has a path for small batches and one for large ones
@pytest.mark.parametrize("group", ["g", "g per topic"])
@pytest.mark.parametrize("case", ["connected", "split", "away"])
def test_each_user_gets_all_its_own_messages_and_the_common_ones_arrive_once(case, group, count):
    site = site_with()
    acme = site.device("d", f"$share/{group}/work/#", user="acme")
    bolt = site.device("d", f"$share/{group}/work/#", user="bolt", slot=1, **PERSISTENT)
    if case == "away":
        bolt.drop()
    publish(site, count, is_split=case == "split")
    if case == "away":
        bolt = site.device("d", user="bolt", **PERSISTENT)
        site.wait(1)
    got = [numbers(acme), numbers(bolt)]
    assert [[n for n in own if n % 3 != 2] for own in got] == [list(range(first, count, 3)) for first in (0, 1)]
    assert sorted(n for own in got for n in own if n % 3 == 2) == list(range(2, count, 3))


@pytest.mark.parametrize("login", [{}, PERSISTENT])
@pytest.mark.parametrize("is_set_later", [False, True])
def test_with_groups_of_its_own_a_user_gets_all_common_messages_too(is_set_later, login):
    site = site_with(None if is_set_later else "user")
    first, second, bolt = (
        site.device(name, "$share/g/work/#", user=user, **login)
        for name, user in [("a", "acme"), ("b", "acme"), ("a", "bolt")]
    )
    install(site, "user")
    publish(site, 60)
    assert numbers(first, second) == [n for n in range(60) if n % 3 != 1]
    assert numbers(bolt) == [n for n in range(60) if n % 3 != 0]


def test_a_dead_letter_stays_with_its_user(monkeypatch):
    monkeypatch.setattr("cluster.mqtt.login.DELIVERIES", 1)  # otherwise MQTT sessions never make dead letters
    site = site_with()
    acme, bolt = (site.device("d", user=user, **PERSISTENT) for user in ("acme", "bolt"))
    for device in (acme, bolt):
        device.say(SubscribePacket(1, (TopicRequest("$share/g/work/#", 1),)))
    site.device("sensor").say(PublishPacket("work/0", b'{"n": 0, "owner": "acme"}', 1, packet_id=1))
    assert numbers(acme) == [0]
    acme.drop()
    site.wait(1)
    letters = [json.loads(line) for disk in site.assembly.session_disks.values() for line in disk.dead_letters]
    assert ([one["client_id"] for one in letters], numbers(bolt)) == (["acme/d"], [])


@pytest.mark.parametrize(
    ("receive", "warns"),
    [
        (OWN_AND_CITY, True),
        ('topic matches "devices/{user}/#" or topic == "all"', True),
        ('topic == "devices/{user}" or topic starts_with "devices/{user}/"', False),
        ('owner == "{user}" and (zone == 1 or zone == 2)', False),
        ('customer == "{user.customer}" or owner == "{user}" or public == true', False),
        ('owner == "{client}" or public == true', False),
        ("public == true", False),
        ("all", False),
        ("none", False),
    ],
)
def test_a_role_whose_users_may_take_common_messages_from_each_other_gets_a_warning(receive, warns):
    assert ["share_within: user" in one for one in role_warnings({"r": Role(receive=receive)})] == [True] * warns
    assert not role_warnings({one: Role(receive=receive, share_within=one) for one in ("role", "user")})
