"""The HTTP server: files, headers, names and origins, TLS, limits, and what the page's user may see."""

import asyncio
import contextlib
import hashlib
import json
import re
import socket
import ssl
import sys

import aiohttp
import pytest
from aiohttp.test_utils import make_mocked_request

from actors.broker.clients import service_login
from actors.broker.storage.users_file import write_users
from actors.services.web import feed, files
from actors.services.web.guard import visitor_address
from actors.services.web.listening import check_page
from actors.services.web.portal import viewers
from actors.services.web.site import Site
from actors.tools.commands.certificates import new_certificates
from cluster.config import WebSettings, config_from, load_config
from cluster.errors import KittiwakeError
from cluster.testing import LocalCluster
from tests.support.processes import COMMAND, eventually
from tests.support.web.browser import served
from tests.support.web.history import reading, write
from tests.web.support import asking, frame_with, refusal, stations_become

VENDORED = files.FOLDER / "vendor"


@contextlib.asynccontextmanager
async def server(folder, **settings):
    async with LocalCluster() as cluster:
        site = Site(config_from({"data_directory": str(folder), "web": settings}), cluster.connect)
        async with served(site) as url, aiohttp.ClientSession(url) as http:
            yield site, url, http


def test_vendored_files_are_those_of_npm():
    for name, digest in json.loads((VENDORED / "package.json").read_text())["sha256"].items():
        assert hashlib.sha256((VENDORED / name).read_bytes()).hexdigest() == digest, name


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "localhost:8000", "Origin": "http://localhost:8000"}, 200),
        ({"Host": "AIR.example"}, 200),
        ({"Origin": "https://air.example"}, 200),
        ({"Host": "other.example", "Origin": "http://other.example"}, 403),
        ({"Host": "localhost:8000", "Origin": "http://localhost:9000"}, 403),
        ({"Origin": "null"}, 403),
    ],
)
async def test_foreign_names_and_origins_are_refused(tmp_path, headers, status):
    async with server(tmp_path, names=["air.example"]) as (site, _, http):
        answer = await http.get(f"/{site.files.digest}/app.css", headers=headers)
        assert (answer.status, "web.names" in await answer.text()) == (status, status == 403)


async def test_a_refused_name_or_origin_is_logged_once(tmp_path, caplog):
    async with server(tmp_path) as (_, _, http):
        for headers in 2 * [{"Origin": "https://air.example"}, {"Host": "other.example"}]:
            assert (await http.get("/", headers=headers)).status == 403
    origin, host = (record.message for record in caplog.records if record.name == "kittiwake.web")
    assert "'https://air.example'" in origin
    assert "pass the Host header on" in origin
    assert "'other.example'" in host


@pytest.mark.parametrize(
    ("forwarded", "address"),
    [
        ("192.0.2.9:50123", "192.0.2.9"),
        ("192.0.2.9:50123, 10.0.0.6:443", "192.0.2.9"),
        ("[2001:db8::1]:50123", "2001:db8::/64"),
        ("[2001:db8::1]", "2001:db8::/64"),
        ("2001:db8::1:80", "2001:db8::/64"),
        ("unknown:80", "10.0.0.5"),
    ],
)
def test_a_forwarded_address_may_have_a_port(forwarded, address):
    request = make_mocked_request("GET", "/", {"X-Forwarded-For": forwarded}).clone(remote="10.0.0.5")
    assert visitor_address(request, WebSettings(proxies=["10.0.0.0/24"])) == address


async def test_every_file_is_served_and_nothing_else_and_only_the_map_may_be_embedded(tmp_path):
    settings = {"embed": ["https://city.example/"], "tiles": "https://{s}.tiles.example/{z}/{x}/{y}.png"}
    async with server(tmp_path, **settings) as (site, _, http):
        for path in files.FOLDER.rglob("*.*"):
            if path.suffix in (".js", ".css", ".json"):
                answer = await http.get(f"/{site.files.digest}/{path.relative_to(files.FOLDER)}")
                served, stored = await answer.read(), path.read_bytes()
                if path.suffix == ".json" or (path.suffix == ".js" and path.parent == VENDORED):
                    assert served == stored
                elif path.suffix == ".css":
                    assert served.split() == re.sub(rb"(?s)/\*.*?\*/", b"", stored).split()
                else:
                    for line, original in zip(served.split(b"\n"), stored.split(b"\n"), strict=True):
                        assert line == original or (not line and original.lstrip().startswith((b"//", b"/*", b"*")))
        script = await (await http.get(f"/{site.files.digest}/city/map.js")).text()
        assert "@param" not in script
        for path in ("/app.css", "/000000000000/app.css", f"/{site.files.digest}/..%2Fserver.py"):
            async with http.get(path) as answer:
                assert answer.status == 404
        page, console = await http.head("/"), await http.head("/cluster")
        assert (await http.get("/", headers={"If-None-Match": page.headers["ETag"]})).status == 304
        assert page.headers["Content-Security-Policy"].endswith("frame-ancestors https://city.example")
        assert " https://*.tiles.example;" in page.headers["Content-Security-Policy"]
        assert console.headers["Content-Security-Policy"].endswith("frame-ancestors 'none'")


@pytest.mark.full
async def test_bad_frames_and_requests_get_a_reason_and_other_viewers_go_on(tmp_path):
    good = '{"ask": 1, "quantity": "no2"}'
    async with server(tmp_path) as (site, _, http), await asking(http) as bystander:
        await frame_with(bystander, "all")
        for frames, reason in (
            (["{junk"], "1008 invalid query"),
            (["[" * 4000], "1008 invalid query"),
            ([good.replace("}", ', "area": [2, 0, 1, 0]}')], "south <= north"),
            ([good.replace("no2", "é" * 300)], "does not offer the quantity"),
            ([" " * 5000], "1009"),
            ([good] * 200, "10 queries per second"),
        ):
            async with http.ws_connect("/live") as websocket:
                for frame in frames:
                    await websocket.send_str(frame)
                assert reason in await refusal(websocket)
        for query in ("", "quantity=x&limit=1", "quantity=no2&limit=1&hours=2", "quantity=no2&limit=1&area=1,2"):
            answer = await http.get(f"/alarms?{query}")
            assert (answer.status, list(await answer.json())) == (400, ["error"])
        async with site.connect() as publisher:
            await publisher.publish({"no2": 1})
            old = "1980-01-01T00:00:05Z"
            await publisher.publish({"station": "a", "no2": 1e308, "lat": 99, "lon": 0, "time": old, "owner": "Ana"})
        assert (await frame_with(bystander, "new"))["new"] == [
            ["a", None, None, 315532805, 4500, 1e308, None, None, [], None, ""]
        ]


@pytest.mark.full
@pytest.mark.parametrize("proxies", [[], ["127.0.0.0/8"]])
async def test_the_forwarded_address_counts_only_behind_a_named_proxy(tmp_path, proxies):
    async with (
        server(tmp_path, viewers_per_address=1, proxies=proxies) as (_, _, http),
        contextlib.AsyncExitStack() as stack,
    ):
        for forwarded, admitted in (("2001:db8::1", True), ("192.0.2.9, 2001:db8::2", False), ("192.0.2.1", proxies)):
            websocket = await stack.enter_async_context(
                http.ws_connect("/live", headers={"X-Forwarded-For": forwarded})
            )
            if admitted:
                await frame_with(websocket, "status")
            else:
                assert "from your address" in await refusal(websocket)


@pytest.mark.full
async def test_visitors_see_what_the_pages_user_may_receive_also_after_a_change(tmp_path, monkeypatch):
    monkeypatch.setattr(feed, "RETRY_S", 0.05)
    monkeypatch.setattr("actors.services.web.users.POLL_S", 0.05)
    config = config_from({"data_directory": str(tmp_path)})

    def allow(district):
        roles = {"public": {"receive": f"district == {district} and missing o3"}, "sensor": {"publish": "all"}}
        users = {name: {"role": role, "certificate": name} for name, role in (("portal", "public"), ("roof", "sensor"))}
        write_users(config.users_file, json.dumps({"roles": roles, "users": users}))
        return config.users_file

    async with (
        LocalCluster(users=allow(1)) as cluster,
        cluster.connect(user="roof") as publisher,
        served(Site(config, lambda: cluster.connect(user="portal"))) as url,
        aiohttp.ClientSession(url) as http,
    ):
        await publisher.publish_many(({"station": f"in {n}", "district": n, "no2": 1} for n in (1, 2)), valid_for=600)
        async with await asking(http) as websocket:
            assert [row[0] for row in (await frame_with(websocket, "all"))["all"]] == ["in 1"]
            await cluster.change_users(allow(2))
            await stations_become(websocket, {"in 2"})
        async with await asking(http, "o3") as websocket:
            assert (await frame_with(websocket, "all"))["note"] == "refused"


@pytest.mark.full
async def test_without_a_cluster_the_map_shows_the_history_and_it_is_connected_only_while_viewed(tmp_path, monkeypatch):
    for module, name in ((feed, "RETRY_S"), (feed, "HISTORY_LAG_S"), (viewers, "LINGER_MS")):
        monkeypatch.setattr(module, name, 0.05)
    write(tmp_path, [reading(0, 5)])
    config = config_from({"data_directory": str(tmp_path), "output": {"path": "output"}})
    site = Site(config, lambda: service_login.local_client(config))
    async with LocalCluster() as cluster, served(site) as url, aiohttp.ClientSession(url) as http:
        async with await asking(http) as websocket:
            await stations_become(websocket, {"Retiro"})
            client = cluster.connect()
            site.connect = lambda: client
            while (await frame_with(websocket, "status"))["status"]["cluster"] != "connected":
                pass
        await eventually(lambda: client.closed)


def write_certificate(folder):
    """Write a new certificate and its key; return a browser's context that trusts it."""
    made = new_certificates(["localhost"])
    (folder / "server.pem").write_bytes(made.server)
    (folder / "server.key").touch(0o600)
    (folder / "server.key").write_bytes(made.key)
    context = ssl.create_default_context(cadata=made.authority.decode())
    context.set_alpn_protocols(["h2", "http/1.1"])
    return context


@pytest.mark.full
async def test_the_command_serves_by_tls_takes_up_a_renewed_certificate_and_ends_also_without_its_cluster(tmp_path):
    trusting = write_certificate(tmp_path)
    (tmp_path / "web.yaml").write_text("web: {tls: {certificate: server.pem, key: server.key}}")
    pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
    processes = [await asyncio.create_subprocess_exec(sys.executable, "-m", "tests.support.brokers.served", **pipes)]
    try:
        address = (await processes[0].stdout.readline()).decode().strip()
        for arguments in (
            ("replay", "demo", "--limit", "5", "--valid-for", "10m"),
            ("web", "--port", "0", "--config", tmp_path / "web.yaml"),
        ):
            processes.append(await asyncio.create_subprocess_exec(*COMMAND, *arguments, "--url", address, **pipes))
        assert await processes[1].wait() == 0
        async with aiohttp.ClientSession((await processes[2].stdout.readline()).decode().strip()) as http:
            for _ in range(2):
                async with await asking(http, ssl=trusting) as websocket:
                    assert websocket.get_extra_info("ssl_object").selected_alpn_protocol() == "http/1.1"
                    await stations_become(websocket, {"Plaza del Faro"})
                trusting = write_certificate(tmp_path)
            processes[0].kill()
            async with await asking(http, ssl=trusting) as websocket:
                while (await frame_with(websocket, "status"))["status"]["cluster"] != "unreachable":
                    pass
        processes[2].terminate()
        assert await processes[2].wait() == 0
    finally:
        for process in processes:
            if process.returncode is None:
                process.kill()
            await process.communicate(b"")


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    ("web", "outline", "error"),
    [
        ("host: 0.0.0.0", "", "web.host: 0.0.0.0 is open to others and there is no TLS"),
        ("proxies: [nginx]", "", "web.proxies: 'nginx' is not an IP address"),
        ("embed: ['https://a; script-src *']", "", r"web.embed\[0\]"),
        ("readings: {timezone: Madrid}", "", "web.readings.timezone: 'Madrid' is not a time zone"),
        ("tls: {certificate: map, key: map}", "", "web.tls: certificate .*map"),
        ("outline: gone", "", "web.outline: .*gone: No such file"),
        ("outline: map", "<kml>", "map: no GeoJSON"),
        ("outline: map", '{"type": "Topology"}', "no geometry"),
        ("outline: map", '\ufeff{"type": "Point", "coordinates": [440000, 4474000]}', "convert the file to WGS 84"),
        ("port: TAKEN", "", "cannot listen on 127.0.0.1:.* already in use"),
    ],
)
def test_a_wrong_setting_is_named_before_anything_starts(tmp_path, web, outline, error):
    (tmp_path / "map").write_text(outline, encoding="utf-8")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        web = web.replace("TAKEN", str(taken.getsockname()[1]))
        (tmp_path / "cluster.yaml").write_text(f"data_directory: data\nweb: {{{web}}}")
        with pytest.raises(KittiwakeError, match=error):
            check_page(load_config(tmp_path / "cluster.yaml"))
