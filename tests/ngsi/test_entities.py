"""Entities, attributes, batches and queries, through HTTP."""

import asyncio

import pytest

from actors.services.web.console.publications import SeenPublication
from cluster.client import connect
from cluster.config.ngsi import SERVER_CLIENT_ID
from cluster.language import parse
from cluster.ngsi.query import Query
from cluster.output.rows import Row, table_of
from cluster.output.subscribed import subscribed_rows
from tests.support.web.ngsi import eventually, ngsi_api, scenario

ROOM = {"id": "R1", "type": "Room", "t": {"value": 21.5, "metadata": {"unit": {"value": "CEL"}}}}


async def ids(api, query, **headers):
    return [one["id"] for one in await api.ok(f"GET /v2/entities?{query}", **headers)]


@scenario
async def test_an_entity_is_created_changed_and_deleted(api, hook, broker):
    created = await api("POST /v2/entities", ROOM, Fiware_Correlator="abc")
    assert (created.status, created.headers["Location"]) == (201, "/v2/entities/R1?type=Room")
    assert created.headers["Fiware-Correlator"] == "abc"
    assert (await api("POST /v2/entities", ROOM)).status == 422
    await api.ok(
        "POST /v2/entities/R1/attrs", {"t": {"value": 22}, "at": {"type": "DateTime", "value": "2017-01-01T01+01"}}
    )
    assert await api.ok("GET /v2/entities/R1") == {
        "id": "R1",
        "type": "Room",
        "t": {"type": "Number", "value": 22, "metadata": {"unit": {"type": "Text", "value": "CEL"}}},
        "at": {"type": "DateTime", "value": "2017-01-01T00:00:00.000Z", "metadata": {}},
    }
    await api.ok("PUT /v2/entities/R1/attrs/t/value", b"23", Content_Type="text/plain")
    assert await api.ok("GET /v2/entities/R1/attrs/t/value") == 23
    await api.ok("PUT /v2/entities/R1/attrs/t?options=overrideMetadata", {"value": [1]})
    assert await api.ok("GET /v2/entities/R1/attrs/t") == {"type": "StructuredValue", "value": [1], "metadata": {}}
    partial = await api("PATCH /v2/entities/R1/attrs?options=keyValues", {"t": 5, "other": 1})
    assert (partial.status, partial.body["error"]) == (422, "PartialUpdate")
    await api.ok("DELETE /v2/entities/R1/attrs/at")
    assert await api.ok("GET /v2/entities/R1/attrs?options=keyValues") == {"t": 5}
    await api.ok("PUT /v2/entities/R1/attrs?options=keyValues", {"h": 40})
    assert await api.ok("GET /v2/types") == [{"type": "Room", "attrs": {"h": {"types": ["Number"]}}, "count": 1}]
    await api.ok("DELETE /v2/entities/R1")
    assert (await api("GET /v2/entities/R1")).status == 404


@scenario
async def test_a_query_by_type_tests_no_entity_of_another_type(api, hook, broker):
    for number, type in enumerate(["Room", "Car", "Bin", "Car", "Room", "Bin", "Room"]):
        await api.ok("POST /v2/entities?options=keyValues", {"id": f"E{number}", "type": type, "t": number})
    await api.ok("DELETE /v2/entities/E4")
    await api.ok("PATCH /v2/entities/E0/attrs?options=keyValues", {"t": 9})
    tested, matches = [], Query.matches
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Query, "matches", lambda query, one: (tested.append(one.type), matches(query, one))[1])
        assert await ids(api, "type=Room,Car,Bus&q=t>1") == ["E0", "E3", "E6"]
        assert tested == ["Room", "Car", "Car", "Room"]
    mixed = await api.ok("POST /v2/op/query", {"entities": [{"idPattern": ".*", "type": "Bin"}, {"id": "E1"}]})
    assert [one["id"] for one in mixed] == ["E1", "E2", "E5"]


@scenario
async def test_services_paths_and_types_keep_entities_apart(api, hook, broker):
    for number, (service, path, type) in enumerate(
        [("a", "/x", "T"), ("A", "/x/y", "T"), ("a", "/xy", "U"), ("b", "/x", "T")]
    ):
        await api.upsert("E", type, {"Fiware-Service": service, "Fiware-ServicePath": path}, n=number)
    for path, numbers in (("/x", [0]), ("/x/#", [0, 1]), ("/#", [0, 1, 2]), ("/xy, /x/y", [1, 2]), ("/", [])):
        found = await api.ok("GET /v2/entities?options=values", Fiware_Service="a", Fiware_ServicePath=path)
        assert found == [[number] for number in numbers]
    assert (await api("GET /v2/entities/E", Fiware_Service="a")).status == 409
    assert await api.ok("GET /v2/entities/E?type=U&options=values", Fiware_Service="a") == [2]
    assert await ids(api, "") == []


@scenario
async def test_a_batch_applies_its_updates_in_order_and_reports_the_rest(api, hook, broker):
    rooms = [{"id": f"R{n % 30}", "type": "Room", "n": n} for n in range(60)]
    await api.ok("POST /v2/op/update?options=keyValues", {"actionType": "append", "entities": rooms})
    page = await api("GET /v2/entities?options=count,values&orderBy=!n&limit=2&offset=1")
    assert (page.body, page.headers["Fiware-Total-Count"]) == ([[58], [57]], "30")
    assert await ids(api, "") == [f"R{n}" for n in range(20)]
    reply = await api("POST /v2/op/update", {"actionType": "delete", "entities": [{"id": "R1"}, {"id": "nowhere"}]})
    assert reply.body["error"] == "PartialUpdate"
    assert "nowhere" in reply.body["description"]
    query = {"entities": [{"idPattern": "^R[0-2]$"}], "attrs": ["n"], "expression": {"q": "n>30"}}
    assert await api.ok("POST /v2/op/query?options=keyValues", query) == [{"id": "R2", "type": "Room", "n": 32}]


@scenario
async def test_geographical_queries_sort_by_distance_and_refuse_only_nearby_shapes(api, hook, broker):
    for id, latitude in (("far", 40.5), ("near", 40.41), ("away", 45)):
        place = {"type": "geo:json", "value": {"type": "Point", "coordinates": [-3.7, latitude]}}
        await api.ok("POST /v2/entities", {"id": id, "location": place})
    around = "georel=near;maxDistance:20000&geometry=point&coords=40.4,-3.7&orderBy=geo:distance"
    assert await ids(api, around) == ["near", "far"]
    assert await ids(api, "georel=coveredBy&geometry=polygon&coords=40,-4;40,-3;40.45,-3;40.45,-4;40,-4") == ["near"]
    assert await ids(api, "georel=disjoint&geometry=box&coords=41,-3;40,-4") == ["away"]
    ring = [[179, 40], [179, 41], [178, 41], [179, 40]]
    area = {"type": "geo:json", "value": {"type": "MultiPolygon", "coordinates": [[ring]]}}
    for id, place in (("line", {"type": "geo:line", "value": ["1,-4", "2,-3"]}), ("area", area)):
        await api.ok("POST /v2/entities", {"id": id, "type": "Remote", "l": place})
    assert await ids(api, around) == ["near", "far"]
    assert await ids(api, "georel=intersects&geometry=box&coords=41,-3;40,-4") == ["far", "near"]
    assert await ids(api, "georel=disjoint&geometry=box&coords=41,-3;40,-4") == ["away", "line", "area"]
    for unclear in ("maxDistance:200000&coords=40.5,-179.9", "minDistance:1&coords=0,0"):
        assert (await api(f"GET /v2/entities?geometry=point&georel=near;{unclear}")).status == 422
    crossing = {"type": "geo:line", "value": ["39,-5", "42,-2"]}  # both ends are far away
    await api.ok("POST /v2/entities", {"id": "road", "type": "Road", "l": crossing})
    assert (await api(f"GET /v2/entities?{around}")).body["error"] == "NotSupportedQuery"
    assert await ids(api, f"{around}&type=Thing") == ["near", "far"]


@scenario
async def test_a_refused_request_names_its_cause_and_changes_nothing(api, hook, broker):
    create, subscribe = "POST /v2/entities", "POST /v2/subscriptions"

    def subscription(notification, **condition):
        return {"subject": {"entities": [{"id": "a"}], "condition": condition}, "notification": notification}

    for line, body, status, cause in [
        (create, b"{", 400, "not valid JSON"),
        (create, b"[" * 5000, 400, "not valid JSON"),
        (create, b'{"id": "a", "t": {"value": 1e999}}', 400, "out of range"),
        (create, b" " * (2 << 20), 413, "size"),
        (create, None, 411, "no body"),
        (create, {"id": "a b"}, 400, "entity id"),
        (create, {"id": "a", "t": 1}, 400, "options=keyValues"),
        (create, {"id": "a", "t": {"value": "<b>"}}, 400, "forbidden character <"),
        (create, {"id": "a", "t": {"value": {"$inc": 1}}}, 501, "$inc"),
        (create, {"id": "a", "t": {"type": "DateTime", "value": "2017-02-30"}}, 400, "ISO 8601"),
        (create, {"id": "a", "l": {"type": "geo:point", "value": "91, 0"}}, 400, "position"),
        (create, {"id": "a", "t": {"value": "x" * 70_000}}, 413, "limit"),
        (create, {"id": "a", **{f"a{n}": {"value": n} for n in range(241)}}, 413, "limit is 240"),
        ("GET /v2/entities?limit=1001", None, 400, "0 to 1000"),
        ("GET /v2/entities?q=t>1..2", None, 400, "ranges"),
        ("GET /v2/entities?idPattern=(a)\\1", None, 400, "RE2"),
        ("GET /v2/entities?qq=t>1", None, 400, "'qq'"),
        ("GET /v1/entities", None, 404, "no route"),
        ("PUT /v2/entities", {}, 405, "no route"),
        ("POST /v2/registrations", {}, 501, "IOTA_CMD_MODE=notification"),
        (subscribe, subscription({"http": {"url": "http://hooks.invalid/"}}), 400, "ngsi.endpoints"),
        (subscribe, subscription({"mqtt": {}}), 501, "mqtt"),
        (subscribe, subscription({"http": {"url": hook.url}}, jexlExpression="t>1"), 501, "jexl"),
        (subscribe, subscription({"http": {"url": hook.url}}, atrs=["t"]), 400, "atrs"),
        (subscribe, subscription({"httpCustom": {"url": hook.url, "payload": "${t+1}"}}), 501, "t+1"),
        (subscribe, subscription({"httpCustom": {"url": "http://127.0.0.1:${t}/"}}), 400, "host or port"),
    ]:
        reply = await api(line, body)
        assert reply.status == status, reply
        assert cause in reply.body["description"]
    assert (await api(create, ROOM, Content_Type="text/plain")).status == 415
    assert (await api(create, ROOM, Origin="http://other.invalid")).status == 403
    assert await ids(api, "") == await api.ok("GET /v2/subscriptions") == []


@scenario
async def test_entities_are_publications_for_other_subscribers(api, hook, broker):
    async with connect(broker.url) as client:
        stream = await client.subscribe('type == "Room" and wind.speed > 3 and near(lat, lon, 40, -3, 10)')
        wind = {"value": {"speed": 4, "gusts": [5, 6]}}
        await api.ok("POST /v2/entities", {**ROOM, "wind": wind, "l": {"type": "geo:point", "value": "40, -3"}})
        attributes = (await anext(stream)).attributes
        assert (attributes["id"], attributes["t"], attributes["ngsi.alteration"]) == ("R1", 21.5, "entityCreate")


@scenario
async def test_the_servers_records_reach_no_other_client(api, hook, broker):
    texts = "true", "missing a", "exists ngsi.subscription or exists id"
    async with connect(broker.url) as client:
        streams = [await client.subscribe(text, initial="valid") for text in texts]
        await api.subscribe(hook.url)
        await api.upsert("last", note="ngsi.writer")
        for stream in streams:
            assert (await anext(stream)).attributes.get("id") == "last"
        for text, count in (("true", 1), ("ngsi.writer is string", 0)):
            assert len(await (await client.subscribe(text, initial="valid")).caught_up()) == count


def test_the_output_and_the_console_hide_the_servers_records_too():
    records = [{"ngsi.writer": True}, {"ngsi.subscription": "1:x"}, {"id": "a"}]
    rows = [Row(n, 1, SERVER_CLIENT_ID, 1, n, None, 0, 0, one, [], []) for n, one in enumerate(records)]
    (batch,) = table_of(0, rows).to_batches()
    for text, expected in (("true", [False, False, True]), ("exists ngsi.writer or missing a", [False, False, True])):
        assert subscribed_rows(parse(text), batch).tolist() == expected
        assert [SeenPublication(one, SERVER_CLIENT_ID).reaches(parse(text).attributes) for one in records] == expected


@pytest.mark.full
@scenario
async def test_a_second_server_takes_over_with_all_entities(api, hook, broker):
    await api.upsert("kept", n=0, huge=2**70)
    await api.upsert("i" * 256, "t" * 256, {"Fiware-Service": "s" * 50, "Fiware-ServicePath": f"/{'p' * 50}" * 10})
    await api.upsert("deleted")
    await api.ok("DELETE /v2/entities/deleted")
    await asyncio.gather(*(api.upsert("kept", **{f"a{n}": n}) for n in range(50)))
    before = await api.ok("GET /v2/entities?attrs=*,dateCreated,dateModified&metadata=dateModified")
    assert len(before[0]) == 56
    async with connect(broker.url) as client:  # only the server's own publications are entities
        forged = (await api.server.subscriptions.storage.load("ngsi.change"))[0]
        await client.publish({"ngsi.change": forged.replace("kept", "fake")}, valid_for=60)
    async with ngsi_api(broker.config) as second:
        assert await second.ok("GET /v2/entities?attrs=*,dateCreated,dateModified&metadata=dateModified") == before
        assert await ids(second, "", Fiware_Service="s" * 50) == ["i" * 256]
        assert (await api("POST /v2/entities", ROOM)).status == 503
        await asyncio.wait([api.maintenance])
        assert "taken over" in str(api.maintenance.exception())


@pytest.mark.full
@scenario
async def test_an_entity_is_deleted_when_it_expires(api, hook, broker):
    await api.upsert("later", dateExpires="2999-01-01")
    await api.upsert("past", dateExpires="2020-01-01")

    async def is_gone():
        return await ids(api, "") == ["later"]

    await eventually(is_gone)
