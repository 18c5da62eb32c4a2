"""An operator disconnects clients and deletes sessions in the console, and the coordinator logs who it was."""

import logging

import pytest
from playwright.async_api import expect

from cluster.client import connect
from tests.support.sinks import Receiver
from tests.support.web.browser import opened
from tests.web.console_site import fleet_console_of
from tests.web.fleet_site import set_users
from tests.web.support import BOSS, log_in

CHANGES = {"client-disconnect": "client", "client-delete": "client", "clients-preview": "prefix"}
CHANGES["clients-delete"] = "prefix"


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
        for name, key in CHANGES.items():
            await console.ask(name, 403, acme, **{key: "boss/old/1"})
        assert (await console.ask("clients", search="old/", connected=False))["total"] == 2
        assert await console.ask("client-delete", token=boss, client="boss/old/1") == {"unread": 0}
        assert (await console.ask("clients", search="old/", connected=False))["total"] == 1
        await console.ask("client-disconnect", 400, boss, client="boss/old/2")
        await console.ask("clients-delete", 400, boss, prefix="")
        await console.ask("condition-save", name="warm", text="t > 1 then when t > 5 per id")
        set_users(tmp_path, {"operator": {"receive": "all"}})
        for name, key in CHANGES.items():
            assert "publish: all" in (await console.ask(name, 403, boss, **{key: "boss/old/2"}))["error"]
    lines = [one.getMessage() for one in caplog.records if hasattr(one, "is_audit")]
    assert [one.partition("change by ")[2] for one in lines if "old/" in one or "'warm'" in one] == [
        "'boss from 127.0.0.1 (console)': deleting the session 'boss/old/1'",
        "'boss from 127.0.0.1 (console)': deleted the session 'boss/old/1'",
        "'boss from 127.0.0.1 (console)': disconnecting the client 'boss/old/2'",
        "'the console key from 127.0.0.1 (console)': defined the condition 'warm' as 't > 1 then when t > 5 per id'",
    ]


@pytest.mark.slow
async def test_the_page_shows_what_a_deletion_deletes(tmp_path, browser):
    async with Receiver(lambda _: 200) as hook, fleet_console_of(tmp_path, hook) as console:
        await leave_sessions(console, "old/1", "old/2", "old/3")
        async with opened(browser, f"{console.url}/cluster#/clients") as page:
            await log_in(page, "boss")
            await page.get_by_label("Client id begins with").fill("boss/old/1")
            await page.get_by_role("button", name="Delete…").click()
            await page.get_by_role("dialog").get_by_role("button", name="Delete").click()
            await expect(page.get_by_role("dialog")).to_have_count(0)
            await page.get_by_label("Client id begins with").fill("boss/old/")
            await page.get_by_role("button", name="Delete these sessions…").click()
            await expect(page.get_by_role("dialog", name="Delete 2 sessions")).to_contain_text("boss/old/3")
            await page.get_by_role("dialog").get_by_role("button", name="Delete").click()
            await expect(page.locator("main")).to_contain_text("0 clients")
