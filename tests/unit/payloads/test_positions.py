"""A position is never taken from two sources, and one that cannot be used is reported with its cause."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.errors import ConfigError
from cluster.language.geo import is_position
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule

HERE, NOWHERE = (60.17, 24.94), (None, None)
FIX, REGISTERED = {"latitude": 60.17, "longitude": 24.94}, {"latitude": 59.0, "longitude": 18.0}
TTS, CHIRPSTACK = {"preset": "the-things-stack"}, {"preset": "chirpstack"}


def paths(lat, lon, **rule):
    return {"attributes": {"lat": lat, "lon": lon}, **rule}


def uplink(decoded, **locations):
    return {"uplink_message": {"decoded_payload": decoded, "locations": {"user": REGISTERED, **locations}}}


SAVED, SAVED_PATH = {"frm-payload": FIX | {"altitude": 12}}, "uplink_message.locations.frm-payload"
DECODED = {"root": "uplink_message.decoded_payload"}
OWN, FIELD = paths("lat", "lon"), paths("p", "p")


def placed(payload, rule):
    """Return the position of a message, and the problems that the console shows."""
    reader = PayloadReader((PayloadRule("#", **rule),))
    (found,) = reader.readings("t", json.dumps(payload).encode())
    problems = [one["problem"] for one in reader.losses.report()["incomplete"]]
    assert bool(reader.losses.skipped) == bool(problems) == bool(reader.losses.take_notices())
    return (found.get("lat"), found.get("lon")), problems


@pytest.mark.parametrize("split", [False, True])
@pytest.mark.parametrize(
    ("payload", "rule"),
    [
        ({"lat": "60.17", "lon": " 24,94 E"}, OWN),
        *(
            ({"p": text}, FIELD)
            for text in ("60.170000,24.940000", "60.17 24.94", "60,17; 24,94", "60.17N, 24.94E, 12")
        ),
        ({"p": {"type": "Point", "coordinates": [24.94, 60.17, 12]}}, FIELD),
        ({"d": [{"p": {"type": "Point", "coordinates": [24.94, 60.17]}}]}, FIELD | {"root": "d"}),
        ("60.17,24.94", paths("value", "value")),
        ({"y": 601700000, "x": "249400000"}, paths("y", "x", units_per_degree=10**7)),
        ({"lat": 36102000, "lon": 14964000}, OWN | {"units_per_degree": 600_000}),
        ({"p": "60170000,24940000"}, FIELD | {"units_per_degree": 10**6}),
        ({"VP": {"lat": 60.17, "long": 24.94}}, {"root": "VP", "attributes": {"lon": "long"}}),
        ({"lat": 60.17, "lng": 24.94}, paths(["latitude", "lat"], ["lng", "lon"])),
        ({"y": 60.17, "lon": 24.94}, paths(["lat", "y"], "lon")),
        ({"lat": 60.17, "lon": 24.94}, paths(["latlng", "lat"], ["latlng", "lon"])),
        ({"position.latitude": 60.17, "position.longitude": 24.94}, paths("position.latitude", "position.longitude")),
        (uplink(FIX | {"lon": "ON"}), TTS),  # Dragino's flag for the LED
        (uplink({"latitudeDeg": 60.17, "longitudeDeg": 24.94}, **{"frm-payload": FIX}), TTS),
        (uplink({"gps_2": FIX}, **SAVED), TTS),
        (uplink({"battery": 3.6}, **SAVED), TTS | paths(f"{SAVED_PATH}.latitude", f"{SAVED_PATH}.longitude")),
        (uplink({"gps": FIX}), TTS | paths("gps.latitude", "gps.longitude")),
        (uplink({"latency": 3, "flat": 1}, user=FIX), TTS),
        (uplink({"ping_lat": 3, "modem": {"avgLat": 20}}, user=FIX), TTS),
        ({"position": FIX}, paths("latitude", "longitude", root="position")),
    ],
)
def test_a_position_is_read(payload, rule, split):
    assert placed(payload, rule | {"split": split}) == (HERE, [])


@pytest.mark.parametrize("split", [False, True])
@pytest.mark.parametrize(
    ("payload", "rule", "cause"),
    [
        ({"lat": 91, "lon": 181, "speed": 3}, OWN, "'lat', 'lon' is out of range, which usually means"),
        ({"lat": 139.7, "lon": 35.7, "speed": 3}, OWN, "swapped"),
        ({"y": 601700000, "x": 249400000}, paths("y", "x"), "set `units_per_degree`"),
        ({"y": 60.17, "x": 25}, paths("y", "x", units_per_degree=10**7), "not two whole numbers"),
        ({"lat": 60.17, "lon": 24.94, "speed": 3}, OWN | {"units_per_degree": 10**7}, "not two whole numbers"),
        ({"p": "60.17,24.94"}, FIELD | {"units_per_degree": 10**7}, "not two whole numbers"),
        ({"y": 91}, paths("y", "x"), "lacks the longitude"),
        ({"y": "north", "x": True}, paths("y", "x"), "is not two numbers"),
        *(({"p": one}, FIELD, "nor a GeoJSON point") for one in ([24.94, 60.17], "", 60, "60,17,24,94", "a,b", FIX)),
        ({"p": {"type": "LineString", "coordinates": [[1, 2], [3, 4]]}}, FIELD, "nor a GeoJSON point"),
        ({"p": "0.000000,0.000000"}, FIELD, "is 0, 0"),
        (uplink({"latitude": 60.17, "longitude": 181}), TTS, "out of range"),
        (uplink({"latitude": 0, "longitude": 0}, **{"frm-payload": FIX}), TTS, "is 0, 0"),
        (uplink({"latitude": 5.3e-6, "longitude": 1.07e-5}), TTS, "is 0, 0 or close to it"),
        ({"y": -90, "x": -180}, paths("y", "x"), "is a corner of the range"),
        (uplink({"fixFailed": True}, **SAVED), TTS, "from an earlier uplink"),
        (uplink({"battery": 3.6, "north": 60.17}, **SAVED), TTS, "from an earlier uplink"),
        (uplink({"gps": REGISTERED}, **SAVED), TTS, "does not read 'gps.latitude'"),
        (uplink({"cached": {"latitudeDeg": 60.17, "longitudeDeg": 24.94}}, **SAVED), TTS, "does not read 'cached"),
        ({"uplink_message": {"decoded_payload": {"battery": 3.6}, "locations": SAVED}}, DECODED, "earlier uplink"),
        (uplink({"latitude": None, "longitude": None}), TTS, "is null"),
        (uplink({"gps": FIX}), TTS, "does not read 'gps.latitude'"),
        (uplink({"gnss_lat": 60.17, "gnss_lng": 24.94}), TTS, "does not read 'gnss_lat'"),
        (uplink({"messages": [[{"type": "Latitude", "measurementValue": 60.17}]]}), TTS, "does not read 'messages.0.0"),
        ({"object": {"cached": {"latitudeDeg": 60.17}}}, CHIRPSTACK, "does not read 'cached.latitudeDeg'"),
        ({"position": FIX}, {"root": "position"}, "does not read 'latitude'"),
        ({"d": {"t": 1}, "gps": {"lat": 0, "lon": 0}}, {"root": "d"}, "'gps.lat', 'gps.lon' is 0, 0"),
        ({"d": {"y": 0, "x": 0}, "home": REGISTERED}, paths("y", "x", root="d"), "is 0, 0"),
    ],
)
def test_an_unusable_position_is_reported(payload, rule, cause, split):
    position, (problem,) = placed(payload, rule | {"split": split})
    assert position == NOWHERE
    assert cause in problem


@pytest.mark.parametrize("split", [False, True])
@pytest.mark.parametrize(
    ("payload", "rule", "expected"),
    [
        ({"y": 60.17}, paths("y", "x"), NOWHERE),
        ({"x": "24.94"}, paths("y", "x"), NOWHERE),
        ({"y": 60.17, "lon": 3}, paths("y", "x"), (None, 3)),
        ({"gps_lat": 60.17, "cell_lon": 3}, paths(["gps_lat", "cell_lat"], ["gps_lon", "cell_lon"]), NOWHERE),
        (uplink({"Latitude": 60.17, "Longitud": 24.94}), TTS, NOWHERE),
        ({"object": {"longitude": 24.94}, "deviceInfo": {"tags": REGISTERED}}, CHIRPSTACK, NOWHERE),
    ],
)
def test_a_lone_coordinate_is_reported_and_not_copied(payload, rule, expected, split):
    position, (problem,) = placed(payload, rule | {"split": split})
    assert (position, "lacks the" in problem) == (expected, True)


@pytest.mark.parametrize(("decoded", "altitude"), [({"battery": 3.6}, None), (FIX | {"height": 12}, 12)])
def test_a_remembered_altitude_is_not_copied(decoded, altitude):
    reader = PayloadReader((PayloadRule("#", **TTS),))
    assert reader.attributes("t", json.dumps(uplink(decoded, **SAVED)).encode()).get("altitude") == altitude


def test_the_next_listed_source_replaces_both_coordinates():
    rule = paths(["gps_lat", "cell_lat"], ["cell_lon", "gps_lon"])
    position, problems = placed({"gps_lat": 1, "gps_lon": 181, "cell_lat": 60.17, "cell_lon": 24.94}, rule)
    assert (position, len(problems)) == (HERE, 1)


@pytest.mark.parametrize(("own", "rule"), [((0, 0), OWN), ((91, 181), {}), ((91, 181), FIELD), (("?", "?"), OWN)])
def test_plain_filters_still_see_a_payloads_own_values(own, rule):
    assert placed({"lat": own[0], "lon": own[1]}, rule)[0] == own


def test_each_topic_is_logged_once_without_coordinates_and_beside_other_problems():
    reader = PayloadReader((PayloadRule("#", **OWN),))
    for _ in range(3):
        reader.attributes("t", b'{"lat": 60.17, "lon": 181, "t": nan}')
    position, skipped = reader.losses.take_notices()
    assert "unusable position" in position
    assert "60.17" not in position
    assert "'t' is broken" in skipped
    assert [one["count"] for one in reader.losses.report()["incomplete"]] == [3, 3]


def test_a_scale_needs_paths():
    with pytest.raises(ConfigError, match="units_per_degree needs"):
        PayloadReader((PayloadRule(preset="chirpstack", units_per_degree=10),))


@pytest.mark.parametrize("topic", ["", "owntracks/{device...}"])
def test_an_owntracks_event_has_its_station_unless_another_rule_reads_it(topic):
    preset, event = PayloadRule(topic, preset="owntracks"), ("owntracks/jo/phone/event", b'{"tst": 1780000000}')
    assert PayloadReader((preset,)).attributes(*event).items() >= {"station": "jo/phone", "time": 1780000000}.items()
    assert PayloadReader((preset, PayloadRule("owntracks/{station}/+/event"))).attributes(*event)["station"] == "jo"


VALUES = st.recursive(
    st.sampled_from([None, True, 0, 10**400, "Point", "1,2", "-", ""])
    | st.floats()
    | st.integers()
    | st.text("0159.,; °'NW-e"),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(["type", "coordinates"]), inner),
    max_leaves=5,
)


@given(st.dictionaries(st.sampled_from(["p", "y", "x"]), VALUES), st.sampled_from([1, 100]))
def test_any_payload_that_gets_both_coordinates_has_a_position(payload, units):
    reader = PayloadReader((PayloadRule("#", **paths(["p", "y"], ["p", "x"], units_per_degree=units)),))
    found = reader.attributes("t", json.dumps(payload).encode())
    assert is_position(found.get("lat"), found.get("lon")) or not {"lat", "lon"} <= found.keys()
