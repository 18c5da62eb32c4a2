"""A message with several readings under the default settings, with two customers and an alarm."""

import json

import cbor2
import msgpack
import msgspec
import pytest

from cluster.config import MqttSettings
from cluster.config.listeners import MqttPayload
from cluster.messages import OperatorRequest
from cluster.mqtt.packets import PubackPacket, PublishPacket, PubrecPacket, Will
from cluster.mqtt.reasons import Reason
from cluster.payloads.decoded import READINGS_MAX
from cluster.users import document
from cluster.users.document import Role, User, UsersDocument
from tests.support.inputs.payloads import metric, sparkplug
from tests.support.mqtt.site import SECRETS, Site

GLOBEX, ACME = {"customer": "globex", "truck": "T2", "temp": 19}, {"customer": "acme", "truck": "T1", "temp": 4}
ROLES = {
    "operator": Role({}, "all", "all"),
    "customer": Role({}, 'customer == "{user}"', 'customer == "{user}"'),
    "topics": Role({}, "all", 'topic starts_with "hub/"'),
    "cool": Role({}, "all", "temp < 20"),
}
USERS = {"operator": "operator", "acme": "customer", "globex": "customer", "topics": "topics", "cool": "cool"}
ALARM = "hub/#?exists temp then when temp > 8 per truck"


def as_json(value):
    return json.dumps(value).encode()


def line(one):
    return f"cold,customer={one['customer']},truck={one['truck']} temp={one['temp']}".encode()


def records(one):
    return [{"bn": one["truck"], "n": name, "vs" if type(value) is str else "v": value} for name, value in one.items()]


def named(one):
    return {"customer": one["customer"], "truck": one["truck"], "name": "temp", "value": one["temp"]}


FORMATS = {
    "list": as_json([GLOBEX, ACME]),
    "mixed list": as_json([GLOBEX, 5, ACME]),
    "lists in a list": as_json([[GLOBEX], [ACME]]),
    "a list in a list": as_json([[GLOBEX], ACME]),
    "SenML packs in a list": as_json([records(GLOBEX), records(ACME)]),
    "named values": as_json([named(GLOBEX), named(ACME)]),
    "JSON lines": as_json(GLOBEX) + b"\n" + as_json(ACME),
    "objects and a comma": as_json(GLOBEX) + b",\n" + as_json(ACME),
    "objects and a semicolon": as_json(GLOBEX) + b";" + as_json(ACME),
    "objects and a log line": as_json(GLOBEX) + b"\nERROR\n" + as_json(ACME),
    "a list after an object": as_json(GLOBEX) + b"\n" + as_json([ACME]),
    "line protocol": line(GLOBEX) + b"\n" + line(ACME),
    "Ultralight": b"customer|globex|truck|T2|temp|19#customer|acme|truck|T1|temp|4",
    "SenML": as_json(records(GLOBEX) + records(ACME)),
    "CBOR": cbor2.dumps([GLOBEX, ACME]),
    "MessagePack": msgpack.packb([GLOBEX, ACME]),
}
each_format = pytest.mark.parametrize("payload", FORMATS.values(), ids=FORMATS)


def site_with(*rules):
    site = Site(users=True, mqtt=MqttSettings(payloads=list(rules)))
    text = document.encode(UsersDocument(ROLES, {name: User(role, SECRETS) for name, role in USERS.items()}))
    site.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": text})))
    site.wait(1)
    return site


def subscribers(site, text="hub/#"):
    return {user: site.device(f"{user}-{len(site.clients)}", text, user=user) for user in USERS}


def received(device):
    return [one.payload for one in device.came if isinstance(one, PublishPacket)]


def publish(hub, payload, **fields):
    hub.came.clear()
    hub.say(PublishPacket("hub/1", payload, 1, packet_id=1, **fields))
    return [one.reason for one in hub.came if isinstance(one, PubackPacket)]


def trucks(device):
    return [json.loads(one)["truck"] for one in received(device)]


def alarms(device):
    return [json.loads(one)["per"] for one in received(device)]


@each_format
def test_each_customer_gets_its_own_reading_and_the_alarm_fires(payload):
    site = site_with()
    hub, live, alarm = site.device("hub"), subscribers(site), site.device("alarm", ALARM)
    publish(hub, b"{}")  # the fast decoder takes only a topic that it has seen
    for device in live.values():
        device.came.clear()
    assert publish(hub, payload, retain=True) == [Reason.SUCCESS]
    for devices in (live, subscribers(site)):
        assert (trucks(devices["acme"]), trucks(devices["globex"])) == (["T1"], ["T2"])
        assert b"globex" not in received(devices["acme"])[0]
        assert received(devices["operator"]) == received(devices["topics"]) == [payload]
    assert alarms(alarm) == ["T2"]


def test_a_sparkplug_host_gets_the_original_and_an_alarm_sees_the_history():
    site, topic = site_with(), "spBv1.0/g/NDATA/n"
    host, alarm = site.device("host", "spBv1.0/#"), site.device("alarm", "#?exists temp then when temp > 8 per node")
    payload = sparkplug(metric(name="temp", int=19, historical=True, at=5000), metric(name="temp", int=4))
    site.device("node").say(PublishPacket(topic, payload))
    assert received(host) == [payload]
    assert [json.loads(one)["what"] for one in received(alarm)] == ["entered", "left"]


def test_a_will_is_split():
    site = site_with()
    devices = subscribers(site)
    site.device("hub", will=Will("hub/1", FORMATS["list"])).drop()
    site.wait(1)
    assert (trucks(devices["acme"]), trucks(devices["globex"])) == (["T1"], ["T2"])


@each_format
def test_without_split_a_message_reaches_only_those_who_may_see_all_of_it(payload):
    site = site_with(MqttPayload("hub/#", split=False))
    live, rules = subscribers(site), subscribers(site, "hub/#?exists temp then when temp > 1 per truck")
    assert publish(site.device("hub"), payload, retain=True) == [Reason.SUCCESS]
    for devices in (live, subscribers(site)):
        assert received(devices["acme"]) == received(devices["globex"]) == []
        assert received(devices["operator"]) == received(devices["topics"]) == [payload]
    assert received(rules["acme"]) == received(rules["globex"]) == []


def test_without_split_a_role_gets_a_message_of_which_it_may_see_every_reading():
    site = site_with(MqttPayload("hub/#", split=False))
    hub, devices = site.device("hub"), subscribers(site)
    cool, warm = (as_json([ACME | {"temp": temp}, ACME]) for temp in (19, 20))
    for payload in (cool, warm):
        publish(hub, payload)
    assert received(devices["acme"]) == [cool, warm]
    assert received(devices["cool"]) == [cool]


@pytest.mark.parametrize("splits", [True, False])
def test_a_customers_shared_rule_sees_no_other_reading(splits):
    site = site_with(MqttPayload("hub/#", split=splits))
    hub, acme = (
        site.device("hub"),
        site.device("acme", "hub/#?exists temp then when temp > 1 per truck shared", user="acme"),
    )
    site.wait(2)
    publish(hub, FORMATS["list"])
    publish(hub, as_json([ACME | {"truck": "T3", "temp": 5}, ACME | {"truck": "T3"}]))
    site.wait(2)
    assert alarms(acme) == ["T1", "T3"][not splits :]


@pytest.mark.parametrize(
    "whole",
    [
        lambda first: as_json([first] + [ACME] * READINGS_MAX),
        lambda first: b"\n".join(map(as_json, [first] + [ACME] * READINGS_MAX)),
        lambda first: as_json([one | {"note": "x" * 3000} for one in [first] + [ACME] * 700]),
    ],
    ids=["long list", "many lines", "large readings"],
)
def test_a_message_that_is_too_large_to_split_is_delivered_whole_to_those_who_may_see_all_of_it(whole):
    site = site_with()
    hub, devices = site.device("hub"), subscribers(site)
    mixed, own = whole(GLOBEX), whole(ACME | {"temp": 5})
    assert publish(hub, mixed) == publish(hub, own) == [Reason.SUCCESS]
    assert received(devices["operator"]) == received(devices["topics"]) == [mixed, own]
    assert (received(devices["acme"]), received(devices["globex"])) == ([own], [])
    assert any("delivered whole" in one for one in site.log)


@pytest.mark.parametrize(
    "payload",
    [
        b"\xff\xd8" + bytes(range(256)) * 1200,
        b"Some words. " * 30_000,
        b"[1, 2, 3]",
        b"m t=1\n" * 50_000,
        as_json([GLOBEX] + [ACME] * 12_000),
    ],
    ids=["binary", "text", "scalars", "lines beyond the decoder's limit", "very long list"],
)
def test_a_payload_that_cannot_be_split_is_delivered_whole(payload):
    site = site_with()
    devices = subscribers(site)
    assert publish(site.device("hub"), payload) == [Reason.SUCCESS]
    assert received(devices["operator"]) == received(devices["topics"]) == [payload]
    assert received(devices["acme"]) == []


@pytest.mark.parametrize("splits", [True, False])
@pytest.mark.parametrize(
    "payload",
    [
        as_json(ACME) + as_json(GLOBEX)[:-3],
        as_json(ACME) + b"\0" + line(GLOBEX),
        as_json(ACME) + b"\n" + as_json(GLOBEX)[:-3],
        line(ACME) + b"\ncold,customer=globex 19",
    ],
    ids=["truncated", "after a null", "JSON lines", "line protocol"],
)
def test_a_broken_line_may_be_another_customers(payload, splits):
    site = site_with(MqttPayload("hub/#", split=splits))
    devices = subscribers(site)
    assert publish(site.device("hub"), payload) == [Reason.SUCCESS]
    assert received(devices["topics"]) == [payload]
    assert trucks(devices["acme"]) == ["T1"] * splits
    assert b"globex" not in b"".join(received(devices["acme"]))


@pytest.mark.parametrize("splits", [True, False])
def test_a_customer_cannot_publish_a_reading_for_another(splits):
    site = site_with(MqttPayload("hub/#", split=splits))
    hub, watcher = site.device("hub", user="acme"), site.device("watcher", "hub/#")
    own = line(ACME) + b"\nbroken\n" + line(ACME)
    for payload in (*FORMATS.values(), as_json([GLOBEX] + [ACME] * READINGS_MAX)):
        assert publish(hub, payload) == [Reason.NOT_AUTHORIZED]
    assert publish(hub, own) == [Reason.SUCCESS]
    assert received(watcher) == [own]


COPIED = {"root": "data", "attributes": {"customer": "customer"}}


@pytest.mark.parametrize("splits", [True, False])
@pytest.mark.parametrize(
    ("document", "rule", "own"),
    [
        ([GLOBEX, {"data": ACME}], {"root": "data"}, ["T1"]),
        (["globex", {"data": ACME}], {"root": "data"}, ["T1"]),
        ([GLOBEX | {"data": None}, {"data": ACME}], COPIED, ["T1"]),
        ([GLOBEX | {"data": {}}, {"data": ACME}], COPIED, ["T1"]),
        ([GLOBEX | {"data": [{}]}, {"data": ACME}], COPIED, ["T1"]),
        ([GLOBEX, ACME], COPIED, []),
        ([["globex"], ACME], {"lists": False}, ["T1"]),
        ([{"rows": [GLOBEX]}, ACME], {"lists": False}, ["T1"]),
        ({"data": [ACME, GLOBEX]}, {"root": "data.0"}, []),
        ([{"data": ACME}, GLOBEX], {"root": "0.data"}, []),
        ([{"data": [ACME, ACME]}, {"data": [GLOBEX]}], {"root": "0.data"}, ["T1", "T1"]),
    ],
)
def test_what_a_payload_rule_leaves_unread_may_be_another_customers(document, rule, own, splits):
    site = site_with(MqttPayload("hub/#", split=splits, **rule))
    live = subscribers(site)
    assert publish(site.device("hub"), as_json(document), retain=True) == [Reason.SUCCESS]
    for devices in (live, subscribers(site)):
        assert received(devices["topics"]) == [as_json(document)]
        assert b"globex" not in b"".join(received(devices["acme"]))
        assert trucks(devices["acme"]) == own * splits


def test_a_root_inside_a_list_keeps_a_customers_own_message():
    site = site_with(MqttPayload("hub/#", root="data.0"))
    devices, payload = subscribers(site), as_json({"data": [ACME, ACME | {"temp": 5}]})
    publish(site.device("hub"), payload)
    assert received(devices["acme"]) == [payload]


@pytest.mark.parametrize(
    "payload",
    [
        as_json([*records(ACME), {"n": "temp", "v": 9, "t": 60}]),
        as_json([{"bn": "T1", "n": "temp", "v": 9, "t": -60}, *records(ACME)]),
        b"customer|acme|truck|T1|temp|4#temp|9",
        b'cold,truck=T1 customer="acme",temp=4\ncold,truck=T1 temp=9',
    ],
    ids=["SenML", "SenML with the label last", "Ultralight", "line protocol"],
)
def test_a_label_that_a_source_states_once_holds_for_all_its_readings(payload):
    site = site_with()
    devices, alarm = subscribers(site), site.device("alarm", ALARM, user="acme")
    publish(site.device("hub"), payload)
    assert received(devices["acme"]) == [payload]
    assert alarms(alarm)[:1] == ["T1"]


def test_a_long_backlog_is_split():
    site = site_with()
    devices, alarm = subscribers(site), site.device("alarm", ALARM)
    payload = as_json([GLOBEX] + [ACME] * 4999)
    assert publish(site.device("hub"), payload) == [Reason.SUCCESS]
    site.wait(1)
    assert (trucks(devices["globex"]), alarms(alarm)) == (["T2"], ["T2"])
    assert trucks(devices["acme"]) == ["T1"] * 4999
    assert received(devices["operator"]) == [payload]


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("encode", [as_json, line], ids=["too many readings", "too many values to decode"])
def test_the_publisher_learns_that_its_message_stayed_whole(encode, qos):
    hub = site_with().device("hub")
    hub.came.clear()
    for number, count in enumerate((2, READINGS_MAX + 1, 2), 1):
        hub.say(PublishPacket("hub/1", b"\n".join([encode(ACME)] * count), qos, packet_id=number))
    replies = [one for one in hub.came if isinstance(one, PubackPacket | PubrecPacket)]
    assert [one.reason for one in replies] == [Reason.SUCCESS] * 3
    assert ["delivered whole" in (one.properties.reason_string or "") for one in replies] == [False, True, False]


def test_a_withheld_message_is_counted_and_logged():
    site = site_with(MqttPayload("hub/#", split=False))
    hub, _ = site.device("hub"), site.device("live", "hub/#", user="acme")
    for _ in range(2):
        publish(hub, FORMATS["list"], retain=True)
    site.device("later", "hub/#", user="acme")
    site.wait(1)
    [line] = [one for one in site.log if "withheld" in one]
    assert "'acme'" in line
    assert "'hub/1'" in line
    assert sum(one.gauges().get("refused_whole", 0) for one in site.assembly.roles.values()) == 3
