"""Polygons in files, rules, permissions and contexts, and their limits. The manual's examples cover the geometry."""

import asyncio
import json
import math

import pytest
from click.testing import CliRunner

from actors.cli import main
from cluster import F, FilterError, parse
from cluster.areas.files import with_area_files
from cluster.language import DEFAULT_LIMITS, as_filter
from cluster.language.filter import read_filter
from cluster.messages import COORDINATOR_PEER, Died, Peer
from cluster.rules.subscription import read_subscription
from cluster.testing import LocalCluster
from tests.support.conversation import conversation
from tests.support.rules.conditions import take

TRIANGLE = "within(lat, lon, (40, -4), (41, -4), (41, -3))"
INSIDE, OUTSIDE = {"lat": 40.8, "lon": -3.7}, {"lat": 40.1, "lon": -3.7}
"""Two positions in the triangle's bounding box."""


def circle(vertices):
    angles = [math.tau * at / vertices for at in range(vertices)]
    return [(40.8 + math.sin(angle) / 3, -3.7 + math.cos(angle) / 3) for angle in angles]


def test_an_area_does_not_count_against_the_text_limit():
    filter = as_filter(F.within_polygon(F.lat, F.lon, circle(3000)))
    assert parse(filter.text) == read_filter(json.dumps(filter.to_json()), DEFAULT_LIMITS) == filter
    assert read_subscription(f"* then when {filter.text} per truck")[1] is not None
    with pytest.raises(FilterError, match="3001 vertices, more than 3000"):
        F.within_polygon(F.lat, F.lon, circle(3001))
    for text in (f"{filter.text} or not {filter.text}", f"a == '{filter.text}'", f"a in (1, 2, '{filter.tree.area}')"):
        with pytest.raises(FilterError, match="more than 8192"):
            parse(text)
    with pytest.raises(FilterError, match="the normal form has"):
        parse(f"{filter.text} and (a == 1 or b == 1 or c == 1) and (d == 1 or e == 1)")


def test_the_bounding_box_of_a_split_area_crosses_the_antimeridian():
    area = "MULTIPOLYGON (((170 0, 180 0, 180 9, 170 0)), ((-180 0, -170 0, -180 9, -180 0)))"
    form = parse(f"within(lat, lon, '{area}')").normal_form
    assert [(atoms[-1].low, atoms[-1].high) for atoms in form] == [(-180, -170), (170, 180)]


def test_a_command_reads_an_area_from_a_file(tmp_path):
    geometry = {"type": "Polygon", "coordinates": [[[-4, 40, 650], [-4, 41, 650], [-3, 41, 650], [-4, 40, 650]]]}
    path, readings = tmp_path / "my district.geojson", tmp_path / "readings.jsonl"
    path.write_text(json.dumps({"type": "FeatureCollection", "features": [{"type": "Feature", "geometry": geometry}]}))
    readings.write_text("".join(json.dumps(one) + "\n" for one in (INSIDE, OUTSIDE, OUTSIDE)))
    assert as_filter(F.within_polygon("lat", "lon", path.read_text())) == parse(TRIANGLE)
    assert parse(with_area_files(f"within(lat, lon, @'{path}')")) == parse(TRIANGLE)
    assert with_area_files("a in ('x', 'y, @z)')") == "a in ('x', 'y, @z)')"
    checked = CliRunner().invoke(main, ["check", f"within(lat, lon, @{path})", "--against", str(readings)])
    assert parse(TRIANGLE).text in checked.output
    assert "1 of 3" in checked.output
    missing = CliRunner().invoke(main, ["check", f"within(lat, lon, @{tmp_path}/none)"])
    assert missing.exit_code == 2
    assert "cannot read" in missing.output


@conversation
async def test_subscriptions_rules_permissions_and_contexts_agree():
    roles = {"all": {"publish": "all", "receive": "all"}, "zone": {"receive": TRIANGLE, "publish": TRIANGLE}}
    users = {"roles": roles, "users": {"ana": {"role": "all"}, "bo": {"role": "zone"}}}
    async with (
        LocalCluster(users=users) as local,
        local.connect("ana", user="ana") as ana,
        local.connect("bo", user="bo") as bo,
    ):
        await ana.publish_many([OUTSIDE | {"n": 0}, INSIDE | {"n": 1}], valid_for=60)
        await ana.set_context(area=parse(TRIANGLE).tree.area)
        streams = [
            await ana.subscribe(TRIANGLE, initial="valid"),
            await ana.subscribe(F.within_polygon(F.lat, F.lon, circle(2000)), initial="valid"),
            await ana.subscribe("within(lat, lon, $area)", initial="valid"),
            await bo.subscribe("n >= 0", initial="valid"),
        ]
        rule = await ana.subscribe(f"* then when {TRIANGLE} per all")
        await ana.publish_many([OUTSIDE | {"n": 2}, INSIDE | {"n": 3}, OUTSIDE | {"n": 4}])
        await bo.publish(INSIDE | {"n": 5})
        for stream in streams:
            assert [(await anext(stream)).attributes["n"] for _ in range(3)] == [1, 3, 5]
        assert [(await anext(rule)).what for _ in range(3)] == ["entered", "left", "entered"]


@pytest.mark.full
@pytest.mark.parametrize("crashed", ["matcher", "connection_point"])
@conversation
async def test_polygons_outlast_scaling_and_a_crash(crashed):
    large, small = (as_filter(F.within_polygon(F.lat, F.lon, circle(vertices))).text for vertices in (1000, 90))
    outside = {"lat": 40.5, "lon": -3.95}  # in the bounding boxes of all areas
    async with LocalCluster() as local, local.connect("ana", durable=True) as ana, local.connect("bo") as bo:
        await ana.set_context(area="POLYGON ((0 0, 1 0, 0 1, 0 0))")
        await bo.define("zone", f"{small} then only n >= 0")
        texts = (large, "within(lat, lon, $area)", f"{small} then only n >= 0 shared", "condition == 'zone'")
        streams = [await ana.subscribe(text) for text in texts]
        await ana.set_context(area="POLYGON ((-4 41, -3 41, -3 40, -4 41))")

        async def check(n):
            await bo.publish_many([outside | {"n": n + 100}, INSIDE | {"n": n}])
            for stream in streams:
                assert [one.attributes["n"] for one in await take(stream, 1)] == [n]

        await check(0)
        await local.admin.scale(matchers=3, connection_points=2)
        await check(1)
        peer, assembly = Peer(crashed, 0), local._assembly
        incarnation = assembly.incarnations[peer]
        local._stop(peer, incarnation)
        assembly.feed(COORDINATOR_PEER, Died(peer, incarnation, "killed"))
        await asyncio.sleep(0)
        await check(2)
