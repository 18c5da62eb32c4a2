"""Tests `/v1/latest` and `/v1/events`."""

import asyncio
import subprocess
import sys
import time
from pathlib import Path

import pytest
import yaml

from actors.broker.storage.users_file import write_users
from actors.services.web.api import receiving
from tests.support.conversation import conversation
from tests.support.outside import NODE
from tests.support.users.tokens import ISSUER, keys, public, token
from tests.support.web.http_api import OTHER_SECRET, api_of, set_users

OUTPUT = {"path": "output", "all": True}
ROLES = {"boss": {"publish": "all", "receive": "all", "past": "1d"}, "viewer": {"receive": "n >= 0"}}
EVENT_SOURCE = Path(sys.prefix, "node/node_modules/eventsource")


@pytest.mark.full
@conversation
async def test_a_stream_has_readings_and_the_results_of_rules(tmp_path):
    async with api_of(tmp_path) as api:
        await api.post("publish?valid_for=1h", {"t": 9, "truck": "a", "note": "one\n\nevent: two"})
        async with (
            api.events(filter="t > 8", initial="valid") as warm,
            api.events(filter="exists t then when t > 8 per truck lifetime 1s") as alarms,
        ):
            await api.post("publish", [{"t": 3, "truck": "b"}, {"t": 10, "truck": "b"}])
            (_, retained), (name, live) = await warm.next(), await warm.next()
            assert (retained["initial"], retained["attributes"]["note"]) == (True, "one\n\nevent: two")
            assert (name, live["attributes"], "initial" in live) == ("message", {"t": 10, "truck": "b"}, False)
            assert (await alarms.next())[1].items() >= {"what": "entered", "per": "b"}.items()
            assert await alarms.next() == ("end", {})


@pytest.mark.full
@conversation
async def test_a_bad_subscription_gets_a_status_before_the_stream_begins(tmp_path):
    set_users(tmp_path, ROLES)
    async with api_of(tmp_path, web={"viewers_per_address": 1}) as api:
        for route in ("events", "latest"):
            assert "position 3" in (await api.get(route, 400, "boss", filter="n >> 1"))["error"]
            assert "receives only" in (await api.get(route, 403, "viewer", filter="n < 0"))["error"]
            await api.get(route, 401)
        assert "/v1/events" in (await api.get("latest", 400, "boss", filter="true then when n > 1"))["error"]
        assert "needs per" in (await api.get("latest", 400, "boss", since="1h"))["error"]
        assert "output" in (await api.get("events", 422, "boss", since="1h"))["error"]
        await api.request("GET", "events", 400, "boss", headers={"Last-Event-ID": "nan"})
        async with api.events("boss"):
            await api.get("latest", 429, "boss")
            async with api.events("boss", "17.5") as resuming:  # an EventSource would give up after status 429
                assert ((await resuming.next())[0], resuming.last_id) == ("failure", "17.5")


@pytest.mark.full
@conversation
async def test_the_past_resumes_a_stream_or_a_gap_is_reported(tmp_path):
    set_users(tmp_path, ROLES)
    async with api_of(tmp_path, output=OUTPUT) as api:
        async with api.events("boss") as first:
            await api.post("publish", {"n": 0, "truck": "a"}, user="boss")
            assert await first.values("n", 1) == [0]
        await api.post("publish", [{"n": 1, "truck": "b"}, {"n": 2, "truck": "a"}, {"n": 3}], user="boss")
        async with api.events("boss", first.last_id) as resumed, api.events("viewer", first.last_id) as without_past:
            await api.post("publish", {"n": 4}, user="boss")
            assert await resumed.values("n", 5) == [0, 1, 2, 3, 4]
            assert (await without_past.next())[0] == "gap"
            assert await without_past.values("n", 1) == [4]
        last = await api.get("latest", user="boss", since="1m", per="truck")
        assert sorted(one["attributes"]["n"] for one in last["readings"]) == [1, 2]
        await api.get("latest", 422, "boss", since="1m", per="truck", limit=1)


@pytest.mark.full
@conversation
async def test_a_stream_ends_with_its_login_and_a_ticket_with_its_stream(tmp_path, monkeypatch):
    monkeypatch.setattr(receiving, "HEARTBEAT_S", 3600)
    set_users(tmp_path, ROLES)
    async with api_of(tmp_path) as api:
        ticket = (await api.post("tickets", b"", user="viewer"))["ticket"]
        await api.post(f"publish?ticket={ticket}", {}, 401)
        async with api.events(ticket=ticket) as stream:
            await api.post("publish", [{"n": -1}, {"n": 1}], user="boss")
            assert await stream.values("n", 1) == [1]
            set_users(tmp_path, ROLES, viewer=OTHER_SECRET)
            assert (await stream.next())[0] == "failure"
        await api.get("events", 401, ticket=ticket)
        monkeypatch.setattr(receiving, "TICKET_S", 0)
        await api.get("events", 401, ticket=(await api.post("tickets", b"", user="boss"))["ticket"])


@pytest.mark.full
@conversation
async def test_a_stream_continues_while_its_connection_point_is_replaced(tmp_path):
    async with api_of(tmp_path) as api, api.events(filter="exists n") as stream:

        async def scale():
            await api.broker.admin.scale(connection_points=2)
            await api.broker.admin.replace("connection_point", 0)

        scaling, count = asyncio.create_task(scale()), 0
        while not scaling.done():
            await api.post("publish", {"n": count})
            count += 1
        await scaling
        await api.post("publish", {"n": count})
        for n in range(count + 1):
            name, data = await stream.next()
            assert (name, data.get("attributes")) == ("message", {"n": n}), data


@pytest.mark.full
@conversation
async def test_partial_accepts_an_incomplete_past(tmp_path):
    async with api_of(tmp_path):  # this run stores nothing
        pass
    async with api_of(tmp_path, output=OUTPUT) as api:
        await api.post("publish", {"n": 0})
        assert "partial" in (await api.get("latest", 422, since="1h", per="n"))["error"]
        assert len((await api.get("latest", since="1h", per="n", partial="true"))["readings"]) == 1
        for last_id in ("", str(time.time())):
            async with api.events(last_id=last_id, since="1h", partial="true") as stream:
                events = dict([await stream.next(), await stream.next()])
                assert (events["message"]["attributes"], events["gap"]["code"]) == ({"n": 0}, "incomplete")
        assert "needs since" in (await api.get("events", 400, partial="true"))["error"]


@pytest.mark.full
@conversation
async def test_a_stream_with_since_in_its_filter_resumes(tmp_path):
    async with api_of(tmp_path, output=OUTPUT) as api:
        await api.post("publish", {"n": 0})
        async with api.events(last_id=str(time.time()), filter="exists n since 1h before now") as stream:
            assert await stream.values("n", 1) == [0]
            assert await stream.next() == ("end", {})


@conversation
async def test_an_idle_stream_advances_its_id_and_ends_with_its_caller(tmp_path, monkeypatch):
    async with api_of(tmp_path, web={"viewers_per_address": 1}) as api:
        monkeypatch.setattr(receiving, "POLL_S", 0.01)
        monkeypatch.setattr(receiving, "HEARTBEAT_S", 3600)
        async with api.events() as abandoned:
            abandoned.response.close()
        monkeypatch.setattr(receiving, "HEARTBEAT_S", 0.01)
        while (response := await api.http.get("/v1/events")).status == 429:
            await response.read()
        async with response:
            blocks = [await response.content.readuntil(b"\n\n") for _ in range(3)]
        first, _, last = (float(one.partition(b"id: ")[2]) for one in blocks)
        assert last > first


@pytest.mark.full
@conversation
async def test_a_bearer_token_publishes_and_subscribes(tmp_path):
    (tmp_path / "jwks.json").write_text(keys(public("ES", "ES256", kid="one")))
    tokens = {"issuer": ISSUER, "audience": "kittiwake", "keys": "jwks.json"}
    write_users(tmp_path / "users.yaml", yaml.safe_dump({"roles": ROLES, "users": {}, "tokens": tokens}))

    def bearer(role, left_s=600):
        return {"Authorization": f"Bearer {token(role=role, iat=None, exp=int(time.time()) + left_s)}"}

    async with api_of(tmp_path) as api:
        await api.post("publish?valid_for=1h", [{"n": -1}, {"n": 1}], headers=bearer("boss"))
        await api.post("publish", {"n": 2}, 403, headers=bearer("viewer"))
        await api.post("publish", {"n": 3}, 401, headers=bearer("boss", -600))
        found = await api.request("GET", "latest", headers=bearer("viewer"))
        assert [one["attributes"] for one in found["readings"]] == [{"n": 1}]


@pytest.mark.full
@pytest.mark.skipif(not EVENT_SOURCE.exists(), reason="eventsource: run .ci/node-clients")
@conversation
async def test_an_event_source_reads_the_stream(tmp_path):
    program = """
        const source = new (require("eventsource").EventSource)(process.argv[1]);
        source.onmessage = (event) => { console.log(JSON.parse(event.data).attributes.note); source.close(); };
    """
    async with api_of(tmp_path) as api:
        await api.post("publish?valid_for=1h", {"note": "año"})
        command = [NODE, "-e", program, f"{api.url}/v1/events?initial=valid"]
        done = await asyncio.to_thread(
            subprocess.run, command, cwd=EVENT_SOURCE.parents[1], capture_output=True, timeout=60, check=True
        )
    assert done.stdout.decode() == "año\n"


@pytest.mark.full
@conversation
async def test_current_tests_where_each_device_is_now(tmp_path, monkeypatch):
    set_users(tmp_path, ROLES | {"viewer": {"receive": 'van == "parked"', "past": "1d"}})
    depot, away, now = {"lat": 60.17, "lon": 24.94}, {"lat": 60.2, "lon": 25.0}, time.time()
    trips = {
        "left": [depot, away],
        "parked": [away, depot | {"battery": 90, "cells": [1, 9]}, {"battery": 10, "cells": [2]}],
        "no fix": [depot, {"lat": 0, "lon": 0}, {"lat": 91, "lon": 181}, {"lat": 60.2}, {"lat": None, "lon": None}],
        "backlog": [away | {"time": now - 60}, depot | {"time": now - 600}],
        "ahead": [depot | {"time": now + 1800}, away],
        "rollover": [depot | {"time": now - 600}, away | {"time": now - 60 - 1024 * 7 * 86_400}],
        "never": [{"lat": 0, "lon": 0}],
    }
    near = "near(lat, lon, 60.17, 24.94, 500)"
    async with api_of(tmp_path, output=OUTPUT) as api:
        readings = [{"van": van} | one for van, trip in trips.items() for one in trip]
        await api.post("publish?valid_for=1h", readings, user="boss")

        async def vans(filter, user="boss", current="true", **more):
            found = await api.get("latest", user=user, filter=filter, per="van", current=current, **more)
            return {one["attributes"].pop("van"): one["attributes"] for one in found["readings"]}

        assert (await vans(near, current="false")).keys() == trips.keys() - {"never"}
        for source in ({}, {"since": "1m"}):
            parked = depot | {"battery": 10, "cells.0": 2}
            assert await vans(near, **source) == {"parked": parked, "no fix": depot}
            assert await vans(near, "viewer", **source) == {"parked": parked}
        assert (await vans(f"not {near}")).keys() == {"left", "backlog", "ahead", "rollover"}
        assert (await vans(f"{near} and battery < 20", limit=1)).keys() == {"parked"}
        assert await vans("lat < 1 or any(cells) == 9") == {}
        assert "needs per" in (await api.get("latest", 400, "boss", current="true"))["error"]
        for per, source in ("customer,van", {}), ("vna", {"since": "1m"}):
            found = await api.get("latest", user="boss", current="true", per=per, **source)
            assert not found["readings"]
            assert f"has the attribute {per!r}" in found["warning"]
            assert ("add since" in found["warning"]) == (not source)
        asked = {"current": "true", "per": "van"}
        assert await api.get("latest", user="boss", filter="lat < 1", **asked) == {"readings": []}
        await api.get("latest", 400, "boss", filter="n >> 1", **asked)
        await api.get("latest", 400, "boss", filter='condition == "warm"', **asked)
        await api.get("latest", 422, "boss", filter=near, limit=1, **asked)
        monkeypatch.setattr(receiving, "DEVICES_MAX", 5)
        assert "5 devices" in (await api.get("latest", 422, "boss", filter=near, **asked))["error"]
