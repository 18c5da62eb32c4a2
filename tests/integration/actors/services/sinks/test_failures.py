"""A sink whose consumer fails reports the cause, and keeps its queue."""

import asyncio

import pytest

from actors.services.sinks import sink
from actors.services.sinks.consumer import Destination
from cluster.config import Config
from cluster.config.sinks import Sink
from cluster.testing import LocalCluster
from tests.support.cluster.durable import durable, take
from tests.support.conversation import simulated
from tests.support.sinks import numbered


class Broken(Destination):
    async def write(self, batch):
        if batch[0].attributes["n"] == 0:
            return 1
        raise LookupError

    async def flush(self):
        await asyncio.sleep(1)


@pytest.mark.parametrize("later", [0, 1])
@simulated
async def test_the_error_of_the_consumer_is_reported(later, monkeypatch, caplog):
    async def no_alarms(destination):
        return []

    monkeypatch.setattr(sink, "open_destination", lambda *_: Broken())
    runner = sink.SinkRunner(Config(), "a", Sink(filter="n >= 0"))
    monkeypatch.setattr(runner, "_open_alarms", no_alarms)
    async with LocalCluster() as local, local.connect() as meter:
        async with durable(local, manual_ack=True) as client:
            delivering = asyncio.create_task(runner._deliver(client))
            await asyncio.sleep(0.5)
            await meter.publish_many(numbered(3))
            await asyncio.sleep(0.5)
            await meter.publish_many(numbered(3, 3 + later))  # arrives during the consumer's last flush
            with pytest.raises(LookupError):
                await delivering
        async with durable(local) as client:
            assert [n for n, _ in await take(await client.take_up(0), 2 + later)] == list(range(1, 3 + later))
    assert caplog.messages == []
