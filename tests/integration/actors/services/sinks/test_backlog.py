"""A sink whose backlog is in the matched output, on a full or damaged disk."""

import asyncio
import errno
import secrets
import shutil
from types import SimpleNamespace

import pytest

from actors.broker.storage.output_writer import OutputWriter
from actors.broker.storage.session_stores import delete_sessions
from actors.broker.storage.store import CoordinatorStore, store_path
from actors.services.sinks import consumer
from actors.tools.backup.making import make_backup
from actors.tools.backup.restoring import restore_backup
from cluster import OverloadedError, connect
from cluster.messages import EXIT_POINT
from cluster.output.disk import LocalDisk, _LocalFile
from cluster.output.manifest import read_newest
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation, simulated
from tests.support.disks import filled, tmpfs
from tests.support.sinks import Receiver, numbered, publish, running
from tests.support.waiting import until


def broker_for(receiver, directory, **output):
    limits = {"durable": {"queue_messages": 20}, "flow": {"queue_messages": 20}}
    sinks = {"a": {"filter": "exists n", "webhook": {"url": receiver.url}}}
    return edge_broker(
        directory, sinks=sinks, output={"path": "output", "all": True, "segment_age_s": 0.05} | output, **limits
    )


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


@pytest.mark.full
@pytest.mark.parametrize(("kind", "is_put_back"), [("manifest-*", False), ("*.parquet", False), ("*.parquet", True)])
@conversation
async def test_one_step_ends_an_alarm_about_the_output(tmp_path, monkeypatch, kind, is_put_back):
    async def run(count=0):
        scrubs = []
        monkeypatch.setattr(OutputWriter, "_scrub", lambda *arguments: scrubs.append(scrub(*arguments)))
        async with edge_broker(tmp_path, output={"path": "output", "all": True}) as broker:
            await publish(broker, numbered(count))
            await until(lambda: scrubs)
            return faults(broker)

    scrub = OutputWriter._scrub
    monkeypatch.setattr("actors.broker.storage.output_writer.IDLE_S", 0.01)
    await run(3)
    content = (path := next((tmp_path / "output").rglob(kind))).read_bytes()
    path.write_bytes(b"")
    assert path.name in await run()
    if is_put_back:
        path.write_bytes(content)
        assert not await run()
        path.unlink()
        assert path.name in await run()
    for report in tmp_path.glob("*.damaged-1*"):
        report.unlink()
    assert not await run()


@pytest.mark.slow
@pytest.mark.parametrize("freed_by", ["age", "a restart"])
@conversation
async def test_an_output_that_fills_its_disk_is_drained_and_then_freed(tmp_path, monkeypatch, freed_by):
    (output := tmp_path / "output").mkdir()
    with tmpfs(output, 1):
        async with Receiver(lambda _: 503) as receiver:
            async with broker_for(receiver, tmp_path, retention_age_s=3600) as broker, running(broker, "a"):
                count = 0
                while "waiting for space" not in faults(broker):
                    sent = asyncio.create_task(publish(broker, [{"n": count, "v": secrets.token_hex(4000)}]))
                    await until(lambda sent=sent: sent.done() or "waiting for space" in faults(broker))
                    if (count := count + 1) in (30, 60, 80):  # sealing needs space too, so it must keep up
                        await until(lambda count=count: read_newest(LocalDisk(output), 0).next >= count)
                receiver.respond = lambda _: 200
                await until(lambda: receiver.numbers[:41] == list(range(41)))  # beyond its queue
                if freed_by == "age":
                    monkeypatch.setattr(OutputWriter, "_retention_time_s", lambda _: 1e10)
                    await asyncio.gather(sent, publish(broker, numbered(1, v="x" * 8000)))
                    return
                sent.cancel()
            with filled(output):
                async with broker_for(receiver, tmp_path, retention_bytes=100_000) as broker, running(broker, "a"):
                    await publish(broker, [{"n": count}])
                    await until(lambda: count in receiver.numbers)
                    assert "damaged" not in faults(broker)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["removed", "older", "other log", "path", "fresh", "moved", "restore", "bare restore"])
@conversation
async def test_a_lost_output_folder_is_reported_also_by_an_idle_sink(tmp_path, how):
    data, new, is_lost = tmp_path / "data", tmp_path / "new", how in ("removed", "older", "other log")
    async with Receiver() as receiver:
        for n in range(2):
            async with broker_for(receiver, data) as broker, running(broker, "a") as sink:
                await publish(broker, [{"m": n}])
            shutil.copytree(data / "output", tmp_path / f"copy{n}")
        if how == "fresh":
            delete_sessions(broker.config)
        if "restore" in how:
            make_backup(broker.config, None, tmp_path / "backup", with_output=how == "restore")
            restore_backup(tmp_path / "backup", new)
        else:
            CoordinatorStore(store_path(data.rename(new)), fresh=how == "fresh").close()
        if how in ("removed", "older", "fresh"):
            shutil.rmtree(new / "output")
        if how == "older":
            (tmp_path / "copy0").rename(new / "output")
        if how == "other log":
            next(new.rglob("id-*")).rename(new / "output/_kittiwake/id-0")
        async with (
            broker_for(receiver, new, path=how if how == "path" else "output") as broker,
            running(broker, "a") as sink,
        ):
            await until(lambda: not is_lost or (sink.progress.last_loss and "output was removed" in faults(broker)))
            await publish(broker, numbered(1))
            await until(lambda: sink.progress.delivered)
            assert is_lost or not (list(new.glob("*.damaged-*")) or sink.progress.last_loss)


@pytest.mark.full
@conversation
async def test_the_gap_of_a_restore_is_no_loss_although_it_follows_the_queue(tmp_path):
    async with Receiver(lambda _: 503) as receiver:
        async with broker_for(receiver, tmp_path / "old") as broker, running(broker, "a"):
            await publish(broker, numbered(60))
        make_backup(broker.config, None, tmp_path / "backup")
        restore_backup(tmp_path / "backup", tmp_path / "new")
        receiver.respond = lambda _: 200
        async with broker_for(receiver, tmp_path / "new") as broker, running(broker, "a") as sink:
            await until(lambda: 59 in receiver.numbers and sink.progress.gaps)
            assert not sink.progress.last_loss


@simulated
async def test_an_earlier_subscription_stays_open_while_its_backlog_cannot_be_read():
    idle, backlog = consumer.Consumer("a", SimpleNamespace(connected=True), None), [1]
    catching_up = asyncio.ensure_future(idle.catch_up(SimpleNamespace(id=1), lambda: bool(backlog)))
    await asyncio.sleep(8)
    assert not catching_up.done()
    backlog.clear()
    await catching_up


@pytest.mark.parametrize(("lag_s", "quiet_s", "periods"), [(0, 1, 1), (60, 60, 1), (60, 1, 10)])
@simulated
async def test_only_a_recent_backlog_prolongs_catching_up(monkeypatch, lag_s, quiet_s, periods):
    now_s, checks = asyncio.get_running_loop().time, []
    monkeypatch.setattr(consumer, "time", SimpleNamespace(time=lambda: 1000 + now_s(), monotonic=now_s))
    idle = consumer.Consumer("a", SimpleNamespace(connected=True), SimpleNamespace(vanished=0))
    idle._record_progress(0, SimpleNamespace(subscription_ids=[1], time=1000 + now_s() - lag_s), 1)
    await asyncio.sleep(quiet_s)
    await idle.catch_up(SimpleNamespace(id=1, filter="exists n since now"), lambda: checks.append(1))
    assert len(checks) == periods
