"""A role receives only results derived from readings it may see, and is notified of withheld results."""

import random

import msgspec
import pytest
import yaml

from cluster.conditions.publication import ResultLimits, ResultWriter
from cluster.language import FilterLimits
from cluster.messages import Definition, OperatorRequest
from cluster.mqtt.packets import PublishPacket, SubackPacket
from cluster.rules.keys import key_values
from cluster.rules.parser import parse_rule
from cluster.testing import LocalCluster
from cluster.users.document import Role, User, UsersDocument, encode
from cluster.users.permission import Permission
from cluster.users.result_grants import grant_error
from cluster.users.secrets import stored_secret
from cluster.wire.content import take_content
from cluster.wire.frames import Facts
from cluster.wire.results import PER_ATTRIBUTE, per_text
from tests.support import manual
from tests.support.conversation import simulated
from tests.support.mqtt.scripted import Scripted
from tests.support.mqtt.world import MqttWorld
from tests.support.rules.conditions import rest, valid

NORTH = 'farm == "north"'
WARM = "t is number then when t > 8 per farm, shed"
READINGS = [{"farm": "south", "shed": 1, "t": 20}, {"farm": "north", "shed": 1, "t": 10}]


def users(receive=NORTH):
    roles = {"operator": {"publish": "all", "receive": "all", "define": "all"}, "farmer": {"receive": receive}}
    return {"roles": roles, "users": {"boss": {"role": "operator"}, "ana": {"role": "farmer"}}}


def temperatures(notifications):
    return [one.attributes.get("t", one.what) for one in notifications]


@pytest.mark.parametrize("durable", [False, True])
@simulated
async def test_a_role_gets_the_alarms_of_its_own_key(durable, caplog):
    async with (
        LocalCluster(users=users()) as cluster,
        cluster.connect("boss", user="boss") as boss,
        cluster.connect("ana", user="ana", durable=durable) as ana,
    ):
        await boss.define("warm", WARM)
        await ana.set_context(name="warm")
        asked = ("condition == 'warm'", "exists condition", "condition == $name", "exists condition then only t > 0")
        streams, readings = [await ana.subscribe(text) for text in asked], await ana.subscribe("t > 0")
        await boss.publish_many(READINGS)
        for found in (*[await rest(stream) for stream in streams], await valid(ana, "warm")):
            assert temperatures(found) == [10]
            assert PER_ATTRIBUTE not in found[0].attributes
        assert [one.publisher for one in await rest(readings)] == ["boss"]
    assert not caplog.messages


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("show sum(t) as t per farm", [10]),
        ("top 1 by t desc within 1h per farm", [10]),
        ("at_most 1 within 1h per shed, publisher(), farm", [10]),
        ("when t > 8 per cell(shed, shed, 1000), farm", [10]),
        ("when t < 15 per shed", []),
        ("when t < 15 per all", []),
        ("when t < 15 per publisher()", []),
        ("top 2 by t desc within 1h", []),
        ("only t < mean(t) per shed", []),
    ],
)
@simulated
async def test_only_a_state_for_each_key_is_proof(rule, expected, caplog):
    async with (
        LocalCluster(users=users()) as cluster,
        cluster.connect("boss", user="boss") as boss,
        cluster.connect("ana", user="ana") as ana,
    ):
        await boss.define("c", f"t is number then {rule}")
        own, whole = [await client.subscribe("condition == 'c'") for client in (ana, boss)]
        await boss.publish_many(one | {PER_ATTRIBUTE: per_text("farm")} for one in READINGS)
        assert "north" in [one.attributes["farm"] for one in await rest(whole)]
        assert temperatures(await rest(own)) == expected
    assert ("add farm to the condition's `per`" in caplog.text) == (not expected)


@simulated
async def test_a_chain_is_no_proof_and_the_remedy_in_the_warning_works(caplog):
    async with (
        LocalCluster(users=users()) as cluster,
        cluster.connect("boss", user="boss") as boss,
        cluster.connect("ana", user="ana") as ana,
    ):
        await boss.define("mixed", "t is number then only t > 0")
        await boss.define("chain", "true then when t > 8 per farm", of="mixed")
        await ana.subscribe("exists condition")
        assert "the results of no condition" in caplog.text
        assert "mixed" not in caplog.text, "names are not disclosed"
        await boss.publish_many(READINGS)
        assert await valid(ana, "chain") == []
        assert "`per`" not in caplog.messages[-1]
        remedy = caplog.messages[-1].partition("receive: ")[2].removesuffix(".")
        assert not grant_error(remedy)
        await cluster.change_users(users(remedy))
        assert temperatures(await valid(ana, "chain")) == [10]
        assert temperatures(await rest(await ana.subscribe("exists condition", initial="valid"))) == [10]


@pytest.mark.parametrize("receive", [NORTH, f"{NORTH} and (missing condition or condition == 'warm')"])
@simulated
async def test_a_subscriber_learns_that_its_alarms_were_discarded(receive):
    async with (
        LocalCluster(users=users(receive)) as cluster,
        cluster.connect("boss", user="boss") as boss,
        cluster.connect("ana", user="ana") as ana,
    ):
        stream = await ana.subscribe("exists condition")
        for limit in (8, 9):
            await boss.define("other", f"t is number then when t > {limit} per shed lifetime 1h", replace=True)
            await boss.define("warm", WARM.replace("8", str(limit)) + " lifetime 1h", replace=True)
            await boss.publish_many(READINGS)
        assert temperatures(await rest(stream)) == [10, 10, "restarted", 10], "the second result ends the alarm"


@simulated
async def test_a_customer_gets_no_notices_of_the_conditions_of_another():
    roles = {
        "customer": {"receive": "customer == '{user}'", "define": "own"},
        "region": {"receive": "region == 1", "define": "own"},
    }
    entries = {"acme": {"role": "customer"}, "rival": {"role": "customer"}, "manager": {"role": "region"}}
    async with (
        LocalCluster(users={"roles": roles, "users": entries}) as cluster,
        cluster.connect("acme", user="acme") as acme,
        cluster.connect("rival", user="rival") as rival,
        cluster.connect("manager", user="manager") as manager,
    ):
        own, other = [await client.subscribe("exists condition") for client in (acme, rival)]
        for client, name in ((acme, "acme/plan"), (manager, "manager/warm")):
            for limit in (8, 9):
                await client.define(name, f"t is number then when t > {limit} per customer lifetime 1h", replace=True)
        assert [one.attributes["condition"] for one in await rest(own)] == ["acme/plan", "manager/warm"]
        assert [one.attributes["condition"] for one in await rest(other)] == ["manager/warm"]


def test_readers_that_do_not_know_the_proof_remove_it():
    """Released SDKs and the matched output remove a publication's content, and no other attribute."""
    writer = ResultWriter(Definition("c", "true", "when t > 8 per farm"), ResultLimits(FilterLimits(), 99, 99, 1, 1))
    result = writer.write(Facts(1, "entered", ["north"], 0), msgspec.msgpack.encode(READINGS[1]), 0, 0).payload
    assert Permission("u", "r", Role(receive=NORTH)).admits(result)
    attributes = msgspec.msgpack.decode(result)
    assert take_content(attributes) is None
    assert attributes.keys() == {*READINGS[1], "condition", "condition_scope", "what", "at", "key"}


@simulated
async def test_a_queued_result_is_not_granted_by_a_later_definition():
    async with LocalCluster(users=users("all")) as cluster, cluster.connect("boss", user="boss") as boss:
        async with cluster.connect("ana", user="ana", durable=True) as ana:
            await ana.subscribe("what == 'entered' and exists condition")
        for rule in ("when t < 15 per shed", "when t > 8 per farm"):
            await boss.define("c", f"t is number then {rule}", replace=True)
            await boss.publish_many(READINGS)
            await valid(boss, "c")
        await cluster.change_users(users())
        async with cluster.connect("ana", user="ana", durable=True) as ana:
            stream = await ana.subscribe("what == 'entered' and exists condition")
            assert [one.per for one in await rest(stream)] == ["north"]


def test_by_mqtt_live_retained_and_in_a_group():
    world = MqttWorld(0, [])
    world.wait(1)
    roles = {"boss": Role(publish="all"), "north": Role(receive='farm == "{user}"')}
    secrets = (str(stored_secret("made")),)
    entries = {name: User(role=role, secrets=secrets) for name, role in (("boss", "boss"), ("north", "north"))}
    document = encode(UsersDocument(roles, entries | {"west": entries["north"]}))
    world.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": document})))
    for name, text in (("warm", WARM), ("city", "t is number then when t < 15 per all")):
        arguments = {"action": "define", "name": name, "text": text}
        world.assembly.request(OperatorRequest("conditions", msgspec.json.encode(arguments)))
    world.wait(2)

    def client(user, name, *topics):
        return Scripted(world, name, 0, *topics, username=user, password=b"made")

    def sheds(one):
        found = [msgspec.json.decode(payload) for _, payload in one.messages()]
        assert all((result["farm"], result["condition"]) == ("north", "warm") for result in found)
        assert not any(PER_ATTRIBUTE in result for result in found)
        return sorted(result["shed"] for result in found)

    everything = "where/exists condition/#"
    live, told = client("north", "live", everything), client("north", "told", "where/condition == 'city'/#")
    members = [client(user, f"{user}{n}", f"$share/g/{everything}") for user in ("north", "west") for n in (1, 2)]
    (suback,) = (one for one in told.came if isinstance(one, SubackPacket))
    assert "add farm to the condition's `per`" in suback.properties.reason_string
    readings = [one | {"shed": shed} for shed in range(8) for one in READINGS]
    client("boss", "sensor").say(*(PublishPacket("t", msgspec.json.encode(one)) for one in readings))
    world.wait(2)
    assert sheds(live) == sheds(client("north", "late", everything)) == list(range(8))
    assert sorted(sheds(members[0]) + sheds(members[1])) == list(range(8))
    assert sheds(members[2]) == sheds(members[3]) == sheds(told) == []


ROLES = (
    *("a == 1", "a == 1 and b == 2", "a == 1 or b == 2", "a != 1", "missing a", "a == 1 and missing b", "a >= 2"),
    *("a == 'xx'", "(a == 1) is not true", "near(a, b, 1, 1, 1000)", "key == 1", "a == 1 and what == 'report'"),
)
KEYS = ("a", "b", "a, b", "all", "publisher()", "cell(a, b, 500000)", "cell(b, b, 500000), a", "key", "what, a")


@pytest.mark.full
def test_a_granted_result_has_no_reading_behind_it_that_the_role_may_not_see():
    rng, pack, granted = random.Random(1), msgspec.msgpack.encode, 0
    permissions = [Permission("u", "r", Role(receive=text)) for text in ROLES]
    for _ in range(300):
        rule = f"show count() as {rng.choice('abnn')} per {rng.choice(KEYS)}"
        limits = ResultLimits(FilterLimits(), rng.choice((6, 7, 99)), rng.choice((2, 99, 99)), 1, 1)
        writer, behind = ResultWriter(Definition("c", "true", rule), limits), {}
        for _ in range(20):
            values = {name: rng.choice((1, 1.0, 2, True, None, "xx", "xxx")) for name in ("a", "b", "key", "what")}
            reading = {name: value for name, value in values.items() if rng.random() < 0.9}
            query = parse_rule(rule, limits.filters)
            if (key := query.per.key(reading, "p")) is None:
                continue
            behind.setdefault(key, []).append(pack(reading))
            own = rng.choice(({}, reading)) | {query.show[0].name: len(behind[key])}
            result = writer.write(Facts(1, "report", list(key_values(key)), 0), pack(own), 0, 0).payload
            for permission in permissions:
                if permission.admits(result):
                    granted += 1
                    assert all(map(permission.admits, behind[key])), (rule, permission, reading)
    assert granted > 300


@pytest.mark.parametrize(
    ("receive", "is_refused"),
    [
        ("customer == 'acme' or condition == 'warm'", True),
        ("customer == 'acme' or condition starts_with 'w' and what == 'entered'", True),
        ("customer == 'acme' and open == true or condition == 'warm' and open == true", True),
        ("customer == 'acme' and (missing condition or condition == 'warm')", False),
        ("customer == 'acme' or (condition == 'warm' and exists condition_scope)", False),
        ("customer == 'acme' or condition starts_with '{user}/'", False),
        ("customer == 'acme' or (condition == 'rain' and missing condition_scope)", False),
        ("customer == 'acme' or condition == '$clients'", False),
        ("condition == 'warm'", False),
        ("all", False),
    ],
)
def test_a_role_that_grants_a_condition_without_its_restriction_is_refused(receive, is_refused):
    assert bool(grant_error(receive)) == is_refused


@simulated
async def test_the_example_of_the_manual():
    example = manual.marked("reference/conditions.md", "alarms")
    config, file = map(yaml.safe_load, manual.blocks(example, "yaml"))
    document = users() | {"users": {"boss": {"role": "operator"}, "acme": {"role": "customer"}}}
    document["roles"] |= file["roles"]
    async with (
        LocalCluster(users=document) as cluster,
        cluster.connect("boss", user="boss") as boss,
        cluster.connect("acme", user="acme") as acme,
    ):
        await boss.define("warm", config["conditions"]["warm"])
        await boss.publish_many({"customer": name, "truck": 1, "temp": 9} for name in ("other", "acme"))
        await valid(boss, "warm")
        assert [one.attributes["customer"] for one in await valid(acme, "warm")] == ["acme"]
