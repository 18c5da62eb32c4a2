"""Conditions with `in_zone`, and with large areas."""

import asyncio
import math
import random

import pytest
import shapely

from cluster.conditions import publication
from cluster.conditions.definition import read_definition
from cluster.conditions.runner import ConditionRunner
from cluster.config import Config, FoldingSettings, Layers
from cluster.connection_point.conditions import running
from cluster.connection_point.rules.rule_store import RuleStore
from cluster.coordinator import definitions, divisions
from cluster.errors import FilterError, RefusedError
from cluster.language.limits import DEFAULT_LIMITS, VERTICES_MAX
from cluster.language.polygon import wkt_of
from cluster.language.zones import Zone
from cluster.messages import CONNECTION_POINT, Peer
from cluster.testing import LocalCluster, local_cluster
from tests.support.cluster.faults import crash, restart_coordinator
from tests.support.conversation import simulated
from tests.support.rules.conditions import rest, take, valid
from tests.support.rules.zones import IN_PORT, IN_YARD, OUTSIDE, PORT, TOWN, YARD, watching


@pytest.fixture(autouse=True)
def _quickly(monkeypatch):
    monkeypatch.setattr(local_cluster, "TICK_S", 0.005)
    monkeypatch.setattr(running, "LOOK_MS", 5)
    monkeypatch.setattr(divisions, "PROPOSE_AGAIN_MS", 5)


def events(results):
    return [(one.what, *one.per) for one in results]


def star(rng, vertices, x, y):
    angles = [2 * math.pi * number / vertices for number in range(vertices)]
    ring = [(x + (r := rng.uniform(0.5, 2)) * math.cos(angle), y + r * math.sin(angle)) for angle in angles]
    return [[[*ring, ring[0]]]]


@simulated
async def test_results_name_the_zone_and_are_retained_for_each_zone():
    async with LocalCluster() as cluster, cluster.connect() as client:
        defined = await client.define("z", watching(YARD, TOWN))
        assert len(defined.text) < 100
        results = await client.subscribe("condition == 'z' and zone.limit > 0")
        await client.publish({"van": "v", "zone": "its own", **IN_YARD})
        (entered,) = await take(results, 1)
        assert entered.attributes.items() > {"key_2": "yard", "van": "v", "zone": "yard", **IN_YARD}.items()
        assert events(await valid(client, "z")) == [("entered", "v", "town"), ("entered", "v", "yard")]
        assert list(await cluster.admin.zones("z")) == [TOWN, YARD]
        assert await cluster.admin.zones("other") is None
        await client.retire(van="v")
        assert {one.what for one in await valid(client, "z")} == {"retired"}


@simulated
async def test_starts_and_ends_share_a_frame_and_keep_their_own_times_to_live(monkeypatch):
    frames, publish = [], ConditionRunner.publish
    monkeypatch.setattr(ConditionRunner, "publish", lambda self: frames.extend(new := publish(self)) or new)
    monkeypatch.setattr(publication, "EVICTED_RETAINED_MS", 500)
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("z", watching(YARD, PORT))
        results = await client.subscribe("condition == 'z'")
        await client.publish_many({"van": van, **place} for van in "vw" for place in (IN_YARD, IN_PORT))
        await take(results, 6)
        assert [len(one.keys) for one in frames] == [6]
        assert [one.what for one in await valid(client, "z")].count("left") == 2
        await asyncio.sleep(2)
        assert events(await valid(client, "z")) == [("entered", "v", "port"), ("entered", "w", "port")]


@simulated
async def test_an_edit_keeps_the_zones_and_the_state_that_it_does_not_change():
    async with LocalCluster() as cluster, cluster.connect() as client:
        text = (await client.define("z", watching(YARD, TOWN))).text
        results = await client.subscribe("condition == 'z'")
        await client.publish({"van": "v", **IN_YARD})
        await take(results, 2)
        await client.define("z", text.replace("per van", "ended_for 1ms per van"), replace=True)
        await cluster.admin.define("z", watching(TOWN, PORT), replace=True)
        await client.publish({"van": "v", **IN_PORT})
        assert events(await take(results, 3)) == [
            ("left", "v", "yard"),
            ("left", "v", "town"),
            ("entered", "v", "port"),
        ]
        for name in ("z", "other"):
            with pytest.raises(RefusedError, match="does not have the zones"):
                await client.define(name, text, replace=True)


@simulated
async def test_only_a_named_condition_watches_zones():
    async with LocalCluster() as cluster, cluster.connect() as client:
        text = (await client.define("z", watching(YARD))).text
        for one in (watching(YARD), text, f"{text} shared"):
            with pytest.raises(FilterError, match="only in a named condition"):
                await client.subscribe(one)


@simulated
async def test_a_condition_whose_state_is_unreadable_gets_its_zones_again(monkeypatch):
    def unreadable(*_):
        raise ValueError

    async with LocalCluster() as cluster, cluster.connect(durable=True, client_id="c") as client:
        await client.define("z", watching(YARD))
        results = await client.subscribe("condition == 'z'")
        monkeypatch.setattr(RuleStore, "read", unreadable)
        crash(cluster, Peer(CONNECTION_POINT, 0))
        assert (await anext(results)).what == "restarted"
        await client.publish({"van": "v", **IN_YARD})
        assert events(await take(results, 1)) == [("entered", "v", "yard")]


@pytest.mark.parametrize("seed", range(2))
@simulated
async def test_the_events_equal_those_of_shapely_while_the_cluster_scales_and_crashes(seed):
    rng = random.Random(seed)
    zones = [Zone(f"z{number}", {}, star(rng, 20, rng.uniform(3, 9), rng.uniform(3, 9))) for number in range(40)]
    shapes = {zone.name: shapely.Polygon(zone.polygons[0][0]) for zone in zones}
    inside = {van: set() for van in range(30)}
    config = Config(layers=Layers(connection_points=1), folding=FoldingSettings(divide_keys=10))
    async with LocalCluster(config=config) as cluster, cluster.connect("c", durable=True) as client:
        await client.define("z", watching(*zones))
        results = await client.subscribe("condition == 'z'")
        expected, scaling, spread = [], None, 1
        for step in range(24):
            readings = [{"van": van, "lat": rng.uniform(1, 11), "lon": rng.uniform(1, 11)} for van in inside]
            for one in readings:
                point, before = shapely.Point(one["lon"], one["lat"]), inside[one["van"]]
                now = inside[one["van"]] = {name for name, shape in shapes.items() if shape.covers(point)}
                expected += [("left", one["van"], name) for name in sorted(before - now)]
                expected += [("entered", one["van"], name) for name in sorted(now - before)]
            publishing = asyncio.ensure_future(client.publish_many(readings))
            if step in (2, 18):
                await (scaling or asyncio.sleep(0))
                scaling = asyncio.ensure_future(cluster.admin.scale(connection_points=3 if step == 2 else 2))
            elif step in (10, 14):
                crash(cluster, Peer(CONNECTION_POINT, 1 + step // 14))
            elif step == 12:
                restart_coordinator(cluster)
            await publishing
            await asyncio.sleep(0.05)
            spread = max(spread, len((await cluster.admin.conditions())[0]["spread"]))
        await scaling
        found = events(await take(results, len(expected)))
        assert sorted(found, key=lambda one: one[1]) == sorted(expected, key=lambda one: one[1])
        assert (await rest(results), spread) == ([], 3)


@simulated
async def test_an_area_that_is_valid_in_a_filter_is_valid_in_a_condition(monkeypatch):
    area = wkt_of(star(random.Random(1), VERTICES_MAX, -100, -50))
    text = f'exists van then when within(lat, lon, "{area}") per van'
    with pytest.raises(FilterError, match="the limit is 4096"):
        read_definition("c", text.replace("exists van", f'van != "{"x" * 4096}"'), (), DEFAULT_LIMITS)
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("c", text)
        results = await client.subscribe("condition == 'c'")
        await client.publish_many([{"van": "v", "lat": -50, "lon": -100}, {"van": "v", **OUTSIDE}])
        assert [one.what for one in await take(results, 2)] == ["entered", "left"]
        monkeypatch.setattr(definitions, "AREAS_TOTAL_BYTES", len(area))
        await client.define("c", text.replace("per", "lasting 1 per"), replace=True)
        await client.define("small", "exists van then silent 1h per van")
        with pytest.raises(RefusedError, match="zones and areas of all conditions"):
            await client.define("d", text)
