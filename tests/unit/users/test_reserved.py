"""The reserved names bind every role, and the shipped roles keep gateways apart."""

import msgspec
import pytest
import yaml

from cluster.errors import FilterError, NotPermittedError, RefusedError, RejectedError
from cluster.payloads.reader import PayloadReader
from cluster.testing import LocalCluster
from cluster.users.document import Role
from cluster.users.editing import NEW_FILE
from cluster.users.permission import Permission, role_warnings
from cluster.wire.content import Content, content_attributes
from cluster.wire.origin import Origin, origin_of, write_origin
from cluster.wire.reserved import CARRIED, INTERNAL, REMOVED
from cluster.wire.split import readings_in, split_message
from tests.support.conversation import simulated

SHIPPED = yaml.safe_load(NEW_FILE)["roles"]
ROLES = [{"publish": "all"}, {"publish": "exists n"}, {"publish": "all", "set": {"site": 1}}]


def sent_as(way, values):
    if way == "sdk":
        return msgspec.msgpack.encode(values)
    content = Content(payload=msgspec.json.encode(values))
    if way == "split":
        return split_message(content, "t", [{"n": 0}, values], 1000, 10_000)
    return msgspec.msgpack.encode(content_attributes(content, 1000) | values | {"topic": "t"})


@pytest.mark.parametrize("way", ["sdk", "mqtt", "split"])
@pytest.mark.parametrize("carry", [False, True])
def test_no_role_publishes_a_reserved_name(way, carry):
    for role in ROLES[: 2 if way == "split" else 3]:
        permission = Permission("ana", "r", Role(**role, carry=carry))
        for name in INTERNAL | CARRIED:
            if way == "split" and name.startswith("\0"):
                continue  # no payload gives such a name
            payloads, publication = PayloadReader(), sent_as(way, {"n": 1, name: "x"})
            assert permission.must_check(publication) or (carry and name in CARRIED)
            is_allowed = carry and name in CARRIED
            if not is_allowed and name not in REMOVED:
                with pytest.raises(NotPermittedError, match=name.strip("\0")):
                    permission.published(publication, payloads, is_mqtt=way != "sdk")
                continue
            published = permission.published(publication, payloads, is_mqtt=way != "sdk")
            reading = readings_in(msgspec.msgpack.decode(published))[-1]
            assert (reading["n"], name in reading) == (1, is_allowed)
            assert is_allowed or name in payloads.losses.take_notices()[0]


def test_a_gateway_without_carry_keeps_the_attributes_that_it_derived():
    derived = content_attributes(Content(payload=b"21.5"), 1000) | {"topic": "t", "celsius": 21.5}
    published = Permission("house", "r", Role(publish="all")).published(sent_as("sdk", derived | {"edge.time": 1.0}))
    assert msgspec.msgpack.decode(published) == derived


def test_a_link_keeps_the_own_values_of_a_reading_but_not_as_its_identity():
    own = {"origin.publisher": "boss", "origin.sequence": 7, "origin.instance": "a", "origin.time": 5.0}
    write_origin(own, Origin("a-1", "roof", time=9.0))
    assert origin_of(own) == Origin("a-1", "roof", time=5.0)
    assert (own["origin.own.publisher"], own["origin.own.sequence"], own["origin.instance"]) == ("boss", 7, "a")


@simulated
async def test_a_restricted_filter_cannot_probe_internal_attributes():
    users = {"roles": {"r": {"receive": "n > 0", "define": "own"}}, "users": {"ana": {"role": "r"}}}
    async with LocalCluster(users=users) as cluster, cluster.connect(user="ana") as ana:
        probe = 'ngsi.change contains "7"'
        with pytest.raises((FilterError, RefusedError), match="internal"):
            await ana.subscribe(probe)
        with pytest.raises((FilterError, RefusedError), match="internal"):
            await ana.define("ana/probe", f"{probe} then when n > 1 per all")


@simulated
async def test_the_shipped_role_keeps_a_gateway_from_the_topics_and_keys_of_others():
    users = {"house-7": {"role": "edge"}, "house-8": {"role": "edge"}, "boss": {"role": "operator"}}
    async with (
        LocalCluster(users={"roles": SHIPPED, "users": users}) as cluster,
        cluster.connect(user="house-7") as seven,
        cluster.connect(user="house-8") as eight,
        cluster.connect(user="boss") as boss,
    ):
        await eight.publish({"topic": "house-8/door", "n": 8}, key="house-8/door", valid_for=60)
        await eight.publish({"n": 8}, key="house-8/meter", valid_for=60)
        with pytest.raises(RejectedError, match="permission"):
            await seven.publish({"topic": "house-8/commands/door", "n": 7})
        for key in ("house-8/door", "house-8/meter"):
            await seven.publish({"n": 7}, key=key, valid_for=60)
            await seven.unpublish(key=key)
        retained = await (await boss.subscribe("exists n", initial="valid")).caught_up()
        assert [one.attributes["n"] for one in retained] == [8, 8]


def test_the_role_for_gateways_of_earlier_releases_gets_a_warning():
    assert role_warnings({name: Role(**role) for name, role in SHIPPED.items()}) == []
    (warning,) = role_warnings({"edge": Role(**SHIPPED["edge"] | {"publish": "all"})})
    assert f"publish: '{SHIPPED['edge']['publish']}'" in warning


@pytest.mark.parametrize("topic", [5, None, True])
def test_a_carried_message_whose_topic_is_not_text_is_still_checked(topic):
    permission = Permission("ana", "r", Role(publish="n > 0", carry=True))

    def publish(payload):
        values = content_attributes(Content(payload=payload), 1000) | {"topic": topic, "n": 1}
        return msgspec.msgpack.decode(permission.published(msgspec.msgpack.encode(values)))

    assert publish(b'{"n":1}')["topic"] == topic
    with pytest.raises(NotPermittedError, match="other values for n"):
        publish(b'{"n":0}')
