"""The console in Chromium: every screen by keyboard alone, with hostile names, checked for accessibility."""

import asyncio

import pytest
from playwright.async_api import expect

from actors.services.web.console.key import new_key
from cluster.errors import KittiwakeError
from cluster.mqtt.packets import PublishPacket
from tests.support.mqtt.device import Device
from tests.support.web.browser import opened
from tests.web.console_site import console_of
from tests.web.fleet_site import fleet_of, truck
from tests.web.support import HOSTILE, check_screen, press, set_users, tab_to


@pytest.mark.slow
async def test_an_operator_follows_a_loss_to_its_reason_by_keyboard(tmp_path, browser):
    async with (
        console_of(tmp_path) as console,
        console.cluster.connect(HOSTILE) as slow,
        console.cluster.connect("__proto__") as roof,
        opened(browser, f"{console.url}/cluster#{console.key}") as page,
    ):
        main = page.get_by_role("main")
        await expect(main).to_contain_text("Yes.")
        assert console.key not in page.url
        await slow.subscribe('n >= 0 and __proto__ != "<img src=x>"', policy="drop_oldest")
        for n in range(10):
            await roof.publish({"n": n, "__proto__": "\u202e" + HOSTILE, HOSTILE: 2**63 + 1})
        console.write_output()
        await console.cluster.admin.scale(matchers=2)
        await console.cluster.admin._report_load("sinks", 0.93)
        await press(page, "link", "More")
        await expect(page.get_by_role("row", name="sinks")).to_contain_text("93")
        await expect(main).to_contain_text("Matchers 1 → 2")
        await expect(page.get_by_role("row", name="dropped from a full queue").get_by_role("cell").last).to_have_text(
            "4"
        )
        await check_screen(page)

        await press(page, "link", "Health")
        await press(page, "link", "See who")
        row = page.get_by_role("table", name="Clients").get_by_role("row").nth(1)
        await expect(row.locator("th, td")).to_contain_text([HOSTILE, "behind", "6", "4"])
        await press(page, "link", HOSTILE)
        await expect(main).to_contain_text("with policy drop_oldest")
        await check_screen(page)

        await press(page, "link", "Why?")
        await tab_to(page, page.get_by_label("A filter"))
        await page.keyboard.type("n in (3, 9)\n")
        await expect(page.get_by_role("radio")).to_have_count(2)
        await press(page, "radio", None, "Space")
        await expect(main).to_contain_text("Delivered waiting")
        await page.keyboard.press("ArrowDown")
        stops = ["Published passed", "Matched passed", "Queued ended here", "Delivered not", "Consumed not"]
        await expect(page.locator(".stops li")).to_contain_text(stops)
        await expect(main).to_contain_text(f"{HOSTILE} 9223372036854775809")
        await check_screen(page)
        await page.wait_for_url("**row=0.3*")
        await page.reload()
        await expect(page.locator(".stops li")).to_contain_text(stops)

        await press(page, "link", "Try")
        await tab_to(page, page.get_by_label("Filter", exact=True))
        await page.keyboard.insert_text('__proto__ != "🐦" and n > )')
        await expect(page.locator("mark")).to_have_text(")")
        await page.keyboard.press("Backspace")
        await page.keyboard.type("7")
        await expect(main).to_contain_text("2 of 10 match")
        await expect(main).to_contain_text("0 received; listening")
        for n in (7, 77):
            await roof.publish({"n": n, "__proto__": HOSTILE})
        await expect(page.get_by_role("region", name="Live").get_by_role("listitem")).to_contain_text(["n 77"])
        await expect(main).to_contain_text("1 received")
        await check_screen(page)

        await press(page, "link", "Size")
        await expect(page.get_by_role("img", name="Slices: 2 now, between 1 and 2").locator("canvas")).to_be_visible()
        await check_screen(page)
        await console.until_clients("console-try", 0)


@pytest.mark.full
async def test_an_operator_logs_in_sees_an_outage_and_is_out_when_disabled(tmp_path, browser, monkeypatch):
    async def silent():
        raise KittiwakeError("the coordinator does not answer")

    set_users(tmp_path)
    async with console_of(tmp_path) as console, opened(browser, f"{console.url}/cluster#/try?filter=n>1") as page:
        main = page.get_by_role("main")
        await tab_to(page, page.get_by_label("User"))
        await page.keyboard.type("boss")
        await page.keyboard.press("Tab")
        await page.keyboard.type("sso\n")
        await expect(page.get_by_role("alert")).to_have_text("The name or the secret is wrong.")
        await check_screen(page)
        await page.keyboard.type("b\n")
        await console.until_clients("boss/console-try", 1)
        await press(page, "button", "Pause updates")
        await console.until_clients("boss/console-try", 0)
        await press(page, "link", "Health")
        await expect(main).to_contain_text("Yes.")
        with monkeypatch.context() as patch:
            patch.setattr(console.cluster.admin, "status", silent)
            await expect(page.get_by_role("banner")).to_contain_text("no answer since")
            await expect(main).not_to_contain_text("Yes.")
        await expect(main).to_contain_text("Yes.")
        set_users(tmp_path, disabled=True)
        await page.get_by_label("Key").fill(f"{console.url}/cluster#{console.key}")
        await page.keyboard.press("Enter")
        await press(page, "button", "Log out")
        await expect(page.get_by_role("heading", level=1)).to_have_text("Console")


@pytest.mark.slow
async def test_an_unread_payload_is_shown_as_text_with_its_setting(tmp_path, browser):
    async with console_of(tmp_path) as console, opened(browser, f"{console.url}/cluster#{console.key}") as page:
        main = page.get_by_role("main")
        await press(page, "link", "More")
        await expect(page.get_by_role("link", name="Payloads")).to_be_visible()
        await press(page, "link", "Payloads")
        await expect(main).to_contain_text("None.")
        device = await Device().connect(await console.cluster.listen_mqtt(), "plc-7")
        device.send(
            PublishPacket("plc/7", b"\xfb\x40\x34\x80\0\0\0\0\0"), PublishPacket("<img>", f"{{{HOSTILE}".encode())
        )
        await expect(main).to_contain_text("2 MQTT payloads yielded no attributes")
        await expect(main).to_contain_text('- {topic: "plc/7", format: cbor}')
        await expect(main).to_contain_text(HOSTILE)
        await check_screen(page)
        await console.ask("payloads", status=401, token="wrong")
        await Device.close_all()


@pytest.mark.slow
async def test_no_keystroke_or_click_is_lost_on_the_alarms_screen(tmp_path, browser):
    rule = "temp is number and (lat > 0 or lon > 0) then when temp > {} per truck".format
    async with (
        fleet_of(tmp_path) as fleet,
        opened(browser, f"{fleet.url}/cluster#{new_key(fleet.broker.config)}") as page,
    ):
        main, both_clicked = page.get_by_role("main"), asyncio.Event()
        await fleet.boss.define("warm", rule(8))
        await page.get_by_role("navigation").get_by_role("link", name="Alarms").click()
        await page.get_by_role("link", name="Conditions").click()
        await page.get_by_role("link", name="warm", exact=True).click()
        await page.get_by_label("Threshold").select_text()
        await page.keyboard.type("-18.5")
        await expect(page.locator("dd.rule-text")).to_have_text(rule(-18.5))
        await page.keyboard.press("Enter")
        await expect(main).to_contain_text("The condition warm is saved")
        await page.get_by_role("link", name="Active").click()

        async def hold(route):
            await both_clicked.wait()
            await route.continue_()

        await page.route("**/alarm-acknowledge", hold)
        await fleet.boss.publish_many([truck("acme-1", -12), truck("acme-2", -12)])
        await expect(main).to_contain_text("2 active alarms, 2 not acknowledged")
        for name in ("acme-1", "acme-2"):
            await page.get_by_role("button", name=f"Acknowledge warm {name}").click()
        both_clicked.set()
        await expect(main).to_contain_text("2 active alarms, 0 not acknowledged")

        for screen, heading in (("Health", "Is everything being delivered?"), ("Alarms", "Which alarms are active?")):
            await page.get_by_role("navigation").get_by_role("link", name=screen).click()
            await expect(page.get_by_role("heading", level=1)).to_have_text(heading)
        await expect(main).not_to_contain_text("is saved")


@pytest.mark.slow
async def test_workers_are_shown_with_their_slices(tmp_path, browser, monkeypatch):
    async with console_of(tmp_path) as console:
        await console.cluster.admin.scale(connection_points=2, access_points=2, matcher_copies=2, exit_points=2)
        status = await console.cluster.admin.status() | {"workers": 2}
        for one in status["members"]:  # an in-memory cluster has no processes
            one.update(worker=one["slot"], shared_process=f"shared-{one['slot']}", measures={"load_share": 0.2})
        monkeypatch.setattr(type(console.cluster.admin), "status", lambda _: asyncio.sleep(0, status))
        monkeypatch.setattr("actors.services.web.console.watch.SAMPLE_S", 0.05)
        async with opened(browser, f"{console.url}/cluster#{console.key}") as page:
            await press(page, "link", "More")
            await expect(page.get_by_text("in worker 1")).to_have_count(4)
            await expect(page.get_by_role("row", name="80")).to_have_count(2)
            await check_screen(page)
            await press(page, "link", "Size")
            await expect(page.get_by_role("heading", name="2 workers")).to_be_visible()
            await expect(page.get_by_role("main")).to_contain_text("workers=3")
            await check_screen(page)
