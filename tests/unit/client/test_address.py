"""How a client reaches the addresses that the broker advertises."""

import asyncio
import socket

import pytest

from cluster.client import address
from cluster.client.address import TcpConnector, plain_ways
from cluster.client.tls import Tls, TlsError
from tests.support.conversation import conversation
from tests.support.users.certificates import Authority


@conversation
async def test_who_listens_everywhere_is_reached_by_the_host_of_the_url() -> None:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(asyncio.Protocol, "127.0.0.2", 0)
    port = server.sockets[0].getsockname()[1]
    _, way_to = plain_ways([("127.0.0.2", 1)])
    for named in (f"0.0.0.0:{port}", f"[::]:{port}", f"127.0.0.2:{port}"):
        transport = await way_to(named)(asyncio.Protocol)
        assert transport.get_extra_info("peername") == ("127.0.0.2", port)
        transport.close()
    server.close()


@pytest.mark.parametrize("secure", [False, True])
@conversation
async def test_a_silent_address_of_a_name_does_not_hide_the_others(secure, tmp_path, monkeypatch):
    loop = asyncio.get_running_loop()
    authority = Authority(tmp_path)
    context = authority.server("broker.example") if secure else None
    server = await loop.create_server(asyncio.Protocol, "127.0.0.1", 0, ssl=context)
    port = server.sockets[0].getsockname()[1]
    sock_connect, silent = loop.sock_connect, []

    def resolve(*_, **__):
        hosts = ("127.0.0.2", "127.0.0.3", "127.0.0.1")  # silent, refusing, listening
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port)) for host in hosts]

    async def connect_socket(opened, address):
        if address[0] == "127.0.0.2":
            silent.append(opened)
            await asyncio.Event().wait()
        await sock_connect(opened, address)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(loop, "sock_connect", connect_socket)
    monkeypatch.setattr(address, "NEXT_ADDRESS_S", 0.01, raising=False)
    transport = await TcpConnector("broker.example", port, Tls(authority.file) if secure else None)(asyncio.Protocol)
    assert transport.get_extra_info("peername") == ("127.0.0.1", port)
    assert [opened.fileno() for opened in silent] == [-1], "the attempt that lost is closed"
    transport.abort()
    server.close()
    await asyncio.sleep(0.01)


@conversation
async def test_an_authority_without_a_key_usage_is_trusted(tmp_path):
    authority = Authority(tmp_path, key_usage=False)
    server = await asyncio.get_running_loop().create_server(
        asyncio.Protocol, "127.0.0.1", 0, ssl=authority.server("127.0.0.1")
    )
    port = server.sockets[0].getsockname()[1]
    transport = await TcpConnector("127.0.0.1", port, Tls(authority.file))(asyncio.Protocol)
    assert transport.get_extra_info("peercert")["subjectAltName"] == (("IP Address", "127.0.0.1"),)
    transport.abort()
    with pytest.raises(TlsError, match="unable to get local issuer"):
        await TcpConnector("127.0.0.1", port, Tls(Authority(tmp_path, "other").file))(asyncio.Protocol)
    server.close()
    await asyncio.sleep(0.01)
