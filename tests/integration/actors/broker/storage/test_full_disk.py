"""A full disk blocks writers and is reported, but crashes no process."""

import asyncio
import errno
import os
import random
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from actors.broker.runtime import shell
from actors.broker.storage import full_disk, waiting
from actors.broker.storage.database import StoreError
from actors.broker.storage.dead_letter_files import DeadLetters, dead_letters_path
from actors.broker.storage.full_disk import is_disk_full
from actors.broker.storage.session_store import SessionStore
from actors.broker.storage.waiting import wait_for_space
from actors.broker.supervision.supervisor import RaySupervisor
from cluster import connect
from cluster.config import ClientPort, Config, Flow
from cluster.connection_point.journal import (
    Append,
    DeadLetter,
    Discard,
    EndSession,
    RemoveBlock,
    SaveBlock,
    SaveRetained,
    SaveSession,
)
from cluster.messages import CONNECTION_POINT, COORDINATOR_PEER, MATCHER, Peer, Tick
from tests.support.brokers.shells import PATIENT, Sockets
from tests.support.conversation import conversation
from tests.support.storage import HOME, opened, shown
from tests.support.waiting import until

noise = random.Random(0).randbytes  # the log compresses its records
LARGE = noise(12_000).hex()


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    for module in (waiting, shell):
        monkeypatch.setattr(module, "RETRY_S", 0.01)


def no_space(*_, **__):
    raise OSError(errno.ENOSPC, "No space left on device")


def fill(store):
    """Let the database grow no further; SQLite then reports a full disk."""
    store._database.execute("PRAGMA max_page_count = 1")


def free(store):
    store._database.execute("PRAGMA max_page_count = 1000000")


async def started(directory, **settings):
    config = Config(client_port=ClientPort(port=0), data_directory=str(directory), timing=PATIENT, **settings)
    cluster = Sockets(config, directory)
    await cluster.start()
    return cluster


@conversation
async def test_a_connection_point_waits_and_loses_nothing(tmp_path, caplog):
    cluster = await started(tmp_path)
    door = cluster.doors[0]
    async with connect(door) as publisher, connect(door) as other, connect(door, client_id="lab", durable=True) as lab:
        kept, live = await lab.subscribe("n > 0"), await other.subscribe("m > 0")
        store = cluster.shells[HOME].session_writer._store._store
        fill(store)
        publishing = asyncio.ensure_future(publisher.publish_many({"n": n, "text": LARGE} for n in (1, 2, 3)))
        while not await shown(cluster) and not cluster.failures:
            await asyncio.sleep(0.01)
        assert cluster.failures == []
        assert await shown(cluster) == ["THE DISK IS FULL, waiting for space: connection_point 0"]
        await other.publish({"m": 1})
        assert (await anext(live)).attributes == {"m": 1}, "what needs no disk goes on"
        assert not publishing.done()
        free(store)
        await publishing
        assert [(await anext(kept)).attributes["n"] for _ in range(3)] == [1, 2, 3]
        assert cluster.gauge(CONNECTION_POINT, "disk_full") == 0
        assert lab.reconnections == 0
    await cluster.close()
    assert caplog.text.count("connection_point 0 waits for disk space") == 1
    assert caplog.text.count("connection_point 0 has disk space again") == 1


@pytest.mark.full
@conversation
async def test_a_subscriber_that_waits_for_the_disk_is_not_slow_and_the_cluster_can_stop(tmp_path, monkeypatch):
    cluster = await started(tmp_path, flow=Flow(queue_messages=1, stall_ms=200))
    async with connect(cluster.doors[0], client_id="lab", durable=True) as lab:
        await lab.subscribe("n > 0")

        def write(*_):
            raise StoreError("full") from OSError(errno.EDQUOT, "Disk quota exceeded")

        monkeypatch.setattr(SessionStore, "write", write)
        await lab.publish({"n": 1}, ack="none")
        await until(lambda: cluster.gauge(CONNECTION_POINT, "disk_full"))
        await lab.publish_many([{"n": 2}] * 5, ack="none")
        parts = cluster.roles[HOME].machine.parts
        await until(lambda: any(session.holds for session in parts.table.sessions.values()))
        later_ms = parts.clock.now_ms + 400
        await until(lambda: parts.clock.now_ms > later_ms)
        assert cluster.gauge(CONNECTION_POINT, "slow_disconnected") == 0
    await cluster.close()
    assert cluster.failures == []


@conversation
async def test_the_coordinator_waits_and_replaces_nobody_else(tmp_path, monkeypatch, caplog):
    cluster = await started(tmp_path)
    before = dict(cluster.incarnations)

    def write(*_):
        raise StoreError("coordinator.db") from OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(cluster.store, "write", write)
        await cluster.die(Peer(MATCHER, 0))
        assert cluster.failures == []
        await asyncio.sleep(0)
        assert await shown(cluster) == ["THE DISK IS FULL, waiting for space: coordinator"]
        cluster.shells[COORDINATOR_PEER].dispatch(Tick(cluster.coordinator._shared.now_ms + 10**7))
        assert Peer(MATCHER, 0) not in cluster.incarnations, "nothing follows from what is not on disk"
    await until(lambda: cluster.coordinator.status()["recovered"] == 1)
    assert cluster.incarnations == before | {Peer(MATCHER, 0): before[Peer(MATCHER, 0)] + 1}
    assert await shown(cluster) == []
    async with connect(cluster.doors[0]) as client:
        await client.publish({"n": 1})
    await cluster.close()
    assert cluster.failures == []
    assert caplog.text.count("waits for disk space") == 1


@conversation
async def test_a_request_is_answered_only_when_it_is_on_disk(tmp_path, monkeypatch):
    cluster = await started(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(cluster.store, "write", no_space)
        scaling = [asyncio.ensure_future(cluster.admin.scale(exit_points=count, wait=False)) for count in (2, 3)]
        await until(lambda: cluster.coordinator.operation(2) is not None)
        assert await shown(cluster)
        assert not any(request.done() for request in scaling)
    for operation in await asyncio.gather(*scaling):
        await cluster.admin.wait(operation["number"])
    await cluster.close()
    assert cluster.failures == []


def test_dead_letters_are_whole_and_not_repeated_by_retries(tmp_path, monkeypatch):
    store, path = opened(tmp_path), dead_letters_path(tmp_path, 3)
    store.write([DeadLetter(b"first")])
    writes = [DeadLetter(b"second"), SaveSession(1, noise(100_000))]
    write = os.write
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda file, data: write(file, data[:3]) and no_space())
        with pytest.raises(StoreError) as caught:
            store.write(writes)
    assert is_disk_full(caught.value)
    assert path.read_bytes() == b"first\n"
    fill(store)
    for _ in range(2):
        with pytest.raises(StoreError, match="full"):
            store.write(writes)
    free(store)
    store.write(writes)
    store.close()
    assert path.read_bytes() == b"first\nsecond\n"


def test_a_backlog_that_is_delivered_frees_space_for_the_log(tmp_path):
    with closing(opened(tmp_path)) as store:
        store.write([SaveSession(1, b""), *(Append(1, n, n, noise(20_000)) for n in range(10))])
    with closing(opened(tmp_path)) as store:
        [(free_pages,)] = store._database.execute("PRAGMA freelist_count")
        store.write([SaveRetained("p", 1, 1, 0, None, True, bytes(4096 * free_pages))])
        fill(store)
        with pytest.raises(StoreError, match="full"):
            store.write([Append(1, 10, 10, noise(20_000))])
        for n in range(50):
            store.write([Discard(1, n + 9), Append(1, n + 10, n + 10, noise(2000))])
        assert len(store.read().sessions[0].segments) == 1


@pytest.mark.parametrize("change", [RemoveBlock(1), SaveBlock(1, b"others")], ids=["own block", "mixed block"])
def test_deleting_a_session_frees_the_space_of_its_messages(tmp_path, change):
    with closing(opened(tmp_path)) as store:
        store.write([SaveSession(1, b""), Append(1, 1, 1, b"reference"), SaveBlock(1, noise(60_000))])
    with closing(opened(tmp_path)) as store:
        store.write([SaveSession(2, b"")])
        [(free_pages,)] = store._database.execute("PRAGMA freelist_count")
        store.write([SaveRetained("p", 1, 1, 0, None, True, bytes(4096 * free_pages))])
        fill(store)
        with pytest.raises(StoreError, match="full"):
            store.write([later := SaveBlock(9, noise(40_000))])
        for write in (EndSession(1), change, later):
            store.write([write])
        assert store.read().blocks[-1] == later


def test_retries_do_not_rotate_the_older_dead_letters_away(tmp_path, monkeypatch):
    letters = DeadLetters(tmp_path / "letters", 4)
    letters.add([b"old"])
    monkeypatch.setattr(os, "write", no_space)
    for _ in range(2):
        with pytest.raises(OSError, match="No space"):
            letters.add([b"larger"])
    assert (tmp_path / "letters.1").read_bytes() == b"old\n"


def test_a_write_error_of_sqlite_is_a_full_disk_only_if_a_probe_confirms_it(tmp_path, monkeypatch):
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR_WRITE
    assert not is_disk_full(error, tmp_path)
    assert not is_disk_full(OSError(errno.EIO, "Input/output error"), tmp_path)
    monkeypatch.setattr(full_disk.tempfile, "TemporaryFile", no_space)
    assert is_disk_full(error, tmp_path)


@conversation
async def test_the_next_coordinator_waits_for_space(tmp_path, monkeypatch, caplog):
    with monkeypatch.context() as patch:
        patch.setattr(full_disk.tempfile, "TemporaryFile", no_space)
        waiter = asyncio.ensure_future(wait_for_space("the next coordinator", tmp_path))
        await asyncio.sleep(0)
        assert not waiter.done()
    await waiter
    assert f"waits for disk space: [Errno 28] No space left on device: '{tmp_path}'" in caplog.text
    assert list(tmp_path.iterdir()) == []


@conversation
async def test_a_spare_whose_name_cannot_be_recorded_gives_way_to_a_new_process(monkeypatch):
    def record_actor(*_):
        raise StoreError("coordinator.db") from OSError(errno.ENOSPC, "No space left on device")

    async def start(actor, *_):
        begun.append(actor)
        await asyncio.Event().wait()

    begun, killed = [], []
    monkeypatch.setattr("actors.broker.supervision.supervisor._kill", killed.append)
    spares = SimpleNamespace(take=lambda node: ("spare-1", "the spare"))
    supervisor = RaySupervisor(
        SimpleNamespace(directory=None), SimpleNamespace(record_actor=record_actor), "{}{}".format, start, "", spares
    )
    supervisor.spawn(Peer(MATCHER, 0), 2, "")
    await until(lambda: begun and killed)
    assert (begun, killed) == (["matcher-0-2"], ["the spare"])
