"""A request's work is bounded before it is done, and one user cannot exhaust what all users share."""

import asyncio
import contextlib
import gzip
import json
import tracemalloc

import pytest

from actors.services.web import bodies
from actors.services.web.api import clients
from cluster.errors import RejectedError
from cluster.readings.key_template import key_of
from tests.support.conversation import conversation
from tests.support.web.http_api import api_of, login, set_users
from tests.support.web.ngsi import ngsi_api

ROLES = {"ana": {"publish": "all", "receive": "all"}, "bob": {"publish": "all", "receive": "all"}}


@contextlib.asynccontextmanager
async def raw_request(url, line, headers, body):
    reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
    fields = {"Host": "127.0.0.1", "Content-Length": len(body), **headers}
    writer.write("\r\n".join([f"{line} HTTP/1.1", *(f"{k}: {v}" for k, v in fields.items()), "\r\n"]).encode() + body)
    try:
        yield reader
    finally:
        writer.close()


@pytest.mark.full
@conversation
async def test_a_refused_body_is_not_inflated(tmp_path, monkeypatch):
    from aiohttp import StreamReader

    inflated, feed = [], StreamReader.feed_data
    monkeypatch.setattr(
        StreamReader, "feed_data", lambda self, *data: (inflated.append(len(data[0])), feed(self, *data))[1]
    )
    set_users(tmp_path, ROLES)
    bomb = gzip.compress(b" " * 20_000_000)
    async with api_of(tmp_path) as api, ngsi_api(api.broker.config) as ngsi:
        for url, line in ((api.url, "POST /v1/publish"), (api.url, "POST /none"), (ngsi.url, "POST /v2/entities")):
            async with raw_request(url, line, {"Content-Encoding": "gzip"}, bomb) as reader:
                head = await reader.readuntil(b"\r\n\r\n")
                assert head.startswith(b"HTTP/1.1 40")
                assert b"Connection: close" in head
        await api.post("publish", {}, user="ana")
    assert sum(inflated) < 6_000_000


def test_a_key_is_measured_before_it_is_built():
    reading = {"a": "x" * 60_000}
    tracemalloc.start()
    try:
        with pytest.raises(RejectedError, match="156,000,000 bytes"):
            key_of("{a}" * 2600, reading)
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.full
@conversation
async def test_bodies_have_a_share_per_user_and_a_stream_holds_none(tmp_path, monkeypatch):
    monkeypatch.setattr(bodies, "BODIES_BYTES", 8000)
    monkeypatch.setattr(bodies, "UNRESERVED_BYTES", 100)
    monkeypatch.setattr(bodies, "WAIT_S", 0.05)
    set_users(tmp_path, ROLES)
    padded = b" " * 900 + b"{}"
    async with api_of(tmp_path) as api, contextlib.AsyncExitStack() as stack:
        for _ in range(10):
            stream = await stack.enter_async_context(raw_request(api.url, "GET /v1/events", login("ana"), padded))
            assert b" 200 " in await stream.readline()
        unfinished = login("ana") | {"Content-Length": 7950}
        await stack.enter_async_context(raw_request(api.url, "POST /v1/publish", unfinished, b" " * 7900))
        await api.post("publish", padded, user="bob")
        await api.post("publish", padded, 429, user="ana")
        await api.post("publish", padded, user="bob")


@pytest.mark.parametrize("is_compressed", [False, True])
@conversation
async def test_large_bodies_wait_for_space_and_all_arrive(tmp_path, monkeypatch, is_compressed):
    monkeypatch.setattr(bodies, "BODIES_BYTES", 1 << 20)
    body, headers = b" " * 600_000 + b'{"a": 1}', {}
    if is_compressed:
        body, headers = gzip.compress(body), {"Content-Encoding": "gzip"}
    async with api_of(tmp_path) as api, contextlib.AsyncExitStack() as stack:
        requests = [raw_request(api.url, "POST /v1/publish", headers, body) for _ in range(6)]
        responses = await asyncio.gather(*map(stack.enter_async_context, requests))
        assert [await one.readline() for one in responses] == [b"HTTP/1.1 200 OK\r\n"] * 6


@conversation
async def test_a_body_that_stalls_loses_its_reservation_and_a_wait_is_not_a_stall(tmp_path, monkeypatch):
    monkeypatch.setattr(bodies, "BODIES_BYTES", 1 << 20)
    monkeypatch.setattr(bodies, "BODY_S", 0.5)
    body, unfinished = b" " * 600_000 + b'{"a": 1}', {"Content-Length": 700_000}
    async with api_of(tmp_path) as api, contextlib.AsyncExitStack() as stack:
        requests = [raw_request(api.url, "POST /v1/publish", headers, body) for headers in (unfinished, unfinished, {})]
        responses = [await stack.enter_async_context(one) for one in requests]
        assert [(await one.readline()).split()[1] for one in responses] == [b"408", b"408", b"200"]


@pytest.mark.full
@conversation
async def test_streams_have_a_share_per_user(tmp_path):
    set_users(tmp_path, ROLES)
    async with api_of(tmp_path, web={"viewers": 4}) as api, contextlib.AsyncExitStack() as stack:
        for _ in range(4):
            await stack.enter_async_context(api.events("ana"))
        await api.get("latest", 429, "ana")
        await api.get("latest", 200, "bob")


@conversation
async def test_waiting_requests_count_for_the_user_whatever_the_login(monkeypatch):
    from types import SimpleNamespace

    def caller(user, password):
        request, permission = SimpleNamespace(password=password), SimpleNamespace(user=user)
        return SimpleNamespace(request=request, permission=permission, guest=None, client_options=lambda _: {})

    monkeypatch.setattr(clients, "REQUESTS_MAX", 1)
    pool = clients.SharedClients(lambda: asyncio.sleep(0))
    async with pool.client_of(caller("ana", "one token")), pool.client_of(caller("bob", "")):
        with pytest.raises(clients.HttpError, match="of this user are waiting"):
            await pool.client_of(caller("ana", "another")).__aenter__()


@conversation
async def test_too_many_arrays_are_refused_unless_they_are_text(tmp_path):
    async with api_of(tmp_path) as api:
        problem = await api.post("publish", {"a": [[]] * 100_000}, 413)
        assert "100,000 JSON objects and arrays" in problem["error"]
        await api.post("publish", [{"a": '\\"' + "[{" * 30_000}] * 2)


@conversation
async def test_a_long_list_arrives_whole_in_pieces(tmp_path, monkeypatch):
    monkeypatch.setattr(bodies, "PIECE_BYTES", 200)
    async with api_of(tmp_path) as api:
        await api.post("publish?valid_for=1m", [{"n": n} for n in range(20)])
        async with api.http.get("/v1/latest") as response:
            assert response.headers["Transfer-Encoding"] == "chunked"
            assert sorted(one["attributes"]["n"] for one in json.loads(await response.read())["readings"]) == [
                *range(20)
            ]
