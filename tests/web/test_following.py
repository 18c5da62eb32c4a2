"""Open pages follow their server through restarts, changed settings and dead connections, in Chromium."""

import asyncio
import contextlib
import json
import socket
import time
from functools import partial

import msgspec
import pytest
from playwright.async_api import expect

from actors.broker.clients.service_login import local_client
from actors.services.web.addresses import address_lines
from actors.services.web.child import web_child
from actors.services.web.console import health, watch
from actors.services.web.console.key import new_key, read_key
from actors.services.web.server import serving
from actors.services.web.site import Site
from bench.common.servers import unused_port
from cluster.client.address import tcp_connector
from cluster.config import config_from
from cluster.health.verdict import slowing_finding
from cluster.testing import LocalCluster
from tests.support.brokers.edge import edge_broker
from tests.support.fault_proxy import FaultProxy
from tests.support.sinks import Receiver, publish
from tests.support.waiting import deadline
from tests.support.web.browser import opened
from tests.web.city_support import city
from tests.web.console_site import console_of, fleet_console_of
from tests.web.fleet_site import set_users, truck
from tests.web.support import BOSS, check_screen, frame_with, log_in
from tests.web.trucks import SINGLE

FLEET = {"readings": {"station": "truck"}, "quantities": ["temp"]}


@contextlib.asynccontextmanager
async def restartable():
    """Yield a URL, and a function that serves a site there. In between, connections are refused."""
    port = unused_port()

    @contextlib.asynccontextmanager
    async def start(site):
        with socket.create_server(("127.0.0.1", port)) as listener:
            async with serving(site, listener):
                yield

    yield f"http://127.0.0.1:{port}", start


async def mark(page):
    await page.evaluate("window.isSamePage = true")


async def is_marked(page):
    return await page.evaluate("window.isSamePage === true")


@pytest.mark.slow
async def test_consoles_keep_their_forms_when_the_broker_and_the_web_process_restart(tmp_path, browser):
    set_users(tmp_path)
    (tmp_path / "web.secret").write_text("latrop")
    port = unused_port()

    @contextlib.asynccontextmanager
    async def up(**web):
        async with edge_broker(tmp_path, web={"port": port, **web}) as broker, web_child(broker.config, print) as child:
            address_lines(broker.config, child.url)
            yield broker.config, child.url

    async with opened(browser, "about:blank") as by_key, opened(browser, "about:blank") as by_login:
        async with up() as (config, url):
            await by_key.goto(f"{url}cluster#{read_key(config)}")
            await by_login.goto(f"{url}cluster")
            await log_in(by_login, "boss")
            for page in (by_key, by_login):
                await page.get_by_role("navigation").get_by_role("link", name="Alarms").click()
                await page.get_by_role("link", name="New condition").click()
                await page.get_by_label("Name").fill("half-filled")
        for page in (by_key, by_login):
            await expect(page.get_by_role("banner")).to_contain_text("no answer since")
        async with up(grafana="https://grafana.example/") as (config, _):
            for page in (by_key, by_login):
                await expect(page.get_by_role("link", name="Grafana")).to_be_visible()
                await expect(page.locator(".top .status")).to_have_text("healthy")
                await expect(page.get_by_label("Name")).to_have_value("half-filled")
            new_key(config)
            set_users(tmp_path, boss={"disabled": True})
            for page in (by_key, by_login):
                await expect(page.get_by_label("Password")).to_be_visible()


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/cluster", "/"])
async def test_a_logout_while_the_server_is_down_takes_effect_when_it_returns(tmp_path, browser, path):
    set_users(tmp_path)
    async with (
        edge_broker(tmp_path, web=FLEET | {"login": "required"}) as broker,
        restartable() as (url, start),
        opened(browser, "about:blank") as page,
    ):
        site = Site(broker.config, partial(local_client, broker.config), admin=broker.admin)
        async with start(site):
            await page.goto(url + path)
            await log_in(page, "acme")
            await expect(page.get_by_role("banner")).to_contain_text("acme")
            token = await page.evaluate("sessionStorage.getItem('kittiwake-console')")
        await page.get_by_role("button", name="Log out").click()
        await expect(page.get_by_role("heading", level=1)).to_have_text("Logged out")
        assert "acme" not in await page.content()
        assert token.rpartition(".")[2] not in await page.evaluate("JSON.stringify([localStorage, sessionStorage])")
        await page.goto("about:blank")  # the next person opens the map
        async with start(site):
            await page.goto(url)
            await expect(page.get_by_label("Password")).to_be_visible()
            assert (await page.request.post(f"{url}/cluster/about", headers={"X-Kittiwake-Token": token})).status == 403


@pytest.mark.slow
async def test_an_open_map_shows_changed_limits_and_settings(tmp_path, browser):
    def site_with(limit, **web):
        (tmp_path / "limits.yaml").write_text(json.dumps({"limits": [SINGLE | {"name": "Chilled", "value": limit}]}))
        web = FLEET | {"limits": str(tmp_path / "limits.yaml")} | web
        return Site(config_from({"data_directory": str(tmp_path), "web": web}), cluster.connect)

    async with (
        LocalCluster() as cluster,
        cluster.connect() as publisher,
        restartable() as (url, start),
        opened(browser, "about:blank") as page,
    ):
        await publisher.publish_many([truck(name, 5, speed=77) for name in ("acme-1", "acme-2")], valid_for=600)
        async with start(site_with(8)):
            await page.goto(url)
            await expect(page.locator("h2")).to_contain_text("8 °C")
            await mark(page)
        async with start(site_with(3, title="Cold chain", noun={"en": ["van", "vans"]})):
            await expect(page.locator("h1")).to_have_text("Cold chain")
            await expect(page.locator("h2")).to_contain_text("2 vans are above 3 °C")
        async with start(site_with(3, quantities=["speed"])):
            await expect(page.locator(".row .pill")).to_have_text(["77", "77"])
            await expect(page.locator(".top .status")).to_have_text("live")
            assert await is_marked(page)


@contextlib.asynccontextmanager
async def behind_proxy(url):
    async with FaultProxy(tcp_connector("127.0.0.1", int(url.rpartition(":")[2]))) as proxy:
        yield proxy, f"http://127.0.0.1:{proxy.port}"


async def pass_ten_seconds(page, proxy):
    """Cut the network silently, let ten seconds pass on the page's clock, and then leave that clock stopped."""
    await page.clock.pause_at(await page.evaluate("Date.now() / 1000 + 0.5"))
    await asyncio.sleep(0.2)
    proxy.go_silent()
    proxy.down.delay_s = 3600  # new connections hang too
    await page.clock.run_for(10_000)


@pytest.mark.slow
async def test_the_map_notices_a_silent_cut_within_ten_seconds(tmp_path, browser):
    async with (
        city(tmp_path, [truck("acme-1", 5)], **FLEET) as (direct, _),
        behind_proxy(direct) as (proxy, url),
        opened(browser, "about:blank") as page,
    ):
        await page.clock.install(time=time.time())
        await page.goto(url)
        await expect(page.locator(".top .status")).to_have_text("live")
        await pass_ten_seconds(page, proxy)
        await expect(page.locator(".top .status")).to_contain_text("no connection since")


@pytest.mark.slow
async def test_the_console_notices_a_hung_server_within_ten_seconds(tmp_path, browser):
    async with (
        console_of(tmp_path) as console,
        behind_proxy(console.url) as (proxy, url),
        opened(browser, "about:blank") as page,
    ):
        await page.clock.install(time=time.time())
        await page.goto(f"{url}/cluster#{console.key}")
        await expect(page.get_by_role("main")).to_contain_text("Yes.")
        await pass_ten_seconds(page, proxy)
        await expect(page.get_by_role("banner")).to_contain_text("no answer since")
        await expect(page.get_by_role("main")).not_to_contain_text("Yes.")


@pytest.mark.slow
async def test_a_station_that_is_clicked_during_a_cut_opens_afterwards(tmp_path, browser):
    async with city(tmp_path, [truck("acme-1", 5)], **FLEET) as (url, _), opened(browser, url) as page:
        await expect(page.locator(".row")).to_have_count(1)
        await page.context.set_offline(True)
        async with page.expect_event("requestfailed", lambda request: request.url.endswith("station.js")):
            await page.locator(".row").click()
        await page.context.set_offline(False)
        await expect(page.locator(".station h3")).to_have_text("acme-1")


@pytest.mark.slow
async def test_the_headers_show_warnings(tmp_path, browser, monkeypatch):
    monkeypatch.setattr(watch, "SAMPLE_S", 0.1)
    async with (
        Receiver(lambda _: 503) as hook,
        fleet_console_of(tmp_path, hook) as console,
        opened(browser, f"{console.url}/cluster#{console.key}") as operator,
        opened(browser, f"{console.url}/cluster") as customer,
        opened(browser, console.url) as visitor,
    ):
        operators, customers, visitors = (page.locator(".top .status") for page in (operator, customer, visitor))
        await log_in(customer, "acme")
        await operator.get_by_role("navigation").get_by_role("link", name="Alarms").click()
        await publish(console.cluster, [truck("bolt-1", 3)], **BOSS)
        await expect(operators).to_have_text("1 warning")
        await expect(customers).to_have_text("healthy")

        admin, slowed = console.cluster.admin, slowing_finding("process", "bolt's process", 20, is_fault=False)
        status = await admin.status() | {"warnings": msgspec.to_builtins([slowed])}
        monkeypatch.setattr(admin, "status", lambda: asyncio.sleep(0, status))
        await expect(operators).to_have_text("2 warnings")
        await operators.get_by_role("link").click()
        await expect(operator.locator(".answer code").first).to_have_text("kittiwake top")
        await expect(operator.get_by_role("main")).not_to_contain_text("`")
        await check_screen(operator)
        await expect(customers).to_have_text("1 warning")
        await expect(customer.get_by_role("main")).to_contain_text("readings and alarms may be late")
        assert "bolt" not in await customer.content()
        await expect(visitors).to_have_text("readings may be late")


async def test_the_status_is_answered_even_if_the_broker_hangs(tmp_path, monkeypatch):
    for name in ("SAMPLE_S", "HUNG_S"):
        monkeypatch.setattr(watch, name, 0.05)
    async with console_of(tmp_path) as console:
        monkeypatch.setattr(watch, "CLIENTS_S", 0.01)
        monkeypatch.setattr(console.cluster.admin, "clients", lambda *_, **__: asyncio.Event().wait())
        assert (await console.ask("status"))["warnings"] == 1
        monkeypatch.setattr(health, "VERDICT_S", 0.01)
        monkeypatch.setattr(console.cluster.admin, "status", asyncio.Event().wait)
        assert (await console.ask("status", 503))["error"] == "the broker does not answer"
        async with console.http.ws_connect("/live") as websocket, deadline():
            while not (await frame_with(websocket, "status"))["status"]["late"]:
                pass


@pytest.mark.slow
async def test_the_size_screen_tells_automatic_growth_from_sizes_set_by_hand(tmp_path, browser, monkeypatch):
    async with console_of(tmp_path) as console, opened(browser, f"{console.url}/cluster#{console.key}") as page:
        await page.get_by_role("link", name="More").click()
        await page.get_by_role("link", name="Size").click()
        await expect(page.locator(".answer")).to_contain_text("set by hand")
        status = await console.cluster.admin.status() | {"follows_load": True}
        monkeypatch.setattr(console.cluster.admin, "status", lambda: asyncio.sleep(0, status))
        await expect(page.locator(".answer")).to_contain_text("The cluster follows its load.")
