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
from cluster.users.permission import Permission
from tests.support.mqtt.site import PERSISTENT, ROLES, SECRETS, Site

OWN_AND_CITY = 'owner in ("{user}", "city")'
OWNERS = ("acme", "bolt", "city")


def install(site, receive=OWN_AND_CITY, **role):
    roles = {"operator": ROLES["operator"], "r": Role(receive=receive, **role)}
    users = {"operator": User("operator", SECRETS), "acme": User("r", SECRETS), "bolt": User("r", SECRETS)}
    text = document.encode(UsersDocument(roles, users))
    site.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": text})))
    site.wait(1)


def site_with(**role):
    site = Site(users=True, mqtt=MqttSettings(payloads=[MqttPayload("work/split", split=True)]))
    install(site, **role)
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
    site = site_with(share_within="role")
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
@pytest.mark.parametrize("role", [{}, {"share_within": "user"}])
@pytest.mark.parametrize("is_set_later", [False, True])
def test_with_groups_of_its_own_a_user_gets_all_common_messages_too(is_set_later, role, login):
    site = site_with(**{"share_within": "role"} if is_set_later else role)
    first, second, bolt = (
        site.device(name, "$share/g/work/#", user=user, **login)
        for name, user in [("a", "acme"), ("b", "acme"), ("a", "bolt")]
    )
    install(site, **role)
    publish(site, 60)
    assert numbers(first, second) == [n for n in range(60) if n % 3 != 1]
    assert numbers(bolt) == [n for n in range(60) if n % 3 != 0]


def test_a_dead_letter_stays_with_its_user(monkeypatch):
    monkeypatch.setattr("cluster.mqtt.login.DELIVERIES", 1)  # otherwise MQTT sessions never make dead letters
    site = site_with(share_within="role")
    acme, bolt = (site.device("d", user=user, **PERSISTENT) for user in ("acme", "bolt"))
    for device in (acme, bolt):
        device.say(SubscribePacket(1, (TopicRequest("$share/g/work/#", 1),)))
    site.device("sensor").say(PublishPacket("work/0", b'{"n": 0, "owner": "acme"}', 1, packet_id=1))
    assert numbers(acme) == [0]
    acme.drop()
    site.wait(1)
    letters = [json.loads(line) for disk in site.assembly.session_disks.values() for line in disk.dead_letters]
    assert ([one["client_id"] for one in letters], numbers(bolt)) == (["acme/d"], [])


def test_users_with_one_filter_share_the_work_by_default():
    site = site_with(receive='owner != "bolt"')
    acme, bolt = (site.device("d", "$share/g/work/#", user=user) for user in ("acme", "bolt"))
    publish(site, 60)
    assert numbers(acme, bolt) == [n for n in range(60) if n % 3 != 1]


def test_members_that_were_stored_in_the_group_of_their_role_keep_their_queues_and_then_part(monkeypatch):
    with monkeypatch.context() as before:
        before.setattr(Permission, "group_scope", property(lambda permission: permission.role))  # as in 0.26
        site = site_with()
        for user in ("acme", "bolt"):
            site.device("d", "$share/g/work/#", user=user, **PERSISTENT).drop()
        publish(site, 60)
    site.restart()
    site.wait(1)
    acme, bolt = (site.device("d", user=user, **PERSISTENT) for user in ("acme", "bolt"))
    site.wait(1)
    assert numbers(acme, bolt) == list(range(60))
    publish(site, 60)
    assert [numbers(acme), numbers(bolt)] == [[n for n in range(60) if n % 3 != other] for other in (1, 0)]


@pytest.mark.parametrize(
    ("receive", "by_default", "within_role"),
    [
        (OWN_AND_CITY, False, True),
        ('customers contains "/{user}/"', False, True),
        ('owner == "{client}" or public == true', False, True),
        ('customer == "{user.customer}" or owner == "{user}"', False, True),
        ('customer == "{user.customer}" or public == true', True, True),
        ('site == "{user.site}" or public == true', False, False),
        ("public == true", True, True),
        ("all", True, True),
    ],
)
def test_which_users_of_a_role_share_their_groups(receive, by_default, within_role):
    def scope(user, client, **role):
        attributes = {"customer": "acme", "site": user}
        return Permission(user, "r", Role(receive=receive, **role), client, attributes).group_scope

    roles = [{}, {"share_within": "role"}, {"share_within": "user"}]
    assert [scope("ana", "a", **one) == scope("bo", "b", **one) for one in roles] == [by_default, within_role, False]
    assert all(scope("ana", "a", **one) == scope("ana", "b", **one) for one in roles)
