"""A connection point waits for a store that is away, loses nothing, and ends when it is fenced."""

import asyncio
import contextlib
import random

import pytest

from actors.broker.runtime import start
from actors.broker.storage import waiting
from actors.broker.storage.database import Fenced
from cluster import connect
from cluster.connection_point import journal
from cluster.errors import KittiwakeError
from cluster.messages import CONNECTION_POINT
from tests.support.brokers.shells import Sockets
from tests.support.conversation import conversation
from tests.support.session_stores import saved
from tests.support.storage import HOME, shown
from tests.support.waiting import until

LARGE = random.Random(0).randbytes(20_000).hex()
AWAY = ["THE STORE IS UNREACHABLE OR FULL, waiting for PostgreSQL: connection_point 0"]


@contextlib.asynccontextmanager
async def serving(config, directory):
    """Yield a cluster, a publisher, and a durable subscription to `n > 0`."""
    cluster = Sockets(config, directory)
    try:
        await cluster.start()
        door = cluster.doors[0]
        async with connect(door) as publisher, connect(door, client_id="lab", durable=True) as lab:
            yield cluster, publisher, await lab.subscribe("n > 0")
    finally:
        await cluster.close()
    assert cluster.failures == []


async def waits_and_resumes(config, directory, outage):
    """Publish during an outage, check that nothing is lost, and return what `kittiwake status` showed meanwhile."""
    async with serving(config, directory) as (cluster, publisher, kept), connect(cluster.doors[0]) as other:
        live, before = await other.subscribe("m > 0"), dict(cluster.incarnations)
        with outage:
            publishing = asyncio.ensure_future(publisher.publish_many({"n": n, "text": LARGE} for n in (1, 2, 3)))
            while not (lines := await shown(cluster)):
                assert cluster.failures == []
                await asyncio.sleep(0.01)
            await other.publish({"m": 1})
            assert (await anext(live)).attributes == {"m": 1}, "what needs no store goes on"
            assert not publishing.done()
        await publishing
        await publisher.publish({"n": 4})
        assert [(await anext(kept)).attributes["n"] for _ in range(4)] == [1, 2, 3, 4]
        assert cluster.gauge(CONNECTION_POINT, "disk_full") == cluster.gauge(CONNECTION_POINT, "store_unavailable") == 0
        assert cluster.incarnations == before
    return lines


@pytest.mark.full
@conversation
async def test_it_waits_for_a_full_disk(small_disk, tmp_path):
    lines = await waits_and_resumes(small_disk.config, tmp_path, small_disk.full())
    assert lines == (
        AWAY if small_disk.config.store.url else ["THE DISK IS FULL, waiting for space: connection_point 0"]
    )


@pytest.mark.full
@conversation
async def test_it_waits_for_an_unreachable_store(proxied, proxy, tmp_path, caplog):
    assert await waits_and_resumes(proxied, tmp_path, proxy.cut()) == AWAY
    assert caplog.text.count("connection_point 0 waits for the store: PostgreSQL at 127.0.0.1") == 1
    assert caplog.text.count("connection_point 0 can use the store again") == 1


@conversation
async def test_it_reports_a_commit_that_does_not_return(proxied, proxy, tmp_path, monkeypatch, caplog):
    @contextlib.contextmanager
    def outage():
        with monkeypatch.context() as patch, proxy.silent():
            patch.setattr(waiting, "SILENCE_S", 0.01)
            yield

    assert await waits_and_resumes(proxied, tmp_path, outage()) == AWAY
    assert "waits for the store: PostgreSQL has not answered" in caplog.text


@pytest.mark.full
@conversation
async def test_the_backlog_of_a_long_outage_is_bounded(proxied, proxy, tmp_path, monkeypatch):
    monkeypatch.setattr(journal, "BACKLOG", 3)
    async with serving(proxied, tmp_path) as (cluster, publisher, kept):
        backlog = cluster.roles[HOME].machine.parts.journal
        with proxy.cut():
            await publisher.publish({"n": 1}, ack="none")
            await until(lambda: backlog.waits_for)
            batches = backlog.pending
            await publisher.publish({"n": 2}, ack="none")
            logins = [asyncio.ensure_future(connect(cluster.doors[0], client_id=name, durable=True)) for name in "ab"]
            await until(backlog.is_backlogged)
            with pytest.raises(KittiwakeError, match="waiting for disk space or for the store"):
                await connect(cluster.doors[0], client_id="late", durable=True, connect_timeout_s=0.3)
            assert backlog.pending == batches
        for client in await asyncio.gather(*logins):
            await client.close()
        assert [(await anext(kept)).attributes["n"] for _ in range(2)] == [1, 2]


@conversation
async def test_a_replacement_waits_for_the_store_and_resumes_the_sessions(proxied, proxy, tmp_path, monkeypatch):
    async with serving(proxied, tmp_path) as (cluster, publisher, kept):
        await publisher.publish({"n": 1})
        shells, make = [], start.Shell
        monkeypatch.setattr(start, "Shell", lambda *given, **named: shells.append(make(*given, **named)) or shells[-1])
        with proxy.cut():
            await cluster.die(HOME)
            await until(lambda: shells and shells[0].store_wait.cause)
            assert HOME not in cluster.roles
        await publisher.publish({"n": 2})
        assert [(await anext(kept)).attributes["n"] for _ in range(2)] == [1, 2]
        assert len(shells) == 1


@conversation
async def test_a_fenced_connection_point_acknowledges_nothing_and_fails(proxied, tmp_path, caplog):
    async with serving(proxied, tmp_path) as (cluster, publisher, _):
        await asyncio.to_thread(saved, proxied, incarnation=cluster.incarnations[HOME] + 1)
        publishing = asyncio.ensure_future(publisher.publish({"n": 1}))
        await until(lambda: cluster.failures)
        assert isinstance(cluster.failures.pop(), Fenced)
        assert cluster.shells[HOME].is_stopped
        assert caplog.text.count("connection_point 0 has been replaced, and exits: PostgreSQL at") == 1
        assert "Traceback" not in caplog.text
        assert not publishing.done()
        await cluster.die(HOME)  # the replacement's incarnation is not below that of the test's owner
        await publishing
