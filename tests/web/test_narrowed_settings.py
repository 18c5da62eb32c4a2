"""What a visitor gets from the history follows today's settings, whenever the readings were indexed."""

import contextlib
import shutil
import sqlite3
import time

import aiohttp
import pytest

from actors.services.web.history import History, history_of, index
from actors.services.web.portal.quantities import Quantities
from actors.services.web.site import Site
from actors.services.web.users import KnownUsers, Visitor
from cluster.config import config_from
from cluster.config.limits import Limit, Limits
from tests.support.web.history import ACCEPTED_US, write
from tests.web.city_support import city
from tests.web.fleet_site import json_when

NOW = ACCEPTED_US // 10**6


def at(station, age_s, lat, **others):
    return {"station": station, "time": NOW - age_s, "lat": lat, "lon": 25, **others}


@contextlib.asynccontextmanager
async def history_with(folder, quantities, *, finds=False, limits=(), catches_up=True, **web):
    config = config_from({"data_directory": str(folder), "output": {"path": "output", "all": True}, "web": web})
    visitor = Visitor(KnownUsers(config), config.web.user)
    offered = Quantities(quantities, finds=lambda: finds)
    with contextlib.closing(History(config, offered, visitor, Limits(limits=limits))) as history:
        if catches_up:
            await history.catch_up()
        yield history


async def latitudes(history, station, until_ms=None):
    return [lat for _, (lat, _) in (await history.track(station, 7, until_ms)).positions]


def as_in_0_26(folder):
    """That release had one timeline for the positions beside a quantity, whichever quantities were offered."""
    with contextlib.closing(sqlite3.connect(next(folder.glob("history/*.sqlite")))) as database, database:
        database.execute("update timeline set quantity = '' where kind = 'position' and quantity like 'with %'")
        database.execute("delete from quantity where name like 'with %'")


FLEET = [
    at("roof", 50, 40, no2=1),
    at("ahead", -5, 41, no2=1),
    *(at("van", 50 - n, 50 + n, speed=9) for n in range(2)),
    *(
        at("bus", 50, 60, no2=1, speed=9),
        at("bus", 40, 61, speed=9),
        at("bus", 30, 62, no2=2),
        at("bus", 9, 63, speed=9),
    ),
    *(at("car", 50, 70, speed=9), {"station": "car", "time": NOW - 50, "no2": 1}),
    *(at("lorry", 50, 80, door="open"), at("lorry", 40, 81, speed=9)),
]
BESIDE_A_QUANTITY = {"roof": [40], "ahead": [41], "van": [], "bus": [60, 62], "car": [], "lorry": [80]}
OF_KNOWN_DEVICES = BESIDE_A_QUANTITY | {"bus": [60, 61, 62, 63], "car": [70], "lorry": [80, 81]}
EVERY_POSITION = OF_KNOWN_DEVICES | {"van": [50, 51]}


@pytest.mark.parametrize("output", ["kept", "deleted", "not yet read again"])
@pytest.mark.parametrize("is_released", [False, True])
async def test_a_track_follows_todays_quantities_and_scope(tmp_path, is_released, output):
    write(tmp_path, FLEET)
    async with history_with(tmp_path, ["no2", "door"], finds=True) as history:
        assert {name: await latitudes(history, name) for name in EVERY_POSITION} == EVERY_POSITION
    if is_released:
        as_in_0_26(tmp_path)
    if output == "deleted":
        shutil.rmtree(tmp_path / "output")
    # Only the output shows whether the bus's first position came with `no2`, or with `speed` in a reading of its own.
    proven = BESIDE_A_QUANTITY if output == "kept" else BESIDE_A_QUANTITY | {"bus": [62]}
    for quantities, scope, shown in (
        (["no2", "door"], None, proven),
        (["no2", "door"], "known_devices", OF_KNOWN_DEVICES),
        (["no2", "door"], "all", EVERY_POSITION),
        (["no2", "door", "speed"], None, EVERY_POSITION),  # nothing was lost
    ):
        catches_up = output != "not yet read again"
        async with history_with(tmp_path, quantities, positions=scope, catches_up=catches_up) as history:
            assert {name: await latitudes(history, name) for name in shown} == shown
            assert {name: await latitudes(history, name, 1000 * (NOW + 9)) for name in shown} == shown
            markers = {
                name: [one.latitude for one in past.fixes.measurements]
                for name, past in (await history.past("no2", 99)).items()
            }
            assert markers == {name: shown[name][-1:] for name in ("roof", "ahead", "bus", "car")}


@pytest.mark.parametrize("hidden", [{"speed": 9}, {"door": "open"}])
async def test_an_offered_reading_with_the_same_time_does_not_show_a_hidden_position(tmp_path, hidden):
    write(
        tmp_path, [at("bus", 50, 60, no2=1), at("bus", 9, 61, **hidden), {"station": "bus", "time": NOW - 9, "no2": 2}]
    )
    for listed, shown in ((["no2", *hidden], [60, 61]), (["no2"], [60])):
        async with history_with(tmp_path, listed) as history:
            assert await latitudes(history, "bus") == shown


async def test_the_route_hides_the_track_of_a_device_whose_quantity_is_no_longer_listed(tmp_path):
    stored = [one | {"time": time.time() - 9} for one in (at("roof", 0, 40, no2=1), at("van", 0, 50, speed=9))]
    for listed, van in ((["no2", "speed"], 1), (["no2"], 0)):
        async with city(tmp_path, (), stored, quantities=listed) as (url, _), aiohttp.ClientSession(url) as http:
            for name, count in (("roof", 1), ("van", van)):
                track = await json_when(http, f"/track?station={name}", lambda one: not one["filling"])
                assert len(track["positions"]) == count
            assert (track == await (await http.get("/track?station=nobody")).json()) == (not van)
        stored = ()


async def test_positions_that_were_indexed_under_another_list_expire(tmp_path):
    write(tmp_path, [at("bus", 40 * 86_400, 60, no2=1)])
    async with history_with(tmp_path, ["no2", "speed"]):
        shutil.rmtree(tmp_path / "output")
    write(tmp_path, [at("bus", 0, 61, no2=1)], accepted_us=ACCEPTED_US + 1)
    async with history_with(tmp_path, ["no2"]) as history:
        assert await latitudes(history, "bus", 1000 * (NOW - 40 * 86_400)) == []


async def test_a_diagnostic_that_was_listed_is_not_found_afterwards(tmp_path):
    write(tmp_path, [at("cow", 9, 60, battery=80), at("van", 9, 50, speed=9)])
    async with history_with(tmp_path, ["battery", "speed"]):
        pass
    async with history_with(tmp_path, ["no2"], finds=True) as history:
        assert (history.quantities.found, await latitudes(history, "cow")) == (["speed"], [])


async def test_states_and_groups_follow_todays_limits(tmp_path):
    def limit(quantity, **others):
        return Limit(name=f"{quantity} of acme", quantity=quantity, averaging="reading", value=8, set="own", **others)

    write(tmp_path, [at("van", 9, 50, temp=4, customer="acme"), at("lorry", 9, 80, door="code 4711")])
    async with history_with(tmp_path, ["temp", "door"], limits=(limit("temp", where={"customer": "acme"}),)) as history:
        assert (await history.past("temp", 99))["van"].readings.measurements[-1].groups == ("temp of acme",)
        assert (await history.past("door", 99))["lorry"].readings.measurements[-1].state == "code 4711"
    async with history_with(tmp_path, ["temp", "door"], limits=(limit("door"),)) as history:
        assert (await history.past("temp", 99))["van"].readings.measurements[-1].groups == ()
        assert (await history.past("door", 99), await latitudes(history, "lorry")) == ({}, [])


async def test_a_marker_has_no_position_from_before_the_roles_past(tmp_path):
    write(tmp_path, [at("van", 7200, 50, no2=1), {"station": "van", "time": NOW, "no2": 2}])
    async with history_with(tmp_path, ["no2"]):
        pass
    with index.transaction(next(tmp_path.glob("history/*.sqlite")), after_ms=1000 * (NOW - 3600)) as found:
        assert [(one.value, one.latitude) for one in found.recent("no2", 10**7, 99)] == [(2, None)]


async def offered_and_tracked(folder, stored, names, **settings):
    """Return the quantities that an anonymous visitor's map finds, and which of these stations have a track."""
    write(folder, stored)
    config = config_from({"data_directory": str(folder), "output": {"path": "output", "all": True}, **settings})
    site = Site(config, connect=None)
    with contextlib.closing(history_of(site, Visitor(KnownUsers(config), config.web.user))) as history:
        await history.catch_up()
        return history.quantities.found, [name for name in names if await latitudes(history, name)]


@pytest.mark.parametrize(
    ("own", "rule"),
    [
        ({"latitude": 50, "longitude": 25}, {}),
        ({"gps.latitude": 50, "gps.lng": 25, "alt": 7}, {}),
        ({"GPS_lat": 50, "GPS_lon": 25, "GPS_height": 7}, {}),
        ({"gpsLat": 50, "gpsLong": 25, "position.latitude_i": 500_000_000}, {}),
        ({"north": 50.5, "lat": 50.5}, {}),
        ({"p.n": 5000, "p.e": 2500}, {"attributes": {"lat": "p.n", "lon": ["p.e"]}}),
        ({"n": 5000, "e": 2500}, {"root": "data", "attributes": {"lat": "data.n", "lon": "data.e"}}),
        ({"n": 5000, "e": 2500}, {"preset": "chirpstack", "attributes": {"lat": "object.n", "lon": "object.e"}}),
    ],
)
async def test_a_trackers_own_coordinates_are_no_quantities(tmp_path, own, rule):
    measured = {"flat": 1, "lat_ms": 2, "latency": 3, "long_term": 4, "longitudinal": 5, "salon": 6}
    stored = [at("van", 9, 50) | own, at("roof", 9, 40, **measured)]
    mqtt = {"payloads": [{"topic": "vans/#", **rule}]}
    assert await offered_and_tracked(tmp_path, stored, ["van", "roof"], mqtt=mqtt) == (list(measured), ["roof"])


@pytest.mark.parametrize("is_released", [False, True])
async def test_a_coordinate_that_was_found_is_hidden_unless_it_is_listed(tmp_path, is_released):
    stored = [at("van", 9, 50, north=5000)]
    assert await offered_and_tracked(tmp_path, stored, ["van"]) == (["north"], ["van"])
    if is_released:
        as_in_0_26(tmp_path)
    mqtt = {"payloads": [{"topic": "vans/#", "attributes": {"lat": "north"}}]}
    assert await offered_and_tracked(tmp_path, stored, ["van"], mqtt=mqtt) == ([], [])
    assert await offered_and_tracked(tmp_path, stored, ["van"], mqtt=mqtt, web={"quantities": ["north"]}) == (
        [],
        ["van"],
    )
