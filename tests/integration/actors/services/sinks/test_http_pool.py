"""The webhooks' HTTP client against a server that replies with given bytes."""

import asyncio
import contextlib
import re

import pytest
import uvloop
from yarl import URL

from actors.services.sinks import http_pool
from actors.services.sinks.consumer import DeliveryError
from actors.services.sinks.sender import WebhookSender
from tests.support.users.certificates import Authority

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
CLOSE = b"<close>"


class Server:
    """Answers each request with the next reply, and closes the connection after one that ends in CLOSE."""

    def __init__(self, replies):
        self.replies = iter(replies)
        self.requests = []
        self.writers = []
        self.closed = asyncio.Event()

    async def serve(self, reader, writer):
        self.writers.append(writer)
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                if head.startswith(b"OPTIONS"):  # the sender's check after a broken connection
                    self.writers.remove(writer)
                    break
                length = re.search(rb"Content-Length: (\d+)", head, re.IGNORECASE)
                self.requests.append(head + await reader.readexactly(int(length[1]) if length else 0))
                reply = next(self.replies)
                writer.write(reply.removesuffix(CLOSE))
                if reply.endswith(CLOSE):
                    break
        self.closed.set()


@contextlib.asynccontextmanager
async def serving(*replies, tls=None, ca=None):
    server, sender = Server(replies), WebhookSender(ca=ca)
    async with await asyncio.start_server(server.serve, "127.0.0.1", 0, ssl=tls) as listener:
        url = URL(f"{'https' if tls else 'http'}://127.0.0.1:{listener.sockets[0].getsockname()[1]}/")
        try:
            yield server, sender, url
        finally:
            await sender.close()


def outcomes(*replies, count=2, method="POST"):
    """Return the status or error text of `count` requests, and the number of connections that they used."""

    async def scenario():
        found = []
        async with serving(*replies) as (server, sender, url):
            for _ in range(count):
                try:
                    found.append(await sender.post(url, b"{}", {}, method))
                except DeliveryError as error:
                    found.append(str(error).partition(" ")[2])
        return found, len(server.writers)

    return asyncio.run(scenario())


@pytest.mark.parametrize(
    ("reply", "connections"),
    [
        (OK, 1),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + OK, 1),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n", 1),
        (b"HTTP/1.1 200 OK\nContent-Length: 2\n\nok", 1),
        (b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n", 2),
        (b"HTTP/1.0 200 OK\r\n\r\nuntil the end" + CLOSE, 2),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nshort" + CLOSE, 2),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n" + bytes(5000), 2),
        (OK + b"HTTP/1.1 500 Twice\r\nContent-Length: 0\r\n\r\n", 2),
        (OK + b"garbage", 2),
    ],
    ids=range(10),
)
def test_a_connection_is_reused_only_after_a_complete_response(reply, connections):
    assert outcomes(reply, reply) == ([200, 200], connections)


def test_the_response_to_head_has_no_body():
    assert outcomes(OK[:-2], OK[:-2], method="HEAD")[0] == [200, 200]


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        (CLOSE, "the server closed the connection without a response"),
        (b"HTTP/1.1 200 OK\r\nContent-" + CLOSE, "the server closed the connection without a response"),
        (b"220 mail ready\r\n", "the response is not valid HTTP"),
        (b"HTTP/1.1 101 Switching\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n", "the response is not valid HTTP"),
        (b"HTTP/1.1 200 OK\r\nLong: " + b"x" * 200_000, "the response's headers are too long"),
    ],
    ids=range(5),
)
def test_a_failure_is_named_and_affects_no_later_request(reply, error):
    assert outcomes(reply, OK) == ([error, 200], 2)


def test_a_request_is_repeated_once_if_its_reused_connection_closes():
    assert outcomes(OK, CLOSE, OK) == ([200, 200], 2)
    assert outcomes(OK, CLOSE, CLOSE) == ([200, "the server closed the connection without a response"], 2)


@pytest.mark.parametrize("is_expired", [False, True])
def test_an_idle_connection_closes_when_it_expires_or_receives_a_response(is_expired, monkeypatch):
    async def scenario():
        async with serving(OK, OK) as (server, sender, url):
            await sender.post(url, b"", {})
            if not is_expired:
                server.writers[0].write(b"HTTP/1.1 408 Idle\r\nContent-Length: 0\r\n\r\n")
            await asyncio.wait_for(server.closed.wait(), 10)
            assert await sender.post(url, b"", {}) == 200

    monkeypatch.setattr(http_pool, "IDLE_S", 0 if is_expired else 600)
    asyncio.run(scenario())


def test_the_request_has_its_login_and_true_length_and_no_injected_line():
    async def scenario():
        async with serving(OK) as (server, sender, url):
            with pytest.raises(ValueError, match="control character"):
                await sender.post(url, b"", {"Note": "a\r\nOther: b"})
            headers = {"content-length": "1", "Transfer-Encoding": "chunked", "user-agent": "fleet"}
            await sender.post(url.with_user("a").with_password("b c") / "x y" % {"q": "é"}, b"body", headers)
        return server.requests, url.port

    (request,), port = asyncio.run(scenario())
    assert request.decode().split("\r\n") == [
        "POST /x%20y?q=%C3%A9 HTTP/1.1",
        f"Host: 127.0.0.1:{port}",
        "user-agent: fleet",
        "Accept: */*",
        "Accept-Encoding: identity",
        "Authorization: Basic YTpiIGM=",
        "Content-Length: 4",
        "",
        "body",
    ]


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_https_verifies_the_authority_and_the_name(run, tmp_path):
    authority = Authority(tmp_path)

    async def scenario(host, ca):
        async with serving(OK, OK, tls=authority.server("localhost"), ca=ca) as (server, sender, url):
            return [await sender.post(url.with_host(host), b"{}", {}) for _ in range(2)], len(server.writers)

    assert run(scenario("localhost", authority.file)) == ([200, 200], 1)
    for host, ca in (("127.0.0.1", authority.file), ("localhost", None)):
        with pytest.raises(DeliveryError, match=r"cannot connect: .*CERTIFICATE_VERIFY_FAILED"):
            run(scenario(host, ca))


def test_all_senders_share_one_copy_of_the_system_certificates(tmp_path):
    async def scenario():
        async with serving(tls=Authority(tmp_path).server("localhost")) as (_, first, url):
            senders = [first, WebhookSender(), WebhookSender()]
            await asyncio.gather(*(one.post(url, b"", {}) for one in senders), return_exceptions=True)
        return {one._pool._tls for one in senders}

    (context,) = asyncio.run(scenario())
    assert context.check_hostname
