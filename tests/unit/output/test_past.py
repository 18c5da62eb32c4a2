"""The reader of the past, on real Parquet segments: order, payloads, paging and gaps."""

import random

import msgspec
import pytest

from cluster.language import as_filter, encode_normal
from cluster.messages import ReadPast
from cluster.output import past
from cluster.output.disk import LocalDisk
from cluster.output.manifest import Claim
from cluster.output.past import PastReader
from cluster.output.rows import Row, table_of
from cluster.output.schema import DAY_US
from cluster.output.slot_log import SlotLog
from cluster.output.tidying import Tidying, TidySettings
from cluster.wire import columns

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


def reads(reader_of, request):
    """Yield each read's result, and its rows in the form of `Output.written`."""
    while request.offsets != request.end:
        read, rows = reader_of().read(request), []
        assert not read.error
        for runs, run, sequence, lengths, payload in read.batches:
            payloads = columns.cut(payload, columns.unpack(columns.UINT32, lengths))
            assert len(payload) <= request.size or len(payloads) == 1
            numbers = zip(columns.unpack(columns.UINT32, run), columns.unpack(columns.UINT64, sequence), strict=True)
            rows += [
                (*runs[at], n, msgspec.msgpack.decode(one)) for (at, n), one in zip(numbers, payloads, strict=True)
            ]
        yield read, rows
        request = request._replace(offsets=read.offsets)


def by_publisher(rows):
    """Sort by publisher only. The text distinguishes 1 from True and 1.0."""
    return [(*row[:4], repr(sorted(row[4].items()))) for row in sorted(rows, key=lambda row: row[0])]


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


def test_compaction_during_a_scan_changes_nothing(tmp_path):
    output = Output(tmp_path)
    reader, found = PastReader(output.disk), []
    for number, (read, rows) in enumerate(reads(lambda: reader, output.request())):
        assert not read.gone_us
        found += rows
        for log in output.logs if number == 1 else ():
            tidying = Tidying(log, TidySettings(grace_s=0))
            while tidying.step(1.0, everything=True) or tidying.going:
                pass
    assert by_publisher(found) == by_publisher(output.written)


def test_retention_that_overtakes_a_scan_is_reported(tmp_path):
    output = Output(tmp_path)
    reader = PastReader(output.disk)
    scan = reads(lambda: reader, output.request())
    assert not next(scan)[0].gone_us
    for log in output.logs:
        tidying = Tidying(log, TidySettings(bytes=1, grace_s=0))
        while tidying.step(1.0) or tidying.going:
            pass
    latest_us = max(row[2] for row in output.written)
    assert max(read.gone_us for read, _ in scan) == latest_us
    assert not reader.read(output.request(since_us=latest_us + 1)).gone_us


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
