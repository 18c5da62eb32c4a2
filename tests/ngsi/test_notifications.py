"""Subscriptions, and the delivery of their notifications."""

import asyncio
import json
import re
import shlex

import pytest

from tests.support.manual import blocks, marked
from tests.support.web.ngsi import endpoint, eventually, ngsi_api, scenario


async def statistics(api, path, field):
    async def shown():
        notification = (await api.ok(f"GET {path}"))["notification"]
        return field in notification and notification

    return await eventually(shown)


@scenario
async def test_a_notification_has_the_whole_entity_and_the_headers(api, hook, broker):
    scope = {"Fiware-Service": "city", "Fiware-ServicePath": "/air"}
    await api.upsert("R1", headers=scope, t=20, h=40)
    notification = {"attrsFormat": "normalized", "metadata": ["previousValue", "actionType"]}
    path = await api.subscribe(hook.url, {"attrs": ["t"], "expression": {"q": "h>30"}}, scope, notification)
    await api.upsert("R1", t=99, h=99)  # another service
    await api.upsert("R1", headers=scope, t=20, h=20)  # t is unchanged
    await api.upsert("R1", headers=scope, t=21)  # the expression is false
    await api.upsert("R1", headers=scope, h=50)
    await api.upsert("R1", headers={**scope, "Fiware-Correlator": "c1"}, t=22)
    received = await hook.next()
    changed = {"previousValue": {"type": "Number", "value": 21}, "actionType": {"type": "Text", "value": "update"}}
    t = {"type": "Number", "value": 22, "metadata": changed}
    h = {"type": "Number", "value": 50, "metadata": {"previousValue": {"type": "Number", "value": 50}}}
    assert json.loads(received.body) == {
        "subscriptionId": path[-24:],
        "data": [{"id": "R1", "type": "Room", "t": t, "h": h}],
    }
    expected = {**scope, "Ngsiv2-AttrsFormat": "normalized", "Fiware-Correlator": "c1; cbnotif=1"}
    assert {name: received.headers[name] for name in expected} == expected


@pytest.mark.full
@scenario
async def test_close_updates_are_all_notified_in_order_despite_dead_endpoints(api, hook, broker):
    async with endpoint() as hanging, endpoint() as failing:
        hanging.status, failing.status = None, 503
        paths = [await api.subscribe(one.url) for one in (hanging, failing, hook)]
        rooms = [{"id": "R1", "n": n} for n in range(40)]
        await api.ok("POST /v2/op/update?options=keyValues", {"actionType": "append", "entities": rooms})
        assert await hook.values("n", 40) == list(range(40))
        assert "503" in (await statistics(api, paths[1], "failsCounter"))["lastFailureReason"]
        assert hanging.attempted.is_set()
        failing.status = 200
        assert await failing.values("n", 40) == list(range(40))


@pytest.mark.full
@scenario
async def test_waiting_notifications_survive_the_server_and_follow_a_corrected_url(api, hook, broker):
    async with endpoint() as wrong:
        wrong.status = 404
        path = await api.subscribe(wrong.url)
        for n in range(5):
            await api.upsert("R1", n=n)
        await api.server.close()
        async with ngsi_api(broker.config) as second:
            await statistics(second, path, "failsCounter")
            await second.ok(f"PATCH {path}", {"notification": {"http": {"url": hook.url}, "attrsFormat": "keyValues"}})
            await second.upsert("R1", n=5)
            assert await hook.values("n", 6) == list(range(6))


@scenario
async def test_subscriptions_of_one_endpoint_share_a_queue_until_the_last_is_deleted(api, hook, broker):
    paths = [await api.subscribe(hook.url) for _ in range(3)]
    queues = api.server.subscriptions._queues
    (name,) = queues
    await api.ok(f"DELETE {paths[1]}")
    await api.upsert("R1", n=1)
    notified = [json.loads((await hook.next()).body)["subscriptionId"] for _ in range(2)]
    assert notified == [paths[0][-24:], paths[2][-24:]]
    for path in paths[::2]:
        await api.ok(f"DELETE {path}")
    async with api.server.subscriptions.storage.connect(f"/queue-{name}", durable=True) as client:
        assert not client.resumed


@scenario
async def test_oneshot_throttling_expiry_and_status(api, hook, broker):
    limited = [{"status": "oneshot"}, {"throttling": 3600}, {"expires": "2020-01-01"}, {"status": "inactive"}, {}]
    paths = [await api.subscribe(hook.url, **fields) for fields in limited]
    await asyncio.gather(*(api.upsert(f"R{n}", n=n) for n in range(4)))
    await api.ok(f"PATCH {paths[0]}", {"description": "stays inactive"})
    await api.upsert("R0", n=9)
    notified = [json.loads((await hook.next()).body)["subscriptionId"] for _ in range(7)]
    assert [notified.count(path[-24:]) for path in paths] == [1, 1, 0, 0, 5]
    async with ngsi_api(broker.config) as second:
        statuses = [one["status"] for one in await second.ok("GET /v2/subscriptions")]
        assert statuses == ["inactive", "active", "expired", "inactive", "active"]


@scenario
async def test_alteration_types(api, hook, broker):
    types = ["entityUpdate", "entityDelete"]
    await api.subscribe(hook.url, {"alterationTypes": types}, notification={"attrs": ["alterationType"]})
    for n in (1, 1, 2):
        await api.upsert("R1", n=n)
    await api.ok("DELETE /v2/entities/R1")
    assert await hook.values("alterationType", 3) == ["entityUpdate", "entityChange", "entityDelete"]


@scenario
async def test_values_stay_text_in_custom_notifications(api, hook, broker):
    custom = {
        "url": hook.url + "/${name}",
        "method": "PUT",
        "qs": {"n": "${name}"},
        "headers": {"X-Name": "a%3D${name}", "Accept": ""},
        "json": {"name": "is ${name}", "t": "${t}", "none": "${absent}"},
    }
    await api.subscribe(None, notification={"httpCustom": custom})
    name = "a/b?c&d\r\nñ%41${t}"
    await api.upsert("R1", name=name, t=2.5)
    received = await hook.next()
    assert (received.method, received.url.parts, dict(received.url.query)) == (
        "PUT",
        ("/", "notify", name),
        {"n": name},
    )
    assert received.headers["X-Name"] == "a=a/b?c&d%0D%0A%C3%B1%41${t}"
    assert json.loads(received.body) == {"name": f"is {name}", "t": 2.5, "none": None}


@scenario
async def test_a_rejected_notification_is_counted_and_failures_deactivate(api, hook, broker):
    hook.status = 400
    path = await api.subscribe(hook.url, notification={"maxFailsLimit": 1})
    await api.upsert("R1", n=1)
    assert (await statistics(api, path, "lost"))["lost"] == 1
    assert (await api.ok(f"GET {path}"))["status"] == "active"
    await api.upsert("R1", n=2)

    async def is_inactive():
        return (await api.ok(f"GET {path}"))["status"] == "inactive"

    await eventually(is_inactive)


@scenario
async def test_the_example_in_the_manual(api, hook, broker):
    for line in re.split(r"^curl ", blocks(marked("how-to/connect-fiware.md", "example"), "sh")[0], flags=re.M)[1:]:
        url, *options = shlex.split(line.replace("http://localhost:8668/v2/notify", hook.url))
        method, body = ("POST", options[-1].encode()) if options else ("GET", None)
        found = await api.ok(f"{method} {url.removeprefix('localhost:1026')}", body)
    assert found == [{"id": "Station:28", "type": "Station", "no2": 45.5}]
    assert (await hook.next()).entity["no2"]["value"] == 45.5
