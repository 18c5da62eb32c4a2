"""An operator and a restricted customer each run a fleet of 10,000 trucks in Chromium, without a terminal."""

import pytest
from playwright.async_api import expect

from cluster.health import verdict as health
from tests.support.sinks import publish
from tests.support.waiting import until
from tests.support.web.browser import opened
from tests.web.fleet_site import WARM, truck
from tests.web.support import BOSS, check_screen, fleet_with_a_past, log_in

pytestmark = pytest.mark.slow


async def go_to(page, screen):
    await page.get_by_role("navigation").get_by_role("link", name=screen).click()


async def find_the_silent_truck(page, total, silent):
    """Go from the first screen to the chart of acme-3777."""
    await expect(page.get_by_role("main")).to_contain_text(f"{total} {len(silent)} silent")
    await page.get_by_role("link", name=f"{len(silent)} silent").click()
    await expect(page.get_by_role("table", name="Devices").get_by_role("link")).to_have_text(silent)
    await page.get_by_role("link", name="acme-3777").click()
    await expect(page.get_by_role("main")).to_contain_text("Last seen 5 h ago")
    await expect(page.get_by_role("img", name="Chart of temp")).to_be_visible()


async def tune_an_alarm(page, name, outcomes):
    """Fill in a new condition, and try each threshold on the past."""
    await go_to(page, "Alarms")
    await page.get_by_role("link", name="New condition").click()
    for label, text in (("Name", name), ("Attribute", "temp"), ("Separately for each", "customer, truck")):
        await page.get_by_label(label, exact=True).fill(text)
    for threshold, outcome in outcomes.items():
        await page.get_by_label("Threshold").fill(threshold)
        await expect(page.get_by_role("region", name="When would it have fired?")).to_contain_text(outcome)
    await expect(page.get_by_role("main")).to_contain_text(WARM)


async def save(page, name):
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("main")).to_contain_text(f"The condition {name} is saved")
    await go_to(page, "Alarms")


def alarms_at(hook):
    return sorted(
        (one.attributes["condition"], one.attributes["truck"])
        for one in hook.accepted
        if one.attributes.get("what") == "entered"
    )


async def test_an_operator_runs_the_fleet(tmp_path, browser, monkeypatch):
    async with (
        fleet_with_a_past(tmp_path) as (console, hook),
        opened(browser, f"{console.url}/cluster#{console.key}") as page,
    ):
        main, verdict = page.get_by_role("main"), page.locator(".answer").first
        await expect(verdict).to_contain_text("Yes.")
        await find_the_silent_truck(page, "10,000", ["acme, acme-3777", "bolt, bolt-3777"])

        await tune_an_alarm(page, "warm", {"6": "8 alarms for 3 devices", "8": "2 alarms for 2 devices"})
        assert (await console.cluster.admin.conditions(), hook.requests) == ([], [])
        await save(page, "warm")
        await publish(console.cluster, [truck("acme-1", 7), truck("bolt-5", 11)], **BOSS)
        await until(lambda: alarms_at(hook) == [("warm", "bolt-5")])
        await go_to(page, "Sinks")
        await expect(page.get_by_role("region", name="chat")).to_contain_text("Delivered1")

        await go_to(page, "Alarms")
        await page.get_by_role("button", name="Acknowledge warm bolt, bolt-5").click()
        await expect(main).to_contain_text("Acknowledged by the console key")

        hook.respond = lambda _: 503
        await publish(console.cluster, [truck("acme-9", 10)], **BOSS)
        await go_to(page, "Health")
        await expect(verdict).to_contain_text(
            f"Sink chat does not deliver: 127.0.0.1:{hook.port} responded with status 503"
        )
        monkeypatch.setattr(health, "STALL_S", 0.1)
        await expect(verdict).to_contain_text("No. Sink chat has made no progress")
        await expect(verdict).to_contain_text("responded with status 503")
        await expect(main).to_contain_text("2 1 not acknowledged")
        await check_screen(page)
        hook.respond = lambda _: 200
        await expect(verdict).to_contain_text("Yes.")
        assert alarms_at(hook) == [("warm", "acme-9"), ("warm", "bolt-5")]


async def test_a_customer_runs_only_its_own_part(tmp_path, browser, monkeypatch):
    async with (
        fleet_with_a_past(tmp_path, conditions={"bolt-secret": "customer == 'bolt' then when temp > 8 per truck"}) as (
            console,
            hook,
        ),
        opened(browser, f"{console.url}/cluster") as page,
    ):
        main, responses = page.get_by_role("main"), []

        async def record(route):
            response = await route.fetch()
            responses.append(await response.text())
            await route.fulfill(response=response)

        await page.route("**/cluster/*", record)
        await log_in(page, "acme")
        await expect(page.get_by_role("navigation").get_by_role("link")).to_have_text(["Health", "Devices", "Alarms"])
        await find_the_silent_truck(page, "6,000", ["acme-3777"])

        await tune_an_alarm(page, "acme/warm", {"6": "7 alarms for 2 devices", "8": "1 alarm for 1 device"})
        await page.get_by_label("Name", exact=True).fill("warm")
        await page.get_by_role("button", name="Save").click()
        await expect(page.get_by_role("alert")).to_contain_text("only conditions named 'acme/...'")
        await page.get_by_label("Name", exact=True).fill("acme/warm")
        await save(page, "acme/warm")
        await publish(console.cluster, [truck("acme-5", 11), truck("bolt-5", 11)], **BOSS)
        await until(lambda: alarms_at(hook) == [("acme/warm", "acme-5"), ("bolt-secret", "bolt-5")])
        await expect(main).to_contain_text("1 active alarm, 1 not acknowledged")
        await page.get_by_role("button", name="Acknowledge acme/warm acme, acme-5").click()
        await expect(main).to_contain_text("Acknowledged by acme")

        # The webhook is the operator's, so its failure and its backlog stay hidden.
        hook.respond = lambda _: 503
        monkeypatch.setattr(health, "STALL_S", 0.1)
        await publish(console.cluster, [truck("bolt-6", 11)], **BOSS)
        await console.ask_until("status", lambda one: not one["healthy"])
        await go_to(page, "Health")
        await expect(main).to_contain_text("1 All are acknowledged")
        await expect(main).to_contain_text("Yes. The broker is serving.")
        await check_screen(page)
        await page.unroute_all(behavior="wait")
        seen = "\n".join(responses)
        assert "acme-5" in seen
        assert [word for word in ("bolt", '"chat"', "status 503", '"total":10000', str(tmp_path)) if word in seen] == []

        token = await console.log_in("acme")
        (other, *_) = (one for one in (await console.ask("alarms"))["alarms"] if one["condition"] == "bolt-secret")
        for name, body in [
            ("device", {"device": "bolt-5"}),
            ("alarm-acknowledge", {"activation": other["activation"]}),
            ("condition-remove", {"name": "bolt-secret"}),
            ("sink-test", {"name": "chat"}),
        ]:
            answer = await console.http.post(f"/cluster/{name}", json=body, headers={"X-Kittiwake-Token": token})
            assert answer.status in (400, 403), (name, await answer.text())
        assert len(await console.cluster.admin.conditions()) == 2
