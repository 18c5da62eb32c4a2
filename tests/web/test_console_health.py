"""The console's Health and Sinks screens, its guard for changes, and what restricted users get, on a real broker."""

import asyncio
import json
import logging
from collections import Counter

import msgspec
import pytest
from playwright.async_api import expect

from actors.broker.edge.control import UplinkReport, serving_uplink
from actors.broker.process.logs import LogHandler
from actors.services.links.health import links_directory
from actors.services.web.console import sinks, watch
from cluster.config.logs import LogSettings
from cluster.errors import KittiwakeError
from cluster.health import verdict as health
from cluster.health.pipeline_status import PipelineReport, TableStatus
from tests.support.cluster.uplink import Site
from tests.support.sinks import Receiver, publish
from tests.support.waiting import until
from tests.support.web.browser import opened
from tests.web.console_site import fleet_console_of
from tests.web.fleet_site import set_users, truck
from tests.web.support import BOSS, HOSTILE, check_screen, log_in, press

FOR_OPERATORS = ("overview", "size", "clients", "payloads", "try", "listen", "find", "why", "sinks")
CHANGES = ("sink-test", "sink-resend")


@pytest.mark.full
async def test_a_failing_sink_is_explained_to_operators_and_hidden_from_customers(tmp_path, monkeypatch):
    async with Receiver(lambda _: 503) as hook, fleet_console_of(tmp_path, hook) as console:
        acme, watcher = await console.log_in("acme"), await console.log_in("watcher")
        assert (await console.ask("status"))["healthy"]
        await publish(console.cluster, [truck("bolt-1", 3), truck("bolt-2", 4)], **BOSS)
        screen = await console.ask_until("health", lambda one: one["findings"] and one["sinks"][0]["queued"] == 2)
        assert [(one["level"], one["see"], "503" in one["text"]) for one in screen["findings"]] == [
            ("warn", "sinks", True)
        ]
        monkeypatch.setattr(health, "STALL_S", 0.001)
        screen = await console.ask_until("health", lambda one: one["findings"][0]["level"] == "bad")
        (finding,) = screen["findings"]
        assert finding["text"].startswith("Sink chat has made no progress")
        assert "s3cret" not in json.dumps([screen, await console.ask("sinks")])
        assert not (await console.ask("status"))["healthy"]
        assert (await console.ask("clients"))["failing_sinks"] == ["kittiwake/_sink/chat"]

        for token in (acme, watcher):
            own = await console.ask("health", token=token)
            assert (own.keys(), own["findings"]) == ({"findings", "devices", "alarms"}, [])
            assert (await console.ask("status", token=token))["healthy"]
            for name in (*FOR_OPERATORS, *CHANGES):
                refusal = await console.ask(name, 403, token)
                assert refusal == {"error": "this needs the role operator with `receive: all`"}

        status = await console.cluster.admin.status()
        status["sinks"] = {name: {"client_id": f"{name}/_sink/{name}"} for name in ("acme", "bolt")}
        flows = [("sink", "acme"), ("sink", "bolt"), ("condition", "acme/warm"), ("condition", "bolt/warm")]
        faults = health.faults_of(health.Flow(*one, 99, error="bolt") for one in flows)
        status["health"] = msgspec.to_builtins([*faults, *health.start_faults(["sink bolt"], [], 0)])
        monkeypatch.setattr(console.cluster.admin, "status", lambda: asyncio.sleep(0, status))
        texts = [one["text"] for one in (await console.ask("health", token=acme))["findings"]]
        assert [one.split()[1:3] for one in texts] == [["sink", "acme,"], ["condition", "acme/warm"], ["broker", "has"]]
        assert "bolt" not in str(texts)

        async def silent():
            raise KittiwakeError("no answer from 192.0.2.1")

        monkeypatch.setattr(console.cluster.admin, "status", silent)
        assert "192.0.2.1" in (await console.ask("health", 503))["error"]
        assert "192.0.2.1" not in (await console.ask("health", 503, acme))["error"]


@pytest.mark.full
async def test_a_change_needs_the_right_role_and_site_and_is_logged(tmp_path, caplog, capsys):
    caplog.set_level(logging.INFO, "kittiwake.web")
    async with Receiver(lambda _: 400) as hook, fleet_console_of(tmp_path, hook) as console:
        boss = await console.log_in("boss")
        await publish(console.cluster, [truck("acme-1", n) for n in range(7)], **BOSS)
        (sink,) = (await console.ask_until("sinks", lambda one: one["sinks"][0]["unsent"] == 7))["sinks"]
        assert [dict(one["attributes"])["temp"] for one in sink["letters"]] == ["6", "5", "4", "3", "2"]
        assert "400" in sink["letters"][0]["reason"]
        assert "400" in (await console.ask("sink-test", 503, boss, name="chat"))["error"]

        hook.respond = lambda _: 200
        token, body = {"X-Kittiwake-Token": boss, "Content-Type": "application/json"}, '{"name": "chat"}'
        for name in CHANGES:
            for headers in (
                {"Content-Type": "application/json"},
                token | {"Origin": "https://other.example"},
                token | {"Sec-Fetch-Site": "same-site"},
                token | {"Content-Type": "text/plain"},
            ):
                assert (await console.http.post(f"/cluster/{name}", data=body, headers=headers)).status in (401, 403)
            assert (await console.http.get(f"/cluster/{name}", headers=token)).status == 405
            assert "no sink" in (await console.ask(name, 400, boss, name="a\nb"))["error"]
        assert not hook.accepted

        assert "accepted" in (await console.ask("sink-test", token=boss, name="chat"))["text"]
        both = await asyncio.gather(*(console.ask("sink-resend", name="chat") for _ in range(2)))
        assert sorted(one["resent"] for one in both) == [0, 7]
        await until(lambda: len(hook.accepted) == 8)
        assert [one.attributes.get("temp") for one in hook.accepted] == [None, *range(7)]
        assert (await console.ask("sinks"))["sinks"][0]["unsent"] == 0

        set_users(tmp_path, {"operator": {"receive": "all"}})
        assert not (await console.ask("about", token=boss))["may_operate"]
        for name in CHANGES:
            assert "publish: all" in (await console.ask(name, 403, boss, name="chat"))["error"]

    records = [one for one in caplog.records if one.getMessage().startswith("console: ")]
    lines = [one.getMessage() for one in records]
    done = "console: sink-test by 'boss' from 127.0.0.1, SinkName(name='chat'): done"
    assert (len(lines), lines.count(done)) == (12, 1)
    assert sum("sink-resend by 'the console key'" in one for one in lines) == 2
    assert not [one for one in lines if "\n" in one or boss in one]
    handler = LogHandler(LogSettings())
    for _ in range(30):
        handler.emit(records[lines.index(done)])
    assert capsys.readouterr().err.count(done) == 30


@pytest.mark.full
async def test_ten_pages_ask_the_broker_no_more_than_one(tmp_path, monkeypatch):
    async with Receiver() as hook, fleet_console_of(tmp_path, hook) as console:
        tokens = [console.key, await console.log_in("boss")] * 5
        await console.ask_until("sinks", lambda one: one["sinks"][0]["queued"] == 0)
        admin, asked = console.cluster.admin, Counter()
        ask = admin._ask

        async def counting(request):
            asked[getattr(request, "command", "status"), getattr(request, "arguments", b"")] += 1
            return await ask(request)

        monkeypatch.setattr(admin, "_ask", counting)
        for module, name in ((watch, "FRESH_S"), (sinks, "LETTERS_KEPT_S")):
            monkeypatch.setattr(module, name, 600)
        for _ in range(2):
            names = ("status", "health", "overview", "sinks")
            await asyncio.gather(*(console.ask(name, token=token) for token in tokens for name in names))
        polls = [(command, count) for (command, _), count in asked.items() if command in ("status", "clients")]
        assert sorted(polls) == [("clients", 1), ("clients", 1), ("status", 1)]


@pytest.mark.slow
async def test_an_operator_repairs_a_sink_and_the_next_user_of_the_tab_sees_none_of_it(tmp_path, browser):
    async with (
        Receiver(lambda _: 400) as hook,
        fleet_console_of(tmp_path, hook) as console,
        opened(browser, f"{console.url}/cluster") as page,
    ):
        main, broker = page.get_by_role("main"), console.cluster
        await log_in(page, "boss")
        await expect(main).to_contain_text("Yes.")
        await publish(broker, [truck("bolt-1", 9, note=HOSTILE)], **BOSS)
        cut = msgspec.structs.replace(Site().status, connected=False, cut_s=200, trouble="connection refused")
        (directory := links_directory() / f"{broker.coordinator.status()['id']}-depot").mkdir(parents=True)
        async with serving_uplink(directory, None, lambda: UplinkReport("here", "depot", cut, None, [])):
            report = PipelineReport(state="running", tables=[TableStatus(name="readings", rows=1200, lag_s=30)])
            await broker.admin._report_pipeline(msgspec.to_builtins(report))
            for text in ("No.", "Link to depot cut for 3 min", "Table readings 30 s behind", "Sink chat lost data"):
                await expect(main).to_contain_text(text)
            await expect(main).to_contain_text("responded with status 400")
            await expect(page.locator(".answer li")).to_have_count(2)
            await expect(page.get_by_role("banner")).to_contain_text("unhealthy")
            await check_screen(page)

        await press(page, "link", "See the sinks")
        await press(page, "button", "Send a test")
        await expect(main).to_contain_text("The test has failed")
        await page.get_by_text("The dead letters").click()
        await expect(main).to_contain_text("onerror=alert(1)")
        await check_screen(page)
        hook.respond = lambda _: 200
        await press(page, "button", "Send a test")
        await expect(main).to_contain_text("accepted the example")
        await press(page, "button", "Resend 1 dead letter")
        await expect(main).to_contain_text("Queued 1 dead letter again")
        await until(lambda: [one.attributes.get("truck") for one in hook.accepted] == [None, "bolt-1"])

        await press(page, "button", "Log out boss")
        await log_in(page, "acme")
        await expect(page.get_by_role("heading", level=1)).to_have_text("This screen is for operators")
        await expect(page.get_by_role("navigation").get_by_role("link")).to_have_text(["Health", "Devices", "Alarms"])
        await press(page, "link", "Health")
        await expect(main).to_contain_text("Yes. The broker is serving.")
        content = await page.content()
        assert not [word for word in ("bolt", "chat", "depot") if word in content]
        await check_screen(page)
        set_users(tmp_path, acme={"role": "operator"})
        await expect(page.get_by_role("navigation")).to_contain_text("Sinks")
