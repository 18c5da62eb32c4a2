"""In Chromium, each action of the console does what was confirmed, and reports its result."""

import asyncio
import time

import pytest
from playwright.async_api import expect

from actors.services.web.console.devices import directory
from tests.web.fleet_site import WARM
from tests.web.page_support import alarms_screen, confirm, follow, report, row
from tests.web.support import check_screen

pytestmark = pytest.mark.slow


def outcome(page):
    return page.locator(".reported")


async def test_a_mute_is_shown_with_its_condition_and_ends_with_it(tmp_path, browser):
    async def answer_late(route):
        await asyncio.sleep(0.5)
        await route.continue_()

    async with alarms_screen(tmp_path, browser, "boss") as (page, broker, _):
        main = page.get_by_role("main")
        await report(broker, 9, "bolt-1")
        await follow(page, "Conditions")
        for note in ("first", "second"):
            await confirm(page, "Mute warm", note)
            await expect(outcome(page)).to_contain_text("Muted until")
        await expect(main.get_by_role("listitem")).to_contain_text("muted until")
        assert [one.note for one in await broker.admin.mutes()] == ["second"]
        await follow(page, "Health")
        await expect(main.get_by_role("listitem").filter(has_text="bolt-1")).to_contain_text("muted")
        await follow(page, "Devices")
        await expect(main).to_contain_text("warm, muted")

        await follow(page, "Alarms", "Conditions", "warm")
        for text in ("This condition is muted until", "by boss: second"):
            await expect(main).to_contain_text(text)
        await check_screen(page)
        await broker.admin.define("warm", WARM.replace("8", "7"), replace=True)
        await page.get_by_role("button", name="Remove", exact=True).click()
        await page.get_by_role("button", name="Remove for good").click()
        await expect(main).to_contain_text("was changed or removed since you opened it")
        await follow(page, "All conditions")
        await expect(main).to_contain_text("temp > 7")
        await follow(page, "warm")
        await page.get_by_role("button", name="Remove", exact=True).click()
        await page.get_by_role("button", name="Remove for good").click()
        await expect(outcome(page)).to_contain_text("warm is removed")
        assert await broker.admin.mutes() == []

        await follow(page, "New condition")
        for label, text in {"Name": "warm", "Attribute": "temp", "Threshold": "8"}.items():
            await page.get_by_label(label).fill(text)
        await page.route("**/cluster/conditions", answer_late)
        await page.get_by_role("button", name="Save").click()
        await expect(page.get_by_role("heading", name="What raises alarms?")).to_be_visible()
        shown = await main.inner_text()
        assert [text in shown for text in ("warm is saved", "none yet", "muted")] == [True, False, False]
        await page.unroute_all(behavior="wait")


async def test_now_is_never_older_than_the_start_of_an_alarm(tmp_path, browser, monkeypatch):
    async with alarms_screen(tmp_path, browser, "boss") as (page, broker, _):
        await report(broker, 4, "bolt-1")
        await follow(page, "Devices")
        await expect(page.get_by_role("main")).to_contain_text("temp 4")
        monkeypatch.setattr(directory.Directory, "start_update", lambda _: None)  # the list of devices lags
        await follow(page, "Alarms")
        await report(broker, 9, "bolt-1")
        await expect(row(page, "bolt-1")).to_contain_text("Now temp 9")
        await broker.admin.mute("warm", {"truck": "bolt-1"}, until_s=time.time() + 600)
        await follow(page, "Conditions")
        await expect(page.get_by_role("main")).to_contain_text("partly muted")
