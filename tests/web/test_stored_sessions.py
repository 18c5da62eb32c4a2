"""Sessions outlast their web server, unless their login has ended."""

import contextlib
import errno

import aiohttp
import pytest

from actors.broker.storage.shared_store import open_store
from actors.services.web import session_records, sessions, users, visitors
from actors.services.web.session_records import SessionRecords
from actors.services.web.site import Site
from cluster.config import config_from
from cluster.errors import KittiwakeError
from cluster.users.secrets import stored_secret
from tests.support.waiting import until
from tests.support.web.browser import served
from tests.web.fleet_site import json_when, set_users

HOST = {"Host": "localhost"}  # the cookie's name then does not depend on the server's port
NOBODY = (None, None)


@pytest.fixture(autouse=True)
def quick(tmp_path, monkeypatch):
    for module, name in ((users, "REFUSAL_S"), (visitors, "USERS_AGE_S"), (session_records, "FRESH_S")):
        monkeypatch.setattr(module, name, 0)
    set_users(tmp_path)


@contextlib.asynccontextmanager
async def started(folder, **web):
    """Start a web server, whose cluster is down, and yield a client that keeps no cookies."""

    def connect(**_):
        raise KittiwakeError("the cluster is down")

    site = Site(config_from({"data_directory": str(folder), "web": web}), connect)
    async with (
        served(site) as url,
        aiohttp.ClientSession(url, headers=HOST, cookie_jar=aiohttp.DummyCookieJar()) as http,
    ):
        yield http


async def log_in(http, user="acme"):
    """Return the headers that carry the sessions of both pages."""
    answer = await http.post("/cluster-login", json={"user": user, "password": user[::-1]})
    return {"Cookie": answer.headers["Set-Cookie"].split(";")[0], "X-Kittiwake-Token": (await answer.json())["token"]}


async def users_of(http, login):
    """Return who is logged in on the map, and who on the console."""
    answers = await http.get("/login", headers=login), await http.post("/cluster/about", headers=login)
    assert all(answer.status < 500 for answer in answers)
    return tuple([(await answer.json()).get("user") for answer in answers])


async def test_a_login_survives_a_restart_and_no_file_has_its_secrets(tmp_path):
    async with started(tmp_path) as http:
        login = await log_in(http)
    token = login["X-Kittiwake-Token"]
    records = list((tmp_path / "web-sessions").iterdir())
    assert [path.stat().st_mode & 0o777 for path in records] == [0o600, 0o600]
    stored = b"".join(path.name.encode() + path.read_bytes() for path in records)
    secrets = "acme", "emca", token.rpartition(".")[2], login["Cookie"].rpartition(".")[2]
    assert not [secret for secret in secrets if secret.encode() in stored]
    async with started(tmp_path) as http:
        login_id = token.rpartition(".")[0]
        for wrong in (login_id, f"{login_id}.{'x' * 43}", login["Cookie"].partition("=")[2], "../users.yaml"):
            assert await users_of(http, {"X-Kittiwake-Token": wrong}) == NOBODY
        assert await users_of(http, login) == ("acme", "acme")
    async with started(tmp_path, login="none") as http:
        assert await users_of(http, login) == NOBODY


@pytest.mark.parametrize("change", [{"disabled": True}, {"secrets": [str(stored_secret("other"))]}])
async def test_a_login_that_ends_while_the_server_is_down_does_not_return(tmp_path, change):
    async with started(tmp_path) as http:
        login, other = await log_in(http), await log_in(http, "bolt")
    for entry in (change, {}):
        set_users(tmp_path, acme=entry)
        async with started(tmp_path) as http:
            assert [await users_of(http, one) for one in (login, other)] == [NOBODY, ("bolt", "bolt")]


@pytest.mark.parametrize("logout", [("DELETE", "/login"), ("POST", "/cluster/logout")])
async def test_a_logout_ends_both_pages_at_every_server_and_for_good(tmp_path, monkeypatch, logout):
    monkeypatch.setattr(session_records, "SYNC_S", 0.01)
    async with started(tmp_path) as first, started(tmp_path) as second:
        login = await log_in(first)
        assert (await second.request(*logout, headers=login)).status == 200
        first.headers["Cookie"] = login["Cookie"]
        await json_when(first, "/login", lambda found: found["user"] is None)
        assert await users_of(first, login) == NOBODY
    assert list((tmp_path / "web-sessions").iterdir()) == []


async def test_expired_sessions_are_deleted(tmp_path, monkeypatch):
    monkeypatch.setattr(sessions, "LOGIN_S", 0)
    async with started(tmp_path) as http:
        await log_in(http)
    async with started(tmp_path):
        await until(lambda: not list((tmp_path / "web-sessions").iterdir()))


async def test_unreadable_users_do_not_end_a_session(tmp_path):
    async with started(tmp_path) as http:
        login = await log_in(http)
    (tmp_path / "users.yaml").write_text("{")
    async with started(tmp_path) as http:
        assert (await http.post("/cluster/about", headers=login)).status == 503
        set_users(tmp_path)
        assert await users_of(http, login) == ("acme", "acme")


async def test_a_failing_disk_prevents_neither_a_login_nor_a_logout(tmp_path, monkeypatch, caplog):
    def fail(*_):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(session_records, "SYNC_S", 0.01)
    async with started(tmp_path) as http:
        earlier = await log_in(http)
        with monkeypatch.context() as patch:
            patch.setattr(session_records._Files, "write", fail)
            patch.setattr(session_records._Files, "delete", fail)
            assert await users_of(http, await log_in(http, "bolt")) == ("bolt", "bolt")
            assert "a login cannot be stored" in caplog.text
            assert (await http.post("/cluster/logout", headers=earlier)).status == 503
            assert await users_of(http, earlier) == NOBODY
        await until(lambda: not list((tmp_path / "web-sessions").iterdir()))


@pytest.mark.slow
async def test_with_a_store_the_records_move_to_another_machine(tmp_path, store_url):
    one, other = (
        config_from({"data_directory": str(tmp_path / name), "store": {"url": store_url}}) for name in ("one", "other")
    )
    name = "99999999999.a.map"
    await SessionRecords(one).add(name, b"content")
    assert await SessionRecords(other).read(name) == b"content"
    await SessionRecords(other).delete([name])
    with open_store(one) as store:
        assert store.documents.names("web-sessions/") == []
