"""A connection point that has stopped still delivers what it has written to clients that were not reading."""

import contextlib

import pytest

from actors.listener import client_socket
from cluster.client import connect
from cluster.messages import CONNECTION_POINT, Peer
from tests.integration.actors.listener.one_address import shared_cluster
from tests.support.brokers.listeners import files_of
from tests.support.clients.blocked import blocked_sdk_subscriber
from tests.support.conversation import conversation
from tests.support.users.certificates import Authority
from tests.support.waiting import until


@contextlib.asynccontextmanager
async def one_point(scheme="kittiwake", port=None, **options):
    """Yield a cluster with one connection point, its URL and a publisher."""
    async with shared_cluster(1, port=port) as cluster:
        url = f"{scheme}://127.0.0.1:{cluster.config.client_port.port}"
        async with connect(url, **options) as publisher:
            yield cluster, url, publisher


async def replace(cluster):
    """Replace the connection point, and return its `Clients` once it has stopped."""
    shell = cluster.shells[Peer(CONNECTION_POINT, 0)]
    await cluster.admin.replace(CONNECTION_POINT, 0)
    await until(lambda: shell.is_stopped)
    return shell.clients


@pytest.mark.parametrize("scheme", ["kittiwake", "kittiwakes"])
@conversation
async def test_a_moved_sdk_client_reads_its_backlog_after_the_stop(scheme, tmp_path, monkeypatch):
    authority = Authority(tmp_path)
    port, tls = ({"tls": files_of(authority, "a")}, {"ca": authority.file}) if scheme == "kittiwakes" else ({}, {})
    async with (
        one_point(scheme, port, **tls) as (cluster, url, publisher),
        blocked_sdk_subscriber(url, publisher, monkeypatch, **tls) as read_on,
    ):
        clients = await replace(cluster)
        await read_on()
        await clients.flushed()


@conversation
async def test_a_moved_sdk_client_that_never_reads_is_disconnected(monkeypatch):
    monkeypatch.setattr(client_socket, "MOVED_LINGER_S", 0.05)
    async with (
        one_point() as (cluster, url, publisher),
        blocked_sdk_subscriber(url, publisher, monkeypatch),
    ):
        await (await replace(cluster)).flushed()
