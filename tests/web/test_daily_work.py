"""An operator's and a customer's daily work with alarms, in Chromium."""

import time

import pytest
from playwright.async_api import expect

from tests.support.waiting import until
from tests.web.fleet_site import WARM
from tests.web.page_support import alarms_screen, confirm, follow, report, row
from tests.web.support import HOSTILE, check_screen

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("user", "visible"), [("boss", 4), ("bolt", 3)])
async def test_alarms_are_acknowledged_muted_and_found_again(tmp_path, browser, user, visible):
    def sent():
        return [one.attributes["truck"] for one in hook.accepted if one.attributes.get("what") == "entered"]

    async with alarms_screen(tmp_path, browser, user) as (page, broker, hook):
        main = page.get_by_role("main")
        await report(broker, 9.5, "bolt-1", "bolt-2", "bolt-3", "acme-1")
        await report(broker, 25, "bolt-1")
        for text in ("critical warm", "At start temp 9.5", "Now temp 25"):
            await expect(row(page, "bolt-1")).to_contain_text(text)
        for name in ("bolt-1", "bolt-2"):
            await row(page, name).get_by_role("checkbox").check()
        await confirm(page, "Acknowledge 2 selected", HOSTILE)
        await expect(main).to_contain_text(f"{visible} active alarms, {visible - 2} not acknowledged")
        await check_screen(page)
        await confirm(page, "Acknowledge all")
        await expect(main).to_contain_text(f"{visible} active alarms, 0 not acknowledged")
        await expect(page.get_by_role("link", name="Map")).to_have_count(1)

        await follow(page, "bolt, bolt-1")
        await expect(page.get_by_role("region", name="Alarms")).to_contain_text("temp > 8")
        await report(broker, 4, "bolt-1")
        await expect(main).to_contain_text("No active alarm")
        before_s = time.time()
        await confirm(page, "Mute bolt, bolt-1" if user == "boss" else "Mute bolt-1", "in the workshop")
        (mute,) = await broker.admin.mutes()
        assert before_s - 60 <= mute.until_s - 3600 <= time.time()
        await follow(page, "Past alarms")
        for text in (f"Acknowledged by {user}", HOSTILE):
            await expect(row(page, "bolt-1")).to_contain_text(text)
        await check_screen(page)

        await follow(page, "Active")
        await report(broker, 12, "bolt-1", "bolt-4")
        await expect(row(page, "muted until")).to_contain_text("bolt-1")
        await until(lambda: "bolt-4" in sent())
        assert sent().count("bolt-1") == 1
        assert ("acme" in await page.content()) == (user == "boss")
        await follow(page, "Mutes")
        await expect(main).to_contain_text(f"by {user}: in the workshop")
        await confirm(page, await page.get_by_role("button", name="Unmute").text_content())
        await until(lambda: sent().count("bolt-1") == 2)
        await follow(page, "Active")
        await confirm(page, "Mute warm bolt, bolt-4")
        await expect(row(page, "muted until")).to_contain_text("bolt-4")


async def test_the_first_screen_shows_alarms_and_rows_hold_still_under_the_pointer(tmp_path, browser):
    async with alarms_screen(tmp_path, browser, "boss") as (page, broker, _):
        names, rows = [f"bolt-{number}" for number in range(10, 30)], page.locator(".alarm-rows > li")
        await report(broker, 9, *names)
        for width, shown in ((390, 3), (1366, 9)):
            await page.set_viewport_size({"width": width, "height": 768})
            await expect(rows.nth(shown - 1)).to_be_in_viewport()
        tabs = page.get_by_role("navigation").get_by_role("link")
        await expect(tabs).to_have_text(["Health", "Devices", "Alarms", "Sinks", "More"])
        button = page.get_by_role("button", name="Acknowledge warm bolt, bolt-20")
        await button.hover()
        place = await button.bounding_box()
        await report(broker, 4, *(set(names) - {"bolt-20"}))
        await report(broker, 9, "acme-1")
        await expect(page.get_by_role("main")).to_contain_text("2 active alarms, 2 not")
        assert await button.bounding_box() == place
        await page.mouse.move(0, 0)
        await expect(rows).to_have_count(2)


async def test_the_form_names_sinks_takes_everyday_units_and_keeps_a_colleagues_change(tmp_path, browser):
    async with alarms_screen(tmp_path, browser, "boss") as (page, broker, _):
        main, save = page.get_by_role("main"), page.get_by_role("button", name="Save")
        await follow(page, "Conditions", "warm")
        await expect(main).to_contain_text("chat (webhook)")
        await page.get_by_label("For at least").fill("1 month")
        await save.click()
        await expect(page.get_by_label("For at least")).to_be_focused()
        await expect(main).to_contain_text("Write a number and a unit")
        await page.get_by_label("For at least").fill("1,5 min")
        await page.get_by_label("Severity").select_option("info")
        await broker.admin.define("warm", WARM.replace("8", "70"), replace=True)
        await save.click()
        await expect(page.get_by_role("alert").locator("dd")).to_contain_text(["temp > 8", "temp > 70"])
        await check_screen(page)
        await page.get_by_role("button", name="Apply my edits").click()
        await save.click()
        await expect(main).to_contain_text("warm is saved")
        (saved,) = await broker.admin.conditions()
        assert (saved["text"], saved["severity"]) == (WARM.replace("8", "70 lasting 90s"), "info")

        await follow(page, "New condition")
        for label, text in {"Name": "hot", "Attribute": "temp", "Threshold": "1,000", "Separately": "station"}.items():
            await page.get_by_label(label).fill(text)
        await expect(main).to_contain_text("Write a number, such as")
        await page.get_by_label("Threshold").fill("8,5")
        await expect(main).to_contain_text("temp > 8.5 per station")
        await expect(main).to_contain_text("No sink will get this alarm")
        await save.click()
        await expect(main).to_contain_text("hot is saved")
        await report(broker, 9, "bolt-1")
        await expect(main).to_contain_text("Skipped 1 reading")
        await confirm(page, "Mute hot")
        assert [one.condition for one in await broker.admin.mutes()] == ["hot"]
