"""Opens the console's Alarms screen in Chromium, and operates its links and forms."""

import contextlib

from playwright.async_api import expect

from tests.support.sinks import Receiver, publish
from tests.support.web.browser import opened
from tests.web.console_site import fleet_console_of
from tests.web.fleet_site import ROLES, WARM, set_users, truck
from tests.web.support import BOSS, STORED, log_in


@contextlib.asynccontextmanager
async def alarms_screen(folder, browser, user):
    """Yield the page, the broker and a chat that gets the alarms of the critical condition `warm`."""
    async with Receiver() as hook, fleet_console_of(folder, hook, "condition == 'warm'", **STORED) as console:
        set_users(folder, {"customer": ROLES["customer"] | {"acknowledge": True}})
        await console.cluster.admin.define("warm", WARM, severity="critical")
        async with opened(browser, f"{console.url}/console#/alarms", timezone_id="Asia/Kolkata") as page:
            await log_in(page, user)
            yield page, console.cluster, hook


async def report(broker, temp, *names):
    await publish(broker, [truck(name, temp) for name in names], **BOSS)


async def follow(page, *links):
    for name in links:
        await page.get_by_role("link", name=name, exact=True).first.click()


async def confirm(page, button, note=None):
    """Press a button, and submit the form that it opens."""
    await page.get_by_role("button", name=button, exact=True).click()
    dialog = page.get_by_role("dialog")
    if note:
        await dialog.get_by_label("Note").fill(note)
    await dialog.get_by_role("button", name=button.split()[0]).click()
    await expect(dialog).to_have_count(0)


def row(page, name):
    return page.locator(".alarm-rows > li").filter(has_text=name)
