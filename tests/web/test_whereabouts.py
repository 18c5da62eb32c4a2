"""An alarm reveals no position that the visitor's map hides, and a phone's circle uses the place on that map."""

import contextlib

import pytest

from actors.services.web import zones
from actors.services.web.push import outbox, places, runner
from cluster.client import connect
from tests.support.sinks import FAST_RETRY_S
from tests.support.waiting import until
from tests.support.web.push import PushService, push_settings, register
from tests.web.fleet_site import ROLES, WARM, fleet_of, json_when, truck
from tests.web.support import STORED, asking, stations_become

pytestmark = pytest.mark.full

HERE, THERE = {"lat": 48, "lon": 11}, {"lat": 49.3, "lon": 11}
FAST = "speed is number then when speed > 90 per customer, truck"
AWAY = "exists lat then when not near(lat, lon, 10, 10, 300) per customer, truck"


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(runner, "TICK_S", 0.05)
    monkeypatch.setattr(outbox, "RETRY_S", FAST_RETRY_S)
    monkeypatch.setattr(places, "WAIT_LIMIT_S", 60)
    monkeypatch.setattr(zones, "FRESH_S", 0)


def sent(name, **attributes):
    return {"truck": name, "customer": name.split("-")[0], **attributes}


async def add_phones(fleet, service, user=None):
    """Register the phones `here` and `there`, each with a circle of 2 km."""
    http = await fleet.visitor(user)
    await json_when(http, "/push", lambda found: "key" in found)
    for name, centre in (("here", HERE), ("there", THERE)):
        assert await register(http, service, name, user, circle=centre | {"metres": 2000}) == 200
    return http


@contextlib.asynccontextmanager
async def phones(folder, sections=(), user=None, **web):
    async with PushService() as service, fleet_of(folder, sections, push=push_settings(service), **web) as fleet:
        await fleet.boss.define("warm", WARM)
        await fleet.boss.define("fast", FAST)
        yield fleet, service, await add_phones(fleet, service, user)


async def reached(fleet, service, reading, title):
    """Publish a reading that raises an alarm, and return the phones that get the alarm."""
    customer = reading["customer"]
    last = f"last: {customer}-9"  # has no position, so it reaches every circle, and does so after the alarm
    await fleet.boss.define("last", "exists last then when last > 0 per customer, truck", severity="info")
    await fleet.boss.publish(reading)
    await until(lambda: any(title in service.shown(name) for name in ("here", "there")))
    await fleet.boss.publish(sent(f"{customer}-9", last=1))
    await until(lambda: all(last in service.shown(name) for name in ("here", "there")))
    return [name for name in ("here", "there") if title in service.shown(name)]


@pytest.mark.parametrize(
    ("user", "scope", "expected"),
    [
        (None, None, ["here", "there"]),
        (None, "known_devices", ["here", "there"]),
        (None, "all", ["here"]),
        ("acme", None, ["here"]),
        ("acme", "with_quantity", ["here", "there"]),
    ],
)
async def test_circles_do_not_locate_a_device_that_the_map_hides(tmp_path, user, scope, expected):
    name = f"{user or 'city'}-1"
    async with phones(tmp_path, user=user, positions=scope) as (fleet, service, _):
        assert await reached(fleet, service, sent(name, speed=99, **HERE), f"fast: {name}") == expected


@pytest.mark.parametrize(("scope", "expected"), [(None, ["there"]), ("known_devices", ["here"])])
async def test_a_hidden_position_of_a_known_device_yields_to_its_marker(tmp_path, scope, expected):
    async with phones(tmp_path, positions=scope) as (fleet, service, _):
        await fleet.boss.publish(sent("city-1", temp=4, **THERE), valid_for=600)
        assert await reached(fleet, service, sent("city-1", speed=99, **HERE), "fast: city-1") == expected


@pytest.mark.parametrize("user", [None, "acme"])
@pytest.mark.parametrize("known_from", ["history", "retained message", "open page"])
async def test_an_alarm_without_coordinates_is_at_its_stations_marker(tmp_path, user, known_from):
    name = f"{user or 'city'}-1"
    placed, foreign = sent(name, temp=4, **HERE), sent(name, temp=4, **THERE) | {"customer": "bolt"}
    async with phones(tmp_path, STORED if known_from == "history" else (), user) as (fleet, service, http):
        if known_from == "open page":
            websocket = await asking(http, "temp")
            await stations_become(websocket, set())
            await fleet.boss.publish_many([placed, foreign])
            await stations_become(websocket, {name})
        elif known_from == "history":
            await fleet.boss.publish_many([placed, foreign])
            # Each permission has its own index. A user's own request would open its view, so it stays away.
            watcher = await fleet.visitor("boss") if user else http
            await json_when(watcher, f"/track?station={name}", lambda one: one["positions"])
        else:
            for key, one in enumerate((placed, foreign)):
                await fleet.boss.publish(one, valid_for=600, key=str(key))
        assert await reached(fleet, service, sent(name, temp=9), f"warm: {name}") == ["here"]


async def test_access_to_a_condition_by_name_does_not_put_its_devices_on_the_public_map(tmp_path, monkeypatch):
    monkeypatch.setitem(
        ROLES, "public", {"receive": 'customer == "city" or (condition in ("warm", "last") and exists condition_scope)'}
    )
    async with phones(tmp_path) as (fleet, service, _):
        assert await reached(fleet, service, sent("acme-1", temp=9, **HERE), "warm: acme-1") == ["here", "there"]


@pytest.mark.parametrize(("scope", "place"), [(None, None), ("all", "48.00000, 11.00000")])
async def test_an_alarm_names_no_place_of_a_hidden_device(tmp_path, scope, place):
    async with phones(tmp_path, zones=["away"], positions=scope) as (fleet, service, http):
        await fleet.boss.define("away", AWAY)
        await fleet.boss.publish_many([sent("city-1", **HERE), sent("city-2", temp=4, **HERE)])
        expected = {"city-1": place, "city-2": "48.00000, 11.00000"}
        found = await json_when(http, "/conditions", lambda found: len(found["active"]) == 2)
        assert {one["station"]: one["place"] for one in found["active"]} == expected
        await until(lambda: len(service.messages["here"]) == 2)
        assert {one["station"]: one["body"] or None for one in service.messages["here"]} == expected


async def test_a_waiting_message_has_only_todays_quantities(tmp_path):
    async with PushService() as service:
        async with fleet_of(tmp_path, push=push_settings(service), quantities=["temp", "code"]) as fleet:
            await fleet.boss.define("warm", WARM)
            await add_phones(fleet, service)
            service.statuses["here"], attempts = 503, len(service.requests)
            await fleet.boss.publish(truck("city-1", 9, code=4711, **HERE))
            await until(lambda: len(service.requests) > attempts + 2)
        service.statuses.clear()
        async with fleet_of(tmp_path, push=push_settings(service), quantities=["temp"]):
            await until(lambda: service.messages["here"])
            assert service.messages["here"][0]["body"] == "temp 9"


@pytest.mark.parametrize(
    ("pair", "reading"),
    [
        ("y, x", sent("city-1", temp=4, y=48, x=11)),
        ("y, x", sent("city-1", temp=4, y=48, x=11, **THERE)),
        ("lat, lon", {"customer": "city", "temp": 4, **HERE}),
    ],
)
async def test_an_alarm_names_no_coordinates_that_are_on_no_map(tmp_path, pair, reading):
    async with phones(tmp_path, zones=["away"]) as (fleet, service, http):
        await fleet.boss.define("away", f"exists temp then when not near({pair}, 10, 10, 300) per customer")
        await fleet.boss.publish(reading)
        found = await json_when(http, "/conditions", lambda found: found["active"])
        await until(lambda: service.messages["here"])
        assert (found["active"][0]["place"], service.messages["here"][0]["body"]) == (None, "temp 4")


CELL = "53373, 142112"  # of HERE


@pytest.mark.parametrize(
    ("per", "is_shown", "key"),
    [
        ("customer, unit, cell(lat, lon, 100)", False, "city, 7"),
        ("customer, unit, cell(lat, lon, 100)", True, f"city, 7, {CELL}"),
        ("publisher(), cell(lat, lon, 100)", False, "boss/7"),
        ("lat, lon", False, ""),
        ("lat, lon", True, "48, 11"),
        ("unit, gps_lat, gps_lon", True, "7"),
        ("cell(lat, lon, 100)", False, CELL),
    ],
)
async def test_a_key_has_a_place_only_if_that_is_shown_or_it_names_no_device(tmp_path, monkeypatch, per, is_shown, key):
    monkeypatch.setitem(
        ROLES, "public", {"receive": 'customer == "city" or (condition == "keyed" and exists condition_scope)'}
    )
    async with phones(tmp_path, conditions=["keyed"], zones=["keyed"]) as (fleet, service, http):
        await fleet.boss.define("keyed", f"exists unit then when unit > 0 per {per}")
        reading = sent("city-1", unit=7, gps_lat="48.00001", gps_lon=11.00001, **HERE) | (
            {"temp": 4} if is_shown else {}
        )
        async with connect(fleet.broker.url, user="boss", password="ssob", client_id="boss/7") as gateway:
            await gateway.publish(reading)
        found = await json_when(http, "/conditions", lambda found: found["active"])
        await until(lambda: service.messages["here"])
        assert found["active"][0]["key"] == key
        assert service.messages["here"][0]["title"] == (f"keyed: {key}" if key else "keyed")


@pytest.mark.parametrize(
    ("user", "scope", "expected"),
    [
        (None, None, [[40, 11, 41, 12]]),
        (None, "known_devices", [[40.5, 11.5, 40.5, 11.5], [48, 11, 48, 11]]),
        ("boss", None, [[40.5, 11.5, 40.5, 11.5], [48, 11, 48, 11], [49.3, 11, 49.3, 11]]),
    ],
)
async def test_coverage_treats_a_described_position_like_one_without_a_quantity(tmp_path, user, scope, expected):
    async with fleet_of(tmp_path, positions=scope) as fleet:
        for announced, details in (
            ({"temp": float}, HERE),
            ({"speed": float}, THERE | {"temp": 4}),
            ({"temp": float, "lat": (40, 41), "lon": (11, 12)}, {"lat": 40.5, "lon": 11.5}),
        ):
            await (await fleet.boss.advertise({"customer": "city"}, **announced)).describe(details)
        http = await fleet.visitor(user)
        async with await asking(http, "temp"):
            await json_when(http, "/coverage?quantity=temp", lambda found: found.get("sources") == expected)
