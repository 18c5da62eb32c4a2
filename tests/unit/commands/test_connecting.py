"""Progress and error messages while a command connects."""

import asyncio
import contextlib
import socket
import subprocess
import sys
from collections.abc import AsyncIterator

import click
import pytest

import cluster.client
from actors.broker.startup import progress
from actors.tools.commands import connecting
from actors.tools.commands.connecting import connected
from actors.tools.commands.options import ClientOptions
from cluster.client import connect
from cluster.client.address import trouble_of
from cluster.errors import ConnectionLostError
from tests.support.clients.cli import broker, kittiwake
from tests.support.clients.fake_broker import FakeBroker

__all__ = ["broker"]


def test_a_slow_connection_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread prints the notice; this test's connection completes only after that."""
    monkeypatch.setattr(progress, "WAIT_LIMIT_S", 0.0)
    said: list[str] = []

    async def main() -> None:
        loop = asyncio.get_running_loop()
        told = asyncio.Event()

        def echo(line: str, *, err: bool) -> None:
            assert err
            said.append(line)
            loop.call_soon_threadsafe(told.set)

        @contextlib.asynccontextmanager
        async def slow(url: str, *, client_id: str | None, **login: None) -> AsyncIterator[str | None]:
            await told.wait()
            yield client_id

        monkeypatch.setattr(click, "echo", echo)
        monkeypatch.setattr(cluster.client, "connect", slow)
        async with connected(ClientOptions("broker:7400", "roof")) as client:
            assert client == "roof"

    asyncio.run(main())
    assert said == ["kittiwake: trying to reach kittiwake://broker:7400"]


@pytest.mark.full
def test_a_refused_connection_is_reported_with_the_system_error() -> None:
    with socket.socket() as bound:  # nobody listens there
        bound.bind(("127.0.0.1", 0))
        port = bound.getsockname()[1]

        async def main() -> None:
            await connect(f"127.0.0.1:{port}", connect_timeout_s=0.5)

        with pytest.raises(ConnectionLostError, match=rf"127.0.0.1:{port} within 0.5 s: Connection refused$"):
            asyncio.run(main())


def test_the_failure_of_several_addresses_is_reported_once() -> None:
    refused = "[Errno 111] Connect call failed ('{}', 7400)"
    both = OSError(f"Multiple exceptions: {refused.format('::1')}, {refused.format('127.0.0.1')}")
    assert trouble_of(both) == "Connection refused"
    assert trouble_of(OSError("nobody: Name or service not known")) == "nobody: Name or service not known"
    assert trouble_of(ValueError()) == "ValueError()"


def test_commands_log_in_with_user_and_password(broker: FakeBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    reading = '{"no2": 45}'
    kittiwake("pub", reading)
    monkeypatch.setenv("KITTIWAKE_PASSWORD", "secret")
    kittiwake("pub", reading, "--user", "roof", "--ca", "ca.pem", "--url", "kittiwakes://broker")
    monkeypatch.setenv("KITTIWAKE_USER", "lab")
    kittiwake("pub", reading)
    monkeypatch.delenv("KITTIWAKE_PASSWORD")
    monkeypatch.setattr(connecting, "_asked_password", lambda user: f"that of {user}")
    kittiwake("pub", reading)
    assert broker.logins == [
        {},
        {"user": "roof", "ca": "ca.pem"},
        {"user": "lab"},
        {"user": "lab", "password": "that of lab"},
    ]


@pytest.mark.full
def test_without_a_terminal_the_password_is_in_the_environment() -> None:
    """A process in a new session has no controlling terminal, whatever its stdin is."""
    command = [sys.executable, "-m", "actors.cli", "pub", "{}", "--user", "roof", "--url", "127.0.0.1:1"]
    found = subprocess.run(command, capture_output=True, text=True, start_new_session=True, check=False)
    said = "Error: KITTIWAKE_PASSWORD is empty, and there is no terminal to ask for the password\n"
    assert (found.returncode, found.stderr) == (1, said)


def test_a_missing_login_is_reported_with_instructions(broker: FakeBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(url: str, **login: object) -> None:
        raise ConnectionLostError("this cluster has users", reason_code="login")

    monkeypatch.setattr(cluster.client, "connect", refuse)
    said = kittiwake("pub", "{}").stderr
    assert "this cluster has users; --user NAME logs in, with the password in KITTIWAKE_PASSWORD" in said
