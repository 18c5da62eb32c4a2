"""Without `web.quantities`, the map offers what each visitor's devices send."""

import aiohttp
import pytest
from playwright.async_api import expect

from actors.services.web.portal import quantities
from actors.services.web.portal.quantities import Quantities
from cluster.helpers.installation import CONFIGS
from tests.support.web.browser import accessibility_findings, opened
from tests.web.city_support import city
from tests.web.fleet_site import fleet_of, json_when, set_users, truck
from tests.web.support import STORED, asking, log_in, stations_become

FRIDGES = [{"station": f"fridge-{n}", "lat": 47 + n / 50, "lon": 15.4, "temp": n + 0.5, "hum": 40} for n in range(10)]


def offered(about):
    return [one["name"] for one in about["quantities"]]


def test_only_measurements_are_found_and_a_full_list_is_reported(monkeypatch, caplog):
    monkeypatch.setattr(quantities, "FOUND_MAX", 2)
    own = Quantities(["no2"], finds=lambda: True)
    noise = {"id": 7, "ts": 5, "rssi": -80, "wave.0": 1, "object.t": 1, "payload.cut": 3, "a\nb": 1, "x" * 65: 1}
    noise |= {"fCnt": 9, "RECORD": 4, "year": 2026}
    for reading in ({"no2": 1, "pressure": 1008}, {**noise, "t": 1, "it's `odd`": 2}):
        for name in reading:
            own.notice(name, reading)
    assert (own.found, caplog.text) == (["it's `odd`", "t"], "")
    own.notice("third", {"third": 1})
    assert ("third" in own, own.unseen_filter("station")) == (False, None)
    assert "set web.quantities" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("source", ["stored", "valid", "live"])
async def test_the_default_map_shows_devices_that_measure_something_else(tmp_path, browser, source):
    earlier = {} if source == "live" else {source: FRIDGES}
    async with city(tmp_path, **earlier) as (url, publisher), opened(browser, f"{url}/?quantity=temp") as page:
        if source == "live":
            await expect(page.locator("header .status")).to_have_text("live")
            await publisher.publish_many(FRIDGES)
        await expect(page.get_by_role("group", name="Quantity").get_by_role("button")).to_have_text(["hum", "temp"])
        await expect(page.locator("main")).to_have_attribute("data-quantity", "temp")
        await expect(page.locator("#sentence")).to_contain_text("10 devices")
        await expect(page.locator(".pin .disc")).to_have_count(10)
        assert await accessibility_findings(page) == []


@pytest.mark.slow
@pytest.mark.parametrize(("web", "added"), [({}, ["hum", "temp"]), ({"quantities": ["no2"]}, [])])
async def test_air_quality_comes_first_and_the_setting_decides(tmp_path, browser, web, added):
    air = [{"station": name, "no2": 40, "pressure": 1008} for name in ("roof", "shed")]
    async with city(tmp_path, stored=air + FRIDGES, **web) as (url, _), opened(browser, url) as page:
        await expect(page.locator("#sentence")).to_contain_text("stations")
        usual = ["NO₂"] if web else ["NO₂", "O₃", "PM10", "PM2.5", "SO₂", "CO"]
        await expect(page.get_by_role("group", name="Quantity").get_by_role("button")).to_have_text(usual + added)


async def test_a_map_with_its_own_limits_publishes_no_other_quantity(tmp_path):
    (limits := tmp_path / "limits.yaml").write_text((CONFIGS / "limits.yaml").read_text())
    async with city(tmp_path, stored=FRIDGES, limits=str(limits)) as (url, _), aiohttp.ClientSession() as session:
        async with session.get(f"{url}/history?station=fridge-1&quantity=temp&days=1") as response:
            assert response.status == 404
        async with session.get(f"{url}/about") as response:
            assert "temp" not in offered(await response.json())


@pytest.mark.full
async def test_a_customer_learns_only_its_own_quantities(tmp_path):
    async with fleet_of(tmp_path, STORED, quantities=[], readings={"station": "truck"}) as fleet:
        await fleet.boss.publish_many([truck("acme-1", 4, brine=2), truck("bolt-2", 5, plutonium=1)])
        for user, own, other in (("acme", "brine", "plutonium"), ("bolt", "plutonium", "brine")):
            http = await fleet.visitor(user)
            assert other not in offered(await json_when(http, "/about", lambda about, own=own: own in offered(about)))
            async with await asking(http, own) as websocket:
                await stations_become(websocket, {"acme-1" if user == "acme" else "bolt-2"})


@pytest.mark.slow
async def test_a_map_without_a_public_user_shows_the_login_form(tmp_path, browser):
    async with fleet_of(tmp_path, STORED) as fleet:
        await fleet.boss.publish(truck("acme-1", 4), valid_for=600)
        set_users(tmp_path, portal={"disabled": True})
        async with opened(browser, fleet.url) as page:
            await expect(page.get_by_role("heading", name="Log in")).to_be_visible()
            await expect(page.locator("#sentence")).to_have_count(0)
            assert await accessibility_findings(page) == []
            await log_in(page, "acme")
            await expect(page.locator(".details")).to_contain_text("acme-1")
