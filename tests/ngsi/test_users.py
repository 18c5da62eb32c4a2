"""Logins, permissions and limits."""

import asyncio

import pytest

from cluster import connect
from cluster.errors import KittiwakeError
from tests.ngsi.support import ROLES, SECRET, login, with_users, write_users
from tests.support.brokers.edge import edge_broker
from tests.support.web.ngsi import endpoint, eventually, ngsi_api


@with_users
async def test_a_user_changes_only_what_the_role_may_publish(api, hook, directory):
    upsert = "POST /v2/entities?options=upsert,keyValues"
    assert (await api("GET /v2/entities")).status == 401
    await api.upsert("R1", headers=login("s1"), owner="s2", t=1)
    await api.ok("PATCH /v2/entities/R1/attrs?options=keyValues", {"t": 2}, **login("s1"))
    for user, line, body, status in [
        ("s1", upsert, {"id": "C1", "type": "Car"}, 403),
        ("s1", "DELETE /v2/entities/R1/attrs/owner", None, 403),
        ("s1", "GET /v2/entities/R1", None, 404),
        ("s2", upsert, {"id": "R1", "type": "Room", "t": 9}, 403),
        ("s2", "DELETE /v2/entities/R1", None, 404),
        ("s2", "POST /v2/op/update", {"actionType": "replace", "entities": [{"id": "R1"}]}, 404),
        ("three", upsert, {"id": "R3", "district": 3}, 403),
    ]:
        assert (await api(line, body, **login(user))).status == status, (user, line)
    found = await api.ok("GET /v2/entities?options=keyValues", **login("maria"))
    assert found == [{"id": "R1", "type": "Room", "owner": "s1", "t": 2}]


@pytest.mark.full
@with_users
async def test_queries_and_notifications_show_only_what_the_role_may_receive(api, hook, directory):
    maria, three = login("maria"), login("three")
    others = await api.subscribe(hook.url, headers=maria, status="inactive")
    own = await api.subscribe(
        hook.url, headers=three, notification={"attrsFormat": "normalized", "metadata": ["previousValue"]}
    )
    assert (await api(f"DELETE {others}", **three)).status == 404
    assert [one["id"] for one in await api.ok("GET /v2/subscriptions", **three)] == [own[-24:]]
    await api.upsert("hidden", "Secret", maria, district=2)
    await api.upsert("moved", headers=maria, district=2)
    await api.upsert("moved", headers=maria, district=3)
    assert await hook.values("district", 1) == [{"type": "Number", "value": 3, "metadata": {}}]
    assert await api.ok("GET /v2/entities?options=values", **three) == [[3]]
    assert await api.ok("GET /v2/types?options=values", **three) == ["Room"]
    assert (await api("DELETE /v2/entities/moved", **three)).status == 403

    write_users(directory, ROLES | {"district": {"receive": "district == 22"}})

    async def is_changed():
        return await api.ok("GET /v2/entities", **three) == []

    await eventually(is_changed)
    for district in (3, 22):
        await api.upsert("moved", headers=maria, district=district, n=1)
    assert (await hook.next()).entity["district"]["value"] == 22


@with_users
async def test_a_batch_counts_against_the_rate_limit(api, hook, directory):
    batch = {"actionType": "append", "entities": [{"id": f"E{n}"} for n in range(100)]}
    await api.ok("POST /v2/op/update", batch, **login("slow"))
    refused = await api("POST /v2/entities", {"id": "late"}, **login("slow"))
    assert (refused.status, refused.headers["Retry-After"]) == (429, "1")
    await api.ok("POST /v2/entities", {"id": "late"}, **login("maria"))


@pytest.mark.full
def test_other_users_can_neither_read_credentials_nor_change_the_records(tmp_path):
    async def run():
        write_users(tmp_path, ROLES)
        three, maria = login("three"), login("maria")
        async with (
            edge_broker(tmp_path) as broker,
            endpoint() as hook,
            connect(broker.url, user="maria", password=SECRET) as client,
        ):
            async with ngsi_api(broker.config) as api:
                custom = {"httpCustom": {"url": f"{hook.url}/s3cret", "headers": {"X-Key": "s3cret"}}}
                path = await api.subscribe(None, headers=three, notification=custom)
                await api.upsert("R1", headers=maria, district=2)
                assert "s3cret" not in str(await api.server.subscriptions.storage.load("ngsi.subscription"))
            everything = "exists id or exists ngsi.writer or exists ngsi.subscription"
            records = await (await client.subscribe(everything, initial="valid")).caught_up()
            assert [one.attributes["id"] for one in records] == ["R1"]
            for key in ("ngsi#writer", f"ngsi#subscription#{path[-24:]}", "ngsi##/#Room#R1"):
                with pytest.raises(KittiwakeError, match="may not replace"):
                    await client.unpublish(key=key)
                with pytest.raises(KittiwakeError, match="may not replace"):
                    await client.publish({"n": 1}, key=key, valid_for=60)
            async with ngsi_api(broker.config) as api:
                await api.ok("PATCH /v2/entities/R1/attrs?options=keyValues", {"district": 3}, **maria)
                assert (await hook.next()).headers["X-Key"] == "s3cret"

    asyncio.run(run())
