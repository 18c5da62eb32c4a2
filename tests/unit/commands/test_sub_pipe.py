"""`kittiwake sub` writes to a pipe that a slow program reads."""

import asyncio
import contextlib
import io
import json
import os
import sys
import time
from types import SimpleNamespace
from unittest import mock

import pytest

from actors.tools.commands import subscribe
from cluster.client.core import unread
from cluster.config import Config, Durable, Flow
from cluster.testing import LocalCluster
from tests.support.conversation import simulated, simulated_runner

COUNT, WINDOW, PAGE = 1000, 200, 4096
CONFIG = Config(flow=Flow(queue_messages=10, stall_ms=1500), durable=Durable(queue_messages=10))


class Pipe:
    """A full pipe in simulated time. Its reader frees a page at a time, and takes `page_s` for each of the first 5."""

    def __init__(self, page_s):
        self.page_s, self.writes, self.size, self.blocked_s = page_s, [], 0, 0.0

    def write(self, data):
        before, self.size = self.size, self.size + len(data)
        self.blocked_s += self.page_s * (min(self.size // PAGE, 5) - min(before // PAGE, 5))
        self.writes.append(data)

    def fileno(self):
        raise io.UnsupportedOperation

    def flush(self):
        pass

    async def to_thread(self, function, *arguments):
        self.blocked_s = 0.0
        with mock.patch.object(time, "monotonic", side_effect=lambda: self.blocked_s):
            result = function(*arguments)
        await asyncio.sleep(self.blocked_s)
        return result


async def publish(meter):
    for first in range(0, COUNT, 200):
        await meter.publish_many({"n": n, "text": 80 * "x"} for n in range(first, first + 200))


async def run_sub(pipe, durable, monkeypatch):
    """Print COUNT lines of 100 bytes, and return the client's disconnections."""
    session = {"durable": True, "manual_ack": True} if durable else {}
    async with LocalCluster(config=CONFIG) as local, local.connect() as meter:
        client = local.connect("lab", receive_window=WINDOW, **session)
        monkeypatch.setattr(subscribe, "connected", lambda *_, **__: client)
        monkeypatch.setattr(subscribe, "sys", SimpleNamespace(stdout=SimpleNamespace(buffer=pipe)))
        monkeypatch.setattr(subscribe, "_has_reader", lambda: False)
        monkeypatch.setattr(asyncio, "to_thread", pipe.to_thread)
        printing = asyncio.create_task(
            subscribe._subscribe(("true",), None, "block", "none", COUNT, False, True, {}, {}, None, session)
        )
        await asyncio.sleep(0.1)
        publishing = asyncio.create_task(publish(meter))
        await asyncio.wait([printing], timeout=6)
        for task in (printing, publishing):
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
        return client.disconnections


@pytest.mark.parametrize("durable", [False, True])
def test_a_steady_reader_gets_everything(durable, monkeypatch, caplog):
    monkeypatch.setattr(unread, "LONG_LOOKS", 10)
    pipe = Pipe(page_s=0.02 * PAGE / 100)  # 200 ms for a line, with all times divided by 10
    with simulated_runner() as runner:
        assert runner.run(run_sub(pipe, durable, monkeypatch)) == {}
    assert [json.loads(line)["n"] for data in pipe.writes for line in data.splitlines()] == list(range(COUNT))
    assert caplog.messages == []


def test_a_reader_that_stops_is_disconnected(monkeypatch):
    with simulated_runner() as runner:
        assert runner.run(run_sub(Pipe(page_s=3600), False, monkeypatch)) == {"slow": 1}


@contextlib.asynccontextmanager
async def real_pipe(monkeypatch):
    """Print 600 short lines into a pipe, and yield its reading end, the client and the printing task."""

    async def to_thread(function, *arguments):
        return function(*arguments)

    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    config = Config(flow=Flow(queue_messages=10, stall_ms=5000))
    with open(reading, "rb", 0) as reader, open(writing, "wb") as writer:
        monkeypatch.setattr(subscribe, "sys", SimpleNamespace(stdout=SimpleNamespace(buffer=writer)))
        monkeypatch.setattr(asyncio, "to_thread", to_thread)
        async with LocalCluster(config=config) as local, local.connect(receive_window=WINDOW) as client:
            lines = subscribe._print(await client.subscribe(), lambda one: b"%9d\n" % one.sequence, 10**6, blocks=True)
            tasks = asyncio.create_task(lines), asyncio.create_task(client.publish_many([{}] * 600))
            await asyncio.sleep(0.1)
            yield reader, client, tasks[0]
            for task in tasks:
                task.cancel()
            await client.close(0)
            with contextlib.suppress(BrokenPipeError):
                writer.close()


on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


@on_linux
@simulated
async def test_a_buffering_reader_never_gets_more_work_than_the_broker_waits_for(monkeypatch):
    got = []
    async with real_pipe(monkeypatch) as (reader, client, _):
        while len(got) < 600:
            lines = (reader.read(8192) or b"").split()
            got += map(int, lines)
            assert len(lines) * 0.02 < 5
            await asyncio.sleep(0.02 * max(1, len(lines)))
        assert (got, client.disconnections) == (list(range(1, 601)), {})


@on_linux
@simulated
async def test_a_signal_prints_what_was_waiting_for_the_reader(monkeypatch):
    async with real_pipe(monkeypatch) as (reader, _, printing):
        printing.cancel()
        await asyncio.wait([printing])
        assert len(reader.read(8192).split()) >= WINDOW


@on_linux
@simulated
async def test_the_end_of_the_reader_ends_the_wait(monkeypatch):
    async with real_pipe(monkeypatch) as (reader, _, printing):
        reader.close()
        with pytest.raises(BrokenPipeError):
            await printing


@on_linux
@simulated
async def test_lines_that_a_pipe_has_accepted_are_not_delivered_again(monkeypatch):
    async def to_thread(function, *arguments):
        return function(*arguments)

    reading, writing = os.pipe()
    with open(reading, "rb", 0), open(writing, "wb") as writer:  # nobody reads it
        monkeypatch.setattr(subscribe, "sys", SimpleNamespace(stdout=SimpleNamespace(buffer=writer)))
        monkeypatch.setattr(subscribe, "_has_reader", lambda: False)
        monkeypatch.setattr(asyncio, "to_thread", to_thread)
        async with LocalCluster() as local, local.connect() as meter:
            session = {"durable": True, "manual_ack": True}
            monkeypatch.setattr(subscribe, "connected", lambda *_, **__: local.connect("lab", **session))
            printing = asyncio.create_task(
                subscribe._subscribe(("true",), None, "block", "none", 2, False, True, {}, {}, None, session)
            )
            await asyncio.sleep(0.1)
            await meter.publish_many({"n": n} for n in range(3))
            await printing
            async with local.connect("lab", durable=True) as lab:
                assert (await anext(await lab.take_up(0))).attributes["n"] == 2
