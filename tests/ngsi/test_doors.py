"""The NGSI server applies the cluster's check of publications, hides its internal attributes, and follows the users."""

import asyncio
import contextlib

import pytest
import yaml
from msgspec.structs import replace

from actors.tools.commands import user_change
from actors.tools.commands.user_check import verdicts
from cluster import connect
from cluster.errors import RejectedError
from cluster.ngsi.changes import Update
from cluster.ngsi.entity import Attribute, Entity
from cluster.ngsi.errors import NgsiError
from cluster.ngsi.publication import apply_as
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from cluster.users.document import Role, User, UsersDocument
from cluster.users.editing import without_user
from cluster.users.permission import Permission
from cluster.users.secrets import stored_secret
from tests.ngsi.support import SECRET, login
from tests.support.brokers.edge import edge_broker
from tests.support.web.ngsi import endpoint, eventually, ngsi_api

NEAR = Role(publish="near(lat, lon, 40, -3, 5000)")
PARIS = Attribute("geo:point", "48.8, 2.3")


@pytest.mark.parametrize(
    ("role", "allowed", "refused"),
    [
        (Role(publish="all"), {"origin.city": "a"}, {"origin.cluster": "a"}),
        (Role(publish="all"), {"condition": "a"}, {"condition_scope": "all"}),
        (Role(publish="all"), {"edge": {"size": 1}}, {"edge": {"publisher": "boss"}}),
        (Role(publish="all", set={"station": "{user}"}), {"topic": "air/roof"}, {"topic": "air/park"}),
        (NEAR, {"l": Attribute("geo:point", "40, -3")}, {"lat": 40, "lon": -3, "l": PARIS}),
        (NEAR, {"lat": 40, "lon": -3}, {"lat": 40, "lon": -3, "l": Attribute("geo:line", ["40, -3", PARIS.value])}),
        (Role(publish="all", set={"lat": 40, "lon": -3}), {"l": Attribute("geo:point", "40, -3")}, {"l": PARIS}),
        (Role(publish="a.b == 1"), {"a": {"b": 1}}, {"a.b": 1, "a": {"b": 2}}),
    ],
)
def test_an_entity_is_checked_like_any_publication(role, allowed, refused):
    def create(values):
        attributes = {name: one if isinstance(one, Attribute) else Attribute("", one) for name, one in values.items()}
        payloads, entity = PayloadReader((PayloadRule(topic="air/{station}"),)), Entity("", "/", "Room", "R1", {})
        return apply_as(Permission("roof", "r", role), payloads, entity, Update("append", attributes), 1)[0]

    assert create(allowed).alteration == "entityCreate"
    with pytest.raises(NgsiError, match="permission"):
        create(refused)


def test_the_check_does_not_need_the_file_of_devices(tmp_path):
    async def run():
        async with edge_broker(tmp_path) as broker:
            config = replace(broker.config, mqtt=replace(broker.config.mqtt, devices="elsewhere.csv"))
            async with ngsi_api(config) as api:
                await api.upsert("T1", n=1)
            return config

    config, users = asyncio.run(run()), UsersDocument({"r": Role(publish="all")}, {"ana": User("r")})
    (verdict,) = verdicts(users, "ana", users.users["ana"], '{"n": 1}', None, None, config)
    assert verdict.allowed


def write_customers(directory, **customers):
    """Write an operator, and a user for each name, given as (customer, id)."""
    roles = {
        "operator": {"publish": "all", "receive": "all", "past": "1d"},
        "customer": {"publish": "all", "receive": 'customer == "{user.customer}"', "past": "1d"},
    }
    secrets = [str(stored_secret(SECRET))]
    users = {"maria": {"role": "operator", "secrets": [*secrets]}}
    for name, (customer, id) in customers.items():
        users[name] = {"role": "customer", "secrets": [*secrets], "attributes": {"customer": customer}, "id": id}
    path = directory / "users.new"
    path.write_text(yaml.safe_dump({"roles": roles, "users": users}))
    path.chmod(0o600)
    path.rename(directory / "users.yaml")


@pytest.mark.full
def test_clients_neither_receive_nor_publish_the_internal_attributes(tmp_path):
    async def run():
        write_customers(tmp_path, bolt=("bolt", "a"))
        async with (
            edge_broker(tmp_path, output={"path": str(tmp_path / "output"), "all": True}) as broker,
            endpoint() as hook,
            ngsi_api(broker.config) as api,
            connect(broker.url, user="bolt", password=SECRET) as bolt,
            connect(broker.url, user="maria", password=SECRET) as operator,
        ):
            maria, live = login("maria"), await bolt.subscribe("exists id")
            previous = {"attrsFormat": "normalized", "metadata": ["previousValue"]}
            await api.subscribe(hook.url, headers=maria, notification=previous)
            await api.upsert("T1", headers=maria, customer="acme", cargo="gold")
            await api.upsert("T1", headers=maria, customer="bolt", cargo="sand")
            assert (await hook.values("cargo", 2))[1]["metadata"]["previousValue"]["value"] == "gold"
            retained = await (await bolt.subscribe("true", initial="valid")).caught_up()
            replayed = [one async for one in await bolt.subscribe("true", since="1h", before="now")]
            assert len(retained) == len(replayed) == 1
            everything = [one async for one in await operator.subscribe("true", since="1h", before="now")]
            assert [one.attributes.get("cargo") for one in everything] == ["gold", "sand"]
            for one in (await anext(live), *retained, *replayed, everything[1]):
                assert one.attributes["cargo"] == "sand"
                assert b"gold" not in one.payload
                assert b"ngsi.notify" not in one.payload
            (queue,) = next(iter(api.server.subscriptions.triggers.by_id.values())).subscription.queues
            await bolt.publish({"id": "x", "customer": "bolt", "ngsi.notify": f"{queue}:"})
            assert (await anext(live)).attributes == {"id": "x", "customer": "bolt"}
            with pytest.raises(RejectedError, match="only the cluster"):
                await bolt.publish({"ngsi.writer": "x"})

    asyncio.run(run())


@pytest.mark.full
@pytest.mark.parametrize("change", ["removed", "replaced", "replaced while the server is down"])
def test_the_subscriptions_of_a_user_end_with_the_user(tmp_path, change):
    async def run():
        write_customers(tmp_path, ana=("acme", "a"), bea=("bolt", "b"))
        async with edge_broker(tmp_path) as broker, endpoint() as hook, contextlib.AsyncExitStack() as server:
            api = await server.enter_async_context(ngsi_api(broker.config))
            await api.subscribe(f"{hook.url}/ana", headers=login("ana"))
            kept = await api.subscribe(f"{hook.url}/bea", headers=login("bea"))
            if "down" in change:
                await server.aclose()
            if change == "removed":
                await user_change.change(
                    broker.config, lambda text, file: without_user(text, "ana", file), removed="ana"
                )
            else:
                write_customers(tmp_path, bea=("bolt", "b"), ana=("bolt", "c"))
            if "down" in change:
                api = await server.enter_async_context(ngsi_api(broker.config))

            async def is_deleted():
                return [one["id"] for one in await api.ok("GET /v2/subscriptions", **login("maria"))] == [kept[-24:]]

            await eventually(is_deleted)
            await api.upsert("T1", headers=login("maria"), customer="bolt")
            assert (await hook.next()).url.path == "/notify/bea"
            assert len(await api.server.subscriptions.storage.load("ngsi.subscription")) == 1

    asyncio.run(run())
