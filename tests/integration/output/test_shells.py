"""Tests of exit point actors that write matched output, over sockets: `stored` acks, takeover and final sealing."""

import asyncio
import shutil
import threading
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import actors.broker.storage.output_writer
from actors.broker.storage.damage import damaged_files
from actors.broker.storage.output_writer import OutputWriter
from cluster import OverloadedError
from cluster.client import connect
from cluster.messages import (
    EXIT_POINT,
    AppendOutput,
    ClockSynced,
    CutOutput,
    OutputClock,
    OutputCut,
    Peer,
    Stored,
    SyncClock,
    SyncOutputClock,
)
from cluster.messages.ids import subscription_id
from cluster.output.disk import LocalDisk
from cluster.output.errors import OutputError
from cluster.output.manifest import Claim
from cluster.output.reader import open_log
from cluster.output.rows import Row, attributes_of
from cluster.output.tidying import Tidying
from cluster.output.verify import verify
from cluster.wire.columns import UINT32, pack
from tests.support.brokers.shells import Sockets
from tests.support.output.commands import settings
from tests.support.output.writer_process import matched
from tests.support.output.written_rows import write_rows
from tests.support.waiting import until


def rows_in(place: Path) -> list[dict[str, Any]]:
    found = verify(LocalDisk(place))
    assert not found.problems, found.problems
    log = open_log(place)
    return [
        row
        for slot, there in log.slots().items()
        for table in log.rows(slot, there.first, there.next)
        for row in table.to_pylist()
    ]


def writer_of(cluster: Sockets, slot: int) -> OutputWriter:
    writer = cluster.shells[Peer(EXIT_POINT, slot)].output
    assert isinstance(writer, OutputWriter)
    return writer


@pytest.mark.full
def test_what_matched_is_written_once_whatever_ends(tmp_path: Path) -> None:
    async def story() -> None:
        cluster = Sockets(settings(tmp_path), tmp_path)
        await cluster.start()
        try:
            async with connect(cluster.doors[0], client_id="lab") as lab:
                subscription = await lab.subscribe("n > 10")
                names = [f"publisher-{number}" for number in range(4)]
                sent = 0
                for turn in range(4):
                    for name in names:
                        async with connect(cluster.doors[0], client_id=f"{name}-{turn}") as publisher:
                            await publisher.publish_many(
                                ({"n": number, "of": name, "exact": 2**53 + 1} for number in range(21)), ack="stored"
                            )
                            sent += 10
                    if turn == 1:
                        await cluster.die(Peer(EXIT_POINT, 0))
                        await until(lambda: Peer(EXIT_POINT, 0) in cluster.roles)
                    if turn == 2:
                        await cluster.admin.scale(exit_points=1)
                await until(lambda: len(rows_in(tmp_path / "output")) == sent)
                del subscription
        finally:
            await cluster.close()
        assert not cluster.failures
        rows = rows_in(tmp_path / "output")
        assert len(rows) == sent == 160
        assert {(row["publisher"], row["sequence"]) for row in rows} == {
            (f"publisher-{number}-{turn}", sequence)
            for number in range(4)
            for turn in range(4)
            for sequence in range(12, 22)
        }
        assert all(row["clients"] == ["lab"] and len(row["subscriptions"]) == 1 for row in rows)
        assert all(attributes_of(row)["exact"] == 2**53 + 1 for row in rows)
        for row in rows:
            assert row["time_published"] <= row["time_released"]
            assert row["time_accepted"] <= row["time_released"]

    asyncio.run(story())


@pytest.mark.full
def test_a_full_disk_is_reported_only_to_publishers_that_asked_for_storage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        cluster = Sockets(settings(tmp_path), tmp_path)
        await cluster.start()
        try:
            async with (
                connect(cluster.doors[0], client_id="lab") as lab,
                connect(cluster.doors[0], client_id="publisher") as publisher,
            ):
                subscription = await lab.subscribe("n > 0")
                await publisher.publish({"n": 1}, ack="stored")
                for slot in (0, 1):
                    fill(writer_of(cluster, slot), monkeypatch)
                with pytest.raises(OverloadedError, match="No space left"):
                    await publisher.publish({"n": 2}, ack="stored")
                await publisher.publish({"n": 3})
                monkeypatch.undo()
                await publisher.publish({"n": 4}, ack="stored")
                got = [(await anext(subscription)).attributes["n"] for _ in range(4)]
                assert got == [1, 2, 3, 4]
                gauges = [cluster.roles[Peer(EXIT_POINT, slot)].machine.gauges() for slot in (0, 1)]
                assert sum(one["output_lost"] for one in gauges) == 2
                assert sum(one["output_overloaded"] for one in gauges) == 1
                machines = [cluster.roles[Peer(EXIT_POINT, slot)].machine for slot in (0, 1)]
                await until(lambda: sum(one.gauges()["output_rows"] for one in machines) == 2)
                assert sum(one.gauges()["output_errors"] for one in machines) >= 2
                assert sum(one["output_appended"] for one in gauges) == 4
        finally:
            await cluster.close()
        assert [row["sequence"] for row in rows_in(tmp_path / "output")] == [1, 4]

    asyncio.run(story())


@pytest.mark.full
def test_only_the_owed_runs_of_a_batch_wait_for_space_and_a_cut_is_partial_without_them(tmp_path, monkeypatch):
    events, (run,), (hits,) = [], matched(1).runs, matched(1).hits
    runs = [replace(run, publisher=name, count=1) for name in "abc"]
    batch = replace(matched(1), runs=runs, hits=[replace(hits, numbers=pack(UINT32, [5, 6, 5]))])
    with closing(OutputWriter(settings(tmp_path), 0, Claim(), emit=events.append, failed=events.append)) as writer:
        fill(writer, monkeypatch)
        writer.perform(AppendOutput(1, batch, False, frozenset({subscription_id(7, 6)})))
        writer.perform(CutOutput(9, ()))
        assert [(one.rows, one.owed) for one in writer.flush()] == [(2, (("b", 1, 1),))]
        asyncio.run(until(lambda: OutputCut(9, {0: 0}, is_partial=True) in events))
        monkeypatch.undo()
        writer.flush()
        writer.perform(CutOutput(9, ()))
        asyncio.run(until(lambda: Stored(1) in events and OutputCut(9, {0: 1}) in events))
    assert [attributes_of(row) for row in rows_in(tmp_path / "output")] == [{"n": 2}]


@pytest.mark.full
def test_rows_are_stamped_above_a_synced_clock_and_keep_their_stamp_while_they_wait(tmp_path, monkeypatch):
    events, ahead_us = [], 4_000_000_000_000_000
    with closing(OutputWriter(settings(tmp_path), 0, Claim(), emit=events.append, failed=events.append)) as writer:
        writer.perform(SyncOutputClock(3, request := SyncClock(1, (2, ahead_us))))
        writer.perform(AppendOutput(1, matched(1), False))
        writer.perform(CutOutput(8, (), 2))
        asyncio.run(until(lambda: OutputCut(8, {0: 3}) in events))
        fill(writer, monkeypatch)
        writer.perform(AppendOutput(2, matched(4), False, frozenset({subscription_id(7, 5)})))
        writer.perform(SyncOutputClock(3, SyncClock(2, (2, ahead_us + 50))))
        writer.perform(CutOutput(9, (), 2))
        asyncio.run(until(lambda: OutputCut(9, {0: 3}, True, ahead_us + 1) in events))
        monkeypatch.undo()
        writer.perform(AppendOutput(3, replace(matched(7), epoch=2), False))
        writer.perform(AppendOutput(4, replace(matched(10), epoch=3), False))
    assert OutputClock(3, ClockSynced(request, (2, ahead_us))) in events
    stamps = [(row["epoch"], round(row["time_released"].timestamp() * 1e6)) for row in rows_in(tmp_path / "output")]
    assert stamps[:9:3] == [(2, ahead_us + 1), (2, ahead_us + 2), (2, ahead_us + 51)]
    assert (3, 0) < stamps[9] < (3, ahead_us)


@pytest.mark.full
def test_no_row_is_confirmed_after_a_copy_has_replaced_the_data_directory(tmp_path, monkeypatch):
    sealing, seal_step = threading.Lock(), OutputWriter._seal_step

    def locked_step(*arguments):
        with sealing:
            seal_step(*arguments)

    monkeypatch.setattr(OutputWriter, "_seal_step", locked_step)
    events, data = [], tmp_path / "data"
    data.mkdir()
    config = replace(settings(data), data_directory=str(data))
    with closing(OutputWriter(config, 0, Claim(), emit=events.append, failed=events.append)) as writer:
        writer.perform(AppendOutput(1, matched(1), True))
        writer.flush()
        asyncio.run(until(lambda: Stored(1) in events))
        with sealing:  # the sealing thread renames files, which would make the copy fail
            shutil.copytree(data, tmp_path / "copy")
            data.rename(tmp_path / "former")
            (tmp_path / "copy").rename(data)
        writer.perform(AppendOutput(2, matched(4), True))
        writer.flush()
        asyncio.run(until(lambda: any(isinstance(one, OutputError) for one in events)))
    assert Stored(2) not in events
    assert any(one.name.startswith("output") for one in damaged_files(data))
    OutputWriter(config, 0, Claim(), emit=events.append, failed=events.append).close()
    assert open_log(data / "output").manifest(0).lost_us


def fill(writer: OutputWriter, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a full disk, which accepts only half of the written data."""
    import errno

    file: Any = writer._writer._file

    def write(data: bytes) -> None:
        type(file).write(file, data[: len(data) // 2])
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(file, "write", write)


@pytest.mark.slow(after=1)
@pytest.mark.full
@pytest.mark.parametrize("running", [False, True])
def test_a_clock_that_is_months_ahead_removes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, running: bool
) -> None:
    """Covers both cases: before the exit point starts, and while it is running."""
    now_s = time.time()
    row = Row(0, 1, "city", 1, 1, None, round(now_s * 1e6), round(now_s * 1e6), {"no2": 1}, [1], ["lab"])
    write_rows(LocalDisk(tmp_path / "output"), 0, [row])
    monkeypatch.setattr(actors.broker.storage.output_writer, "TIDY_S", 0.0)
    looked: list[int] = []
    real = Tidying.step

    def step(self: Tidying, now_s: float, **more: Any) -> bool:
        looked.append(real(self, now_s, **more))
        return looked[-1]

    def ahead() -> None:
        monkeypatch.setattr(time, "time", lambda: now_s + 92 * 86_400)

    monkeypatch.setattr(Tidying, "step", step)
    if not running:
        ahead()
    writer = OutputWriter(
        settings(tmp_path, retention_age_s=86_400), 0, Claim("run", 2), emit=lambda _: None, failed=lambda _: None
    )
    ahead()

    async def story() -> None:
        await until(lambda: len(looked) > 2)

    asyncio.run(story())
    writer.close()
    assert [found["offset"] for found in rows_in(tmp_path / "output")] == [0]
