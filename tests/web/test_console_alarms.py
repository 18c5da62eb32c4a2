"""The console's Alarms screen, on a real broker: conditions, their trials on the past, and acknowledgements."""

import asyncio
import math
import time

import pytest
import yaml
from playwright.async_api import expect

from actors.services.web import users
from actors.services.web.console import routes, sharing
from actors.services.web.console.alarms import acknowledgements, history, records, screen, trial
from actors.services.web.console.key import new_key
from actors.services.web.portal.alarm_log import AlarmResult
from cluster.client import Client, connect
from cluster.config import config_from
from cluster.errors import ConnectionLostError, KittiwakeError
from cluster.wire.frames import Facts
from cluster.wire.results import ACKNOWLEDGER, KEY_PREFIX, fact_attributes
from cluster.wire.retention import REMOVALS_FILTER
from tests.support.brokers.edge import edge_broker
from tests.support.web.browser import opened
from tests.web import fleet_site
from tests.web.alarm_support import alarms_become, console_as
from tests.web.fleet_site import WARM, fleet_of, set_users, truck
from tests.web.support import check_screen

STORED = {"output": {"path": "output", "all": True}}
ACKNOWLEDGED = records.filter_of(acknowledgements.WHAT)
HOSTILE = "<img src=x onerror=alert(1)>1"
CUSTOMER = {"receive": 'customer == "{user}" or (condition == "city" and exists condition_scope)', "define": "own"}


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(screen, "ALARMS_FRESH_S", 0)
    monkeypatch.setitem(fleet_site.ROLES, "customer", CUSTOMER | {"past": "1h"})


@pytest.mark.full
async def test_an_acknowledgement_is_private_durable_and_belongs_to_one_activation(tmp_path, monkeypatch):
    monkeypatch.setattr(acknowledgements, "KEPT_S_MIN", 0)
    monkeypatch.setattr(history, "ALARMS_MAX", 0)  # the acknowledgements of recorded alarms are kept
    conditions = {"conditions": {"warm": WARM, "city": "temp is number then when max(temp) > 8 per all"}}
    conditions["valid"] = {"forwarded": True}
    own, other = "warm acme, acme-1", "warm bolt, bolt-1"
    async with fleet_of(tmp_path, conditions) as fleet:
        key, acme, bolt, portal = [await console_as(fleet, user) for user in (None, "acme", "bolt", "portal")]
        readings = await fleet.boss.subscribe("true")
        await fleet.boss.publish_many([truck("acme-1", 9), truck("bolt-1", 9)])
        found = await alarms_become(key, {own: None, other: None, "city": None})
        await alarms_become(acme, {own: None, "city": None})
        assert found[own]["values"] == [["temp", 9]]

        await acme("alarm-acknowledge", 400, activation=found[other]["activation"])
        await portal("alarm-acknowledge", 403, activation=found["city"]["activation"])
        before_s = time.time()
        for ask, name in ((acme, own), (acme, "city"), (key, own), (key, other)):
            await ask("alarm-acknowledge", activation=found[name]["activation"])
        everybodys = {own: "acme", other: "the console key", "city": "acme"}
        at_s = (await alarms_become(key, everybodys))[own]["acknowledged"]["at_s"]
        assert before_s <= at_s <= time.time()
        await alarms_become(bolt, {other: "the console key", "city": None})

        await fleet.boss.publish({"last": True})
        assert [(await anext(readings)).attributes.get("truck") for _ in range(3)] == ["acme-1", "bolt-1", None]
        for text in ("true", "exists condition", "missing condition", "exists record"):
            retained = await (await fleet.boss.subscribe(text, initial="valid")).caught_up()
            assert ACKNOWLEDGER not in {one.publisher for one in retained}
        async with connect(fleet.broker.url, user="bolt", password="tlob") as client:
            assert await (await client.subscribe(ACKNOWLEDGED, initial="valid")).caught_up() == []
        with pytest.raises(KittiwakeError, match="may use the client ids"):
            async with connect(fleet.broker.url, user="boss", password="ssob", client_id=ACKNOWLEDGER):
                pass

    async with fleet_of(tmp_path, conditions) as fleet:
        key = await console_as(fleet)
        assert (await alarms_become(key, everybodys))[own]["acknowledged"]["at_s"] == at_s
        await fleet.boss.publish_many([truck("acme-1", 4), truck("acme-1", 10)])
        again = await alarms_become(key, everybodys | {own: None})
        as_a_link = await fleet.boss.subscribe(f"({REMOVALS_FILTER} and exists record) or exists last")
        await key("alarm-acknowledge", 400, activation=found[own]["activation"])
        await key("alarm-acknowledge", activation=again[own]["activation"])
        await alarms_become(key, everybodys | {own: "the console key"})
        assert len(await (await fleet.boss.subscribe(ACKNOWLEDGED, initial="valid")).caught_up()) == 3
        await fleet.boss.publish({"last": True})
        assert (await anext(as_a_link)).attributes == {"last": True}


async def test_a_publisher_cannot_acknowledge_even_in_a_cluster_without_users(tmp_path):
    async with edge_broker(tmp_path) as broker:
        store = acknowledgements.Acknowledgements(records.RecordStore(broker.config), sharing.SharedAnswers())
        await store.add({AlarmResult("warm", "T1", "entered", 5.0, 1, 4.0, 5.0): "info"}, "ana", "all", "", None)
        async with connect(broker.url) as reader:
            (real,) = await (await reader.subscribe(ACKNOWLEDGED, initial="valid")).caught_up()
        facts = fact_attributes(records.NAME, "all", Facts(0, "acknowledged", None, 1, 0, 0, False))
        changed = facts | real.attributes | {"record": real.attributes["record"].replace("warm", "cold")}
        instance = records.FIRST_INSTANCE
        async with connect(broker.url, client_id=ACKNOWLEDGER, instance=instance) as publisher:
            await publisher.publish(changed, valid_for=math.inf)
            await publisher.publish(changed | {"\0at": "never"}, valid_for=math.inf)
            with pytest.raises(KittiwakeError, match="belongs to a condition"):
                await publisher.publish({"a": 1}, valid_for=1, key=f"{KEY_PREFIX}warm")
        await broker.admin.define("other", WARM)  # makes the broker delete the results of unknown conditions
        assert list(await store.records()) == [(("warm", "'T1'", "when"), 4.0)]


@pytest.mark.full
async def test_a_customer_gets_no_internals_no_late_answer_and_only_a_share_of_the_console(tmp_path, monkeypatch):
    begun, may_end = asyncio.Event(), asyncio.Event()

    async def conditions(_):
        begun.set()
        await may_end.wait()
        return []

    async def unreachable(*_):
        raise ConnectionLostError("no connection to 192.0.2.1")

    monkeypatch.setattr(Client, "conditions", conditions)
    monkeypatch.setattr(Client, "undefine", unreachable)
    for module, name, value in ((routes, "SLOW_S", 0), (routes, "PENDING_MAX", 1), (sharing, "VIEWS_MAX", 0)):
        monkeypatch.setattr(module, name, value)
    async with fleet_of(tmp_path) as fleet:
        boss, acme = [await console_as(fleet, user) for user in ("boss", "acme")]
        assert "192.0.2.1" in (await boss("condition-remove", 503, name="a"))["error"]
        assert "192.0.2.1" not in (await acme("condition-remove", 503, name="acme/a"))["error"]
        assert "too many users" in (await acme("alarms", 503))["error"]
        assert (await boss("alarms"))["active"] == 0

        late = asyncio.create_task(acme("conditions", 401))
        await begun.wait()
        assert "in flight" in (await acme("about", 503))["error"]
        await acme("logout")
        may_end.set()
        assert "login has ended" in (await late)["error"]


@pytest.mark.slow
async def test_alarms_vanish_with_the_permission_although_the_broker_learns_of_it_later(tmp_path, monkeypatch):
    async with fleet_of(tmp_path, {"conditions": {"warm": WARM}}) as fleet:
        boss = await console_as(fleet, "boss")
        await fleet.boss.publish_many([truck("boss-1", 9), truck("bolt-1", 9)])
        await alarms_become(boss, {"warm boss, boss-1": None, "warm bolt, bolt-1": None})
        with monkeypatch.context() as patch:
            patch.setattr(users, "USERS_LAG_S", 20)
            set_users(tmp_path, boss={"role": "customer"})
            await alarms_become(boss, {"warm boss, boss-1": None})


@pytest.mark.full
async def test_conditions_are_managed_under_the_visitors_role(tmp_path):
    async with fleet_of(tmp_path, {"conditions": {"filed": WARM}}) as fleet:
        key, acme, bolt = [await console_as(fleet, user) for user in (None, "acme", "bolt")]

        async def listed(ask):
            return {one["name"]: one["kind"] for one in (await ask("conditions"))["conditions"]}

        assert await listed(acme) == {}
        await acme("condition-save", name="acme/warm", text=WARM)
        for ask, name in ((acme, "warm"), (bolt, "acme/warm")):
            await ask("condition-save", 403, name=name, text=WARM, replace=True)
            await ask("condition-remove", 403, name=name)
        assert [await listed(ask) for ask in (acme, bolt)] == [{"acme/warm": "defined"}, {}]
        assert await listed(key) == {"acme/warm": "defined", "filed": "configured"}

        hot = WARM.replace("8", "20")
        assert "already defined" in (await acme("condition-save", 503, name="acme/warm", text=hot))["error"]
        assert "configuration" in (await key("condition-remove", 503, name="filed"))["error"]
        assert (await key("condition-save", 400, name="bad", text="temp > then"))["position"] == 7
        saved = await acme("condition-save", name="acme/warm", text=f"{hot} lifetime 1h", replace=True)
        assert "restarted without its state" in saved["warning"]
        await acme("condition-save", name="acme/warm", text=hot, replace=True)
        await fleet.boss.publish_many([truck("bolt-1", 30), truck("acme-2", 10), truck("acme-1", 30)])
        filed = {"filed acme, acme-1": None, "filed acme, acme-2": None}
        await alarms_become(acme, filed | {"acme/warm acme, acme-1": None})
        assert (await acme("alarms", search="ACME-2"))["found"] == 1
        await acme("condition-remove", name="acme/warm")
        await alarms_become(acme, filed)

        text = 'note == "a: #b" and temp > 8 then when temp > 8 per truck'
        checked = await key("condition-check", name="1", text=text, of=["filed"])
        copied = config_from({"conditions": {"filed": WARM} | yaml.safe_load(checked["yaml"])["conditions"]})
        assert (copied.definition("1").text, copied.definition("1").of) == (text, ("filed",))
        assert len(checked["hints"]) == 1


@pytest.mark.slow
async def test_a_trial_shows_the_alarms_of_the_visitors_past_and_changes_nothing(tmp_path, monkeypatch):
    async with fleet_of(tmp_path, STORED) as fleet:
        key, acme, portal = [await console_as(fleet, user) for user in (None, "acme", "portal")]
        start, temps = int(time.time()) - 3000, {0: 5, 60: 9, 120: 10, 600: 4, 900: 12, 960: 12, 1000: 12}
        await fleet.boss.publish_many(
            truck(name, temp, time=start + at) for at, temp in temps.items() for name in ("acme-1", "bolt-1")
        )
        text = "temp is number then when temp > 8 lasting 1m per truck at time"
        found = await acme("condition-trial", name="x", text=text)
        assert found["rows"] == [{"key": "acme-1", "spans": [[start + 120, start + 600], [start + 960, None]]}]
        assert (found["period_s"], found["complete"], found["notes"]) == (3600, True, [])
        found = await key("condition-trial", name="x", text=text.replace("8", "11"))
        assert (found["alarms"], found["keys"], found["period_s"]) == (2, 2, 7 * 86400)
        assert (await key("conditions"))["conditions"] == []

        assert "'past'" in (await portal("condition-trial", 403, name="x", text=text))["error"]
        await key("condition-trial", 400, name="x", text="true then show count()")
        for wrong, note in (("temp", "No reading"), ("truck", "has typo and has time")):
            assert note in str((await key("condition-trial", name="x", text=text.replace(wrong, "typo")))["notes"])
        found = await key("condition-trial", name="x", text=text.replace("8", "80"))
        assert (found["alarms"], found["notes"]) == (0, [])
        await asyncio.sleep(0.05)
        assert (await acme("condition-trial", name="x", text="true then silent 10ms per truck"))["keys"] == 1
        for limit, value, alarms in (("ALARMS_MAX", 3, 3), ("WORK_S", 0, 0)):
            monkeypatch.setattr(trial, limit, value)
            found = await key("condition-trial", name="x", text=text)
            assert (found["complete"], found["alarms"]) == (False, alarms)
            assert "stopped after" in found["notes"][0]


@pytest.mark.slow
async def test_a_trial_reports_that_the_past_is_incomplete(tmp_path):
    async with fleet_of(tmp_path, {"output": {"path": "output"}}) as fleet:
        found = await (await console_as(fleet))("condition-trial", name="x", text=WARM)
        assert "output.all" in found["notes"][0]


@pytest.mark.slow
async def test_an_operator_tunes_saves_acknowledges_and_removes_in_the_browser(tmp_path, browser):
    quiet = "true then silent 1h per truck"
    async with (
        fleet_of(tmp_path, STORED | {"conditions": {"quiet": quiet}}) as fleet,
        opened(browser, f"{fleet.url}/cluster#{new_key(fleet.broker.config)}") as page,
    ):
        await fleet.boss.publish_many(truck(name, temp) for temp in (9, 4, 12, 4) for name in ("acme-1", HOSTILE))
        await page.get_by_role("navigation").get_by_role("link", name="Alarms").click()
        await page.get_by_role("link", name="New condition").click()
        for label, value in (("Name", "warm"), ("Attribute", "temp"), ("Threshold", "8")):
            await page.get_by_label(label, exact=True).fill(value)
        await expect(page.locator("dd.rule-text")).to_have_text(
            "temp is number then when temp > 8 per device(customer, truck)"
        )
        await expect(page.get_by_text("4 alarms for 2 devices")).to_be_visible()
        await page.get_by_label("Threshold").fill("10")
        await expect(page.get_by_text("2 alarms for 2 devices")).to_be_visible()
        await expect(page.get_by_role("rowheader", name=HOSTILE)).to_be_visible()
        await check_screen(page)
        await page.get_by_role("button", name="Save").click()
        await expect(page.get_by_text("The condition warm is saved and running.")).to_be_visible()
        await page.get_by_role("link", name="Active").click()

        await fleet.boss.publish_many([truck("acme-1", 11), truck(HOSTILE, 11), truck("acme-2", 9)])
        await page.get_by_role("button", name=f"Acknowledge warm {truck(HOSTILE, 0)['customer']}").click()
        await expect(page.get_by_text("2 active alarms, 1 not acknowledged.")).to_be_visible()
        await expect(page.get_by_role("listitem").filter(has_text=HOSTILE)).to_contain_text("by the console key")
        await check_screen(page)

        await page.get_by_role("link", name="Conditions").click()
        await page.get_by_role("link", name="quiet", exact=True).click()
        await expect(page.get_by_label("Silent for")).to_have_value("1h")
        await expect(page.get_by_role("button", name="Copy YAML")).to_be_visible()
        assert yaml.safe_load(await page.locator(".yaml pre").inner_text()) == {"conditions": {"quiet": quiet}}
        await expect(page.get_by_role("button", name="Save")).to_have_count(0)
        await page.go_back()

        await page.get_by_role("link", name="warm", exact=True).click()
        await expect(page.get_by_label("Threshold")).to_have_value("10")
        await page.get_by_label("Raise an alarm when").select_option("text")
        await page.get_by_role("textbox", name="Rule").fill("temp is number then when temp > per truck")
        await expect(page.get_by_role("alert").locator("mark")).to_be_visible()
        changed = "temp is number then when mean(temp, 1h) > 20 per truck"
        await page.get_by_role("textbox", name="Rule").fill(changed)
        await page.get_by_role("button", name="Save").click()
        await expect(page.get_by_role("listitem").get_by_text(changed)).to_be_visible()

        await page.get_by_role("link", name="warm", exact=True).click()
        await expect(page.get_by_role("textbox", name="Rule")).to_have_value(changed)
        await page.get_by_role("button", name="Remove", exact=True).click()
        await page.get_by_role("button", name="Remove for good").click()
        await expect(page.get_by_text("The condition warm is removed.")).to_be_visible()
        await page.get_by_role("link", name="Active").click()
        await expect(page.get_by_text("No alarm is active.")).to_be_visible()
        assert [one["name"] for one in await fleet.broker.admin.conditions()] == ["quiet"]
