"""What one tenant's subscriptions can cost the others, and what they can learn about them."""

import asyncio

import pytest
import uvloop

from actors.services.ngsi import server
from cluster.helpers import turns
from cluster.ngsi import triggers
from cluster.ngsi.changes import Change
from cluster.ngsi.entity import Attribute, Entity
from cluster.ngsi.errors import NgsiError
from cluster.ngsi.notification import notification_request
from cluster.ngsi.query import Expression, Query, Selector
from cluster.ngsi.subscription import Subscription, parse_definition
from tests.ngsi.support import ROLES, login, with_users, write_users
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.web.ngsi import endpoint, eventually, ngsi_api, scenario

EVERYTHING = {"entities": [{"idPattern": ".*"}]}


def entity(id="a", **values):
    return Entity("", "/", "Room", id, {name: Attribute("Text", value) for name, value in values.items()})


def request_for(one, **custom):
    definition = parse_definition(
        {"subject": EVERYTHING, "notification": {"httpCustom": {"url": "http://h/", **custom}}}
    )
    return notification_request(Subscription("s", "", (), "", None, 1, definition), Change(one, "entityCreate"))


@pytest.mark.parametrize(
    "custom",
    [{"payload": "${t}" * 256}, {"json": ["${t}"] * 256}, {"headers": {"a": "${t}" * 256}}, {"qs": {"a": "${t}" * 9}}],
)
def test_macros_insert_a_limited_text(custom):
    request_for(entity(t="x" * 1000), **custom)
    with pytest.raises(NgsiError, match="more than 262,144 characters"):
        request_for(entity(t="x" * 30_000), **custom)


@pytest.mark.parametrize("path", ["${id}/state", "${dot}/state", "${dot}${dot}/state", "%2e${dot}/state", "${id}?a=b"])
def test_a_value_never_forms_a_dot_segment(path):
    with pytest.raises(NgsiError, match="segment"):
        request_for(entity("..", dot="."), url=f"http://h/api/devices/{path}")
    assert request_for(entity(".."), url="http://h/./v${id}?a=/${id}").url == "http://h/./v..?a=/.."


@scenario
async def test_a_request_that_cannot_be_built_is_reported_and_holds_up_nothing(api, hook, broker):
    path = await api.subscribe(None, notification={"httpCustom": {"url": hook.url + "/${id}/state"}})
    await api.upsert("..")
    await api.upsert("b")
    assert (await hook.next()).url.path == "/notify/b/state"

    async def lost():
        shown = (await api.ok(f"GET {path}"))["notification"]
        return shown.get("lost") and shown

    assert "segment" in (await eventually(lost))["lastFailureReason"]


def test_patterns_and_statements_have_bounded_work():
    selectors = [Selector(id_pattern=f"\\pL{{5}}{n}") for n in range(8)]
    with pytest.raises(NgsiError, match="instructions"):
        Query((), selectors, Expression())
    Query((), selectors, Expression(), is_stored=True)
    for q, short, long in (("a~=x.{200}y", "x" * 100, "x" * 60_000), ("a!=2;" * 64, [1] * 100, [1] * 30_000)):
        query = Query((), [], Expression(q=q))
        with pytest.raises(NgsiError, match="too costly"):
            query.matches(entity(a=long))
        query.matches(entity(a=short))


@with_users
async def test_a_subscription_is_not_tested_on_an_entity_that_its_owner_cannot_read(api, hook, directory):
    near = {"q": "price>100", "georel": "near;maxDistance:1000", "geometry": "point", "coords": "40,-3"}
    path = await api.subscribe(hook.url, {"expression": near}, login("three"))
    for district in (2, 3):
        body = {"id": f"D{district}", "price": {"value": 101}, "district": {"value": district}}
        body["location"] = {"type": "geo:box", "value": ["39,-4", "41,-2"]}
        await api.ok("POST /v2/entities", body, **login("maria"))
        shown = await api.ok(f"GET {path}", **login("three"))
        assert (f"D{district}" in shown["notification"].get("lastFailureReason", "")) == (district == 3)


@conversation
async def test_subscriptions_endpoints_and_pending_updates_have_a_share_per_user(tmp_path, monkeypatch):
    monkeypatch.setattr(triggers, "BY_PATTERN_MAX", 10)
    monkeypatch.setattr(server, "PENDING_BYTES", 2 * server.REQUEST_BYTES)
    write_users(tmp_path, ROLES)
    async with (
        edge_broker(tmp_path, durable={"sessions": 9}) as broker,
        endpoint() as hook,
        ngsi_api(broker.config) as api,
    ):

        async def subscribe(user, path):
            body = {"subject": EVERYTHING, "notification": {"http": {"url": hook.url + path}}}
            reply = await api("POST /v2/subscriptions", body, **login(user))
            return "" if reply.status == 201 else reply.body["description"]

        assert [await subscribe("three", f"/{path}") for path in "abcdefgh"] == [""] * 8
        assert "durable.sessions" in await subscribe("three", "/i")
        assert [await subscribe("three", "/a") for _ in range(2)] == ["", ""]
        assert "10 subscriptions with an idPattern, the limit" in await subscribe("three", "/a")
        assert await subscribe("maria", "/a") == ""
        assert "the limit" in await subscribe("maria", "/a")
        body = {"id": "a", "type": "Room", "t": {"value": "x" * 2 * server.REQUEST_BYTES}}
        assert (await api("POST /v2/entities", body, **login("s1"))).status == 429
        await api.upsert("a", headers=login("s1"))


@pytest.mark.full
@conversation
async def test_entities_have_a_share_per_user(tmp_path):
    write_users(tmp_path, {role: {"publish": "all"} for role in ROLES})
    async with edge_broker(tmp_path, valid={"publications": 16}) as broker, ngsi_api(broker.config) as api:
        for user, count in (("s1", 15), ("maria", 2)):  # the server's own record is the sixteenth
            replies = [await api("POST /v2/entities", {"id": f"{user}{n}"}, **login(user)) for n in range(count + 1)]
            assert [one.status for one in replies] == [201] * count + [503]


@pytest.mark.full
@scenario
async def test_a_batch_in_turns_keeps_its_order_and_reports_an_oversize_entity(api, hook, broker):
    await api.subscribe(hook.url, {"expression": {"q": "kept"}})
    await api.subscribe(hook.url + "/once", {"expression": {"q": "!kept"}}, status="oneshot")
    entities = [{"id": f"e{n}", "n": n} if n % 10 else {"id": "a", "n": n, "kept": 1} for n in range(150)]
    body = {"actionType": "append", "entities": [*entities, {"id": "large", "a": [1] * 40_000}]}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(turns, "TURN_S", 0)
        reply = await api("POST /v2/op/update?options=keyValues", body)
    assert reply.body["error"] == "PartialUpdate"
    assert reply.body["description"].startswith("1 of 151 updates failed: entity number 151")
    received = [await hook.next() for _ in range(16)]
    assert [one.entity["n"] for one in received if one.url.path == "/notify"] == [*range(0, 150, 10)]


def test_long_work_lets_other_tasks_run_on_uvloop(monkeypatch):
    async def work():
        turn, iterations = turns.Turn(), []
        for _ in range(3):
            asyncio.get_running_loop().call_soon(iterations.append, None)
            await turn.wait()
        assert len(iterations) == 3
        asyncio.get_running_loop().call_soon(iterations.clear)
        assert [len(iterations) async for _ in turns.in_turns("ab")] == [3, 0]

    monkeypatch.setattr(turns, "TURN_S", -1)
    uvloop.run(work())
