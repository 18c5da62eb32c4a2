"""A sink whose backlog is in the matched output, on a full or damaged disk."""

import asyncio
import errno
from types import SimpleNamespace

import pytest

from actors.sinks import consumer
from cluster import OverloadedError, connect
from cluster.messages import EXIT_POINT
from cluster.output.disk import _LocalFile
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation, simulated
from tests.support.sinks import Receiver, numbered, publish, running
from tests.support.waiting import until


def broker_for(receiver, directory):
    limits = {"durable": {"queue_messages": 20}, "flow": {"queue_messages": 20}}
    sinks = {"a": {"filter": "exists n", "webhook": {"url": receiver.url}}}
    return edge_broker(directory, sinks=sinks, output={"path": "output", "all": True, "segment_age_s": 0.05}, **limits)


def faults(broker):
    return "\n".join(one.text for one in broker.coordinator.faults())


def no_space(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.full
@pytest.mark.parametrize("then", ["other traffic", "a crash"])
@conversation
async def test_publishers_wait_for_the_rows_that_a_sink_needs(tmp_path, monkeypatch, then):
    async with (
        Receiver(lambda _: 503) as receiver,
        broker_for(receiver, tmp_path) as broker,
        running(broker, "a") as sink,
        connect(broker.url) as meter,
        connect(broker.url) as other,
    ):
        await meter.publish_many(numbered(60))
        with monkeypatch.context() as patch:
            patch.setattr(_LocalFile, "write", no_space)
            waiting = [asyncio.ensure_future(meter.publish({"n": 60}))]
            await until(lambda: waiting[0].done() or "waiting for space: exit_point 0" in faults(broker))
            waiting.append(asyncio.ensure_future(meter.publish({"n": 61}, ack="stored")))
            if then == "other traffic":
                await other.publish({"m": 1})
                with pytest.raises(OverloadedError):
                    await other.publish({"m": 2}, ack="stored")
            else:
                shell = next(one for (peer, _), one in broker.supervisor.shells.items() if peer.layer == EXIT_POINT)
                shell.output._owed.clear()
                shell._fail(RuntimeError("killed by the test"))
            assert not any(one.done() for one in waiting)
        await asyncio.gather(*waiting)
        receiver.respond = lambda _: 200
        await until(lambda: 61 in receiver.numbers)
        assert receiver.numbers == list(range(62))
        assert then == "other traffic" or not sink.progress.gaps


@pytest.mark.full
@conversation
async def test_a_damaged_backlog_is_named_and_its_gap_has_times(tmp_path):
    async with Receiver(lambda _: 503) as receiver:
        async with broker_for(receiver, tmp_path) as broker, running(broker, "a"):
            await publish(broker, numbered(60))
        path = max(tmp_path.rglob("*.parquet"))
        path.write_bytes(path.read_bytes().replace(b"PAR1", b"PAR0", 1))
        receiver.respond = lambda _: 200
        async with broker_for(receiver, tmp_path) as broker, running(broker, "a") as sink:
            await publish(broker, numbered(60, 61))
            await until(lambda: 60 in receiver.numbers and sink.progress.gaps)
            await broker.admin.sinks({"revision": "", "sinks": {"a": sink.report()}})
            await until(lambda: path.name in faults(broker) and "may lack readings from 20" in faults(broker))
            assert "sink a found a possible gap" in faults(broker)
            assert 59 not in receiver.numbers


@simulated
async def test_an_earlier_subscription_stays_open_while_its_backlog_cannot_be_read():
    idle, backlog = consumer.Consumer("a", SimpleNamespace(connected=True), None), [1]
    catching_up = asyncio.ensure_future(idle.catch_up(SimpleNamespace(id=1), lambda: bool(backlog)))
    await asyncio.sleep(8)
    assert not catching_up.done()
    backlog.clear()
    await catching_up
