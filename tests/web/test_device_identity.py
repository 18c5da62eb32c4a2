"""A device is the same one in the list, in alarms, in mutes and on the map, and includes its customer."""

import contextlib
import time

import pytest
from playwright.async_api import expect

from actors.services.web.console.alarms import screen as alarms_screen
from actors.services.web.console.devices import directory, screen
from actors.services.web.console.key import new_key
from cluster.output.disk import LocalDisk
from tests.support.output.erasing import erase
from tests.support.output.rows import expire
from tests.support.web.browser import opened
from tests.support.web.history import ACCEPTED_US, config_of, public_history, reading, write
from tests.web import fleet_site
from tests.web.alarm_support import console_as, until
from tests.web.console_site import console_of
from tests.web.fleet_site import fleet_of, json_when, set_users
from tests.web.support import STORED, asking, frame_with, store

WARM = "temp is number then when temp > 50 per device(customer, truck)"
DEVICES = {
    "acme, fridge": {"customer": "acme", "truck": "fridge"},
    "bolt, fridge": {"customer": "bolt", "truck": "fridge"},
    "fridge": {"truck": "fridge", "topic": "own/fridge"},
    "acme, 7": {"customer": "acme", "truck": 7},
    "acme, plug": {"customer": "acme", "device": "plug", "topic": "plugs"},
    "home/boiler": {"topic": "home/boiler"},
}


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    for module, name, value in (
        *((screen, "KEPT_S", 0), (screen, "ALARMS_WAIT_S", 60), (directory, "FRESH_S", 0)),
        *((directory, "WAIT_LIMIT_S", 60), (alarms_screen, "ALARMS_FRESH_S", 0), (alarms_screen, "DETAILS_S", 30)),
    ):
        monkeypatch.setattr(module, name, value)
    monkeypatch.setitem(fleet_site.ROLES, "customer", fleet_site.ROLES["customer"] | {"acknowledge": True})


@contextlib.asynccontextmanager
async def warm_fleet(folder):
    """Yield a fleet whose devices are all in alarm, the operator's requests, and the names of the devices."""
    async with fleet_of(folder, STORED | {"conditions": {"warm": WARM}}) as fleet:
        readings = [*DEVICES.values(), {"customer": "acme"}]  # the last one has only its publisher as a name
        await fleet.boss.publish_many([one | {"temp": 60 + number} for number, one in enumerate(readings)])
        ask = await console_as(fleet)
        await until(ask, "devices", lambda one: one["alarms"]["devices"] == len(readings))
        yield fleet, ask, [*DEVICES, f"acme, {fleet.boss.client_id}"]


async def muted(ask):
    return {one["device"] for one in (await ask("alarms"))["alarms"] if one["muted_until_s"]}


async def test_the_default_key_covers_every_listed_device_and_each_mute_covers_only_its_own(tmp_path):
    async with warm_fleet(tmp_path) as (fleet, ask, names):
        assert (await ask("conditions"))["per"] == "device(customer, truck)"
        alarms = {one["device"]: one for one in (await ask("alarms"))["alarms"]}
        for number, name in enumerate(names):
            assert (alarms[name]["key"], alarms[name]["current"][0]) == (name, ["temp", 60 + number])
            own = await ask("alarms", device=name)
            assert ([one["key"] for one in own["alarms"]], len(own["thresholds"])) == ([name], 1)
            for target in ({"device": name}, {"id": alarms[name]["id"]}):
                await ask("alarm-mute", until_s=time.time() + 60, **target)
                assert await muted(ask) == {name}
                for one in (await ask("alarms"))["mutes"]:
                    await ask("alarm-unmute", id=one["id"])

        acme = await console_as(fleet, "acme")
        own_names = {name.removeprefix("acme, ") for name in names if name.startswith("acme")}
        await until(acme, "alarms", lambda one: {row["device"] for row in one["alarms"]} == own_names)
        for name in own_names:
            await acme("alarm-mute", until_s=time.time() + 60, device=name)
        assert await muted(ask) == {f"acme, {name}" for name in own_names}


async def test_retiring_a_device_ends_only_its_own_alarm(tmp_path):
    async with warm_fleet(tmp_path) as (_, ask, names):
        names.sort(key=lambda name: name != "fridge")  # first the one whose name two customers use too
        while names:
            await ask("device-retire", device=names.pop(0))
            await until(ask, "alarms", lambda one: {row["key"] for row in one["alarms"]} == set(names))


async def test_a_device_has_only_the_thresholds_that_can_fire_for_it(tmp_path, monkeypatch):
    monkeypatch.setitem(fleet_site.ROLES, "customer", fleet_site.ROLES["customer"] | {"define": "own"})
    async with warm_fleet(tmp_path) as (fleet, ask, _):
        await ask("condition-save", name="by-truck", text="temp is number then when temp > 1 per truck")
        acme = await console_as(fleet, "acme")
        await acme("condition-save", name="acme/own", text="temp is number then when temp > 2 per truck")
        for name, conditions in (
            ("home/boiler", {"warm"}),
            ("bolt, fridge", {"warm", "by-truck"}),
            ("acme, fridge", {"warm", "by-truck", "acme/own"}),
        ):
            assert {one["condition"] for one in (await ask("alarms", device=name))["thresholds"]} == conditions


@pytest.mark.slow
async def test_an_alarm_from_the_forms_defaults_fires_for_all_and_reaches_the_customer(tmp_path, browser):
    async with fleet_of(tmp_path, STORED) as fleet:
        readings = [DEVICES[name] | {"temp": 55.5} for name in ("home/boiler", "acme, fridge", "bolt, fridge")]
        await fleet.boss.publish_many(readings)
        async with opened(browser, f"{fleet.url}/cluster#{new_key(fleet.broker.config)}") as page:
            await page.get_by_role("navigation").get_by_role("link", name="Alarms").click()
            await page.get_by_role("link", name="New condition").click()
            for label, text in (("Name", "warm"), ("Attribute", "temp"), ("Threshold", "50")):
                await page.get_by_label(label, exact=True).fill(text)
            await expect(page.get_by_role("region", name="When would it have fired?")).to_contain_text("home/boiler")
            await page.get_by_role("button", name="Save").click()
            await expect(page.get_by_role("main")).to_contain_text("is saved and running")
            await fleet.boss.publish_many(readings)
            await page.get_by_role("navigation").get_by_role("link", name="Devices").click()
            await expect(page.get_by_role("main")).to_contain_text("3 devices in alarm")
            await page.get_by_role("link", name="acme, fridge").click()
            await page.get_by_role("button", name="Mute").first.click()
            await page.get_by_role("dialog").get_by_role("button", name="Mute").click()
            await expect(page.get_by_role("dialog")).to_be_hidden()
        assert await muted(await console_as(fleet)) == {"acme, fridge"}
        bolt = await console_as(fleet, "bolt")
        await until(bolt, "alarms", lambda one: [row["device"] for row in one["alarms"]] == ["fridge"])


@pytest.mark.slow
async def test_the_forms_alarm_for_silence_covers_a_device_that_is_already_silent(tmp_path, browser):
    async with fleet_of(tmp_path, STORED) as fleet:
        await fleet.boss.publish(DEVICES["home/boiler"], ack="stored")
        key = new_key(fleet.broker.config)
        async with opened(browser, f"{fleet.url}/cluster#{key}", 390, 844, has_touch=True, is_mobile=True) as page:
            await page.get_by_role("navigation").get_by_role("link", name="Alarms").click()
            await page.get_by_role("link", name="Conditions").click()
            await page.get_by_role("link", name="New condition").click()
            await page.get_by_label("Raise an alarm when").select_option("silent")
            for label, text in (("Name", "quiet"), ("Silent for", "1s"), ("Only for readings", "missing awake")):
                await page.get_by_label(label).fill(text)
            await page.get_by_role("button", name="Save").click()
            await page.get_by_role("link", name="quiet", exact=True).click()
            await expect(page.get_by_label("Also devices seen")).to_have_value("1h")
            await page.get_by_role("navigation").get_by_role("link", name="Alarms").click()
            await page.get_by_role("button", name="Acknowledge quiet home/boiler").tap()
            await expect(page.get_by_role("main")).to_contain_text("Acknowledged by")
            await fleet.broker.admin.retire({"topic": "home/boiler"})
            await expect(page.locator(".alarm-rows > li")).to_have_count(0)  # a tap does not hold the row in place


async def test_the_map_has_a_marker_for_each_customers_device_and_names_the_customer_only_after_a_login(
    tmp_path, monkeypatch
):
    monkeypatch.setitem(fleet_site.ROLES, "public", {"receive": "all"})
    async with fleet_of(tmp_path, STORED | {"conditions": {"warm": WARM}}) as fleet:
        for name, temp in (("acme, fridge", 4), ("bolt, fridge", 60)):
            await fleet.boss.publish(DEVICES[name] | {"temp": temp, "lat": temp, "lon": 11})
        for user, expected in (
            (None, {"fridge": (4, ""), "fridge (2)": (60, "")}),
            ("boss", {"fridge": (4, "acme"), "fridge (2)": (60, "bolt")}),
            ("bolt", {"fridge": (60, "")}),
        ):
            http = await fleet.visitor(user)
            for name, (temp, _) in expected.items():
                path = f"/history?station={name}&quantity=temp"
                await json_when(http, path, lambda one, temp=temp: one["values"] == [temp])
            async with await asking(http, "temp") as websocket:
                assert {row[0]: (row[5], row[-1]) for row in (await frame_with(websocket, "all"))["all"]} == expected
            brief = await json_when(http, "/conditions?brief", lambda one: one["stations"])
            assert [name for name, _ in brief["stations"]] == [list(expected)[-1]]


async def charts(folder):
    with contextlib.closing(public_history(config_of(folder), ["no2"])) as history:
        await history.catch_up()
        names = await history.past("no2", 86_400)
        return {name: [one.value for one in (await history.chart(name, "no2", 7)).points] for name in names}


async def test_the_maps_history_keeps_its_stations_when_the_roles_begin_to_name_customers(tmp_path):
    write(tmp_path, [reading(0, 1, name, customer="acme") for name in ("own", "same", "silent")])
    write(tmp_path, [reading(60, 2, "own", customer="acme"), reading(60, 2, "same", customer="acme")])
    write(tmp_path, [reading(120, 9, "same", customer="bolt")])
    assert await charts(tmp_path) == {"own": [1, 2], "same": [1, 2, 9], "silent": [1]}
    expire(tmp_path / "output", 0, 3)
    set_users(tmp_path, {"public": {"receive": "all"}})
    expected = {"own": [1, 2], "silent": [1], "same": [2], "same (2)": [9], "same (shared)": [1, 2, 9]}
    assert await charts(tmp_path) == expected

    expire(tmp_path / "output", 0, 6)
    write(tmp_path, [reading(180, 8, "same", customer="bolt")])  # after a restart, it is seen first
    assert await charts(tmp_path) == expected | {"same (2)": [9, 8]}

    set_users(tmp_path, {"public": {"receive": "all"}, "local": {"receive": 'site == "{user}"'}})
    write(tmp_path, [reading(240, 7, "same", customer="bolt", site="north")])
    expire(tmp_path / "output", 0, 7)
    assert await charts(tmp_path) == expected | {"same (2)": [9, 8, 7]}
    for until_us in (ACCEPTED_US, ACCEPTED_US + 1):  # repeating it must not reach the other customer's device
        erase(LocalDisk(tmp_path / "output"), "bolt, same", until_us=until_us, keys=("customer", "station"))
        assert await charts(tmp_path) == {"own": [1, 2], "silent": [1], "same": [2]}


async def test_the_list_keeps_its_devices_when_the_roles_begin_to_name_customers(tmp_path):
    def sent(age_s, customer, name, **values):
        return age_s, {"customer": customer, "station": name, **values}

    async def listed():
        async with console_of(tmp_path) as console:
            found = await console.ask_until("devices", lambda one: not one["note"])
        return {row["name"]: {one["name"] for one in row["values"]} - {"customer"} for row in found["devices"]}

    store(tmp_path, [sent(90, "acme", name, rare=1) for name in ("own", "same", "silent")])
    store(tmp_path, [sent(9, "acme", "own", t=1), sent(9, "acme", "same", t=1), sent(8, "bolt", "same", t=2)])
    assert (await listed()).keys() == {"own", "same", "silent"}
    expire(tmp_path / "output", 0, 3)
    set_users(tmp_path)
    assert await listed() == {
        "acme, own": {"rare", "t"},
        "acme, silent": {"rare"},
        "acme, same": {"t"},
        "bolt, same": {"t"},
    }
    expire(tmp_path / "output", 0, 6)
    set_users(tmp_path, {"local": {"receive": 'site == "{user}"'}})
    assert (await listed()).keys() == {"acme, own", "acme, silent", "acme, same", "bolt, same"}
    assert len(list(tmp_path.glob("history/devices/*.sqlite"))) == 1
