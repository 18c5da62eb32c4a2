"""Exit points with a store, in a cluster on sockets."""

import asyncio
import contextlib
import errno
import functools
import os
import signal
import uuid

import psycopg
import pytest

from actors.broker.runtime import start
from actors.broker.storage import store_disk, waiting
from actors.tools.commands.status import output_line
from cluster.client import connect
from cluster.config import ClientPort, Config, Layers, OutputSettings, StoreSettings
from cluster.messages import EXIT_POINT, Peer
from cluster.output import s3 as s3_module
from cluster.output.disk import LocalDisk, open_disk
from cluster.output.payloads import original_payloads
from cluster.output.reader import log_on
from cluster.output.verify import verify
from cluster.wire.content import payload_attributes
from tests.integration.actors.broker.storage.contract.conftest import small_disk  # noqa: F401
from tests.integration.output.store.conftest import commits_delayed
from tests.support.brokers.shells import PATIENT, Sockets
from tests.support.metrics.verdict import waiting_lines
from tests.support.waiting import until


@contextlib.asynccontextmanager
async def running(url, directory, exit_points, **output):
    config = Config(
        data_directory=str(directory),
        client_port=ClientPort(port=0),
        layers=Layers(exit_points=exit_points),
        timing=PATIENT,
        store=StoreSettings(url),
        output=OutputSettings(**{"path": "s3://city/matched", "all": True, "segment_age_s": 0.05} | output),
    )
    cluster = Sockets(config, directory)
    await cluster.start()
    try:
        yield cluster
    finally:
        await cluster.close()
    assert not cluster.failures
    assert not (directory / "output").exists()


def gauges(cluster, slot=0):
    return cluster.roles[Peer(EXIT_POINT, slot)].machine.gauges()


def numbers_in(bucket):
    log = log_on(bucket)
    tables = (log.read(one, ["integers"]) for one in log.segments())
    return sorted(dict(pairs)["n"] for table in tables for pairs in table.column(0).to_pylist())


def in_loop(test):
    return functools.wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))


@in_loop
async def test_acknowledgements_wait_for_the_store_and_deliveries_do_not(proxy, bucket, tmp_path):
    async with running(proxy.url, tmp_path, 1) as cluster, connect(cluster.doors[0]) as client:
        subscription = await client.subscribe("n > 0")
        with proxy.cut():
            publishing = asyncio.create_task(client.publish({"n": 1}))
            await anext(subscription)
            await until(lambda: gauges(cluster)["store_unavailable"])
            assert gauges(cluster)["output_unstored_runs"] == 1
            assert not publishing.done()
        await publishing
        await until(lambda: numbers_in(bucket) == [1] and not gauges(cluster)["store_unavailable"])


@pytest.mark.full
@in_loop
async def test_a_cluster_recovers_and_shrinks_while_object_storage_is_down(store_url, bucket, tmp_path):
    async with running(store_url, tmp_path, 2) as cluster:
        bucket.is_down = True
        for number in range(12):
            async with connect(cluster.doors[0], client_id=f"publisher-{number}") as client:
                publishing = asyncio.create_task(client.publish_many({"n": 10 * number + n} for n in range(10)))
                if number == 4:
                    await asyncio.sleep(0)
                    await cluster.die(Peer(EXIT_POINT, 0))
                await publishing
            if number == 8:
                await cluster.admin.scale(exit_points=1)
        await until(lambda: gauges(cluster)["output_storage_unavailable"])
        status = {"members": [{"layer": EXIT_POINT, "slot": 0, "counters": gauges(cluster)}]}
        assert waiting_lines(status)[0].startswith("OBJECT STORAGE IS UNAVAILABLE")
        bucket.is_down = False
        await until(lambda: numbers_in(bucket) == list(range(120)))
        await until(lambda: not gauges(cluster)["output_storage_unavailable"])
    assert len(log_on(bucket).slots()) == 2
    assert not verify(bucket).problems


@pytest.mark.full
@in_loop
async def test_publishers_wait_at_the_backlog_limit_and_no_row_is_dropped(store_url, bucket, tmp_path):
    async with running(store_url, tmp_path, 1, backlog_bytes=2000) as cluster, connect(cluster.doors[0]) as client:
        bucket.is_down = True
        await client.publish({"n": 1})
        await until(lambda: gauges(cluster)["output_storage_unavailable"])
        sent = [asyncio.create_task(client.publish({"n": 2, "text": "x" * 2000}))]
        await until(lambda: gauges(cluster)["output_pending_bytes"] > 2000)
        sent += [asyncio.create_task(client.publish({"n": n}, ack=ack)) for n, ack in ((3, "matched"), (4, "stored"))]
        await until(lambda: gauges(cluster)["output_appended"] == 4)
        attempts = gauges(cluster)["output_errors"]
        await until(lambda: gauges(cluster)["output_errors"] > attempts + 2)
        assert not any(one.done() for one in sent[1:])
        assert (gauges(cluster)["output_disk_full"], gauges(cluster)["output_lost"]) == (1, 0)
        bucket.is_down = False
        await asyncio.gather(*sent)
    assert numbers_in(bucket) == [1, 2, 3, 4]


def test_status_reports_a_full_output_without_changing_its_exit_code():
    status = {"members": [{"layer": EXIT_POINT, "slot": 1, "counters": {"output_disk_full": 1}}]}
    assert waiting_lines(status) == []
    assert output_line(status, Config()) == ["THE MATCHED OUTPUT IS FULL, new rows are dropped: exit_point 1"]
    assert "publishers wait" in output_line(status, Config(store=StoreSettings("postgresql://db/city")))[0]


@in_loop
async def test_a_full_folder_of_segments_is_treated_like_unavailable_object_storage(store_url, tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    async with running(store_url, tmp_path, 1, path="segments") as cluster, connect(cluster.doors[0]) as client:
        with monkeypatch.context() as full:
            full.setattr(LocalDisk, "create", refuse)
            await client.publish({"n": 1})
            await until(lambda: gauges(cluster)["output_errors"])
            assert (gauges(cluster)["output_storage_unavailable"], gauges(cluster)["output_disk_full"]) == (1, 0)
    assert numbers_in(LocalDisk(tmp_path / "segments")) == [1]


@pytest.mark.full
@pytest.mark.parametrize("small_disk", ["postgres"], indirect=True)
@in_loop
async def test_a_full_store_makes_publishers_wait_and_keeps_the_heartbeats(small_disk, bucket, tmp_path, monkeypatch):  # noqa: F811
    """Without heartbeats, an idle exit point would adopt the slot of the waiting one, which would then have to exit."""
    monkeypatch.setattr(store_disk, "HEARTBEAT_S", 0.05)
    async with running(small_disk.config.store.url, tmp_path, 2) as cluster, connect(cluster.doors[0]) as client:
        await until(lambda: len(log_on(bucket).slots()) == 2)
        with psycopg.connect(small_disk.config.store.url, autocommit=True) as database, small_disk.full():
            publishing = asyncio.create_task(client.publish({"n": 1, "text": "x" * 60_000}))
            await until(lambda: any(gauges(cluster, slot)["store_unavailable"] for slot in (0, 1)))
            slots = f'"kittiwake_{small_disk.config.name}".output_slots'
            ((since,),) = database.execute("SELECT now()")
            query = f"SELECT FROM {slots} WHERE heartbeat > %s + interval '0.3 s'"
            await until(lambda: database.execute(query, (since,)).rowcount == 2)
            assert not publishing.done()
            assert not cluster.failures
        await publishing
    assert numbers_in(bucket) == [1]


@in_loop
async def test_a_commit_that_does_not_return_is_reported(store_url, bucket, tmp_path, monkeypatch):
    monkeypatch.setattr(waiting, "SILENCE_S", 0.05)
    async with running(store_url, tmp_path, 1) as cluster, connect(cluster.doors[0]) as client:
        with commits_delayed(store_url, Config().name):
            publishing = asyncio.create_task(client.publish({"n": 1}))
            await until(lambda: gauges(cluster)["store_unavailable"])
        await publishing


@in_loop
async def test_an_exit_point_that_starts_without_the_store_stays_responsive(proxy, bucket, tmp_path):
    config = Config(data_directory=str(tmp_path), store=StoreSettings(proxy.url), output=OutputSettings("s3://city/a"))
    shells = []
    options = {"host": "127.0.0.1", "coordinator": ("127.0.0.1", 1), "failed": pytest.fail, "created": shells.append}
    with proxy.cut():
        starting = asyncio.create_task(start.start_role(Peer(EXIT_POINT, 0), 1, config, b"secret", **options))
        await until(lambda: shells and shells[0].store_wait.cause)
        starting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await starting
    assert shells[0].is_stopped


@pytest.mark.slow
@in_loop
async def test_a_server_that_stops_answering_pauses_nobody(store_url, s3, tmp_path, monkeypatch):
    """The suspended server executes the requests that timed out after it resumes."""
    monkeypatch.setattr(s3_module, "SILENCE_S", 1.0)
    uri = f"s3://{s3.bucket}/{uuid.uuid4().hex}?endpoint_override={s3.endpoint}"
    async with running(store_url, tmp_path, 1, path=uri) as cluster, connect(cluster.doors[0]) as client:
        await client.publish({"n": 0})
        await until(lambda: gauges(cluster)["output_rows"])
        os.kill(s3.pid, signal.SIGSTOP)
        try:
            sent = 1
            while not gauges(cluster)["output_storage_unavailable"]:
                await client.publish({"n": sent})
                sent += 1
                await asyncio.sleep(0.02)
        finally:
            os.kill(s3.pid, signal.SIGCONT)
        await until(lambda: gauges(cluster)["output_rows"] == sent)
    assert numbers_in(open_disk(uri)) == list(range(sent))
    assert not verify(open_disk(uri)).problems


@pytest.mark.full
@in_loop
async def test_original_payloads_are_kept_while_the_setting_is_on(store_url, bucket, tmp_path):
    for n, (payload, keeps) in enumerate([(b"21.70", True), (b"off", False), (b"\xff\x00", True)]):
        async with running(store_url, tmp_path, 1, payloads=keeps) as cluster, connect(cluster.doors[0]) as client:
            await client.publish(payload_attributes(payload, 0, False, 8192) | {"topic": "t", "n": n})
            await until(lambda n=n: n in numbers_in(bucket))
    log = log_on(bucket)
    strings = (log.read(one, ["strings"]).column(0).combine_chunks() for one in log.segments())
    assert [each for one in strings for each in original_payloads(one).to_pylist()] == [b"21.70", None, b"\xff\x00"]
