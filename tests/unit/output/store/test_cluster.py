"""Exit points with a store, in a cluster on sockets."""

import asyncio
import contextlib
import functools
import os
import signal
import uuid

import pytest

from actors.commands.status import waiting_lines
from cluster.client import connect
from cluster.config import ClientPort, Config, Layers, OutputSettings, StoreSettings
from cluster.errors import OverloadedError
from cluster.messages import EXIT_POINT, Peer
from cluster.output import s3 as s3_module
from cluster.output.disk import open_disk
from cluster.output.reader import log_on
from cluster.output.verify import verify
from tests.unit.actors.runtime.test_shells import PATIENT, Sockets
from tests.unit.output.test_shells import until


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


@in_loop
async def test_rows_beyond_the_backlog_limit_are_counted_and_refused(store_url, bucket, tmp_path):
    async with running(store_url, tmp_path, 1, backlog_bytes=2000) as cluster, connect(cluster.doors[0]) as client:
        bucket.is_down = True
        await client.publish({"n": 1, "text": "x" * 2000}, ack="stored")
        await until(lambda: gauges(cluster)["output_storage_unavailable"])
        with pytest.raises(OverloadedError, match="backlog_bytes"):
            await client.publish({"n": 2}, ack="stored")
        await client.publish({"n": 3})
        assert (gauges(cluster)["output_lost"], gauges(cluster)["output_overloaded"]) == (2, 1)
        assert gauges(cluster)["output_pending_bytes"] > 2000
        bucket.is_down = False
        await until(lambda: not gauges(cluster)["output_storage_unavailable"])
        await client.publish({"n": 4}, ack="stored")
    assert numbers_in(bucket) == [1, 4]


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
