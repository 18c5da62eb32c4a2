"""The zones of conditions on the map and in the console: who sees them, and which place an alarm names."""

import math
import re
import time

import pytest
from playwright.async_api import expect

from actors.services.sinks.messages import message_text
from actors.services.web import zones
from actors.services.web.console.alarms import history, screen
from actors.services.web.console.devices import directory
from cluster.language.geo import metres_between
from cluster.language.zones import Zone, zones_literal
from tests.support.waiting import deadline
from tests.support.web.browser import opened
from tests.web import fleet_site
from tests.web.alarm_support import alarms_become, console_as, until
from tests.web.fleet_site import fleet_of, json_when, truck
from tests.web.support import HOSTILE, STORED, check_screen, log_in

pytestmark = pytest.mark.full

AWAY = "exists lat then when not near(lat, lon, 48.01, 11.9, 3000) per customer, truck"
AT_DEPOT = {"lat": 48.01, "lon": 11.97}


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    for module, name, value in (
        *((zones, "FRESH_S", 0), (zones, "WAIT_LIMIT_S", 60), (screen, "ALARMS_FRESH_S", 0), (screen, "DETAILS_S", 30)),
        *((history, "PAUSE_S", 0.01), (directory, "FRESH_S", 0), (directory, "WAIT_LIMIT_S", 60)),
    ):
        monkeypatch.setattr(module, name, value)
    customer = fleet_site.ROLES["customer"] | {"acknowledge": True, "define": "own"}
    monkeypatch.setitem(fleet_site.ROLES, "customer", customer)


def zone(name, lat, lon, radius=0.004):
    angles = [math.tau * (step % 20) / 20 for step in range(21)]
    return Zone(name, {"floors": 3}, [[[(lon + radius * math.cos(a), lat + radius * math.sin(a)) for a in angles]]])


def watching(*others, options="per customer, truck"):
    listed = [zone("Depot", **AT_DEPOT), zone("Yard", **AT_DEPOT, radius=0.008), zone("Secret", 50, 10), *others]
    return f"exists lat then when in_zone(lat, lon, {zones_literal(listed)}) {options}"


async def drawn(http):
    return [name for name, _ in (await (await http.get("/conditions?brief")).json()).get("zones", ())]


async def places(http, count):
    found = await json_when(http, "/conditions", lambda found: len(found["active"]) == count)
    return {(one["place"], *one["values"]) for one in found["active"]}


async def test_receiving_the_alarms_does_not_show_the_zones(tmp_path):
    async with fleet_of(tmp_path) as fleet:
        await fleet.boss.define("sites", watching())
        await fleet.boss.define("away", AWAY)
        own = await console_as(fleet, "acme")
        await own(
            "condition-save", name="acme/box", text="exists lat then when within(lat, lon, 1, 179, 2, -179) per truck"
        )
        await fleet.boss.publish_many(truck(name, 30, **AT_DEPOT) for name in ("acme-1", "city-1"))
        public, acme, bolt, boss = [await fleet.visitor(user) for user in (None, "acme", "bolt", "boss")]
        assert await places(public, 3) == {(None, "temp")}
        assert await places(acme, 3) == {("Depot",), ("Yard",), ("48.01000, 11.97000",)}
        for http, names in ((public, []), (acme, ["acme/box"]), (bolt, []), (boss, ["acme/box", "away", "sites"])):
            assert sorted(await drawn(http)) == names
            for name in ("acme/box", "away", "sites", "unknown"):
                assert (await http.get("/zones", params={"condition": name})).status == (200 if name in names else 404)
        ((_, [[box]]),) = (await own("condition-zones", name="acme/box"))["zones"]
        assert box == [[1, 179], [1, 181], [2, 181], [2, 179]]
        ((_, [[circle]]),) = (await (await boss.get("/zones?condition=away")).json())["zones"]
        assert {round(metres_between(48.01, 11.9, *one)) for one in circle} == {3000}
        await own("condition-zones", 403, name="sites")
        (text,) = [one.text for one in await fleet.boss.conditions() if one.name == "sites"]
        await own("condition-trial", 403, name="trial", text=text)  # a digest is no key to the zones


async def test_a_setting_shows_zones_to_all_who_get_the_alarms(tmp_path):
    async with fleet_of(tmp_path, zones=["sites", "mixed"]) as fleet:
        for name, text in (("sites", watching()), ("mixed", watching(options="per truck")), ("away", AWAY)):
            await fleet.boss.define(name, text)
        await fleet.boss.publish(truck("city-1", 30, **AT_DEPOT))
        public = await fleet.visitor()
        assert await places(public, 3) == {("Depot",), ("Yard",), (None, "temp")}
        assert await drawn(public) == await drawn(await fleet.visitor("bolt")) == ["sites"]
        await fleet.boss.define("sites", watching(zone("New", 1, 1)), replace=True)
        found = await (await public.get("/zones?condition=sites")).json()
        assert [name for name, _ in found["zones"]] == ["Depot", "New", "Secret", "Yard"]


async def test_a_public_key_does_not_name_the_zone_and_an_attribute_called_zone_is_no_place(tmp_path):
    async with fleet_of(tmp_path, conditions=["sites", "by-bay", "chained"]) as fleet:
        await fleet.boss.define("sites", watching())
        await fleet.boss.define("by-bay", "exists bay then when temp > 8 per customer, bay")
        await fleet.boss.define("chained", "exists zone then when temp > 8 per zone", of="by-bay")
        await fleet.boss.publish(truck("city-1", 30, **AT_DEPOT, bay="B", zone="B"))
        public = await json_when(await fleet.visitor(), "/conditions", lambda found: len(found["active"]) == 3)
        assert sorted(one["key"] for one in public["active"]) == ["city, B", "city, city-1", "city, city-1"]
        known = await json_when(await fleet.visitor("boss"), "/conditions", lambda found: len(found["active"]) == 4)
        assert {(one["key"], one["place"]) for one in known["active"]} == {
            *(("city, city-1", name) for name in ("Depot", "Yard")),
            *((key, None) for key in ("city, B", "B")),
        }


async def test_the_console_mutes_edits_tries_and_lists_zone_alarms(tmp_path):
    async with fleet_of(tmp_path, STORED) as fleet:
        await fleet.boss.define("sites", watching())
        results = await fleet.boss.subscribe("condition == 'sites'")
        key, acme = await console_as(fleet), await console_as(fleet, "acme")
        await fleet.boss.publish_many([truck("acme-1", 30, **AT_DEPOT), truck("acme-1", 30, lat=0, lon=0)])
        names = [f"sites acme, acme-1, {name}" for name in ("Depot", "Yard")]
        depot = (await alarms_become(acme, dict.fromkeys(names)))[names[0]]
        assert (depot["place"], depot["values"], depot["may_mute"]) == ("Depot", [], True)
        entered = await anext(results)
        assert "zone = Depot" in message_text(None, "chat", entered)
        assert message_text("{truck}: {zone}, {zone.floors}", "chat", entered) == "acme-1: Depot, 3"

        await acme("alarm-mute", id=depot["id"], until_s=time.time() + 600)
        assert [one["place"] for one in (await acme("alarms"))["alarms"] if one["muted_until_s"]] == ["Depot"]
        known = await until(acme, "alarms", lambda one: one["alarms"][0]["device"])
        device = known["alarms"][0]["device"]
        assert (await acme("alarms", device=device))["position"] == [48.01, 11.97]  # and not the lost fix
        await acme("alarm-mute", device=device, until_s=time.time() + 600)
        assert all(one["muted_until_s"] for one in (await acme("alarms"))["alarms"])

        (stored,) = (await key("conditions"))["conditions"]
        for options in ("lasting 1ms per customer, truck", "per customer, truck at time"):
            draft = {"name": "sites", "text": stored["text"].replace("per customer, truck", options)}
            assert "@FILE" in (await key("condition-check", **draft))["yaml"]
            await fleet.boss.publish(truck("acme-1", 30, **AT_DEPOT, time=time.time()))
            tried = await until(key, "condition-trial", lambda one: one["alarms"], **draft)
            assert sorted(f"sites {one['key']}" for one in tried["rows"]) == names
            assert tried["devices"] == 1
        await key("condition-save", name="sites", text=stored["text"].replace("per", "ended_for 1h per"), replace=True)
        assert len((await key("condition-zones", name="sites"))["zones"]) == 3
        await alarms_become(acme, dict.fromkeys(names))

        await fleet.boss.retire(truck="acme-1")
        await alarms_become(acme, {})
        past = await until(acme, "alarm-history", lambda one: one["found"] == 2)
        assert {one["place"] for one in past["alarms"]} == {"Depot", "Yard"}
        assert "place=Depot" in (await acme("alarm-history-csv"))["csv"]


async def test_the_pages_draw_five_thousand_zones(browser, tmp_path):
    grid = [zone(f"Site {n}", 47.7 + n // 70 / 100, 11.605 + n % 70 / 100, 0.003) for n in range(4996)]
    async with fleet_of(tmp_path, STORED, zones=["sites", "away"]) as fleet:
        await fleet.broker.admin.define("sites", watching(zone(HOSTILE, **AT_DEPOT, radius=0.001), *grid))
        await fleet.boss.define("away", AWAY)
        await fleet.boss.publish_many([truck("city-1", 30, **AT_DEPOT), truck("city-2", 30, lon=11.93)], valid_for=600)
        async with opened(browser, f"{fleet.url}/?alarms") as page:
            await expect(page.locator(".where")).to_contain_text([HOSTILE])
            await expect(page.locator("canvas.zones")).to_have_attribute("data-zones", re.compile(r"^\d\d$"))
            await check_screen(page)
            requests = []
            page.on("request", lambda one: requests.append(one.url))
            await page.locator("#map").focus()
            async with deadline():
                while await page.locator("canvas.zones").get_attribute("data-zones") != "5001":
                    await page.keyboard.press("-", delay=100)
            assert not [one for one in requests if "/zones?" in one]
        async with opened(browser, f"{fleet.url}/cluster#/alarms") as page:
            await log_in(page, "boss")
            await expect(page.locator(".values").filter(has_text=HOSTILE)).to_contain_text("Place")
            await check_screen(page)
            await page.get_by_role("link", name="city-1, Depot").click()
            await expect(page.get_by_role("img", name="The zones around 48.01, 11.97")).to_have_attribute(
                "data-zones", re.compile(r"^[1-9]\d?$")
            )
            await check_screen(page)
            await page.goto(f"{fleet.url}/cluster#/alarms?condition=sites")
            await expect(page.get_by_role("img", name="5,000 zones")).to_have_attribute("data-zones", "5000")
            await check_screen(page)
