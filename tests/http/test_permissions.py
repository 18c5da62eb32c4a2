"""Tests one table of permissions through every protocol: the SDK, MQTT, HTTP, the past and NGSI-v2."""

import asyncio
import contextlib
import json

import aiomqtt
import pytest

from cluster.errors import KittiwakeError, RejectedError
from cluster.messages import COORDINATOR
from cluster.metrics.series import series_of
from tests.support.conversation import conversation
from tests.support.waiting import until
from tests.support.web.http_api import api_of, login, set_users
from tests.support.web.ngsi import ngsi_api

ROLES = {
    "boss": {"publish": "all", "receive": "all", "past": "all"},
    "acme": {"publish": "customer == 'acme'", "receive": "customer == 'acme'", "past": "1h"},
    "truck": {"publish": "temp < 0", "set": {"customer": "acme"}},
    "public": {"receive": "temp >= 0 and missing secret", "past": "1h"},
}
READINGS = {
    "cold": {"customer": "acme", "temp": -18},
    "warm": {"customer": "acme", "temp": 9},
    "foreign": {"customer": "other", "temp": -20},
    "open": {"customer": "other", "temp": 4},
    "hidden": {"temp": 5, "secret": True},
}
TABLE = {
    # user: (the readings that it may publish, the readings that it receives)
    "boss": (set(READINGS), set(READINGS)),
    "acme": ({"cold", "warm"}, {"cold", "warm"}),
    "truck": ({"cold", "foreign"}, None),
    "public": (set(), {"warm", "open"}),
}
LAST = {"name": "last", "customer": "acme", "temp": 0}
"""A reading that everybody receives who receives anything."""
UNTIL_LAST = "exists name"


def device(api, user):
    credentials = {"username": user, "password": f"{user}-secret", "protocol": aiomqtt.ProtocolVersion.V5}
    return aiomqtt.Client("127.0.0.1", api.broker.mqtt_port, **credentials)


async def names_until_last(readings):
    names = set()
    while (name := (await anext(readings))["name"]) != "last":
        names.add(name)
    return names


async def publish_by_sdk(api, _, user, reading):
    async with api.connect(user) as client:
        with contextlib.suppress(RejectedError):
            await client.publish(reading)


async def publish_by_mqtt(api, _, user, reading):
    async with device(api, user) as client:
        await client.publish("readings", json.dumps(reading), qos=1)


async def publish_by_http(api, _, user, reading, path="publish"):
    async with api.http.post(f"/v1/{path}", json=reading, headers=login(user)) as response:
        assert response.status == (200 if reading["name"] in TABLE[user][0] else 403)


async def publish_on_a_topic(api, _, user, reading):
    await publish_by_http(api, _, user, reading, "topics/readings")


async def publish_by_ngsi(_, ngsi, user, reading):
    entity = {"id": f"{user}-{reading['name']}", "type": "Truck", **reading}
    response = await ngsi("POST /v2/entities?options=upsert,keyValues", entity, **login(user))
    assert response.status == (204 if reading["name"] in TABLE[user][0] else 403)


@pytest.mark.slow(after=2)
@pytest.mark.full
@pytest.mark.parametrize(
    "publish", [publish_by_sdk, publish_by_mqtt, publish_by_http, publish_on_a_topic, publish_by_ngsi]
)
@conversation
async def test_each_user_publishes_the_same_by_every_protocol(tmp_path, publish):
    set_users(tmp_path, ROLES)
    async with api_of(tmp_path) as api, ngsi_api(api.broker.config) as ngsi, api.connect("boss") as boss:
        stream = await boss.subscribe(UNTIL_LAST)
        for user, (allowed, _) in TABLE.items():
            for name, reading in READINGS.items():
                await publish(api, ngsi, user, {"name": name, **reading})
            await boss.publish(LAST)
            found = {}
            while (one := (await anext(stream)).attributes)["name"] != "last":
                found[one["name"]] = one.get("customer")
            assert found == {name: "acme" if user == "truck" else READINGS[name].get("customer") for name in allowed}


async def receive_by_sdk(api, _, user, **options):
    with contextlib.suppress(KittiwakeError):
        async with api.connect(user) as client:
            stream = await client.subscribe(UNTIL_LAST, **(options or {"initial": "valid"}))
            return await names_until_last(one.attributes async for one in stream)
    return None


async def receive_the_past(api, _, user):
    return await receive_by_sdk(api, _, user, since="1m", partial=True)


async def receive_by_mqtt(api, _, user):
    async with device(api, user) as client:
        (code,) = await client.subscribe(f"where/{UNTIL_LAST}/#", qos=1)
        return (
            None
            if code.is_failure
            else await names_until_last(json.loads(one.payload) async for one in client.messages)
        )


async def receive_the_latest(api, _, user):
    found = await api.get("latest", 200 if TABLE[user][1] else 403, user, filter=UNTIL_LAST)
    return {one["attributes"]["name"] for one in found.get("readings", [])} - {"last"} or None


async def receive_events(api, _, user):
    if TABLE[user][1] is None:
        return (await api.get("events", 403, user, filter=UNTIL_LAST)).get("readings")
    async with api.events(user, filter=UNTIL_LAST, initial="valid") as events:
        return set(await events.values("name", len(TABLE[user][1]) + 1)) - {"last"}


async def receive_by_ngsi(_, ngsi, user):
    response = await ngsi("GET /v2/entities?options=keyValues", **login(user))
    return {one["name"] for one in (response.body if response.status == 200 else [])} - {"last"} or None


@pytest.mark.full
@conversation
async def test_each_user_receives_the_same_by_every_protocol(tmp_path):
    set_users(tmp_path, ROLES)
    ways = (receive_by_sdk, receive_the_past, receive_by_mqtt, receive_the_latest, receive_events, receive_by_ngsi)
    async with api_of(tmp_path, output={"path": "output", "all": True}) as api, ngsi_api(api.broker.config) as ngsi:
        for name, reading in [*READINGS.items(), ("last", LAST)]:  # an entity is a retained publication
            entity = {"id": name, "type": "Truck", "name": name, **reading}
            assert (await ngsi("POST /v2/entities?options=keyValues", entity, **login("boss"))).status == 201
        for receive in ways:
            found = await asyncio.gather(*(receive(api, ngsi, user) for user in TABLE))
            assert found == [received for _, received in TABLE.values()], receive.__name__


@pytest.mark.full
@conversation
async def test_failed_logins_at_every_http_server_are_in_the_metrics(tmp_path, monkeypatch):
    monkeypatch.setattr("actors.services.web.users.REPORT_S", 0)
    set_users(tmp_path, ROLES)
    wrong = login("boss", "wrong")
    async with api_of(tmp_path, web={"login": "optional"}) as api, ngsi_api(api.broker.config) as ngsi:
        await api.get("latest", 401)  # without credentials, which is no failed login
        await api.request("GET", "latest", 401, headers=wrong)
        async with api.http.post(
            "/login", json={"user": "boss", "password": "wrong"}, headers={"Origin": api.url.rstrip("/")}
        ) as got:
            assert got.status == 403, await got.text()
        async with ngsi.session.get(f"{ngsi.url}/v2/entities", headers=wrong) as got:
            assert got.status == 401

        def counted():
            series = series_of(COORDINATOR, 0, api.broker.coordinator.gauges(), {})
            return {one.labels[2]: one.value for one in series if one.value and "logins" in one.metric.name}

        await until(lambda: counted() == {"wrong": 3})
