"""A connection point's fence on real sockets and a real PostgreSQL."""

import asyncio
import socket

import pytest

from actors.broker.runtime import confirming
from actors.broker.storage.database import Fenced, StoreUnavailable
from actors.broker.storage.postgres_sessions import PostgresSessions, SlotOwner
from cluster.config import StoreSettings
from cluster.messages import CONNECTION_POINT, COORDINATOR_PEER, Peer, Received, Witnesses
from tests.support.brokers.shells import sockets
from tests.support.conversation import conversation


@pytest.mark.full
@conversation
async def test_the_machines_substitute_for_the_store_and_a_later_owner_ends_the_process(store_url, monkeypatch):
    is_store_up, check = True, SlotOwner.check

    def check_if_up(self):
        if not is_store_up:
            raise StoreUnavailable("by the test")
        check(self)

    async def confirmed(by_store):
        while await confirmations.get() != by_store:
            pass

    monkeypatch.setattr(SlotOwner, "check", check_if_up)
    monkeypatch.setattr(confirming, "CONFIRM_MS", 20)
    confirmations = asyncio.Queue()
    async with sockets(store=StoreSettings(url=store_url)) as cluster:
        shell = cluster.shells[Peer(CONNECTION_POINT, 0)]
        monkeypatch.setattr(shell.handler, "confirm", lambda *_, by_store: confirmations.put_nowait(by_store) or [])
        await confirmed(by_store=True)
        with socket.create_server(("127.0.0.1", 0), backlog=4096) as raylet:
            shell.dispatch(Received(COORDINATOR_PEER, Witnesses([raylet.getsockname()])))
            is_store_up = False
            await confirmed(by_store=False)
        successor = PostgresSessions(cluster.config, 0, 99)
        await asyncio.to_thread(successor.read)
        successor.close()
        is_store_up = True
        while not cluster.failures:
            await asyncio.sleep(0.01)
        assert isinstance(cluster.failures.pop(), Fenced)
