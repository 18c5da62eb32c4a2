"""The reader of the past, on real Parquet segments: order, payloads, paging and gaps."""

import gc
import random
import weakref
from collections import Counter

import msgspec
import pyarrow as pa
import pytest

from cluster.language import as_filter, encode_normal
from cluster.messages import ReadPast
from cluster.output import past, segments
from cluster.output.disk import LocalDisk
from cluster.output.manifest import Change, Claim, encode_line, manifest_name, slot_folder
from cluster.output.past import PastReader
from cluster.output.reader import open_log
from cluster.output.rows import Row, table_of
from cluster.output.schema import DAY_US, date_of
from cluster.output.slot_log import SlotLog
from cluster.output.tidying import Tidying, TidySettings
from tests.support.output.written_rows import write_rows
from tests.unit.output.past_support import reads

MIDNIGHT_US = 20_000 * DAY_US
VALUES = [1.5, -0.0, 7, -(2**63), 2**64 - 1, "", "é" * 40, True, False, None]


class Output:
    """Three logs, to which publishers write across midnight. They change logs between epochs, whose clocks differ."""

    def __init__(self, folder, seed=0, epochs=(1, 2, 3, 4)):
        rng, self.disk = random.Random(seed), LocalDisk(folder)
        self.logs = [SlotLog(self.disk, slot, Claim()) for slot in range(3)]
        self.written, sequences, now_us = [], {}, MIDNIGHT_US - 200
        for epoch in epochs:
            homes = {name: rng.randrange(3) for name in "abcde"}
            for _ in range(3):
                rows = [[], [], []]
                for _ in range(40):
                    name, now_us = rng.choice("abcde"), now_us + 1
                    slot, sequences[name] = homes[name], sequences.get(name, 0) + 1
                    attributes = {"n": rng.randrange(10)} | {
                        f"v{at}": rng.choice(VALUES) for at in range(rng.randrange(4))
                    }
                    accepted, offset = now_us + rng.randint(-30, 0), self.logs[slot].manifest.next + len(rows[slot])
                    row = Row(
                        offset,
                        epoch,
                        name,
                        2**63,
                        sequences[name],
                        None,
                        accepted,
                        now_us - 90 * slot,
                        attributes,
                        [],
                        [],
                    )
                    rows[slot].append(row)
                    self.written.append((name, 2**63, accepted, sequences[name], attributes))
                for slot, log in enumerate(self.logs):
                    log.seal(table_of(slot, rows[slot]), log.manifest.next + len(rows[slot]))

    def request(self, text="true", **fields):
        end = {slot: log.manifest.next for slot, log in enumerate(self.logs)}
        request = ReadPast(1, encode_normal(as_filter(text).normal_form), 0, 1 << 56, {}, end, 0, 200)
        return request._replace(**fields)


def by_publisher(rows):
    """Sort by publisher only. The text distinguishes 1 from True and 1.0."""
    return [(*row[:4], repr(sorted(row[4].items()))) for row in sorted(rows, key=lambda row: row[0])]


@pytest.mark.full
@pytest.mark.parametrize("seed", range(4))
def test_each_publishers_matching_rows_come_once_and_in_order(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(past, "SCAN_ROWS", 7)
    output = Output(tmp_path, seed)
    reader = PastReader(output.disk)
    reader_of = (lambda: reader) if seed % 2 else (lambda: PastReader(output.disk))
    since_us, before_us = MIDNIGHT_US - 150, MIDNIGHT_US + 220
    request = output.request("n > 2", since_us=since_us, before_us=before_us)
    found = [row for _, rows in reads(reader_of, request) for row in rows]
    wanted = [row for row in output.written if row[4]["n"] > 2 and since_us <= row[2] < before_us]
    assert by_publisher(found) == by_publisher(wanted)


@pytest.mark.full
def test_compaction_during_a_scan_changes_nothing(tmp_path):
    output = Output(tmp_path)
    reader, found = PastReader(output.disk), []
    for number, (read, rows) in enumerate(reads(lambda: reader, output.request())):
        assert not read.gone_us
        found += rows
        for log in output.logs if number == 1 else ():
            tidying = Tidying(log, TidySettings(grace_s=0))
            while tidying.step(1.0, everything=True) or tidying.pending_deletions:
                pass
    assert by_publisher(found) == by_publisher(output.written)


def test_retention_that_overtakes_a_scan_is_reported(tmp_path):
    output = Output(tmp_path)
    reader = PastReader(output.disk)
    scan = reads(lambda: reader, output.request())
    assert not next(scan)[0].gone_us
    for log in output.logs:
        tidying = Tidying(log, TidySettings(bytes=1, grace_s=0))
        while tidying.step(1.0) or tidying.pending_deletions:
            pass
    latest_us = max(row[2] for row in output.written)
    assert max(read.gone_us for read, _ in scan) == latest_us
    assert not reader.read(output.request(since_us=latest_us + 1)).gone_us


@pytest.mark.full
def test_a_damaged_segment_and_dropped_rows_are_reported(tmp_path):
    output = Output(tmp_path)
    segment = next(iter(output.logs[0].manifest.segments.values()))
    (tmp_path / segment.path).write_bytes(b"damaged")
    output.logs[1].record_drop(MIDNIGHT_US)
    found = list(reads(lambda: PastReader(output.disk), output.request()))
    assert max(read.gone_us for read, _ in found) == segment.time_last_us
    assert found[0][0].lost_us == MIDNIGHT_US
    assert sum(len(rows) for _, rows in found) == len(output.written) - segment.rows


def test_a_folder_that_the_exit_points_do_not_write_to_is_named(tmp_path):
    request = Output(tmp_path / "there").request()
    assert "all machines must share output.path" in PastReader(LocalDisk(tmp_path / "here")).read(request).error


def test_the_size_limit_waits_until_the_rows_of_an_earlier_release_have_expired(tmp_path):
    output = Output(tmp_path)
    earlier = output.logs[0].manifest
    head = msgspec.to_builtins(earlier.checkpoint()) | {"format": 2}
    for added in ("inherited", "expired_us", "lost_us"):
        del head[added]
    (tmp_path / slot_folder(0) / manifest_name(earlier.term, 1)).write_bytes(encode_line(head, 0)[0])
    later_us, settings = MIDNIGHT_US + DAY_US, TidySettings(below_bytes=0, age_s=2 * 86_400, bytes=1)
    for restart in range(2):
        write_rows(output.disk, 0, [Row(0, 9, "a", 1, restart + 1, None, later_us, later_us, {}, [], [])])
        log = SlotLog(output.disk, 0, Claim())
        tidying = Tidying(log, settings)
        tidying.step(later_us / 1e6)
        assert not log.manifest.expired
    tidying.step(later_us / 1e6 + 1.5 * 86_400)
    assert not log.manifest.segments

    tidying = Tidying(output.logs[1], settings)
    tidying.step(later_us / 1e6)
    assert not output.logs[1].manifest.segments, "this release has written all rows"


def test_row_groups_with_different_and_very_many_names_are_read(tmp_path, monkeypatch):
    """The names of the first row group overflow its dictionary page."""
    monkeypatch.setattr(segments, "ROW_GROUP", 3000)
    monkeypatch.setattr(past, "SCAN_ROWS", 700)
    output = Output(tmp_path, epochs=())
    written = [{f"{n:0500}" if n < 3000 else "late": 1.5, "n": n} for n in range(3500)]
    rows = [Row(n, 1, "a", 1, n + 1, None, MIDNIGHT_US, MIDNIGHT_US, one, [], []) for n, one in enumerate(written)]
    segment = output.logs[0].write([table_of(0, rows[:3000]), table_of(0, rows[3000:])], date_of(MIDNIGHT_US))
    output.logs[0].commit(Change(why="seal", first=0, next=len(rows), added=[segment]))
    reader = PastReader(output.disk)
    found = reads(lambda: reader, output.request("n >= 2000 or exists late", size=1 << 20))
    assert [row[4] for _, rows in found for row in rows] == written[2000:]


@pytest.mark.full
def test_finished_replaced_and_evicted_scans_are_freed_without_a_garbage_collection(tmp_path, monkeypatch):
    monkeypatch.setattr(past, "SCANS_KEPT", 1)
    output = Output(tmp_path, epochs=(1,))
    reader, request = PastReader(output.disk), output.request()
    scans, read = weakref.WeakSet(), past._Scan.read
    monkeypatch.setattr(past._Scan, "read", lambda scan: scans.add(scan) or read(scan))
    gc.disable()
    try:
        for number in (1, 1, 2):
            assert reader.read(request._replace(reader=number)).offsets != request.end
            assert len(scans) == 1
        for size in range(200, 1000, 100):  # some scans end with their last row, before their generators do
            assert list(reads(lambda: reader, request._replace(reader=2, size=size)))
            assert not scans
    finally:
        gc.enable()


@pytest.mark.full
def test_a_new_cluster_without_rows_reads_those_of_an_earlier_one_with_the_same_epoch(tmp_path):
    output = Output(tmp_path, epochs=(2,))
    request = output.request(until=(2, 0), created_us=MIDNIGHT_US + 1000)
    assert PastReader(output.disk).read(request).end == request.end


@pytest.mark.full
@pytest.mark.parametrize("until_us", [0, MIDNIGHT_US - 30, MIDNIGHT_US + 10])
def test_a_read_stops_at_a_stamp_but_not_at_the_rows_of_an_earlier_cluster(tmp_path, until_us):
    output = Output(tmp_path, epochs=(7, 2))
    request, reader, count = output.request(until=(2, until_us)), PastReader(output.disk), 0
    while request.offsets != request.end:
        read = reader.read(request)
        request = request._replace(offsets=read.offsets, end=read.end, until=None)
        count += sum(len(run) // 4 for _, run, *_ in read.batches)
    log = open_log(str(tmp_path))
    rows = pa.concat_tables([log.read(one) for one in log.segments()])
    released_us = rows.column("time_released").cast(pa.int64()).to_numpy()
    wanted = rows.filter((rows.column("epoch").to_numpy() == 7) | (released_us <= until_us))
    assert count == len(wanted) < len(rows)
    assert request.end == Counter(wanted.column("slot").to_pylist())
