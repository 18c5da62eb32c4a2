"""Area files as map tools save them, for `within` and `in_zone`."""

import json
import logging
import math
import random

import kittiwake
import pytest

from cluster import FilterError, parse
from cluster.areas.features import Feature
from cluster.areas.files import with_area_files
from cluster.areas.names import OWN_ID, names_of
from cluster.language.zones import split_zones, zones_of
from cluster.testing import LocalCluster
from tests.support.conversation import conversation
from tests.support.rules.zone_files import RING, collection, feature

WKT = "POLYGON ((24 60, 25 60, 25 61, 24 60))"
NEXT = [{"rel": "self"}, {"rel": "next", "href": "items?offset=1"}]
MARKER = {"type": "Feature", "properties": {}, "geometry": {"type": "Point", "coordinates": [24, 60]}}


def page(*features, **members):
    return json.dumps({"type": "FeatureCollection", "features": features, **members})


@pytest.fixture
def read(tmp_path):
    """Write a file, and return its WKT or its zones by name. `read.remarks` has the remarks."""

    def read(content, function="within", choice=""):
        (tmp_path / "f").write_bytes(content if isinstance(content, bytes) else content.encode())
        remarks = []
        text = with_area_files(f"{function}(lat, lon, @f{choice})", tmp_path, remarks.append)
        read.remarks = "\n".join(remarks)
        if function == "within":
            return parse(text).tree.area
        return {zone.name: zone for zone in zones_of(split_zones(text)[1])}

    return read


@pytest.mark.parametrize(
    ("content", "remark"),
    [
        ("Polygon Z ((24 60 5, 25 60 5, 25 61 7, 24 60 5))\r\n", ""),
        ("MultiPolygonZM (((24 60 5 1, 25 60 5 2, 25 61 7 3, 24 60 5 4)))", ""),
        ("SRID=4326;POLYGON((24 60 5,25 60 5,25 61 7,24 60 5))", ""),
        (f"GEOMETRYCOLLECTION (POINT (24 60), {WKT}, LINESTRING (1 2, 3 4))", "1 Point, 1 LineString"),
        (f"POLYGON EMPTY\n{WKT}\n", "1 empty"),
        ("POLYGON ((24 60, 25 60, 25 61))", "closed rings"),
        (collection(MARKER, feature(), MARKER | {"geometry": None}), "1 Point, 1 null geometry"),
        (collection(feature(), feature(ring=[[1, 1], [2, 2], [1, 1]])), "fewer than three"),
        (collection(feature({"height": math.nan}), crs="urn:ogc:def:crs:OGC:1.3:CRS84"), ""),
        (collection(feature(), crs="urn:ogc:def:crs:EPSG::4258"), ""),
        (collection(feature(), crs="EPSG:4230"), "read as WGS 84, although it names 'EPSG:4230'"),
        (f"{json.dumps(feature())}\n\x1e{json.dumps(MARKER)}\n", "1 Point"),
        (json.dumps([feature()]), ""),
        (json.dumps({"type": "MultiPolygon", "coordinates": [[], [RING]]}), "1 empty Polygon"),
        (page(feature(), exceededTransferLimit=True) + page(MARKER), "1 Point"),
        (page(feature(), numberMatched=2, links=NEXT) + page(MARKER, numberMatched=2, links=NEXT), "1 Point"),
        (page(feature(), links=NEXT) + page(links=NEXT), ""),
        (page(feature(), numberMatched="unknown", exceededTransferLimit=False, links=[{"rel": "self"}]), ""),
    ],
)
def test_a_file_gives_the_same_polygon_to_both_functions(read, content, remark):
    assert read(content) == WKT
    assert remark in read.remarks
    assert bool(remark) == bool(read.remarks)
    assert [zone.polygons for zone in read(content, "in_zone").values()] == [[[list(map(tuple, RING))]]]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_names_are_read_as_utf_8(read, encoding):
    assert [*read(collection(feature({"NOMBRE": "Chamberí"})).encode(encoding), "in_zone")] == ["Chamberí"]


@pytest.mark.parametrize("function", ["within", "in_zone"])
@pytest.mark.parametrize("encoding", ["cp1251", "utf-16", "utf-16-le", "utf-16-be"])
def test_another_encoding_is_refused(read, function, encoding):
    content = collection(feature({"name": "NAME"})).replace("NAME", "Северный").encode(encoding)
    with pytest.raises(FilterError, match="line 1: not UTF-8 text; save the file as UTF-8"):
        read(content, function)


@pytest.mark.parametrize("function", ["within", "in_zone"])
@pytest.mark.parametrize(
    ("content", "message"),
    [
        (
            collection(feature(), feature({"name": "B"}, east=440_000), crs="EPSG:25830"),
            r"feature 2 \('B'\): .* another projection.*`ogr2ogr -f GeoJSONSeq new.geojson FILE`.*'EPSG:25830'",
        ),
        (collection(feature(east=440_000)), "does not name its projection.*-s_srs EPSG:CODE -t_srs EPSG:4326"),
        (collection(feature(east=-211)), "longitude -187, which must be written 173.*-wrapdateline.*-where"),
        (collection(feature(ring=[[180, -84], [-179.9, -84], [0, -70]])), "more than 180 degrees.*-where"),
        (page(feature(), exceededTransferLimit=True), "only a part of the server's layer.*exceededTransferLimit"),
        (page(feature()) + page(feature(), properties={"exceededTransferLimit": True}), "after 2 features"),
        (page(feature(), numberMatched=3, numberReturned=1) * 2, "it has 2 of 3 features"),
        (page(feature(), totalFeatures=1200), "it has 1 of 1,200 features"),
        (page(feature(), links=NEXT), "links to a next page"),
        ("SRID=3857;POLYGON ((1000 0, 2000 0, 0 2000, 1000 0))", "another projection.*EPSG:3857"),
        (collection(feature(ring=[[35, 139], [35, 140], [36, 140]])), "seem to be swapped"),
        (collection(feature(), feature(ring=[[1, "2"]])), "feature 2: a vertex must be a pair of numbers"),
        (collection(feature(ring=[[1.0, math.nan], *RING])), "WGS 84 degrees"),
        (collection(MARKER), r"no area.*found 1 Point"),
        (collection(feature())[:-9], "not valid JSON"),
        ("POLYGON ((24 60, 25 60 25 61, 24 61, 24 60))", "not '25 60 25 61'"),
        (WKT + " and more", "an area is GeoJSON, or WKT"),
        ("", "no area"),
        ('<?xml version="1.0"?>\n<kml xmlns="">', "this is KML; convert it"),
        (b"\0\0\x27\x0a" + bytes(96), "this is a Shapefile; convert it"),
        (b"PK\x03\x04\xff", "this is a ZIP archive"),
        (f'WKT,name\n"{WKT}",yard\n', "this is a table; convert it.*GEOM_POSSIBLE_NAMES"),
        ('{"type": "Topology", "objects": {}}', "this is TopoJSON; convert it"),
        ('{"features": [{"attributes": {}, "geometry": {"rings": []}}]}', "this is Esri JSON"),
    ],
)
def test_a_refusal_gives_the_cause(read, function, content, message):
    with pytest.raises(FilterError, match=message):
        read(content, function)


def test_a_rounding_error_at_the_antimeridian_is_corrected(read):
    ring = [[179, 0], [180.00000000000006, 0], [179, 1], [179, 0]]
    assert read(collection(feature(ring=ring))) == "POLYGON ((179 0, 180 0, 179 1, 179 0))"


def test_within_chooses_features(read, tmp_path):
    districts = collection(feature({"Name": "Old town", "code": 7.0}), feature({"Name": "#2", "code": 8}, east=5))
    assert read(districts, choice="#Old town") == read(districts, choice="#code=7") == WKT
    assert read(districts, choice="##2").startswith("POLYGON ((29 60")
    with pytest.raises(FilterError, match=r"no polygon is called 'Port'.*'Old town', '#2'"):
        read(districts, choice="#Port")
    (tmp_path / "f#Port").write_text(WKT)
    assert read(districts, choice="#Port") == WKT
    with pytest.raises(FilterError, match=r"cannot read .*/gone: "):
        with_area_files("within(lat, lon, @gone#Port)", tmp_path)


def test_only_within_limits_vertices_and_refuses_invalid_shapes(read):
    circle = [[24 + math.cos(at / 500), 60 + math.sin(at / 500)] for at in range(3100)]
    bow = [[0, 0], [1, 1], [0, 1], [1, 0], [0, 0]]
    content = collection(feature({"name": "round"}, circle), feature({"name": "bow"}, bow))
    assert [*read(content, "in_zone")] == ["bow", "round"]
    assert "feature 2 ('bow'): the outer ring crosses itself" in read.remarks
    for choice, message in {"": "adding #round", "#round": "1 .'round'.: an area of 3100", "#bow": "2 .*cross"}.items():
        with pytest.raises(FilterError, match=message):
            read(content, choice=choice)


@pytest.mark.parametrize(
    ("first", "second", "choice", "names"),
    [
        ({"id": 1, "NAAM": "A"}, {"id": 2, "NAAM": "B"}, "", ["A", "B"]),
        ({"name": "X", "title": "A"}, {"name": "X", "title": "B"}, "", ["X"]),
        ({"title": "A"}, {"name": "B", "title": "C"}, "", ["A", "B"]),
        ({"Id": 0}, {"Id": 0}, "", ["1", "2"]),
        ({"BoroName": "X", "NTAName": "A"}, {"BoroName": "X", "NTAName": "B"}, "", ["A", "B"]),
        ({"BoroName": "X", "OBJECTID": 7.0}, {"BoroName": "X", "OBJECTID": 9}, "", ["X"]),
        ({"name": "X", "id": 1}, {"name": "X", "id": 2}, "", ["X"]),
        ({"name": "2"}, {"name": None}, "", ["2", "feature 2"]),
        ({"name": ""}, None, "", ["1", "2"]),
        ({"name": "X", "BARRIO": "A"}, {"name": "Y", "BARRIO": "B"}, "#barrio", ["A", "B"]),
    ],
)
def test_the_names_of_zones(read, first, second, choice, names):
    assert [*read(collection(feature(first), feature(second, east=2)), "in_zone", choice)] == names


@pytest.mark.parametrize("seed", range(3))
def test_a_zone_keeps_its_name_when_another_is_added(seed):
    rng, keys = random.Random(seed), ("name", "title", "contact_name", "BoroName", "OBJECTID", "code")
    for _ in range(100):
        features = [
            Feature(
                number,
                rng.choice([None, f"way/{number}"]),
                {key: rng.choice("ABC") for key in rng.sample(keys, rng.randrange(4))},
                [],
            )
            for number in range(1, 6)
        ]
        for key in ("", "code", OWN_ID):
            assert all(names_of(features[:count], key) == names_of(features, key)[:count] for count in range(5))


def test_joining_by_a_repeated_name_suggests_another_property(read):
    content = collection(feature({"name": "X", "title": "A"}), feature({"name": "X", "title": "B"}, east=2))
    assert [*read(content, "in_zone")] == ["X"]
    assert "choose one of 'title'" in read.remarks
    assert read(content, choice="#A") == WKT


def test_remarks_say_how_the_zones_are_named(read):
    content = collection(feature({"BARRIO": "A"}, id="way/7"), feature({"BARRIO": "B"}, east=2, id="way/9"))
    assert [*read(content, "in_zone")] == ["way/7", "way/9"]
    assert "choose one of 'BARRIO'" in read.remarks
    read(content, "in_zone", "#BARRIO")
    assert "2 zones, named by the property 'BARRIO': 'A', 'B'; latitude 60 to 61, longitude 24 to 27" in read.remarks
    with pytest.raises(FilterError, match="they have 'BARRIO'"):
        read(content, "in_zone", "#NOMBRE")


def test_properties_are_scalars(read):
    given = {"name": "A", "a": {"b": True}, "none": None, "list": [1], "big": 1 << 70, "html": "x" * 9000}
    (zone,) = read(collection(feature(given)), "in_zone").values()
    assert zone.properties == {"name": "A", "a.b": True, "big": str(1 << 70)}
    assert "'list', 'html'" in read.remarks
    (zone,) = read(collection(feature({f"p{at}": at for at in range(103)})), "in_zone").values()
    assert (len(zone.properties), "'p100', 'p101', 'p102'" in read.remarks) == (100, True)
    parts = (feature({"name": "A", "kind": "port", "part": at}, east=2 * at) for at in range(2))
    (zone,) = read(collection(*parts), "in_zone").values()
    assert (zone.properties, len(zone.polygons)) == ({"name": "A", "kind": "port"}, 2)


def test_the_order_in_a_file_does_not_change_the_zones():
    features = [feature({"name": "A", "x": 1}), feature({"name": "B", "x": 2}, east=2)]
    other = [one | {"properties": dict(reversed(one["properties"].items()))} for one in reversed(features)]
    assert kittiwake.in_zone("a", "b", collection(*features)) == kittiwake.in_zone("a", "b", collection(*other))


def test_inline_areas_take_markers_and_altitudes():
    for area in (collection(MARKER, feature()), "SRID=4326;POLYGON Z ((24 60 1, 25 60 1, 25 61 1, 24 60 1))"):
        assert kittiwake.as_filter(kittiwake.F.within_polygon("lat", "lon", area)).tree.area == WKT


def test_the_sdk_gives_the_text_of_the_command(tmp_path, caplog):
    content, path = collection(feature({"N": "A"}), MARKER), tmp_path / "zones.json"
    path.write_text(content)
    expected = with_area_files(f"in_zone(lat, `gps lon`, @{path}#N)")
    with caplog.at_level(logging.WARNING, "kittiwake"):
        for zones in (path, str(path), content, json.loads(content)):
            assert kittiwake.in_zone("lat", "gps lon", zones, name_by="N") == expected
    assert ["1 Point" in message for message in caplog.messages] == [True] * 4
    with pytest.raises(FilterError, match="a path or GeoJSON, not int"):
        kittiwake.in_zone("lat", "lon", 3)


@conversation
async def test_a_set_that_exceeds_a_frame_is_refused_before_it_is_sent():
    few, many = (
        kittiwake.in_zone("lat", "lon", collection(*(feature({"text": "x" * 8000}) for _ in range(count))))
        for count in (2, 110)
    )
    async with LocalCluster() as local, local.connect("ana") as client:
        with pytest.raises(kittiwake.RefusedError, match=r"`Admin.define`, or raise client_limits.frame_bytes"):
            await client.define("zones", "exists lat", when=many, per="van")
        for zones in (few, many):
            with pytest.raises(FilterError, match="named condition"):
                await client.subscribe("exists lat", when=zones, per="van")
        await client.define("zones", "exists lat", when=few, per="van")
        await local.admin.define("zones", f"exists lat then when {many} per van", replace=True)
        assert len(await local.admin.zones("zones")) == 110
