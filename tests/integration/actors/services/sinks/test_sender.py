"""One webhook request, and the rules for URLs and addresses. Only this test's own servers are contacted."""

import asyncio
import ipaddress
import socket
import ssl

import pytest
import uvloop
from aiohttp import web
from aiohttp.abc import AbstractResolver
from yarl import URL

from actors.services.sinks.consumer import (
    DeliveryError,
    DestinationGoneError,
    StalledError,
    SuspectError,
    UndeliverableError,
)
from actors.services.sinks.sender import ThrottledError, WebhookSender, retry_after_s
from actors.services.sinks.urls import AllowedUrls, http_url, is_refused
from cluster.errors import ConfigError
from tests.support.sinks import Receiver
from tests.support.users.certificates import Authority


def post(respond, url=None, **options):
    """Return the status or the error of one request, and the receiver."""

    async def scenario():
        async with Receiver(respond) as receiver:
            sender = WebhookSender(**options)
            try:
                return await sender.post(
                    http_url((url or receiver.url).format(port=receiver.port)), b"{}", {}
                ), receiver
            except DeliveryError as error:
                return error, receiver
            finally:
                await sender.close()

    return asyncio.run(scenario())


@pytest.mark.parametrize(
    ("status", "kind"),
    [(204, int), (409, SuspectError), (400, UndeliverableError), (413, UndeliverableError), (410, DestinationGoneError)]
    + [(status, DeliveryError) for status in (401, 404)]
    + [(429, ThrottledError)]
    + [(status, StalledError) for status in (502, 503, 504)],
)
def test_the_status_decides_what_follows(status, kind):
    outcome, _ = post(lambda _: status)
    assert type(outcome) is kind
    assert str(status) in str(outcome)
    assert "s3cret" not in str(outcome)


def test_a_redirect_is_not_followed():
    error, receiver = post(lambda _: web.Response(status=307, headers={"Location": "/elsewhere"}))
    assert "redirects are not followed" in str(error)
    assert len(receiver.requests) == 1


@pytest.mark.parametrize(
    ("status", "location", "probed", "kind"),
    [
        (302, "https://script.example/macros/echo?key=login", 302, int),
        (303, "/lessons/thanks", 405, int),
        (302, "/login?next=/result", 200, DeliveryError),
        (302, "https://sso.example/result", 200, DeliveryError),
        (302, "/anmelden", 302, DeliveryError),
        (302, "/anmelden", 503, DeliveryError),
        (302, "/anmelden?next=/result", 200, UndeliverableError),
        (302, "/v2/success", 302, DeliveryError),
        (303, "http://[", 405, UndeliverableError),
        (301, "/thanks", 405, DeliveryError),
    ],
)
def test_only_a_redirect_to_a_result_is_a_delivery(status, location, probed, kind):
    def respond(request):
        return web.Response(status=status if request.body else probed, headers={"Location": location})

    assert type(post(respond, "http://127.0.0.1:{port}/v1/success")[0]) is kind


def test_a_conflict_is_retried_when_the_receiver_asks_unless_it_is_accepted():
    assert post(lambda _: web.Response(status=409, headers={"Retry-After": "7"}))[0].retry_after_s == 7
    assert post(lambda _: 409, accepted_statuses=[409])[0] == 409


def test_further_statuses_can_be_final():
    assert post(lambda _: 404, accepted_statuses=[404])[0] == 404
    assert all(type(post(lambda _, s=s: s, refused_statuses=[404, 409])[0]) is UndeliverableError for s in (404, 409))


def test_the_query_is_sent_as_written():
    _, receiver = post(lambda _: 200, "http://127.0.0.1:{port}/a?sp=%2Fb%2f%7E&c=é#d")
    assert receiver.requests[0].target == "/a?sp=%2Fb%2f%7E&c=%C3%A9"


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_requests_go_through_a_proxy(scheme, tmp_path):
    authority, heads = Authority(tmp_path), []
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(*authority.certificate("hooks.invalid"))

    async def serve(reader, writer):
        while len(heads) < 2 + (scheme == "https"):
            heads.append((await reader.readuntil(b"\r\n\r\n")).decode())
            is_tunnel = heads[-1].startswith("CONNECT")
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n" if is_tunnel else b"HTTP/1.1 204 OK\r\n\r\n")
            if is_tunnel:
                await writer.start_tls(tls)
        writer.close()

    async def scenario():
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            proxy = URL(f"http://u:p@127.0.0.1:{server.sockets[0].getsockname()[1]}")
            sender = WebhookSender(ca=str(authority.file), proxy=proxy)
            for _ in range(2):
                assert await sender.post(URL(f"{scheme}://hooks.invalid/a"), b"", {}) == 204
            await sender.close()

    uvloop.run(scenario())  # as in the sink process
    assert heads[0].startswith("POST http://hooks.invalid/a " if scheme == "http" else "CONNECT hooks.invalid:443 ")
    assert "Proxy-Authorization: Basic dTpw" in heads[0]
    assert ("Proxy-Authorization" in heads[1]) == (scheme == "http")


def test_a_server_that_hangs_times_out():
    error, _ = post(lambda _: asyncio.Event().wait(), timeout_s=0.05)
    assert "no response within 0.05 s" in str(error)


@pytest.mark.parametrize(("chunk", "timeout_s"), [(b"x", 0.3), (b"x" * 65536, 600)])
def test_an_endless_response_is_cut_off(chunk, timeout_s):
    async def body():
        while True:
            yield chunk
            await asyncio.sleep(0.01)

    error, _ = post(lambda _: web.Response(status=503, body=body()), timeout_s=timeout_s)
    assert type(error) is StalledError
    assert len(str(error)) < 300


@pytest.mark.parametrize(
    ("header", "delay_s"),
    [("120", 120), ("1.5", 1.5), ("Thu, 01 Jan 1970 00:02:00 GMT", 20), ("", 0), ("-1", 0), ("nan", 0), ("soon", 0)],
)
def test_retry_after(header, delay_s):
    assert retry_after_s(header, 100) == delay_s


class LoopbackResolver(AbstractResolver):
    async def resolve(self, host, port=0, family=socket.AF_INET):
        return [{"hostname": host, "host": "127.0.0.1", "port": port, "family": socket.AF_INET, "proto": 0, "flags": 0}]

    async def close(self):
        pass


@pytest.mark.parametrize("host", ["hooks.invalid", "127.0.0.1"])
def test_the_address_is_checked_when_connecting(host):
    url, loopback = f"http://{host}:{{port}}/", [ipaddress.ip_network("127.0.0.0/8")]
    assert post(lambda _: 200, url, resolver=LoopbackResolver())[0] == 200
    error, receiver = post(lambda _: 200, url, resolver=LoopbackResolver(), refused=loopback)
    assert "may not connect to 127.0.0.1" in str(error)
    assert not receiver.requests


def test_link_local_addresses_are_refused_in_every_spelling():
    assert all(map(is_refused, ["169.254.0.9", "::ffff:169.254.0.9", "64:ff9b::a9fe:9", "fe80::9%eth0", "0.0.0.0"]))
    assert not any(map(is_refused, ["127.0.0.1", "192.0.2.1", "::1", "2001:db8::1"]))


ALLOWED = AllowedUrls(["https://hooks.example/city", "http://*.lab.example:*"])


@pytest.mark.parametrize(
    "url", ["https://HOOKS.example:443/city", "https://hooks.example/city/a?b=c", "http://a.b.lab.example:81/x"]
)
def test_a_listed_url_is_allowed(url):
    assert ALLOWED.check(url) == URL(url)


@pytest.mark.parametrize(
    "url",
    [
        *(f"https://hooks.example{path}" for path in ("/cityscape", "/city/../a", "/city/%2e%2e/a", "/city/..%2fa")),
        *("http://hooks.example/city", "https://hooks.example:8443/city", "https://hooks.example.other.example/city"),
        *("https://hooks.example@other.example/city", "http://otherlab.example/", "file:///city", "http://", "", "x"),
    ],
)
def test_any_other_url_is_refused(url):
    with pytest.raises(ConfigError):
        ALLOWED.check(url)
