"""Tests the routes of the HTTP API that publish."""

import asyncio
import gzip
import json
from contextlib import AsyncExitStack
from itertools import product

import aiomqtt
import pytest

from actors.services.web.api import clients, publishing
from cluster.payloads.decoded import READINGS_MAX
from cluster.wire.content import About
from tests.support.conversation import conversation
from tests.support.web.http_api import OTHER_SECRET, api_of, login, set_users

ROLES = {
    "boss": {"publish": "all", "receive": "all"},
    "truck": {"publish": "kind == 'cold'", "set": {"truck": "{user}"}},
}
THINGS_STACK = {
    "end_device_ids": {"device_id": "roof", "application_ids": {"application_id": "air"}},
    "received_at": "2026-03-01T10:00:00.123456789Z",
    "uplink_message": {
        "f_port": 1,
        "decoded_payload": {"no2": 41.5},
        "rx_metadata": [{"rssi": -90, "snr": 7.5, "location": {"latitude": 1.0, "longitude": 2.0}}],
    },
}
CHIRPSTACK = {
    "time": "2026-03-01T10:00:00+00:00",
    "deviceInfo": {"applicationId": "a-1", "deviceName": "cellar", "devEui": "0101010101010101"},
    "object": {"temp": 3.5},
    "rxInfo": [{"rssi": -70, "snr": 9.0}],
}


async def received(stream, count):
    return [(await anext(stream)).attributes for _ in range(count)]


@conversation
async def test_every_form_of_body_is_published_in_order(tmp_path):
    async with api_of(tmp_path) as api, api.connect() as client:
        stream = await client.subscribe("exists n")
        assert await api.post("publish", {"n": 0, "wind": {"speed": 3}}) == {"published": 1}
        assert await api.post("publish", [{"n": n} for n in range(1, 2000)]) == {"published": 1999}
        assert await api.post("publish", b'\xef\xbb\xbf{"n": 2000}\r\n\r\n{"n": 2001}\r\n') == {"published": 2}
        await api.post("publish", b'{\n  "n": 2002\n}\n')
        await api.post("publish", gzip.compress(b'{"n": 2003}'), headers={"Content-Encoding": "gzip"})
        assert await api.post("publish", []) == {"published": 0}
        found = await received(stream, 2004)
        assert [one["n"] for one in found] == list(range(2004))
        assert found[0]["wind.speed"] == 3


@pytest.mark.full
@conversation
async def test_a_bad_request_gets_its_cause_and_publishes_nothing(tmp_path):
    async with api_of(tmp_path) as api, api.connect() as client:
        stream = await client.subscribe()
        zipped = {"Content-Encoding": "gzip"}
        for path, body, headers, status, cause in [
            ("publish", b"", {}, 400, "the body is empty"),
            ("publish", b"n=1", {}, 400, "the body is not JSON"),
            ("publish", b'{"n": 1}\n{"n": }', {}, 400, "line 2 is not JSON"),
            ("publish", b'{"n": "\xff"}', {}, 400, "Invalid UTF-8"),
            ("publish", b"[" * 100_000, {}, 400, "nested too deeply"),
            ("publish", b"7", {}, 422, "a mapping of names to values"),
            ("publish", b" " * (2 << 20), {}, 413, "larger than 1,048,576 bytes"),
            ("publish", gzip.compress(b" " * (8 << 20)), zipped, 413, "larger than"),
            ("publish", b"not gzip", zipped, 400, "Content-Encoding"),
            ("publish", b"{}\n" * 10_001, {}, 413, "10,000 readings"),
            ("publish?ack=soon", b"{}", {}, 400, "'soon' - at `ack`"),
            ("publish?ack=stored", b"{}", {}, 422, "no matched output"),
            ("publish?ttl=5", b"{}", {}, 400, "unknown parameter 'ttl'; known: ack, valid_for, key"),
            ("publish?key=a&key=b", b"{}", {}, 400, "more than once"),
            ("publish?key=a", b"{}", {}, 400, "needs valid_for"),
            ("publish?valid_for=long", b"{}", {}, 400, "is not a duration"),
            ("publish?valid_for=-1", b"{}", {}, 400, "out of range"),
            ("topics/a/%2B", b"1", {}, 400, "wildcard"),
            ("topics/$SYS/a", b"1", {}, 400, "reserved"),
            ("things-stack", b"\n\x05", {}, 400, "choose the format JSON"),
            ("chirpstack", b"{}", {}, 400, "deviceInfo.applicationId is missing"),
            ("nothing", b"{}", {}, 404, "openapi.json"),
            ("latest", b"{}", {}, 405, "only GET"),
        ]:
            problem = await api.post(path, body, status, headers=headers | {"Connection": "close"})
            assert cause in problem["error"], path
        await api.post("publish", {"last": True})
        assert await received(stream, 1) == [{"last": True}]


@conversation
async def test_each_refused_reading_is_named_and_the_others_are_published(tmp_path):
    set_users(tmp_path, ROLES)
    async with api_of(tmp_path) as api, api.connect("boss") as boss:
        stream = await boss.subscribe()
        batch = [{"kind": "cold", "n": 0, "truck": "other"}, {"kind": "cold", "n": 2**64}, {"n": 2}, {"kind": "cold"}]
        problem = await api.post("publish", batch, 422, user="truck")
        assert (problem["published"], [one["index"] for one in problem["refused"]]) == (2, [1, 2])
        assert "integers go from" in problem["refused"][0]["reason"]
        assert "publishes only" in (await api.post("publish", {"n": 4}, 403, user="truck"))["error"]
        assert await received(stream, 2) == [
            {"kind": "cold", "n": 0, "truck": "truck"},
            {"kind": "cold", "truck": "truck"},
        ]


@conversation
async def test_a_login_is_needed_and_ends_with_its_secret(tmp_path):
    set_users(tmp_path, ROLES, truck={"listeners": ["sdk", "mqtt"]})
    async with api_of(tmp_path) as api:
        for headers in ({}, login("boss", "guess"), login("truck"), {"Authorization": "Digest x"}):
            async with api.http.post("/v1/publish", json={"kind": "cold"}, headers=headers) as response:
                assert (response.status, response.headers["WWW-Authenticate"][:5]) == (401, "Basic")
        await api.post("publish", {}, user="boss")
        set_users(tmp_path, ROLES, boss=OTHER_SECRET, truck={"listeners": ["sdk", "http"]})
        await api.post("publish", {}, 401, user="boss")
        await api.post("publish", {"kind": "cold"}, user="truck")


@conversation
async def test_a_cluster_without_users_serves_only_its_own_machine_and_listed_sites(tmp_path):
    async with api_of(tmp_path, web={"proxies": ["127.0.0.1"], "names": ["board.example"]}) as api:
        assert "no users" in (await api.post("publish", {}, 401, headers={"X-Forwarded-For": "192.0.2.1"}))["error"]
        for site, status in (("https://board.example", 200), ("https://other.example", 403)):
            async with api.http.post("/v1/publish", json={}, headers={"Origin": site}) as response:
                assert response.status == status


@conversation
async def test_a_key_replaces_the_retained_reading(tmp_path):
    async with api_of(tmp_path) as api:
        batch = [{"truck": {"id": 1}, "t": 1}, {"truck": {"id": 2}, "t": 2}, {"t": 3}, {"truck": {"id": 1}, "t": 4}]
        problem = await api.post("publish?valid_for=forever&key={truck.id}", batch, 422)
        assert problem["refused"] == [
            {"index": 2, "reason": "key needs the attribute 'truck.id', which the reading does not have"}
        ]
        assert [one["attributes"]["t"] for one in (await api.get("latest"))["readings"]] == [2, 4]


@pytest.mark.full
@conversation
async def test_a_message_on_a_topic_reaches_mqtt_subscribers_unchanged(tmp_path):
    set_users(tmp_path, ROLES | {"lamps": {"publish": "topic starts_with 'lamp/'"}})
    async with api_of(tmp_path, mqtt={"payloads": [{"topic": "lamp/{lamp}/set"}]}) as api:
        credentials = {"username": "boss", "password": "boss-secret"}
        await api.post("topics/lamp/1/set?retain=true", b"ON", user="lamps")
        async with aiomqtt.Client("127.0.0.1", api.broker.mqtt_port, **credentials) as device:
            await device.subscribe("lamp/#", qos=1)
            assert "warning" in await api.post("topics/lamp/2/set", b"\xff\x00\xfe", user="boss")
            messages = [await anext(device.messages) for _ in range(2)]
        assert [(one.topic.value, one.payload, one.retain) for one in messages] == [
            ("lamp/1/set", b"ON", True),
            ("lamp/2/set", b"\xff\x00\xfe", False),
        ]
        await api.post("topics/door/1/set", b"OPEN", 403, user="lamps")
        (retained,) = (await api.get("latest", user="boss"))["readings"]
        assert retained["attributes"] == {"value": "ON", "lamp": "1", "topic": "lamp/1/set"}
        await api.post("topics/lamp/1/set?retain=true", b"", user="lamps")
        assert (await api.get("latest", user="boss"))["readings"] == []


@conversation
async def test_uplinks_of_network_servers_become_readings(tmp_path):
    set_users(tmp_path, ROLES | {"network": {"publish": "exists station"}})
    async with api_of(tmp_path) as api, api.connect("boss") as boss:
        stream = await boss.subscribe()
        join = {"end_device_ids": THINGS_STACK["end_device_ids"], "join_accept": {}}
        await api.post("things-stack/join", join, 204, user="network")
        await api.post("chirpstack?event=status", CHIRPSTACK, 204, user="network")
        assert await api.post("things-stack", THINGS_STACK, user="network") == {"published": 1}
        await api.post("chirpstack?event=up", CHIRPSTACK, user="network")
        undecoded = THINGS_STACK | {"uplink_message": {"frm_payload": "AQI="}}
        assert "decoder" in (await api.post("things-stack", undecoded, user="network"))["warning"]
        roof, cellar, silent = await received(stream, 3)
        assert roof.items() >= {"station": "roof", "no2": 41.5, "rssi": -90, "topic": "v3/air/devices/roof/up"}.items()
        assert "lat" not in roof
        assert cellar.items() >= {"station": "cellar", "temp": 3.5, "device": "0101010101010101"}.items()
        assert "time" in roof.keys() & cellar.keys()
        assert silent["station"] == "roof"


@pytest.mark.full
@conversation
async def test_a_blocked_publisher_gets_429_and_then_504(tmp_path, monkeypatch):
    monkeypatch.setattr(clients, "REQUESTS_MAX", 1)
    monkeypatch.setattr(publishing, "ACKNOWLEDGE_S", 0.5)
    flow = {"receive_window": 2, "queue_messages": 4, "stall_ms": 600_000}
    async with api_of(tmp_path, flow=flow) as api, api.connect(receive_window=2) as slow:
        stream = await slow.subscribe()
        blocked = asyncio.create_task(api.post("publish", [{"n": n} for n in range(5000)], 504))
        await anext(stream)
        async with api.http.post("/v1/publish", data=json.dumps({})) as response:
            assert (response.status, response.headers["Retry-After"]) == (429, "1")
        assert "may still be delivered" in (await blocked)["error"]


@conversation
async def test_the_least_used_client_gives_way(tmp_path, monkeypatch):
    monkeypatch.setattr(clients, "CLIENTS_MAX", 1)
    set_users(tmp_path, ROLES)
    async with api_of(tmp_path) as api, api.connect("boss") as boss:
        stream = await boss.subscribe()
        for user in ("boss", "boss", "truck", "boss"):
            await api.post("publish", {"kind": "cold"}, user=user)
        first, second, _, fourth = [(await anext(stream)).publisher for _ in range(4)]
        assert first == second != fourth
        assert fourth.startswith("boss/http-")


@conversation
async def test_lists_give_the_same_attributes_on_every_route(tmp_path):
    async with api_of(tmp_path) as api, api.connect() as client:
        stream = await client.subscribe()
        for reading in ({"power": [20, 0], "m": {"x": [{"name": "t", "value": "1"}], "y": []}}, {"s": [7] * 300}):
            answers = [await api.post(path, reading) for path in ("publish", "topics/t")]
            async with aiomqtt.Client("127.0.0.1", api.broker.mqtt_port) as device:
                await device.publish("t", json.dumps(reading), qos=1)
            posted, on_topic, over_mqtt = await received(stream, 3)
            assert posted | {"topic": "t"} == on_topic == over_mqtt
            assert ["'s' is beyond" in one.get("warning", "") for one in answers] == ["s" in reading] * 2


@conversation
async def test_a_payload_rule_splits_messages_and_uplinks(tmp_path):
    set_users(tmp_path, ROLES | {"network": {"publish": "temp < 50"}})
    rules = [
        {"topic": "log/{site}", "root": "rows"},
        {"preset": "chirpstack", "root": "object.log"},
    ]
    async with api_of(tmp_path, mqtt={"payloads": rules}) as api, api.connect("boss") as boss:
        stream = await boss.subscribe()
        rows = [{"temp": 1, "time": 1_772_359_000}, {"temp": 2, "time": 1_772_359_060}]
        for user in ("boss", "network"):
            assert await api.post("topics/log/a?retain=true", {"rows": rows}, user=user) == {"published": 2}
            assert await received(stream, 2) == [one | {"site": "a", "topic": "log/a"} for one in rows]
        assert [one["attributes"]["temp"] for one in (await api.get("latest", user="boss"))["readings"]] == [1, 2]
        assert await api.post("chirpstack", CHIRPSTACK | {"object": {"log": rows}}, user="network") == {"published": 2}
        for row, found in zip(rows, await received(stream, 2), strict=True):
            assert found.items() >= (row | {"station": "cellar"}).items()
        assert await api.post("topics/other", rows, user="boss") == {"published": 2}
        whole = await api.post("topics/log/a", {"rows": rows * (READINGS_MAX // 2 + 1)}, user="boss")
        assert (whole["published"], "delivered whole" in whole["warning"]) == (1, True)


@pytest.mark.full
@conversation
async def test_mqtt_subscribers_get_a_posted_split_message_as_they_get_one_from_mqtt(tmp_path):
    set_users(tmp_path, ROLES | {"cool": {"publish": "temp < 500", "receive": "temp < 50"}})
    bodies = [json.dumps([{"temp": one, "at": "hall " * 20} for one in range(49, 49 + count)]) for count in (2, 400)]
    async with (
        api_of(tmp_path) as api,
        AsyncExitStack() as stack,
    ):

        async def subscriber(user):
            device = aiomqtt.Client("127.0.0.1", api.broker.mqtt_port, username=user, password=f"{user}-secret")
            await (await stack.enter_async_context(device)).subscribe("log/#", qos=1)
            return device.messages

        boss, cool = await subscriber("boss"), await subscriber("cool")
        for user, body in product(("boss", "cool"), bodies):
            await api.post("topics/log/a?retain=true", json.loads(body), user=user)
            assert json.loads((await anext(boss)).payload) == json.loads(body)
            assert json.loads((await anext(cool)).payload) == json.loads(body)[0]
        assert (await api.post("topics/log/a", [{"temp": 1}, {"temp": 501}], 403, user="cool"))["published"] == 1
        assert json.loads((await anext(boss)).payload) == {"temp": 1}
        assert json.loads((await anext(await subscriber("boss"))).payload) == json.loads(bodies[-1])


@conversation
async def test_a_side_topic_is_marked_as_over_mqtt(tmp_path):
    async with api_of(tmp_path) as api, api.connect() as client:
        stream = await client.subscribe("exists n")
        await api.post("topics/homeassistant/light/x/config", {"n": 0})
        assert (await anext(stream))._sent.about == About("discovery")


@conversation
async def test_a_repeated_request_is_published_twice(tmp_path):
    async with api_of(tmp_path) as api, api.connect() as client:
        stream = await client.subscribe("exists n")
        for n in (1, 1, 2):
            await api.post("publish", {"n": n})
        assert [one["n"] for one in await received(stream, 3)] == [1, 1, 2]
