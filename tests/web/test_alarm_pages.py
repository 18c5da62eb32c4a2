"""Alarms in the list of devices, on the map, among the past alarms and in downloads, for operators and customers."""

import csv
import time

import pytest
from playwright.async_api import expect

from actors.services.web import conditions
from actors.services.web.console import selections
from actors.services.web.console.alarms import history, screen
from actors.services.web.console.devices import charts, directory, scanning
from actors.services.web.console.devices import screen as devices_screen
from cluster.errors import RejectedError
from tests.support.web.browser import accessibility_findings, opened
from tests.web import fleet_site
from tests.web.alarm_support import console_as, until
from tests.web.fleet_site import WARM, fleet_of, json_when, truck
from tests.web.support import STORED, check_screen, log_in, store

CONDITIONS = {
    "warm": {"filter": WARM, "severity": "critical"},
    "door": {"filter": "exists door then when door == true per customer, truck", "severity": "info"},
    "fast": "speed is number then when mean(speed, 1m) > 90 per customer, truck",
}
SECTIONS = STORED | {"conditions": CONDITIONS}


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    for module, name, value in (
        *((screen, "ALARMS_FRESH_S", 0), (screen, "DETAILS_S", 30), (history, "PAUSE_S", 0.01)),
        *((directory, "FRESH_S", 0), (directory, "WAIT_LIMIT_S", 60)),
        *((devices_screen, "KEPT_S", 0), (devices_screen, "ALARMS_WAIT_S", 60)),
    ):
        monkeypatch.setattr(module, name, value)
    monkeypatch.setitem(fleet_site.ROLES, "customer", fleet_site.ROLES["customer"] | {"acknowledge": True})


def rows_of(text):
    return list(csv.DictReader(text.splitlines()))


@pytest.mark.full
async def test_the_devices_and_the_map_show_each_user_its_own_alarms_by_severity(tmp_path, monkeypatch):
    monkeypatch.setattr(conditions, "ACTIVE_MAX", 1)
    async with fleet_of(tmp_path, SECTIONS) as fleet:
        acme, bolt = [await console_as(fleet, user) for user in ("acme", "bolt")]
        await fleet.boss.publish(truck("acme-3", 9, speed=50))
        await fleet.boss.publish_many([truck("acme-3", 9, door=True), truck("acme-2", 4, speed=99), truck("acme-1", 4)])
        await fleet.boss.publish(truck("acme-3", 4, customer="bolt", speed=50))  # another truck with the same name
        found = await until(acme, "devices", lambda one: [row["alarm_count"] for row in one["devices"]] == [0, 1, 2])
        assert found["alarms"] == {"devices": 2, "critical": 1, "note": ""}
        listed = (await acme("devices", state="alarm"))["devices"]
        assert [[one["severity"] for one in row["alarms"]] for row in listed] == [["critical", "info"], ["warning"]]
        found = await until(bolt, "devices", lambda one: one["found"])
        assert (found["devices"][0]["alarms"], (await bolt("devices", state="alarm"))["found"]) == ([], 0)
        for ask, name, lines in (
            (acme, "acme-3", "temp door"),
            (acme, "acme-2", "speed"),
            (bolt, "acme-3", "speed temp"),
        ):
            chart = await ask("device-chart", device=name, names=None)
            assert [one["name"] for one in chart["lines"]] == lines.split()

        for user, expected in ((None, {}), ("bolt", {}), ("acme", {"acme-3": "critical", "acme-2": "warning"})):
            http = await fleet.visitor(user)
            brief = await json_when(http, "/conditions?brief", lambda one: one["state"] == "live")
            assert (dict(brief["stations"]), sum(brief["severities"].values())) == (expected, 3 * bool(expected))
        found = await json_when(http, "/conditions", lambda one: one["past"] == "complete")
        assert [(one["condition"], one["severity"]) for one in found["active"]] == [("warm", "critical")]


@pytest.mark.full
async def test_a_selection_spares_later_and_escalated_alarms_and_belongs_to_its_user(tmp_path):
    async with fleet_of(tmp_path) as fleet:
        key, acme, bolt = [await console_as(fleet, user) for user in (None, "acme", "bolt")]
        hot = {"name": "hot", "text": WARM.replace("8", "20")}
        await key("condition-save", name="warm", text=WARM)
        await key("condition-save", **hot)
        await fleet.boss.publish_many([truck("bolt-1", 9), *(truck(f"acme-{n}", 9 if n else 30) for n in range(120))])
        await until(acme, "alarms", lambda one: one["active"] == 121)
        counted = await acme("alarm-selection")
        assert counted.pop("count") == 121
        await fleet.boss.publish_many([truck("acme-1", 4), truck("acme-200", 9), truck("acme-201", 9)])
        await key("condition-save", severity="critical", replace=True, **hot)
        await until(acme, "alarms", lambda one: (one["active"], one["critical"]) == (122, 1))
        await bolt("alarm-acknowledge", 400, **counted)
        done = await acme("alarm-acknowledge", **counted)
        new = {one["key"] for one in (await acme("alarms"))["alarms"] if not one["acknowledged"]}
        assert new == {"acme, acme-0", "acme, acme-200", "acme, acme-201"}
        assert done == {"acknowledged": 119, "ended": 2}


def test_a_user_with_many_selections_displaces_only_its_own():
    stored = selections.Selections()
    token = stored.add("acme", {"a": 0})
    first, *_ = [stored.add("bolt", {}) for _ in range(selections.SELECTIONS_MAX)]
    assert stored.get("acme", token) == {"a": 0}
    with pytest.raises(RejectedError, match="open the form again"):
        stored.get("bolt", first)


@pytest.mark.full
async def test_past_alarms_are_grouped_by_identity_limited_to_a_period_and_exported(tmp_path):
    async with fleet_of(tmp_path, {"conditions": {"warm": f"{WARM} at time"}}) as fleet:
        acme, bolt, portal = [await console_as(fleet, user) for user in ("acme", "bolt", "portal")]
        await fleet.boss.publish_many(truck("bolt-1", temp, time=time.time()) for temp in (9, 4))
        await until(bolt, "alarm-history", lambda one: one["found"])
        start = int(time.time()) - 3600
        await fleet.boss.publish_many(
            truck("acme-1", temp, truck=name, time=start + 10 * number + after_s)
            for number, name in enumerate(["=1+1", 55, *["55"] * 110])
            for temp, after_s in ((9, 0), (4, 5))
        )
        groups = (await until(acme, "alarm-history", lambda one: one["found"] == 112, grouped=True))["alarms"]
        assert [one["repeats"] for one in groups] == [110, 1, 1]
        older = await acme("alarm-history", grouped=True, before_s=groups[0]["ended_s"])
        assert older["alarms"] == groups[1:]
        assert [(await ask("alarm-history", like=groups[0]["id"]))["found"] for ask in (acme, bolt)] == [110, 0]
        assert (await acme("alarm-history", from_s=start + 12, to_s=start + 32))["found"] == 3
        rows = rows_of((await acme("alarm-history-csv"))["csv"])
        assert (len(rows), rows[-1]["key"], rows[-1]["values"]) == (112, "acme,' =1+1", "temp=9")
        assert "'past'" in (await portal("alarm-history-csv", 403))["error"]


@pytest.mark.full
async def test_the_download_has_every_permitted_reading_once(tmp_path, monkeypatch):
    monkeypatch.setattr(charts, "SCAN_S", 0)
    monkeypatch.setattr(scanning, "STEP_ROWS", 500)
    store(tmp_path, [(n, truck("acme-1", n, customer="acme" if n % 4 else "bolt", door="=1")) for n in range(1600)])
    async with fleet_of(tmp_path, STORED) as fleet:
        acme, request = await console_as(fleet, "acme"), {"device": "acme-1", "names": ["temp", "door"]}
        await until(acme, "devices", lambda one: one["found"] and not one["note"])
        parts = [await acme("device-readings", **request)]
        while cursor := parts[-1]["cursor"]:
            parts.append(await acme("device-readings", cursor=cursor, **request))
    lines = [line for _, line in sorted(row for part in parts for row in part["rows"])]
    cells = [(row["temp"], row["door"]) for row in rows_of(parts[0]["header"] + "".join(lines))]
    assert len(parts) > 3
    assert cells == [(str(n), "'=1") for n in reversed(range(1600)) if n % 4]


async def downloaded(page, button):
    async with page.expect_download() as download:
        await page.get_by_role("button", name=button).click()
    return rows_of((await (await download.value).path()).read_text("utf-8-sig"))


@pytest.mark.slow
async def test_a_critical_alarm_among_many_is_found_on_a_phone(tmp_path, browser):
    async with (
        fleet_of(tmp_path, SECTIONS) as fleet,
        opened(browser, f"{fleet.url}/cluster#/alarms", 390, 844, timezone_id="Asia/Kolkata") as page,
    ):
        main, dialog = page.get_by_role("main"), page.get_by_role("dialog")
        await fleet.boss.publish_many((truck(f"acme-{n}", 4, door=True) for n in range(120)), valid_for=600)
        await log_in(page, "acme")
        await expect(main).to_contain_text("120 active alarms")
        await page.get_by_role("button", name="Acknowledge all").click()
        await expect(dialog).to_contain_text("120 alarms")
        await fleet.boss.publish_many(truck("acme-77", temp, speed=80) for temp in (9, 4, 10, 4, 11))
        await expect(main).to_contain_text("121 active alarms")
        await dialog.get_by_role("button", name="Acknowledge").click()
        await expect(main).to_contain_text("121 active alarms, 1 not acknowledged")

        await page.get_by_role("link", name="Past").click()
        await page.get_by_role("button", name="2 times").click()
        await expect(page.locator(".past > li")).to_contain_text(["GMT+5:30"] * 2)
        assert len(await downloaded(page, "Download CSV")) == 2
        await check_screen(page)
        await page.get_by_label("To", exact=True).press_sequentially("01012020", delay=50)
        await expect(page.get_by_label("To", exact=True)).to_have_value("2020-01-01")
        await expect(main).to_contain_text("No past alarm")

        await page.get_by_role("link", name="Devices").click()
        await page.get_by_role("link", name="120 devices in alarm, 1 critical").click()
        await expect(page.locator("tbody tr").first).to_contain_text("critical: warm")
        await expect(page.locator("tbody tr").first).to_contain_text("temp 11")
        await check_screen(page)
        await page.get_by_role("link", name="acme-77").click()
        await expect(page.locator(".charted [aria-pressed=true]")).to_have_text(["temp", "door"])
        assert [row["temp"] for row in await downloaded(page, "all readings")] == ["4", "9", "4", "10", "4", "11"]

        await page.set_viewport_size({"width": 390, "height": 844})
        await page.goto(f"{fleet.url}/?alarms")
        await expect(page.locator(".conditions.active li", has_text="critical")).to_be_in_viewport()
        await expect(page.locator(".disc[data-severity=critical]")).to_have_attribute("data-station", "acme-77")
        assert await accessibility_findings(page) == []


@pytest.mark.slow
async def test_the_console_calls_a_zone_without_an_offset_utc(tmp_path, browser):
    async with (
        fleet_of(tmp_path, SECTIONS) as fleet,
        opened(browser, f"{fleet.url}/cluster#/alarms", 390, 844, timezone_id="Africa/Abidjan") as page,
    ):
        await fleet.boss.publish(truck("acme-1", 9))
        await log_in(page, "acme")
        await expect(page.locator(".alarm-rows > li")).to_contain_text(" UTC,")
