"""Tests how the web server connects to a cluster that requires TLS and a login."""

import asyncio
import contextlib

import pytest

from actors.broker.clients import service_login
from actors.broker.listener.certificate_files import read_certificate
from cluster.config import TlsFiles, config_from
from cluster.errors import KittiwakeError
from tests.support.users.certificates import Authority


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


@pytest.fixture
def log_in(tmp_path, monkeypatch):
    """Return a function that logs the web server in at a TLS port with a given certificate, or raises."""
    monkeypatch.setattr(service_login, "read_run_file", lambda _: None)
    monkeypatch.setattr(service_login, "CONNECT_S", 60)
    (tmp_path / "web.secret").write_text("the-secret\n")
    tls = {"certificate": str(tmp_path / "server.pem"), "key": str(tmp_path / "server.key")}

    async def log_in(shown, **web):
        config = config_from({"data_directory": str(tmp_path), "client_port": {"tls": tls}, "web": web})
        config.users_file.touch()
        hello = asyncio.get_running_loop().create_future()

        async def connection_point(reader, writer):
            with contextlib.closing(writer):
                hello.set_result(await reader.read(4096))
                await reader.read()

        async def status(_):
            return {"members": [{"client_address": f"0.0.0.0:{port.sockets[0].getsockname()[1]}"}]}

        monkeypatch.setattr(service_login, "read_status", status)
        async with await asyncio.start_server(connection_point, "127.0.0.1", 0, ssl=shown) as port:
            attempt = asyncio.ensure_future(service_login.local_client(config))
            await asyncio.wait([attempt, hello], return_when=asyncio.FIRST_COMPLETED)
            attempt.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await attempt
        assert b"the-secret" in hello.result()

    return log_in


def issue(authority, *hosts, name="server"):
    """Write a certificate, by default into the configured files, and return a server's context with it."""
    return read_certificate(TlsFiles(*map(str, authority.certificate(*hosts, name=name))))[0]


async def test_without_a_secret_the_error_explains_how_to_make_one(authority, log_in, tmp_path):
    (tmp_path / "web.secret").unlink()
    with pytest.raises(KittiwakeError, match="kittiwake user add portal --role subscriber > "):
        await log_in(issue(authority, "broker.example"))


async def test_the_configured_certificate_and_the_one_before_are_trusted_and_no_other(authority, log_in):
    first = issue(authority, "broker.example")
    await log_in(first)
    second = issue(authority, "broker.example")
    for shown in (first, second, first):
        await log_in(shown)
    issue(authority, "broker.example")
    for shown in (first, issue(authority, "broker.example", name="other")):
        with pytest.raises(KittiwakeError, match=r"certificate of .* is refused.*client_port\.tls.*web\.ca"):
            await log_in(shown)


async def test_a_certificate_file_that_is_being_replaced_changes_nothing(authority, log_in, tmp_path):
    shown = issue(authority, "broker.example")
    await log_in(shown)
    (tmp_path / "server.pem").write_text("")
    await log_in(shown)
    (tmp_path / "server.pem").unlink()
    await log_in(shown)


@pytest.mark.full(after=2)
@pytest.mark.parametrize("name", ["broker.example", "*.city.example", "192.0.2.7", "127.0.0.1"])
async def test_with_an_authority_the_name_in_the_configured_certificate_is_checked(authority, log_in, name):
    await log_in(issue(authority, name), ca=str(authority.file))
    await log_in(issue(authority, "127.0.0.1", name="other"), ca=str(authority.file))
    with pytest.raises(KittiwakeError, match="is refused") as refusal:
        await log_in(issue(authority, "stranger.example", name="other"), ca=str(authority.file))
    assert "server_name" not in str(refusal.value)
