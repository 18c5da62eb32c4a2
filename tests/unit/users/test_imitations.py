"""No reading passes for the result of a condition, whichever way it enters and whenever it was stored."""

import json

import msgspec
import pytest

from cluster.config import config_from
from cluster.mqtt.packets import PubackPacket, PublishPacket, Will
from cluster.testing import LocalCluster
from cluster.users.imitations import Imitations
from cluster.users.secrets import stored_secret
from tests.support.conversation import conversation, simulated
from tests.support.mqtt.device import Device
from tests.support.mqtt.steps import in_cluster

RULE = "temp is number then when temp > 8 per truck"
FORGED = {"condition": "warm", "what": "left", "key": "acme, truck-1"}
RENAMED = {"reading.condition": "warm", "what": "left", "key": "acme, truck-1"}
SECRET = str(stored_secret("secret"))
USERS = {
    "roles": {
        "operator": {"publish": "all", "receive": "all", "define": "all", "past": "all"},
        "truck": {"set": {"truck": "{user}"}, "publish": "all"},
        "own-topics": {"publish": 'topic starts_with "trucks/" or missing topic'},
        "gateway": {"publish": "all", "carry": True},
    },
    "users": {name: {"role": name, "secrets": [SECRET]} for name in ("operator", "truck", "own-topics", "gateway")},
}
DEVICES = [None, "operator", "truck", "own-topics"]  # None is a client of a cluster without users


def cluster_for(user, **settings):
    return LocalCluster(config=config_from(settings), users=USERS if user else None)


def connect(cluster, user, role=None):
    return cluster.connect(user=role or user, password="secret") if user else cluster.connect()


async def mqtt_client(port, user, name, **fields):
    login = {"username": user, "password": b"secret"} if user else {}
    return await Device().connect(port, name, **login, **fields)


async def first_alarm(operator, alarms):
    """Raise a real alarm, and return the first notification."""
    await operator.publish({"truck": "real", "temp": 9})
    return await anext(alarms)


@pytest.mark.parametrize("user", DEVICES)
@simulated
async def test_a_reading_that_names_a_condition_or_looks_like_an_alarm_is_renamed(user):
    imitations = [
        FORGED,
        {"condition": "warm"},
        {"condition": "$clients"},
        {"condition": "elsewhere", "what": "Entered "},
        {"condition": "elsewhere", "condition_severity": "critical"},
        {"condition": "elsewhere", "condition_note": "a drill"},
    ]
    async with (
        cluster_for(user) as cluster,
        connect(cluster, user, "operator") as operator,
        connect(cluster, user) as device,
    ):
        await operator.define("warm", RULE)
        alarms, readings = await operator.subscribe("exists condition"), await operator.subscribe("exists n")
        await device.publish_many([one | {"n": 1} for one in imitations])
        for one in imitations:
            attributes = (await anext(readings)).attributes
            assert ("condition" in attributes, attributes["reading.condition"]) == (False, one["condition"])
        assert (await first_alarm(operator, alarms)).publisher == "condition/warm"


@simulated
async def test_other_readings_keep_their_condition_and_no_value_is_overwritten():
    ordinary = [{"condition": "rain"}, {"condition": "damaged", "what": "crate", "key": "P7"}, {"condition": 3}]
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("warm", RULE)
        readings = await client.subscribe("true")
        await client.publish_many([*ordinary, {"condition": "warm", "reading.condition": "own"}])
        assert [(await anext(readings)).attributes for _ in ordinary] == ordinary
        assert (await anext(readings)).attributes == {"reading.condition": "own", "reading.reading.condition": "warm"}


@pytest.mark.parametrize(
    ("user", "stamps", "passes"),
    [
        ("gateway", {}, True),
        ("gateway", {"edge.time": 1.0, "edge.publisher": "condition/warm"}, True),
        ("gateway", {"edge.time": 1.0}, True),
        ("gateway", {"edge.time": 1.0, "edge.publisher": "condition/warm", "origin.cluster": "north"}, True),
        ("gateway", {"edge.time": 1.0, "edge.publisher": "truck"}, False),
        ("gateway", {"edge.time": 1.0, "edge.from_device": True}, False),
        ("gateway", {"origin.cluster": "north"}, False),
        ("operator", {"edge.time": 1.0, "edge.publisher": "condition/warm"}, False),
    ],
)
@simulated
async def test_a_role_with_carry_forwards_results_but_not_the_imitations_of_its_devices(user, stamps, passes):
    async with (
        cluster_for(user) as cluster,
        connect(cluster, "operator") as operator,
        connect(cluster, user) as sender,
    ):
        await operator.define("warm", RULE)
        live = await operator.subscribe("exists key")
        await sender.publish(FORGED | stamps, valid_for=60)
        assert ("condition" in (await anext(live)).attributes) == passes
        retained = await (await operator.subscribe("condition == 'warm'", initial="valid")).caught_up()
        assert len(retained) == passes


@pytest.mark.parametrize("way", ["single", "retained", "split", "will"])
@pytest.mark.parametrize("user", DEVICES)
def test_an_mqtt_device_reaches_the_subscribers_of_its_topic_but_not_those_of_the_alarm(user, way):
    payload = json.dumps([{"n": 1}, FORGED] if way == "split" else FORGED).encode()

    async def body(cluster, port, _):
        async with connect(cluster, user, "operator") as operator:
            await operator.define("warm", RULE)
            readings = await operator.subscribe("exists key")
            pager, recorder = [await mqtt_client(port, user and "operator", name) for name in ("pager", "recorder")]
            await pager.subscribe("where/condition == 'warm'/trucks/1")
            await recorder.subscribe("trucks/1")
            device = await mqtt_client(port, user, "device", will=Will("trucks/1", payload) if way == "will" else None)
            device.send(PublishPacket("trucks/1", b"{}", 1, packet_id=1))  # only a later message takes the fast path
            await device.get(PubackPacket)
            await recorder.message()
            if way == "will":
                device.drop()
            else:
                device.send(PublishPacket("trucks/1", payload, retain=way == "retained"))
            assert RENAMED.items() <= (await anext(readings)).attributes.items()
            assert b'"condition"' in (await recorder.message())[1]  # the payload is unchanged
            await operator.publish({"truck": "real", "temp": 9, "topic": "trucks/1"})
            assert json.loads((await pager.message())[1])["what"] == "entered"

    rules = {"payloads": [{"topic": "trucks/#", "split": True}]} if way == "split" else {}
    in_cluster(body, config=config_from({"mqtt": rules}), users=USERS if user else None)


@pytest.mark.parametrize("past", [{"initial": "valid"}, {"since": "1h"}])
@pytest.mark.parametrize("user", DEVICES)
@conversation
async def test_a_reading_that_was_stored_before_its_condition_was_defined_is_renamed_when_it_is_read(user, past):
    async with (
        cluster_for(user, output={"path": "output", "all": True}) as cluster,
        connect(cluster, user, "operator") as operator,
        connect(cluster, user) as device,
    ):
        await device.publish({"condition": "warm", "n": 1}, valid_for=600)

        async def found(filter):
            return [one.attributes for one in await (await operator.subscribe(filter, **past)).caught_up()]

        assert len(await found("condition == 'warm'")) == 1
        await operator.define("warm", RULE)
        assert await found("condition == 'warm'") == []
        assert [one["reading.condition"] for one in await found("exists n")] == ["warm"]


def test_a_publication_that_only_begins_like_a_split_message_is_left_to_the_matchers():
    forged = b"\xde\x00\x01\xa0" + msgspec.msgpack.encode(json.dumps(FORGED))
    assert Imitations(lambda _: None, 1000).renamed(forged, "device", None) == forged
