"""A reader that makes steady progress is taken neither for stalled nor for unread, and one that stops still is."""

import asyncio

import pytest

from cluster.client.core import unread
from cluster.config import Config, Durable, Flow
from cluster.testing import LocalCluster
from tests.support.cluster.faults import cut
from tests.support.conversation import simulated
from tests.support.waiting import until
from tests.unit.client.blocking_support import blocking_program

WINDOW, COUNT, HANDLER_S = 16, 200, 0.2
CONFIG = Config(flow=Flow(queue_messages=10, stall_ms=1000), durable=Durable(queue_messages=30))


@pytest.fixture(autouse=True)
def _impatient(monkeypatch):
    monkeypatch.setattr(unread, "LONG_LOOKS", 10)


def read(program, stream, slowly, count=COUNT):
    """Return the numbers of `count` readings, and spend HANDLER_S on each of the first `slowly`."""
    got = []
    while len(got) < count:
        got.append(stream.get(timeout_s=5).attributes["n"])
        if len(got) <= slowly:
            program.work(HANDLER_S)
    return got


@pytest.mark.parametrize("kind", ["alone", "beside another", "client-wide", "durable"])
def test_a_steady_blocking_reader_gets_everything(kind, caplog):
    with (
        blocking_program(CONFIG) as program,
        program.connect(receive_window=WINDOW, durable=kind == "durable") as client,
    ):
        stream = client.subscribe("n >= 0")
        if kind == "beside another":
            client.subscribe("n < 0")
        elif kind == "client-wide":
            stream = client.notifications()
        publishing = program.publish(COUNT)
        assert read(program, stream, slowly=WINDOW + 4) == list(range(COUNT))
        program.run(publishing)
        assert (client.disconnections, client.dropped, caplog.messages) == ({}, {}, [])


def test_a_blocking_reader_that_stops_within_a_batch_is_disconnected():
    with blocking_program(CONFIG) as program, program.connect(receive_window=WINDOW) as client:
        stream = client.subscribe("n >= 0")
        publishing = program.publish(COUNT)
        read(program, stream, slowly=3, count=3)
        program.run(publishing)
        assert client.disconnections == {"slow": 1}


def test_a_slow_blocking_reader_buffers_at_most_two_windows():
    with blocking_program(CONFIG) as program, program.connect(receive_window=4) as client:
        stream = client.subscribe("n >= 0")
        program.publish(COUNT)
        for count in range(1, 40):
            read(program, stream, slowly=1, count=1)
            assert client._client._protocol.delivery.received - count <= 2 * 4


@pytest.mark.parametrize("durable", [False, True])
@simulated
async def test_a_steady_reader_of_an_earlier_connections_backlog_gets_everything(durable):
    async with (
        LocalCluster(config=CONFIG) as local,
        local.connect("lab", receive_window=WINDOW, durable=durable) as client,
        local.connect("roof") as roof,
    ):
        stream = await client.subscribe("n >= 0")
        await roof.publish_many({"n": n} for n in range(WINDOW))
        await asyncio.sleep(0.1)
        cut(local, client)
        await until(lambda: client.reconnections)
        await asyncio.sleep(0.1)
        publishing = asyncio.create_task(roof.publish_many({"n": n} for n in range(WINDOW, COUNT)))
        for n in range(COUNT):
            assert (await anext(stream)).attributes == {"n": n}
            await asyncio.sleep(HANDLER_S if n < WINDOW + 4 else 0)
        await publishing
        assert (client.disconnections, client.dropped) == ({}, {})


@simulated
async def test_a_faster_stream_earns_no_credit_for_a_slower_one():
    async def consume(stream, handler_s):
        async for _ in stream:
            await asyncio.sleep(handler_s)

    async with LocalCluster(config=CONFIG) as local, local.connect("lab", receive_window=WINDOW) as client:
        fast, slow = await client.subscribe("n >= 0"), await client.subscribe("exists n")
        work = consume(fast, 0.1), consume(slow, 0.4), client.publish_many({"n": n} for n in range(COUNT))
        tasks = [asyncio.create_task(one) for one in work]
        await asyncio.sleep(4)
        assert len(slow._queue) <= WINDOW + 1
        assert client.disconnections == {}
        for task in tasks:
            task.cancel()
