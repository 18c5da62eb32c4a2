"""The map's login, against a real broker: each visitor gets its own readings, history, sources and alarms."""

import asyncio
import json
import time

import pytest
from playwright.async_api import expect

from actors.services.web import sessions, visitors
from actors.services.web.history import index
from actors.services.web.history.index import HOUR_MS, NewReadings, Point
from cluster.users.secrets import stored_secret
from tests.support.processes import eventually
from tests.support.users import tokens
from tests.support.web.browser import accessibility_findings, opened
from tests.support.web.history import write
from tests.web.fleet_site import ROLES, WARM, fleet_of, json_when, set_users, truck
from tests.web.support import STORED, asking, frame_with, refusal, stations_become
from tests.web.trucks import SINGLE

MARKUP = "<img src=x onerror=alert(1)>"
DATA = ("/about", "/live", "/alarms", "/conditions", "/coverage", "/history", "/history.csv", "/track")


def chart(name, suffix=""):
    return f"/history{suffix}?station={name}&quantity=temp"


async def closes(websocket):
    async for _ in websocket:
        pass


@pytest.mark.full
async def test_each_visitor_sees_its_own_on_the_map_in_history_downloads_and_sources(tmp_path):
    async with fleet_of(tmp_path, STORED) as fleet:
        names = {"acme": "acme-1", "bolt": "bolt-2", None: "city-3"}
        await fleet.boss.publish_many([truck(name, 5) for name in names.values()], valid_for=600)
        for name in names.values():
            await fleet.boss.advertise({key: truck(name, 0)[key] for key in ("customer", "lat", "lon")}, temp=float)
        for user, own in names.items():
            http = await fleet.visitor(user)
            async with await asking(http, "temp") as websocket:
                frame = await frame_with(websocket, "all")
                assert ([row[0] for row in frame["all"]], frame["others"]) == ([own], [])
                found = await json_when(http, "/coverage?quantity=temp", lambda found: found.get("count"))
                assert found["sources"] == [2 * [truck(own, 0)["lat"], truck(own, 0)["lon"]]]
            await json_when(http, chart(own), lambda found: found["values"] == [5])
            for name in names.values():
                assert bool((await (await http.get(chart(name))).json())["values"]) == (name == own)
                answer = await http.get(chart(name, ".csv"))
                assert (name in await answer.text()) == (name == own)
                assert (answer.headers["Cache-Control"] == "no-store") == (user is not None)


@pytest.mark.full
async def test_the_history_asks_for_a_login_while_the_map_has_no_public_user(tmp_path):
    async with fleet_of(tmp_path, STORED) as fleet:
        anybody, acme = await fleet.visitor(), await fleet.visitor("acme")
        set_users(tmp_path, portal={"disabled": True})
        for path in (chart("acme-1"), chart("acme-1", ".csv"), "/track?station=acme-1"):
            answer = await anybody.get(path)
            assert (answer.status, (await acme.get(path)).status) == (403, 200)
            assert "needs a login" in (await answer.json())["error"]


@pytest.mark.full
async def test_a_truck_that_changes_customer_leaves_its_past_and_its_alarms_behind(tmp_path):
    async with fleet_of(tmp_path, STORED, quantities=["temp", "door"]) as fleet:
        await fleet.boss.define("warm", WARM)
        own = {
            user: truck(f"{user}-1", temp, truck="T1", door=user, time=time.time() - 100 + temp)
            for user, temp in (("acme", 9), ("bolt", 10))
        }
        await fleet.boss.publish_many(own.values())
        visits = {user: await fleet.visitor(user) for user in own}
        for user, http in visits.items():
            temp = own[user]["temp"]
            await json_when(http, chart("T1"), lambda found, temp=temp: found["values"] == [temp])
            track = await (await http.get("/track?station=T1")).json()
            assert [place for _, *place in track["positions"]] == [[own[user]["lat"], own[user]["lon"]]]
            assert [state for _, changes in track["states"] for _, state in changes] == [user]
            alarms = await json_when(http, "/conditions", lambda found: found["active"])
            assert [one["values"] for one in alarms["active"] + alarms["ended"]] == [{"temp": temp}]
        await fleet.boss.retire(customer="acme", truck="T1")
        await json_when(visits["acme"], "/conditions", lambda found: not found["active"])
        assert (await (await visits["bolt"].get("/conditions")).json())["active_count"] == 1


@pytest.mark.full
async def test_the_first_login_shows_a_truck_that_only_the_history_knows(tmp_path, monkeypatch):
    monkeypatch.setattr("actors.services.web.feed.HISTORY_LAG_S", 3600)
    write(tmp_path, [truck("acme-1", 5), truck("bolt-2", 5)])
    async with fleet_of(tmp_path, STORED) as fleet, await asking(await fleet.visitor("acme"), "temp") as websocket:
        await asyncio.wait_for(stations_become(websocket, {"acme-1"}), 20)


@pytest.mark.full
async def test_a_required_login_guards_every_route_and_bad_logins_get_a_reason(tmp_path):
    async with fleet_of(tmp_path, login="required") as fleet:
        set_users(tmp_path, open={"role": "operator", "anonymous": "any-name"}, bolt={"listeners": ["mqtt"]})
        http = await fleet.visitor()
        for user, password in (("acme", "wrong"), ("nobody", "x"), ("open", "x"), ("bolt", "tlob"), ("", "x")):
            answer = await http.post("/login", json={"user": user, "password": password})
            assert (answer.status, (await answer.json())["code"]) == (403, "wrong")
        for body in (b"", b"\xff", b'{"user": "acme"}', b'{"user": "acme", "password": ""}', b'{"user": "\\ud800"}'):
            assert (await http.post("/login", data=body)).status == 400
        right = {"user": " acme ", "password": "emca"}
        assert (await http.post("/login", json=right, headers={"Origin": "https://other.example"})).status == 403
        for path in DATA:
            assert (await http.get(path)).status == 403, path
        cookie = (await http.post("/login", json=right, headers={"Origin": fleet.url})).headers["Set-Cookie"]
        assert cookie.endswith("; HttpOnly; SameSite=Strict")
        assert (await http.get("/about")).status == 200
        assert (await http.post("/cluster/status")).status == 401
        await http.delete("/login")
        assert (await http.get("/about", headers={"Cookie": cookie.split(";")[0]})).status == 403


@pytest.mark.full
async def test_two_tokens_of_one_subject_each_get_their_own_role(tmp_path):
    async with fleet_of(tmp_path) as fleet:
        (tmp_path / "keys.json").write_text(json.dumps({"keys": [tokens.public("ES", "ES256", kid="one")]}))
        section = {"issuer": tokens.CLAIMS["iss"], "audience": tokens.CLAIMS["aud"], "keys": "keys.json"}
        set_users(tmp_path, sections={"tokens": section})
        await fleet.boss.publish_many([truck("dora-1", 5), truck("city-2", 5)], valid_for=600)
        for role, own in (("customer", "dora-1"), ("public", "city-2")):
            now, http = int(time.time()), await fleet.visitor()
            token = tokens.token(sub="dora", role=role, iat=now, nbf=now, exp=now + 600)
            assert (await http.post("/login", json={"user": "any", "password": token})).status == 200
            async with await asking(http, "temp") as websocket:
                await stations_become(websocket, {own})


async def test_a_page_without_a_login_refuses_one(tmp_path):
    async with fleet_of(tmp_path, login="none") as fleet:
        http = await fleet.visitor()
        assert (await (await http.get("/login")).json())["mode"] == "none"
        assert (await http.post("/login", json={"user": "acme", "password": "emca"})).status == 403


@pytest.mark.full
async def test_a_session_and_its_socket_end_with_the_users_rights(tmp_path, monkeypatch):
    async with fleet_of(tmp_path) as fleet:
        for change in ({"disabled": True}, {"secrets": [str(stored_secret("other"))]}, None):
            set_users(tmp_path)
            http = await fleet.visitor("acme")
            websocket = await http.ws_connect("/live")
            if change:
                set_users(tmp_path, acme=change)
            else:
                await http.post("/login", json={"user": "bolt", "password": "tlob"})
            await closes(websocket)
            if change:
                assert "has ended" in await (await http.get("/about")).text()
                assert (await (await http.get("/login")).json())["user"] is None
                assert (await http.get("/about")).status == 200
        monkeypatch.setattr(sessions, "SESSIONS_PER_USER", 1)
        first, _ = await fleet.visitor("acme"), await fleet.visitor("acme")
        assert [(await one.get("/about")).status for one in (first, http)] == [403, 200]


@pytest.mark.full
async def test_a_changed_role_applies_to_a_visitor_who_is_logged_in(tmp_path):
    async with fleet_of(tmp_path, STORED) as fleet:
        readings = [truck("acme-1", 1, time=time.time() - 7200), truck("acme-1", 2), truck("acme-2", 3)]
        await fleet.boss.publish_many(readings, valid_for=600)
        http = await fleet.visitor("acme")
        await json_when(http, chart("acme-1"), lambda found: found["values"] == [1, 2])
        websocket = await asking(http, "temp")
        await stations_become(websocket, {"acme-1", "acme-2"})
        set_users(tmp_path, {"customer": {"receive": 'truck == "acme-1"', "past": "1h"}})
        await closes(websocket)
        async with await asking(http, "temp") as websocket:
            await stations_become(websocket, {"acme-1"})
        await json_when(http, chart("acme-1"), lambda found: found["values"] == [2])
        assert (await (await http.get(chart("acme-2"))).json())["values"] == []
        set_users(tmp_path, {"customer": ROLES["customer"] | {"past": "none"}})
        answer = await http.get(chart("acme-1", ".csv"))
        assert (answer.status, "'past'" in await answer.text()) == (403, True)


def test_the_limit_on_the_past_also_cuts_an_hourly_mean(tmp_path):
    index.prepare(path := tmp_path / "index", ["temp"])
    with index.transaction(path, writes=True) as found:
        found.add({("a", "temp"): NewReadings(values={1: 9, HOUR_MS + 1: 7, HOUR_MS + 3: 1, 3 * HOUR_MS: 2})}, 31)
    with index.transaction(path, after_ms=HOUR_MS + 2) as found:
        assert found.hours(found.series("a", "temp"), 0, 9 * HOUR_MS) == [
            Point(2 * HOUR_MS, 1, 1, 1),
            Point(3 * HOUR_MS, 2, 2, 2),
        ]
        assert [one.value for one in found.recent("temp", 9 * HOUR_MS, 10)] == [1, 2]


@pytest.mark.full
async def test_views_share_the_limits_close_when_idle_and_their_history_goes_on(tmp_path, monkeypatch):
    for name, value in (("IDLE_S", 0.1), ("ABSENT_S", 0.05), ("VIEWS_MAX", 1)):
        monkeypatch.setattr(visitors, name, value)
    async with fleet_of(tmp_path, STORED, viewers=1, login="required") as fleet:
        acme, bolt = await fleet.visitor("acme"), await fleet.visitor("bolt")
        await fleet.boss.publish(truck("acme-1", 1))
        async with await asking(acme, "temp") as websocket:
            await frame_with(websocket, "all")
            await json_when(acme, chart("acme-1"), lambda found: found["values"])
            assert "limit of 1 logged-in users" in await refusal(await bolt.ws_connect("/live"))
            assert [(await bolt.get(path)).status for path in ("/about", "/conditions")] == [200, 503]
            monkeypatch.setattr(visitors, "VIEWS_MAX", 2)
            assert "limit of 1 viewers" in await refusal(await bolt.ws_connect("/live"))
        while (await fleet.broker.admin.status())["sessions"] > 1:
            await fleet.boss.publish({"filler": 1})
        await fleet.boss.publish(truck("acme-2", 2))

        def is_indexed(path):
            with index.transaction(path) as found:
                return found.series("acme-2", "temp") is not None

        await eventually(lambda: any(map(is_indexed, (tmp_path / "history").glob("*.sqlite"))))


@pytest.mark.slow
async def test_two_customers_see_their_own_trucks_and_alarms_in_a_browser(tmp_path, browser):
    async def log_in(page, user, password):
        await page.get_by_label("User").fill(user)
        await page.get_by_label("Password").fill(password)
        await page.keyboard.press("Enter")

    async with fleet_of(tmp_path, STORED) as fleet, opened(browser, fleet.url, 360, 700) as page:
        await fleet.boss.define("warm", WARM)
        await fleet.boss.publish_many([truck(name, 9) for name in ("acme-1", "bolt-2", "city-3")], valid_for=600)
        await expect(page.locator(".row bdi")).to_have_text(["city-3"])
        await page.get_by_role("button", name="Log in").click()
        await log_in(page, "acme", "wrong")
        await expect(page.get_by_role("alert")).to_have_text("The user name or the password is wrong.")
        assert await accessibility_findings(page) == []
        await log_in(page, "acme", "emca")
        await expect(page.locator(".row bdi")).to_have_text(["acme-1"])
        await page.get_by_role("button", name="Alarms", exact=True).click()
        await expect(page.locator(".conditions.active bdi")).to_have_text(["acme-1", "warm"])
        assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        assert await accessibility_findings(page) == []
        await page.get_by_role("button", name="acme-1").click()
        async with page.expect_download() as download:
            await page.get_by_role("link", name="Download as CSV").click()
        assert "acme-1" in (await (await download.value).path()).read_text(encoding="utf-8")
        await page.get_by_role("button", name="Log out").click()
        await page.get_by_role("button", name="Log in").click()
        await log_in(page, "bolt", "tlob")
        await expect(page.locator(".user")).to_have_text("bolt")
        await page.goto(f"{fleet.url}/?alarms")
        await expect(page.locator(".conditions.active bdi")).to_have_text(["bolt-2", "warm"])
        set_users(tmp_path, bolt={"disabled": True})
        await expect(page.locator(".conditions.active bdi")).to_have_text(["city-3", "warm"])


@pytest.mark.slow
async def test_a_required_login_is_a_page_of_its_own(tmp_path, browser):
    async with fleet_of(tmp_path, login="required") as fleet, opened(browser, f"{fleet.url}/?lang=es&alarms") as page:
        await expect(page.get_by_label("Usuario")).to_be_focused()
        for text, key in (("acme", "Tab"), ("emca", "Enter")):
            await page.keyboard.type(text)
            await page.keyboard.press(key)
        await expect(page.get_by_role("heading", name="Ningún aviso activo")).to_be_visible()
        await fleet.boss.define("warm", WARM)
        await fleet.boss.publish_many([truck("bolt-1", 9), truck("acme-1", 9, truck=MARKUP)])
        await expect(page.locator(".conditions.active bdi")).to_have_text([MARKUP, "warm"])


@pytest.mark.full
async def test_a_visitor_learns_only_the_limits_of_its_own_devices_groups(tmp_path, browser):
    limits = [
        SINGLE | {"name": "Acme frozen", "value": -18, "where": {"truck": "acme-1"}},
        SINGLE | {"name": "Bolt vaccines", "value": 5, "where": {"truck": "bolt-2"}},
    ]
    (tmp_path / "limits.yaml").write_text(json.dumps({"limits": limits}))

    async def known_to(user):
        text = await (await (await fleet.visitor(user)).get("/about")).text()
        return [one["name"] for one in limits if one["name"] in text]

    async with fleet_of(tmp_path, limits=str(tmp_path / "limits.yaml")) as fleet, opened(browser, fleet.url) as page:
        await page.request.post(f"{fleet.url.rstrip('/')}/login", data={"user": "acme", "password": "emca"})
        await page.reload()
        await fleet.boss.publish_many([truck("acme-1", 4), truck("bolt-2", 4)], valid_for=600)
        await expect(page.locator(".bounds li")).to_have_text(["Acme frozen ≤ -18 °C"])
        assert [await known_to(user) for user in ("acme", None)] == [["Acme frozen"], []]
        assert await known_to("boss") == ["Acme frozen", "Bolt vaccines"]
        http = await fleet.visitor("acme")
        answers = [await http.get("/alarms", params={"quantity": "temp", "name": one["name"]}) for one in limits]
        assert [one.status for one in answers] == [200, 400]
