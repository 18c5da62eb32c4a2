"""One login serves the map and the console, and the map's cookie alone never opens the console."""

import pytest
from playwright.async_api import expect

from tests.support.web.browser import opened
from tests.web.fleet_site import fleet_of, set_users
from tests.web.support import log_in

ACME = {"user": "acme", "password": "emca"}
LOGINS = {"/login": ACME | {"console": True}, "/cluster-login": ACME}


async def token_from(http, path):
    return (await (await http.post(path, json=LOGINS[path])).json())["token"]


async def users_of(http, token):
    """Return who is logged in on the map, and who on the console."""
    console = await http.post("/cluster/about", headers={"X-Kittiwake-Token": token})
    return (await (await http.get("/login")).json())["user"], (await console.json()).get("user")


async def test_either_page_logs_in_and_out_of_both(tmp_path):
    async with fleet_of(tmp_path) as fleet:
        http = await fleet.visitor()
        for path in LOGINS:
            for logout in (("DELETE", "/login"), ("POST", "/cluster/logout")):
                token = await token_from(http, path)
                assert await users_of(http, token) == ("acme", "acme")
                (cookie,) = http.cookie_jar
                assert await users_of(http, cookie.value) == ("acme", None)
                await http.request(*logout, headers={"X-Kittiwake-Token": token})
                assert await users_of(http, token) == (None, None)
        first_tab, _ = await token_from(http, "/cluster-login"), await token_from(http, "/cluster-login")
        assert await users_of(http, first_tab) == ("acme", "acme")
        for path in ("/console", "/console/", "/cluster/"):
            assert (await http.get(path)).url.path == "/cluster"


@pytest.mark.full
async def test_a_user_of_the_map_alone_gets_no_console_and_no_failed_login(tmp_path, caplog):
    async with fleet_of(tmp_path) as fleet:
        set_users(tmp_path, acme={"listeners": ["http", "sdk"]})
        http = await fleet.visitor()
        assert await users_of(http, await token_from(http, "/login")) == ("acme", None)
        assert "refuses" not in caplog.text


async def test_a_map_without_logins_gets_no_cookie(tmp_path):
    async with fleet_of(tmp_path, login="none") as fleet:
        set_users(tmp_path, acme={"role": "operator"})
        http = await fleet.visitor()
        assert await users_of(http, await token_from(http, "/cluster-login")) == (None, "acme")


@pytest.mark.slow
async def test_a_customer_moves_between_the_pages(tmp_path, browser):
    async with fleet_of(tmp_path, login="required") as fleet, opened(browser, f"{fleet.url}/console") as page:
        for user, other in (("acme", "Map"), ("bolt", "Console")):
            await log_in(page, user)
            await page.get_by_role("link", name=other, exact=True).click()
            await expect(page.get_by_role("link", name=other, exact=True)).to_have_count(0)
            await expect(page.get_by_role("banner")).to_contain_text(user)
            await page.get_by_role("button", name="Log out").click()
            await expect(page.get_by_label("Password")).to_be_visible()
        assert (await (await page.request.get(f"{fleet.url}/login")).json())["user"] is None
