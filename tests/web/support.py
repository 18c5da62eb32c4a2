"""Small helpers that the tests in this folder share."""

import contextlib
import time

import aiohttp
import yaml
from playwright.async_api import expect

from actors.broker.storage.users_file import write_users
from cluster.output.disk import LocalDisk
from cluster.output.rows import Row
from cluster.users.secrets import stored_secret
from cluster.wire.content import payload_attributes
from tests.support.output.written_rows import write_rows
from tests.support.sinks import Receiver
from tests.support.web.browser import accessibility_findings
from tests.web.console_site import fleet_console_of
from tests.web.fleet_site import truck


def set_users(folder, receive="all", **boss):
    """Write the users `boss`, an operator, and `office`; the secret of each is its name backwards."""
    roles = {"operator": {"publish": "all", "receive": receive}, "district": {"receive": "district == 3"}}
    users = {
        "boss": {"role": "operator", "secrets": [str(stored_secret("ssob"))], **boss},
        "office": {"role": "district", "secrets": [str(stored_secret("eciffo"))]},
    }
    write_users(
        folder / "users.yaml", yaml.safe_dump({"roles": roles | {"reader": {"receive": "all"}}, "users": users})
    )


BOSS = {"user": "boss", "password": "ssob"}


async def log_in(page, user):
    await page.get_by_label("User").fill(user)
    await page.get_by_label("Password").fill(user[::-1])
    await page.keyboard.press("Enter")


HOSTILE = "<img src=x onerror=alert(1)>\"'&a=#?%שלום" + "W" * 80


async def tab_to(page, target):
    """Press Tab until the target has the focus, which must then be visible."""
    behind = await target.evaluate("e => e.compareDocumentPosition(document.activeElement) & 4")
    for _ in range(40):
        if await target.evaluate("e => e === document.activeElement && getComputedStyle(e).outlineStyle !== 'none'"):
            return
        await page.keyboard.press("Shift+Tab" if behind else "Tab")
    raise AssertionError(f"Tab does not reach {target}")


async def press(page, role, name, key="Enter"):
    await tab_to(page, page.get_by_role(role, name=name, exact=True).first)
    await page.keyboard.press(key)


async def check_screen(page):
    await expect(page.locator("[aria-busy=true]")).to_have_count(0)
    assert await accessibility_findings(page) == []
    assert await page.locator("main img").count() == 0
    await page.set_viewport_size({"width": 320, "height": 800})
    assert await page.evaluate("document.documentElement.scrollWidth") == 320
    await page.set_viewport_size({"width": 1280, "height": 800})


HOUR_S = 3600


def last_week():
    """Yield (age in seconds, reading) for 6,000 trucks of acme and 4,000 of bolt.

    One truck of each customer has fallen silent, and one has been warm once. acme-1 reaches 7 degrees every day.
    """
    for customer, trucks in (("acme", 6000), ("bolt", 4000)):
        for number in range(trucks):
            yield 5 * HOUR_S if number == 3777 else 60, truck(f"{customer}-{number}", 4)
        for hour in range(1, 6 * 24 + 1):
            yield hour * HOUR_S, truck(f"{customer}-2", 12 if hour in (50, 51) else 4)
    for hour in range(1, 6 * 24 + 1):
        yield hour * HOUR_S, truck("acme-1", 7 if hour % 24 == 12 else 4)


@contextlib.asynccontextmanager
async def fleet_with_a_past(folder, **sections):
    """Yield the console, and the webhook that receives the results of all conditions."""
    now_us = time.time_ns() // 1000
    timed = sorted(((now_us - age_s * 10**6, one) for age_s, one in last_week()), key=lambda pair: pair[0])
    rows = [Row(0, 1, "boss/depot", 1, n, None, at_us, at_us, one, [], []) for n, (at_us, one) in enumerate(timed, 1)]
    write_rows(LocalDisk(folder / "output"), 0, rows)
    sections["output"] = {"path": "output", "all": True}
    async with Receiver() as hook, fleet_console_of(folder, hook, "exists condition", **sections) as console:
        yield console, hook


def store(folder, readings, publisher="bridge", slot=0):
    """Write (age in seconds, attributes) pairs to the output, oldest first."""
    now_us = time.time_ns() // 1000
    timed = sorted(((now_us - round(age_s * 1e6), one) for age_s, one in readings), key=lambda pair: pair[0])
    rows = [Row(0, 1, publisher, 1, n, None, at_us, at_us, one, [], []) for n, (at_us, one) in enumerate(timed)]
    write_rows(LocalDisk(folder / "output"), slot, rows)


def message(topic, payload, **attributes):
    return {**payload_attributes(payload, 1, False, 4096), "topic": topic, **attributes}


STORED = {"output": {"path": "output", "all": True, "segment_age_s": 0.05}}


async def frame_with(websocket, key):
    while key not in (frame := await websocket.receive_json()):
        pass
    return frame


async def stations_become(websocket, names):
    shown = None
    while shown != names:
        frame = await frame_with(websocket, "clock")
        shown = (
            {row[0] for row in frame["all"]} if "all" in frame else (shown or set()) | {row[0] for row in frame["new"]}
        )


async def asking(http, quantity="no2", **options):
    websocket = await http.ws_connect("/live", **options)
    await websocket.send_json({"ask": 1, "quantity": quantity})
    return websocket


async def refusal(websocket):
    while (message := await websocket.receive()).type == aiohttp.WSMsgType.TEXT:
        pass
    return f"{message.data} {message.extra}"
