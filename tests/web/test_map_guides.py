"""Follows the text of the guides to the map, on a phone: their files, their settings and their publishing commands."""

import asyncio
import contextlib
import json
import shlex
import shutil
from dataclasses import dataclass
from functools import partial

import pytest
import yaml
from playwright.async_api import expect

from actors.broker.clients.service_login import local_client
from actors.broker.edge.broker import single_process_broker
from actors.services.web import zones
from actors.services.web.push import runner
from actors.services.web.site import Site
from cluster.config.loading import load_config
from tests.support.manual import blocks
from tests.support.manual import page as manual_page
from tests.support.waiting import deadline, until
from tests.support.web.browser import accessibility_findings, opened, served
from tests.support.web.push import SUBSCRIBE, PushService, address_at
from tests.web.city_support import FITS, PHONE, photograph

pytestmark = pytest.mark.slow

FLEET, MAP, PHONES, ZONES = (
    manual_page(f"how-to/{name}.md") for name in ("show-a-fleet", "publish-a-map", "notify-phones", "watch-zones")
)
PUSH, CONDITION = blocks(PHONES, "yaml")


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(runner, "TICK_S", 0.05)
    monkeypatch.setattr(zones, "FRESH_S", 0)


def merged(settings, added):
    """Merge keys into the sections that the settings already have, as the guides ask."""
    return settings | {
        key: merged(settings[key], value) if isinstance(settings.get(key), dict) else value
        for key, value in added.items()
    }


@dataclass
class Reader:
    broker: object
    service: PushService
    page: object

    async def publish(self, command):
        """Do what a guide's `kittiwake pub` does."""
        *words, reading = shlex.split(command)
        assert words == ["kittiwake", "pub", "--valid-for", "2h"]
        async with local_client(self.broker.config) as client:
            await client.publish(json.loads(reading), valid_for=7200)

    async def open_alarms(self):
        await self.page.get_by_role("button", name="Alarms", exact=True).click()
        await expect(self.page.locator(".alarm-lists")).to_contain_text("active alarm")
        await expect(self.page.locator(".details > .tabs")).to_be_in_viewport(ratio=1)

    async def turn_on_notifications(self, choice="All alarms"):
        await self.page.evaluate(SUBSCRIBE % json.dumps(address_at(self.service, "phone")))
        await self.open_alarms()
        await self.page.get_by_label("Alarms to notify").select_option(label=choice)
        await self.page.get_by_role("button", name="Notify me").click()
        await expect(self.page.locator(".push")).to_contain_text(f"Notifications are on: {choice}")

    async def tap_notification(self, title):
        """Wait for the phone's message, and open the address that the service worker makes of it."""
        await until(lambda: self.service.shown("phone") == [title])
        (message,) = self.service.messages["phone"]
        page, (condition, station) = self.page, title.split(": ")
        await page.goto(f"{page.url.partition('?')[0]}?alarms&station={message['station']}")
        await expect(page.get_by_role("heading", name=station)).to_be_in_viewport(ratio=1)
        alarm = page.locator(".station .conditions li")
        await expect(alarm).to_contain_text(["Active alarm"])
        await expect(alarm).to_contain_text([condition])
        await expect(alarm).to_be_in_viewport(ratio=1)
        await expect(page.locator(".pin .selected .flag")).to_be_in_viewport()
        await photograph(page, f"notified-{station}")
        assert await page.evaluate(FITS)
        return message


@contextlib.asynccontextmanager
async def following(folder, browser, *examples):
    """Start a broker with the guides' settings, and open its map. Only ports and the push service differ."""
    async with PushService() as service:
        settings = {"data_directory": "data"}
        for example in examples:
            settings = merged(settings, yaml.safe_load(example))
        ports = {"client_port": {"port": 0}, "mqtt": {"port": 0}, "metrics": {"enabled": False}}
        settings = merged(settings, ports | {"web": {"push": {"endpoints": [service.url]}}})
        (folder / "broker.yaml").write_text(yaml.safe_dump(settings))
        (folder / "dispatch.url").write_text(service.url)
        here = {"permissions": ["notifications", "geolocation"], "geolocation": {"latitude": 47.07, "longitude": 15.44}}
        async with (
            single_process_broker(load_config(folder / "broker.yaml")) as broker,
            served(Site(broker.config, partial(local_client, broker.config), admin=broker.admin)) as url,
            opened(browser, url, *PHONE, **here) as page,
        ):
            async with deadline():
                while "phones" not in (await broker.admin.sinks())["sinks"].get("web.push", {}):
                    await asyncio.sleep(0.02)
            yield Reader(broker, service, page)


async def test_a_thawed_freezer_is_on_the_map_and_on_the_phone(tmp_path, browser):
    limits, settings, _ = blocks(FLEET, "yaml")
    (tmp_path / "limits.yaml").write_text(limits)
    async with following(tmp_path, browser, settings, PUSH) as reader:
        await reader.turn_on_notifications()
        await reader.publish(blocks(FLEET, "sh")[0])
        await expect(reader.page.locator("#sentence")).to_have_text("The only truck is out of range")
        await reader.tap_notification("out_of_range: truck-5")
        assert await accessibility_findings(reader.page) == []


@pytest.mark.skipif(not shutil.which("mosquitto_pub"), reason="needs mosquitto_pub")
@pytest.mark.parametrize("published", ["{}", "web: {names: [vans.example]}"], ids=["private", "public"])
async def test_a_van_and_its_depot_are_on_the_map_and_on_the_phone(tmp_path, browser, published):
    (tmp_path / "depots.geojson").write_text(blocks(ZONES, "json")[0])
    broker = blocks(ZONES, "yaml")[0].partition("sinks:")[0]
    (send,) = [one for one in blocks(ZONES, "sh") if "mosquitto_pub" in one]
    async with following(tmp_path, browser, broker, blocks(FLEET, "yaml")[2], PUSH, published) as reader:
        page = reader.page
        await reader.turn_on_notifications()
        shell = await asyncio.create_subprocess_exec("sh", "-ec", send.replace("1883", str(reader.broker.mqtt_port)))
        assert await shell.wait() == 0
        await expect(page.locator("#sentence")).to_have_text("1 van is reporting")
        await expect(page.locator(".pin .disc")).to_have_attribute("data-station", "V1")
        await expect(page.locator("#map .zones")).to_have_attribute("data-zones", "1")
        await photograph(page, "van")
        assert (await reader.tap_notification("depots: V1"))["body"] == "North depot"
        await expect(page.locator(".station .where")).to_have_text("North depot")


async def test_a_station_nearby_notifies_once_there_is_a_condition(tmp_path, browser):
    ((name, rule),) = yaml.safe_load(CONDITION)["conditions"].items()
    async with following(tmp_path, browser, blocks(MAP, "yaml")[0], PUSH) as reader:
        page, admin = reader.page, reader.broker.admin
        await reader.publish(blocks(MAP, "sh")[0])
        await expect(page.locator("#sentence")).to_have_text("The only station is not above 200 µg/m³")
        await reader.open_alarms()
        await expect(page.get_by_text("No alarm is set up for this map")).to_be_visible()
        await expect(page.get_by_role("button", name="Notify me")).to_have_count(0)

        await admin.define(name, rule)
        await reader.turn_on_notifications("Within 2 km of me")
        await expect(page.get_by_text("Only alarms are notified")).to_be_visible()
        await photograph(page, "notifications")
        await reader.publish(blocks(PHONES, "sh")[0])
        await reader.tap_notification("high_no2: roof")

        await admin.undefine(name)
        await page.keyboard.press("Escape")
        await expect(page.locator(".push")).to_contain_text("No notification can arrive")
