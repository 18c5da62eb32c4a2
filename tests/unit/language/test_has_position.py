"""`has_position` gives the answer of `geo.is_position` in every form, and wherever a filter is evaluated."""

import math
from itertools import product

import pytest

from cluster.errors import FilterError
from cluster.language import F, as_filter, parse
from cluster.language.explain import explain
from cluster.language.geo import is_position
from cluster.language.holds import normal_matches
from cluster.language.json_form import json_of
from cluster.output.evaluate import true_rows
from cluster.output.rows import table_of
from cluster.rules.hints import subscription_hints
from cluster.testing import LocalCluster
from tests.support.conversation import conversation
from tests.support.output.rows import make_row
from tests.support.rules.zones import IN_YARD, NO_FIXES

TEXT = "has_position(lat, lon)"
EDGES = [sign * one for sign in (1, -1) for edge in (0.001, 90, 180) for one in (edge, math.nextafter(edge, 999))]
VALUES = [*EDGES, 0, -0.0, 5.3e-6, 60.17, 90.0, 2**63, None, True, "60"]
READINGS = [{}, {"lat": 1}, {"lon": 1}, *({"lat": y, "lon": x} for y, x in product(VALUES, VALUES))]


@pytest.mark.parametrize("pair", [(0, 24.94), (51.48, 0), (0.0011, 0), (-90, 0), (90, 179.9), (-16.8, 180)])
def test_the_equator_the_poles_and_the_date_line_have_positions(pair):
    assert is_position(*pair)


@pytest.mark.parametrize(("text", "wanted"), [(TEXT, True), (f"not {TEXT}", False), (f"({TEXT}) is not true", False)])
def test_the_tree_the_normal_form_and_stored_rows_agree(text, wanted):
    filter = parse(text)
    expected = [is_position(one.get("lat"), one.get("lon")) is wanted for one in READINGS]
    assert [filter.evaluate(one) for one in READINGS] == expected
    assert [normal_matches(filter.normal_form, one) for one in READINGS] == expected
    (batch,) = table_of(0, [make_row(*one) for one in enumerate(READINGS)]).combine_chunks().to_batches()
    assert true_rows(filter.tree, batch).tolist() == expected


def test_its_forms_are_equal_and_its_name_is_no_keyword():
    document = {"op": "has_position", "latitude": "lat", "longitude": "lon"}
    forms = ("HAS_POSITION( lat,`lon` )", F.has_position(F.lat, "lon"), document)
    assert {as_filter(one).text for one in forms} == {TEXT}
    assert json_of(parse(TEXT).tree) == document
    assert parse("has_position == true").matches({"has_position": True})


@pytest.mark.parametrize("text", ["has_position(lat)", "has_position(lat, 3)", "has_position(a, b, c)", f"{TEXT} > 1"])
def test_it_takes_two_names(text):
    with pytest.raises(FilterError, match="expected"):
        parse(text)


def test_explanations_and_hints():
    readings = (IN_YARD, {"lat": 0, "lon": 1e-5}, {"lat": 91, "lon": 181}, {"lat": 1})
    assert [explain(parse(TEXT).tree, one).reason for one in readings] == ["position", "no_fix", "no_place", "absent"]
    for text in ("has_position(lon, lat)", "* then only has_position(lon, lat)"):
        assert subscription_hints(text) == ["the latitude comes first: write lat, lon"]


@conversation
async def test_the_broker_matches_it():
    async with LocalCluster() as local, local.connect("ana") as client:
        placed, lost = await client.subscribe(TEXT), await client.subscribe(f"not {TEXT}")
        for reading in (*NO_FIXES, IN_YARD, {"battery": 3.6}):
            await client.publish(reading)
        assert (await anext(placed)).attributes == IN_YARD
        assert [(await anext(lost)).attributes for _ in range(len(NO_FIXES) + 1)] == [*NO_FIXES, {"battery": 3.6}]
