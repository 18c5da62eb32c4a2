"""Authentication: password hashing in threads, and HTTP directory lookups against a test server."""

import asyncio
import json
import ssl
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from actors.broker.runtime import authenticating
from actors.broker.runtime.authenticating import Authenticator, ask_directory
from actors.tools.commands.certificates import new_certificates
from cluster.messages import Authenticated
from cluster.users.directory import DirectoryAnswer, Hook
from cluster.users.gate import DirectoryCheck, LoginRequest
from tests.support.conversation import conversation

REQUEST = LoginRequest("ana", "hunter2", "ana/1", "192.0.2.7")


@dataclass
class Check:
    result: str
    waits: threading.Event | None = None

    def run(self) -> str:
        if self.waits is not None:
            self.waits.wait()
        if self.result == "broken":
            raise MemoryError
        return f"{self.result} in {threading.current_thread().name}"


class Answers:
    """Collects authentication results from any thread."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._queue: asyncio.Queue[Authenticated] = asyncio.Queue()

    def put(self, answer: Authenticated) -> None:
        self._loop.call_soon_threadsafe(self._queue.put_nowait, answer)

    async def take(self, count: int) -> list[Authenticated]:
        return [await self._queue.get() for _ in range(count)]


@pytest.fixture(autouse=True)
def one_core(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authenticating, "usable_cores", lambda: (1.0, None))


@conversation
async def test_each_core_hashes_as_far_as_the_memory_allows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authenticating, "usable_cores", lambda: (8.0, None))
    monkeypatch.setattr(authenticating, "usable_memory", lambda: (1 << 30, 0.0))
    answers, first = Answers(), threading.Event()
    authenticator = Authenticator(answers.put)
    assert authenticator.threads == 2
    authenticator.check(1, Check("one", first))
    authenticator.check(2, Check("two"))
    assert (await answers.take(1))[0].connection == 2
    first.set()
    await answers.take(1)
    authenticator.close()


@conversation
async def test_checks_are_answered_in_their_order() -> None:
    answers, first = Answers(), threading.Event()
    authenticator = Authenticator(answers.put)
    authenticator.check(1, Check("one", first))
    authenticator.check(2, Check("broken"))
    authenticator.check(3, Check("three"))
    first.set()
    assert await answers.take(3) == [
        Authenticated(1, "one in authenticating_0"),
        Authenticated(2, None),
        Authenticated(3, "three in authenticating_0"),
    ]
    authenticator.close()


@conversation
async def test_what_waits_is_given_up_at_the_end() -> None:
    answered: list[Authenticated] = []
    goes_on = threading.Event()
    authenticator = Authenticator(answered.append)
    authenticator.check(1, Check("one", goes_on))
    authenticator.check(2, Check("two"))
    authenticator.close()
    goes_on.set()
    await asyncio.to_thread(authenticator._hashing.shutdown)
    assert [answer.connection for answer in answered] in ([], [1]), "the first may have begun"


@asynccontextmanager
async def directory(
    answer: bytes, asked: list[bytes], context: ssl.SSLContext | None = None, host: str = "127.0.0.1"
) -> AsyncIterator[int]:
    """Run a server that gives every request the same response, or none; yield its port."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        length = int(head.lower().partition(b"content-length: ")[2].partition(b"\r")[0])
        asked.append(head + await reader.readexactly(length))
        writer.write(answer)
        if not answer or b"keep-alive" in answer:
            with suppress(ConnectionError):
                await reader.read()
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()

    earlier = asyncio.all_tasks()
    async with await asyncio.start_server(serve, host, 0, ssl=context) as server:
        yield server.sockets[0].getsockname()[1]
    await asyncio.gather(*(asyncio.all_tasks() - earlier))  # lets the server close its connections


GOOD = b'HTTP/1.1 200 OK\r\nContent-Length: 35\r\n\r\n{"role": "district", "seconds": 60}'


@conversation
async def test_a_directory_is_asked() -> None:
    answers, asked = Answers(), list[bytes]()
    authenticator = Authenticator(answers.put)
    async with directory(GOOD, asked) as port:
        authenticator.check(7, DirectoryCheck(REQUEST, Hook(url=f"http://127.0.0.1:{port}/login")))
        assert await answers.take(1) == [Authenticated(7, DirectoryAnswer("district", 60))]
    assert asked[0].startswith(b"POST /login HTTP/1.1\r\n")
    assert asked[0].endswith(b'{"user":"ana","password":"hunter2","client_id":"ana/1","address":"192.0.2.7"}')
    authenticator.close()


@conversation
async def test_the_request_has_the_token_and_the_query_and_bypasses_proxies(monkeypatch):
    asked, proxied = [], []
    async with directory(GOOD, asked) as port, directory(GOOD, proxied) as proxy:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy}")
        monkeypatch.setenv("no_proxy", "")
        hook = Hook(url=f"http://127.0.0.1:{port}/login?realm=a%26b", token="t")
        await ask_directory(hook, LoginRequest("luis\r\nX: y", "ñ", "/1", "192.0.2.1"))
    head, _, body = asked[0].partition(b"\r\n\r\n")
    lines = head.decode().split("\r\n")
    assert lines[0] == "POST /login?realm=a%26b HTTP/1.1"
    assert {"Authorization: Bearer t", "Content-Type: application/json"} <= set(lines)
    assert json.loads(body) == {"user": "luis\r\nX: y", "password": "ñ", "client_id": "/1", "address": "192.0.2.1"}
    assert not proxied


@conversation
async def test_a_directory_may_keep_its_connection_open():
    async with directory(GOOD.replace(b"OK", b"OK\r\nConnection: keep-alive"), []) as port:
        assert await ask_directory(Hook(url=f"http://127.0.0.1:{port}/"), REQUEST) == DirectoryAnswer("district", 60)


@pytest.mark.full
def test_a_connection_point_starts_without_importing_aiohttp():
    program = "import sys, actors.broker.runtime.start; sys.exit('aiohttp' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], cwd=Path(__file__).parents[5], check=True)


@pytest.mark.parametrize(
    ("answer", "failure"),
    [
        (b"HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n", "it answered with status 500"),
        (b"HTTP/1.1 302 Found\r\nLocation: /elsewhere\r\nContent-Length: 0\r\n\r\n", "it answered with status 302"),
        (b"SSH-2.0-x\r\n", "SSH-2.0-x"),
        (GOOD[:-10], "payload is not completed"),
        (b"HTTP/1.1 200 OK\r\nConnection: keep-alive\r\n\r\n" + b" " * 5_000, "its answer is not as expected"),
        (b"HTTP/1.1 200 OK\r\nX: " + b"x" * 100_000, "more than 8190 bytes"),
        (b"HTTP/1.1 200 OK\r\n\r\n" + b" " * 100_000, "its answer is not as expected"),
    ],
)
def test_anything_but_an_answer_is_a_failure(answer: bytes, failure: str) -> None:
    @conversation
    async def check() -> None:
        asked: list[bytes] = []
        async with directory(answer, asked) as port:
            found = await ask_directory(Hook(url=f"http://127.0.0.1:{port}/"), REQUEST)
        assert failure in found.failure
        assert not found.role
        assert len(asked) == 1, "a redirect is not followed"

    check()


def test_a_directory_that_is_silent_or_gone_is_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authenticating, "DIRECTORY_S", 0.2)

    @conversation
    async def check() -> None:
        async with directory(b"", []) as port:
            hook = Hook(url=f"http://127.0.0.1:{port}/")
            assert (await ask_directory(hook, REQUEST)).failure == "no response within 0.2 s"
        assert "Connect call failed" in (await ask_directory(hook, REQUEST)).failure

    check()


@conversation
async def test_a_login_is_answered_whatever_asking_raises(monkeypatch):
    monkeypatch.setattr(authenticating, "ask_directory", lambda *_: len(0))
    answers = Answers()
    authenticator = Authenticator(answers.put)
    authenticator.check(7, DirectoryCheck(REQUEST, Hook(url="http://127.0.0.1/")))
    assert await answers.take(1) == [Authenticated(7, DirectoryAnswer(failure="TypeError"))]
    authenticator.close()


def test_a_secret_goes_only_to_who_has_the_right_certificate(tmp_path: Path) -> None:
    made = new_certificates(["localhost"])
    (tmp_path / "server.pem").write_bytes(made.server + made.key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")
    ca = f"# Autoridad de Certificación\n{made.authority.decode()}"

    @conversation
    async def check() -> None:
        asked: list[bytes] = []
        async with directory(GOOD, asked, context) as port:
            url = f"https://localhost:{port}/"
            assert await ask_directory(Hook(url=url, ca=ca), REQUEST) == DirectoryAnswer("district", 60)
            assert len(asked) == 1
            assert "certificate" in (await ask_directory(Hook(url=url), REQUEST)).failure
            assert (await ask_directory(Hook(url=url, ca=""), REQUEST)).failure == "hook.ca has no certificate"
        async with directory(GOOD, asked, context, "127.0.0.2") as port:
            other_name = Hook(url=f"https://127.0.0.2:{port}/", ca=ca)
            assert "certificate" in (await ask_directory(other_name, REQUEST)).failure
        assert len(asked) == 1

    check()
