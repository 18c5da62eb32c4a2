"""A client without references closes itself, and an unread stream blocks publishers only once."""

import asyncio
import gc

import pytest

from cluster import connect, connect_sync
from cluster.config import Config, Flow
from cluster.testing import LocalCluster
from tests.support.conversation import conversation, simulated
from tests.support.waiting import take, until, wait_for
from tests.unit.client.blocking_support import blocking_program

CONFIG = Config(flow=Flow(queue_messages=10, stall_ms=1000))


def test_a_blocking_client_lives_as_long_as_its_stream():
    events = []
    with LocalCluster() as local, connect_sync(local.url) as publisher:
        stream = connect_sync(local.url, client_id="cell", on_connection=events.append).subscribe()
        thread = stream._thread._thread
        gc.collect()
        publisher.publish({"n": 1})
        assert stream.get().attributes == {"n": 1}
        with pytest.warns(ResourceWarning, match="unclosed client cell"):
            del stream
        wait_for(lambda: not thread.is_alive() and len(events) == 2, "the client is still open")
        assert [event.kind for event in events] == ["connected", "closed"]


@conversation
async def test_an_asyncio_client_lives_as_long_as_a_task_reads():
    async def read():
        stream = await (await connect(local.url, client_id="cell", on_connection=events.append)).subscribe()
        got.append("subscribed")
        got.append((await anext(stream)).attributes)

    events, got = [], []
    async with LocalCluster() as local, local.connect() as publisher:
        asyncio.create_task(read())  # noqa: RUF006
        await until(lambda: got)
        gc.collect()
        with pytest.warns(ResourceWarning, match="unclosed client cell"):  # noqa: PT031
            await publisher.publish_many({"n": n} for n in range(5))
            await until(lambda: len(got) == 2)
            gc.collect()
        await until(lambda: events[-1].kind == "closed")
        assert got[1] == {"n": 0}


@pytest.mark.parametrize("wide", [False, True])
def test_a_dropped_stream_stalls_no_publisher(wide, caplog):
    with blocking_program(CONFIG) as program, program.connect(receive_window=4) as client:
        client.subscribe("n >= 0")
        if wide:
            stream = client.notifications()
            program.run(program.publish(3))
            program.work(1)
            assert len(stream.take()) == 3
            del stream
        program.run(program.publish(100))
        program.work(0.5)
        stream = client.notifications()
        client.publish({"n": 100})
        assert (client.disconnections, stream.get(timeout_s=1).attributes) == ({}, {"n": 100})
    assert "nobody reads" in caplog.text


def test_a_dropped_durable_stream_keeps_its_queue():
    with blocking_program() as program:
        with program.connect(durable=True, receive_window=4) as client:
            client.subscribe("n >= 0")
            program.run(program.publish(20))
            client.notifications().get()
            program.work(1)
        with program.connect(durable=True) as client:
            stream = client.subscribe("n >= 0")
            assert [stream.get().attributes["n"] for _ in range(20)] == list(range(20))


@pytest.mark.parametrize("wide", [False, True])
@simulated
async def test_an_unread_stream_blocks_once_until_it_is_read(wide, caplog):
    async with LocalCluster(config=CONFIG) as local, local.connect(receive_window=4) as lab, local.connect() as meter:
        stream = await lab.subscribe()
        stream = lab.notifications() if wide else stream
        for _ in range(3):
            await meter.publish_many({"n": n} for n in range(50))
            await asyncio.sleep(0.5)
        assert (lab.disconnections, stream.dropped) == ({"slow": 1}, {"unread": 4 + 100 - 16})
        assert "nobody reads" in caplog.text
        assert [one.attributes["n"] for one in await stream.take()] == list(range(34, 50))
        got, _ = await asyncio.gather(take(stream, 50), meter.publish_many({"n": n} for n in range(50)))
        assert [one.attributes["n"] for one in got] == list(range(50))
