"""An operator disconnects clients and deletes sessions in the console, and the coordinator logs who it was."""

import contextlib
import logging
import re

import pytest
from playwright.async_api import expect

from cluster.client import connect
from tests.support.mqtt.device import Device
from tests.support.sinks import Receiver
from tests.support.web.browser import opened
from tests.web.console_site import console_of, fleet_console_of
from tests.web.fleet_site import set_users
from tests.web.support import BOSS, check_screen

CHANGES = {
    "client-disconnect": {"client": "boss/old/2"},
    "client-delete": {"client": "boss/old/2"},
    "clients-preview": {"prefix": "boss/old/"},
    "clients-delete": {"prefix": "boss/old/", "selection": "unknown"},
}


async def leave_sessions(console, *names):
    for name in names:
        async with connect(console.cluster.url, client_id=f"boss/{name}", durable=True, **BOSS):
            pass


@pytest.mark.full
async def test_only_an_operator_ends_clients_and_each_change_is_logged_once(tmp_path, caplog):
    caplog.set_level(logging.INFO, "kittiwake")
    async with Receiver(lambda _: 200) as hook, fleet_console_of(tmp_path, hook) as console:
        boss, acme = await console.log_in("boss"), await console.log_in("acme")
        await leave_sessions(console, "old/1", "old/2")
        for name, body in (CHANGES | {"client": {"client": "boss/old/2"}}).items():
            await console.ask(name, 403, acme, **body)
        assert (await console.ask("clients", search="old/", connected=False))["total"] == 2
        assert await console.ask("client-delete", token=boss, client="boss/old/1") == {"unread": 0}
        assert (await console.ask("clients", search="old/", connected=False))["total"] == 1
        await console.ask("client-disconnect", 400, boss, client="boss/old/2")
        await console.ask("clients-delete", 400, boss, prefix="", selection="")
        await console.ask("clients-delete", 400, boss, **CHANGES["clients-delete"])
        await console.ask("condition-save", name="warm", text="t > 1 then when t > 5 per id")
        set_users(tmp_path, {"operator": {"receive": "all"}})
        for name, body in CHANGES.items():
            assert "publish: all" in (await console.ask(name, 403, boss, **body))["error"]
    lines = [one.getMessage() for one in caplog.records if hasattr(one, "is_audit")]
    assert [one.partition("change by ")[2] for one in lines if "old/" in one or "'warm'" in one] == [
        "'boss from 127.0.0.1 (console)': deleting the session 'boss/old/1'",
        "'boss from 127.0.0.1 (console)': deleted the session 'boss/old/1'",
        "'boss from 127.0.0.1 (console)': disconnecting the client 'boss/old/2'",
        "'the console key from 127.0.0.1 (console)': defined the condition 'warm' as 't > 1 then when t > 5 per id'",
    ]


@contextlib.asynccontextmanager
async def clients_screen(folder, browser, *sessions):
    """Yield the page, the cluster, and a function that connects an MQTT client with a persistent session."""

    async def connect_device(name):
        return await Device(4).connect(port, name, clean_start=False)

    async with console_of(folder) as console:
        port = await console.cluster.listen_mqtt()
        for name in sessions:
            await connect_device(name)
            await console.cluster.admin.disconnect(name)
        async with opened(browser, f"{console.url}/cluster#{console.key}") as page:
            await page.get_by_role("link", name="More").click()
            await page.get_by_role("navigation").get_by_role("link", name="Clients").click()
            yield page, console.cluster, connect_device
        await Device.close_all()


@pytest.mark.slow
async def test_a_bulk_deletion_takes_only_what_its_dialog_has_listed(tmp_path, browser):
    async with clients_screen(tmp_path, browser, "pump-1", "pump-11", "pump-12") as (page, cluster, connect_device):
        await connect_device("pump-10")
        await page.get_by_label("Client id begins with").fill("pump-1")
        await page.get_by_role("button", name="Offline").click()
        await page.get_by_role("button", name="Delete these sessions…").click()
        await expect(page.get_by_role("dialog", name="Delete 3 sessions")).to_contain_text("pump-11")
        await cluster.admin.disconnect("pump-10")
        await connect_device("pump-12")
        await page.get_by_role("dialog").get_by_role("button", name="Delete").click()
        await expect(page.locator(".reported")).to_contain_text(re.compile(r"Deleted 2 sessions.* Skipped 1 that"))
        left = (await cluster.admin.clients("pump", "name"))["clients"]
        assert [one["client_id"] for one in left] == ["pump-10", "pump-12"]


@pytest.mark.slow
async def test_the_list_stays_current_under_the_pointer_and_leads_to_the_page_of_one_client(tmp_path, browser):
    others = [f"s1{number}" for number in range(110)]
    async with clients_screen(tmp_path, browser, *others) as (page, cluster, connect_device):
        main, rows = page.get_by_role("main"), page.locator(".clients > tr")
        await (await connect_device("s1")).subscribe("shop/#")
        link = page.get_by_role("link", name="s1", exact=True)
        await expect(rows.filter(has=link)).to_contain_text("keeps up")
        await link.hover()
        place = await link.bounding_box()
        await cluster.admin.disconnect("s1")
        await connect_device("a-first-by-name")
        await expect(main).to_contain_text("a-first-by-name")
        await expect(rows.filter(has=link)).to_contain_text("not connected")
        assert (await link.bounding_box())["y"] == place["y"]
        await page.get_by_label("Id or address contains").fill("S1")
        await expect(main).to_contain_text("of 111 clients")

        await connect_device("s1")
        await link.click()
        await expect(main.locator("code")).to_have_text(["shop/#"])
        await check_screen(page)
        for action, outcome in (("Disconnect", "Disconnected s1."), ("Delete", "Deleted the session s1, with 0")):
            await page.get_by_role("button", name=f"{action}…").click()
            await page.get_by_role("dialog").get_by_role("button", name=action).click()
            await expect(page.locator(".reported")).to_contain_text(outcome)
        assert (await cluster.admin.clients("s1"))["total"] == len(others)
        await page.go_back()
        await expect(main).to_contain_text("no session has this id")
