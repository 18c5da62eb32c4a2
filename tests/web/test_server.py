"""The HTTP server: its files, headers, and the names and origins that it answers."""

import contextlib
import hashlib
import json

import aiohttp
import pytest

from actors.web import vendor
from actors.web.site import Site
from cluster.config import config_from
from cluster.testing import LocalCluster
from tests.web.browser import opened, served


@contextlib.asynccontextmanager
async def server(folder, **settings):
    async with LocalCluster() as cluster:
        site = Site(config_from({"data_directory": str(folder), "web": settings}), cluster.connect)
        async with served(site) as url, aiohttp.ClientSession(url) as http:
            yield site, url, http


def test_vendored_files_are_those_of_npm():
    for name, digest in json.loads((vendor.FOLDER / "package.json").read_text())["sha256"].items():
        assert hashlib.sha256((vendor.FOLDER / name).read_bytes()).hexdigest() == digest, name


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


async def test_a_browser_gets_a_file(tmp_path, browser):
    async with server(tmp_path) as (site, url, _), opened(browser, f"{url}/{site.files.digest}/icon.svg") as page:
        assert await page.locator("path").count() == 1
