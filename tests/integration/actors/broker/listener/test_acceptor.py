"""The client port: binding before accepting, pausing accepts, and one accept per event loop iteration."""

import asyncio
import errno
import socket
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import pytest

import actors.broker.listener.acceptor
from actors.broker.listener.acceptor import Acceptor

LOOPBACK = "127.0.0.1"


class Greeting(asyncio.Protocol):
    """Sends a greeting on each accepted connection."""

    def connection_made(self, transport: Any) -> None:
        transport.write(b"hello")


def acceptor_of(protocol: type[asyncio.Protocol]) -> Acceptor:
    return Acceptor(lambda accepted: asyncio.get_running_loop().connect_accepted_socket(protocol, accepted))


def run(work: Coroutine[Any, Any, None]) -> None:
    asyncio.run(work)


@asynccontextmanager
async def acceptor() -> AsyncIterator[tuple[Acceptor, int]]:
    one = acceptor_of(Greeting)
    try:
        _, port = await one.bind(LOOPBACK, 0)
        yield one, port
    finally:
        one.close()


async def greeted(port: int, timeout_s: float = 5.0) -> bool:
    """Return whether a new connection is accepted within `timeout_s`."""
    reader, writer = await asyncio.open_connection(LOOPBACK, port)
    try:
        async with asyncio.timeout(timeout_s):
            return await reader.readexactly(5) == b"hello"
    except TimeoutError:
        return False
    finally:
        writer.transport.abort()


def test_the_port_is_taken_and_refuses_until_it_is_opened() -> None:
    async def work() -> None:
        async with acceptor() as (one, port):
            with pytest.raises(ConnectionRefusedError):
                await greeted(port)
            one.open()
            one.open()
            assert await greeted(port)
            with pytest.raises(OSError, match=f"{LOOPBACK} port {port}: Address already in use"):
                await acceptor_of(Greeting).bind(LOOPBACK, port)

    run(work())


def test_who_connects_during_a_rest_is_accepted_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        async with acceptor() as (one, port):
            now = 0.0
            monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now)
            one.open()
            one.rest(0.2)
            one.rest(0.2)
            clients = [asyncio.create_task(greeted(port)) for _ in range(20)]
            now = 0.39
            for _ in range(100):
                await asyncio.sleep(0)
            assert not any(client.done() for client in clients), "the second pause must follow the first"
            now = 0.41
            assert all(await asyncio.gather(*clients))

    run(work())


@pytest.mark.full
def test_a_rest_outlasts_being_opened() -> None:
    async def work() -> None:
        async with acceptor() as (one, port):
            one.rest(0.5)
            one.open()
            assert not await greeted(port, 0.1)
            assert await greeted(port)

    run(work())


def test_no_rest_is_longer_than_the_longest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actors.broker.listener.acceptor, "REST_S", 0.1)

    async def work() -> None:
        async with acceptor() as (one, port):
            one.open()
            for _ in range(1_000):
                one.rest(60)
            assert await greeted(port)

    run(work())


def test_others_have_a_turn_between_a_few_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actors.broker.listener.acceptor, "PER_TURN", 2)

    async def work() -> None:
        made: list[int] = []
        turns = 0

        class Counting(asyncio.Protocol):
            def connection_made(self, transport: Any) -> None:
                del transport
                made.append(turns)

        one = acceptor_of(Counting)
        _, port = await one.bind(LOOPBACK, 0)
        one.open()
        plain = [socket.create_connection((LOOPBACK, port)) for _ in range(10)]
        while len(made) < 10:
            turns += 1
            await asyncio.sleep(0)
        one.close()
        for each in plain:
            each.close()
        assert len(set(made)) == 5

    run(work())


def test_without_descriptors_it_tries_again_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actors.broker.listener.acceptor, "SHORTAGE_S", 0.05)

    class Short(socket.socket):
        tries = 0

        def accept(self) -> Any:
            Short.tries += 1
            if Short.tries < 3:
                raise OSError(errno.EMFILE, "Too many open files")
            return super().accept()

    monkeypatch.setattr(socket, "socket", Short)

    async def work() -> None:
        async with acceptor() as (one, port):
            one.open()
            assert await greeted(port)

    run(work())
    assert Short.tries == 4  # the last finds no further connection


def test_the_port_is_free_after_close() -> None:
    async def work() -> None:
        async with acceptor() as (one, port):
            one.open()
            assert await greeted(port)
            one.close()
            with pytest.raises(ConnectionRefusedError):
                await greeted(port)
            again = acceptor_of(Greeting)
            assert await again.bind(LOOPBACK, port) == (LOOPBACK, port)
            again.close()

    run(work())


def test_nagle_is_off() -> None:
    async def work() -> None:
        seen: list[int] = []

        class Looking(asyncio.Protocol):
            def connection_made(self, transport: Any) -> None:
                plain = transport.get_extra_info("socket")
                seen.append(plain.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY))

        one = acceptor_of(Looking)
        _, port = await one.bind(LOOPBACK, 0)
        one.open()
        _, writer = await asyncio.open_connection(LOOPBACK, port)
        while not seen:
            await asyncio.sleep(0.01)
        writer.close()
        one.close()
        assert seen == [1]

    run(work())
