"""Tests of split messages on a simulated cluster. `tests/sim/combined` adds crashes and changing roles."""

import json

import msgspec
import pytest

from cluster.config import Flow, MqttSettings
from cluster.config.listeners import MqttPayload
from cluster.messages import ClientFree, ClientFull, OperatorRequest
from cluster.mqtt.packets import (
    Properties,
    PubackPacket,
    PublishPacket,
    PubrecPacket,
    SubscribePacket,
    TopicRequest,
    Will,
)
from cluster.mqtt.reasons import Reason
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from cluster.users import document
from cluster.users.document import Role, User, UsersDocument
from tests.support.mqtt.site import PERSISTENT, SECRETS, Site

ROLES = {
    "operator": Role({}, "all", "all"),
    "north": Role({}, "all", 'zone == "north"'),
    "cool": Role({}, "temp < 500 and n < 500", "all"),
}
READINGS = [{"zone": "north", "temp": 90}, {"zone": "south", "temp": 95}, {"zone": "north", "temp": 20}]
LIST = json.dumps(READINGS)
NORTH = [("log/a", '{"zone":"north","temp":90}'), ("log/a", '{"zone":"north","temp":20}')]


def site_with(**sections):
    site = Site(users=True, mqtt=MqttSettings(payloads=[MqttPayload("log/#", split=True)]), **sections)
    install(site)
    return site


def install(site, **roles):
    users = {name: User(role, SECRETS) for name, role in ({name: name for name in ROLES} | roles).items()}
    text = document.encode(UsersDocument(ROLES, users))
    site.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": text})))
    site.wait(1)


def publish(device, payload=LIST, topic="log/a", **fields):
    """Publish with QoS 1, and return the acknowledgements."""
    device.came.clear()
    device.say(PublishPacket(topic, payload.encode(), 1, packet_id=1, **fields))
    return [one for one in device.came if isinstance(one, PubackPacket)]


def series(count, **values):
    return json.dumps([{"n": number, "temp": number, **values} for number in range(count)])


@pytest.mark.parametrize("is_retained", [False, True])
def test_a_subscriber_gets_the_original_once_or_its_permitted_readings(is_retained):
    site = site_with()
    logger = site.device("logger", slot=1)
    if is_retained:
        publish(logger, json.dumps(READINGS[:2]), retain=True)
        publish(logger, retain=True)
    asked = [
        ("operator", "log/#", [("log/a", LIST)]),
        ("operator", "log/#?temp == 95", [("log/a", LIST)]),
        ("operator", "log/#?temp > 100", []),
        ("operator", 'log/#?zone == "south" and temp < 50', []),
        (
            "operator",
            "log/#?temp > 80 then only temp != told(temp) per all",
            [NORTH[0], ("log/a", '{"zone":"south","temp":95}')],
        ),
        ("north", "log/#", NORTH),
        ("north", "log/#?temp > 80", NORTH[:1]),
    ]
    devices = [site.device(f"s{at}", text, user=user) for at, (user, text, _) in enumerate(asked)]
    if not is_retained:
        assert [one.reason for one in publish(logger)] == [Reason.SUCCESS]
    assert [one.messages() for one in devices] == [expected for *_, expected in asked]
    publish(logger, "", retain=True)
    assert site.device("late", "log/#").messages() == []


def test_the_index_finds_a_retained_message_by_any_reading():
    site = site_with()
    logger = site.device("logger")
    for number in range(40):
        publish(logger, json.dumps([{"n": number}, {"n": -1}]), f"log/{number}", retain=True)
    for name in ("builds", "uses"):
        assert site.device(name, "#?n == 7").messages() == [("log/7", '[{"n": 7}, {"n": -1}]')]


def test_a_message_larger_than_the_window_is_acknowledged_once_and_keeps_its_place():
    site = site_with(flow=Flow(publish_window=4))
    watcher, logger = site.device("watcher", "log/#"), site.device("logger")
    payloads = ["1", series(300), "2", "3", series(2), series(50), "4"]
    packets = [PublishPacket("log/a", one.encode(), 1, packet_id=at) for at, one in enumerate(payloads, 1)]
    logger.say(*packets)
    assert [one.packet_id for one in logger.came if isinstance(one, PubackPacket)] == [1, 2, 3, 4, 5, 6, 7]
    assert [payload for _, payload in watcher.messages()] == payloads


@pytest.mark.parametrize("count", [3, 300])
def test_one_member_of_a_shared_group_gets_the_message(count):
    site = site_with()
    members = [site.device(f"m{at}", "$share/g/log/#", slot=at % 2) for at in range(3)]
    logger, sent = site.device("logger"), [series(count, message=number) for number in range(12)]
    for payload in sent:
        publish(logger, payload)
    shares = [[payload for _, payload in one.messages()] for one in members]
    assert sorted(one for share in shares for one in share) == sorted(sent)
    assert sum(map(bool, shares)) > 1


def test_a_group_with_a_key_gets_each_reading_once_at_the_member_of_its_key():
    site = site_with()
    members = [site.device(f"m{at}", "$share/g per n/log/#", slot=at % 2) for at in range(3)]
    logger, shares = site.device("logger"), []
    for _ in range(2):
        publish(logger, series(20))
        shares.append([[json.loads(payload)["n"] for _, payload in one.messages()] for one in members])
    assert shares[0] == shares[1]
    assert sorted(number for share in shares[0] for number in share) == list(range(20))


def test_members_with_different_filters_get_each_reading_once():
    site = site_with()
    members, logger = [site.device("wide", "$share/g/log/#"), site.device("narrow")], site.device("logger")
    where = Properties(user_property=(("$where", "n == 0"),))
    members[1].say(SubscribePacket(1, (TopicRequest("$share/g/log/#"),), where))
    for _ in range(12):
        publish(logger, series(2))
        got = [json.loads(payload) for _, payload in members[0].messages()]
        # The narrow member may receive every reading, so it gets the original whenever it is chosen for the first.
        assert got == ([{"n": 1, "temp": 1}] if members[1].messages() else [json.loads(series(2))])


@pytest.mark.parametrize("login", [{}, PERSISTENT])
def test_a_queued_original_is_reduced_when_the_role_changes(login):
    site = site_with()
    install(site, ana="operator")
    ana, logger = site.device("ana", user="ana", **login), site.device("logger")
    ana.say(SubscribePacket(1, (TopicRequest("log/#?temp < 92"),)))
    site.assembly.feed(ana.socket[0], ClientFull(ana.socket[1]))
    publish(logger)
    install(site, ana="north")
    site.assembly.feed(ana.socket[0], ClientFree(ana.socket[1]))
    site.wait(1)
    assert ana.messages() == NORTH


def sent_to(device):
    return [(one.packet_id, one.payload.decode()) for one in device.came if isinstance(one, PublishPacket)]


@pytest.mark.parametrize("has_answered", [False, True])
def test_a_role_that_narrows_during_a_handshake_repeats_no_reading(has_answered):
    site = site_with()
    install(site, ana="operator")
    ana = site.device("ana", user="ana", **PERSISTENT)
    ana.say(SubscribePacket(1, (TopicRequest("log/#", 2),)))
    site.device("logger").say(PublishPacket("log/a", LIST.encode(), 2, packet_id=1))
    [(packet_id, _)] = sent_to(ana)
    if has_answered:
        ana.say(PubrecPacket(packet_id))
    ana.drop()
    install(site, ana="north")
    ana = site.device("ana", user="ana", **PERSISTENT)
    assert sent_to(ana) == ([] if has_answered else [(packet_id, f"[{NORTH[0][1]},{NORTH[1][1]}]")])


def test_a_role_that_widens_during_a_handshake_repeats_no_reading():
    site = site_with()
    install(site, ana="operator")
    ana = site.device("ana", user="ana", **PERSISTENT)
    ana.say(SubscribePacket(1, (TopicRequest("log/#", 2),)))
    ana.drop()
    site.device("logger").say(PublishPacket("log/a", LIST.encode(), 2, packet_id=1))
    install(site, ana="north")
    ana = site.device("ana", user="ana", **PERSISTENT)
    begun = sent_to(ana)
    assert [payload for _, payload in begun] == [payload for _, payload in NORTH]
    ana.drop()
    install(site, ana="operator")
    again = sent_to(site.device("ana", user="ana", **PERSISTENT))
    assert [one for one in again if "north" in one[1]] == begun


@pytest.mark.parametrize("splits_first", [False, True])
def test_a_payload_rule_that_changes_during_a_handshake_repeats_and_displaces_nothing(splits_first):
    def use(site, split):
        for peer in site.assembly.connection_points():
            rules = PayloadReader((PayloadRule("log/#", split=split),))
            site.assembly.roles[peer].machine.parts.payloads.adopt_rules(rules)

    site = site_with()
    watcher, logger = site.device("watcher", "log/#"), site.device("logger", **PERSISTENT)
    use(site, splits_first)
    logger.say(PublishPacket("log/a", LIST.encode(), 2, packet_id=1))
    logger.drop()
    use(site, not splits_first)
    logger = site.device("logger", **PERSISTENT)
    logger.say(PublishPacket("log/a", LIST.encode(), 2, duplicate=True, packet_id=1), PublishPacket("log/a", b"1"))
    site.wait(1)
    assert PubrecPacket(1) in logger.came
    assert watcher.messages() == [("log/a", LIST), ("log/a", "1")]


def test_a_role_accepts_or_refuses_all_readings():
    site = site_with()
    watcher, logger = site.device("watcher", "log/#"), site.device("logger", user="cool")
    assert [one.reason for one in publish(logger, series(400))] == [Reason.SUCCESS]
    assert [one.reason for one in publish(logger, '[{"n":1,"temp":900},{"n":2,"temp":1}]')] == [Reason.NOT_AUTHORIZED]
    assert [one.reason for one in publish(logger, '[{"n":1},{"n":2,"temp":1}]')] == [Reason.NOT_AUTHORIZED]
    hidden = '[{"n":1,"temp":900,"temp":1},{"n":2,"temp":1}]'
    assert [one.reason for one in publish(logger, hidden)] == [Reason.NOT_AUTHORIZED]
    assert watcher.messages() == [("log/a", series(400))]


@pytest.mark.parametrize(
    ("payload", "properties", "text"),
    [(series(5001), (), "5,000 readings"), (series(1000), (("note", "x" * 5000),), "exceed the size of a message")],
    ids=["count", "size"],
)
def test_too_many_readings_are_delivered_whole(payload, properties, text):
    site = site_with()
    watcher, logger = site.device("watcher", "log/#"), site.device("logger")
    [answer] = publish(logger, payload, properties=Properties(user_property=properties))
    assert answer.reason == Reason.SUCCESS
    assert any("delivered whole" in line and text in line for line in site.log)
    assert watcher.messages() == [("log/a", payload)]


def test_a_will_is_split_and_readings_keep_the_properties():
    site = site_with()
    watcher, north = site.device("watcher", "log/#"), site.device("north", "log/#", user="north")
    properties = Properties(user_property=(("unit", "C"),))
    site.device("logger", will=Will("log/a", LIST.encode(), 1, False, properties)).drop()
    site.wait(1)
    assert [one.properties for one in north.came if isinstance(one, PublishPacket)] == [properties] * 2
    assert (watcher.messages(), north.messages()) == ([("log/a", LIST)], NORTH)
