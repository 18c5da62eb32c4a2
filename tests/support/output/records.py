"""Builds random log records, and the rows that they should produce."""

import random
import struct
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

import msgspec
import pyarrow as pa
import pytest

from cluster.messages.matched import Matched, MatchedRun, MatcherHits
from cluster.output import decoding, segments
from cluster.output.manifest import Claim
from cluster.output.reader import Log
from cluster.output.rows import attributes_of
from cluster.output.slot_writer import SlotWriter
from cluster.output.tidying import TidySettings
from cluster.output.verify import verify
from tests.support.output.disks import Disk

DAY_US = 86_400_000_000
START_US = 1_500_000_000_000_000 // DAY_US * DAY_US - 5_000_000  # a few seconds before midnight
CLIENT = 3 << 32 | 7
SETTINGS = TidySettings(below_bytes=1 << 20, to_bytes=4 << 20, grace_s=0.0)

_pack = msgspec.msgpack.Encoder().encode


def columns(kind: str, numbers: list[int]) -> bytes:
    return struct.pack(f"<{len(numbers)}{kind}", *numbers)


def record(rng: random.Random, next_sequence: dict[str, int]) -> tuple[Matched, list[tuple[str, int]]]:
    """Return a random output record, and (publisher, sequence) of the publications in it that match."""
    runs = []
    named = []
    for publisher in rng.sample(("north", "south", "éast"), rng.randint(1, 2)):
        first = next_sequence.get(publisher, 1)
        count = rng.randint(1, 3)
        next_sequence[publisher] = first + count
        accepted = START_US + 400_000 * first + rng.randint(0, 300_000)
        runs.append(MatchedRun(publisher, 2**64 - 1, first, count, 0, accepted, 0))
        named += [(publisher, first + place) for place in range(count)]
    places = sorted(rng.sample(range(len(named)), rng.randint(1, len(named))))
    payloads = [_pack({"n": named[place][1], "of": named[place][0], "big": 2**64 - 1}) for place in places]
    hits = MatcherHits(
        columns("I", places),
        columns("I", [1] * len(places)),
        columns("Q", [CLIENT] * len(places)),
        columns("I", [1] * len(places)),
        columns("I", [5] * len(places)),
        columns("I", [len(payload) for payload in payloads]),
        b"".join(payloads),
    )
    return Matched(4, len(places), runs, [hits]), [named[place] for place in places]


@dataclass
class Story:
    """The history of a simulated writer. `written` lists (publisher, sequence) in append order. `appended` counts the
    rows whose append returned, `stored` the rows known to be synced, and `seals` the requested segment rotations.
    """

    rng: random.Random
    next_sequence: dict[str, int] = field(default_factory=dict)
    written: list[tuple[str, int]] = field(default_factory=list)
    appended: int = 0
    stored: int = 0
    incarnation: int = 0

    def go_on(self, disk: Disk, operations: int) -> None:
        """Open a writer, then append, sync, seal and merge at random until `operations` disk operations or a crash."""
        self.incarnation += 1
        writer = SlotWriter(disk, disk, 1, Claim("run", self.incarnation), SETTINGS)
        self.drive(writer, lambda: disk.operations < operations)

    def drive(self, writer: SlotWriter, goes_on: Callable[[], bool]) -> None:
        rng = self.rng
        self.stored = len(self.written)  # recovered rows are already on disk
        writer.name_clients([(CLIENT, "lab")], [])
        while goes_on():
            what = rng.random()
            if what < 0.6:
                batch = []
                for _ in range(rng.choice((1, 1, 1, 2, 5))):
                    matched, named = record(rng, self.next_sequence)
                    self.written += named  # possibly written if the append crashes
                    batch.append(matched)
                writer.append(batch, START_US)
                self.appended = len(self.written)
            elif what < 0.75:
                known = len(self.written)
                writer.sync()
                self.stored = known
            elif what < 0.85:
                if writer.rotate():
                    writer.seal_all()
                    self.stored = len(self.written)
            else:
                writer.tidying.step(START_US / 1e6, everything=True)
        writer.tidying.finish()
        writer.close()


def rows_of(disk: Disk, stored: int | None = None) -> list[tuple[str, int]]:
    """Return and verify the rows that a reader sees. `stored` is the number of synced rows, or None for all."""
    if disk.operations % 10 == 0:
        found = verify(disk)
        assert not found.problems, found.problems
    log = Log(disk)
    log.refresh()
    rows: dict[int, tuple[str, int]] = {}
    for slot, there in log.slots().items():
        assert slot == 1
        for table in log.rows(slot, there.first, there.next):
            plain = table.select(["offset", "publisher", "sequence", "clients"]).to_pydict().values()
            for offset, publisher, sequence, clients in zip(*plain, strict=True):
                rows[offset] = publisher, sequence
                # Unsynced rows may survive without their client names.
                assert clients == ["lab"] or (stored is not None and offset >= stored and clients == ["?3.7"])
            for row in table.slice(0, 1).to_pylist():
                assert attributes_of(row) == {"n": row["sequence"], "of": row["publisher"], "big": 2**64 - 1}
                assert row["subscriptions"] == [CLIENT << 20 | 5]
    assert sorted(rows) == list(range(len(rows)))
    return [rows[offset] for offset in sorted(rows)]


@pytest.fixture
def quick_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Write segments in Arrow's format, because Parquet encoding would dominate the run time and is irrelevant here."""

    def encode(tables: Iterable[pa.Table], _pause: object) -> bytes:
        whole = pa.concat_tables(tables)
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, whole.schema) as stream:
            stream.write_table(whole)
        return sink.getvalue().to_pybytes()

    class Opened:
        def __init__(self, source: pa.BufferReader, read_dictionary: None) -> None:
            self._source = source

        def read(self, columns: list[str] | None = None) -> pa.Table:
            return pa.ipc.open_stream(self._source).read_all()

        def iter_batches(self, rows: int, **_: object) -> Iterator[pa.RecordBatch]:
            return iter(self.read().to_batches(rows))

    monkeypatch.setattr(segments, "encode_segment", encode)
    monkeypatch.setattr(decoding.pq, "ParquetFile", Opened)


def sealed(seed: int, *, seals: int = 6) -> tuple[Disk, list[tuple[str, int]]]:
    """Return a disk with segments, and what is in them."""
    rng = random.Random(seed)
    disk = Disk()
    sequences: dict[str, int] = {}
    writer = SlotWriter(disk, disk, 1, Claim("run", 1), SETTINGS)
    writer.name_clients([(CLIENT, "lab")], [])
    written = []
    for _ in range(seals):
        for _ in range(10):
            matched, named = record(rng, sequences)
            writer.append([matched], START_US)
            written += named
        writer.rotate()
        writer.seal_all()
    for _ in range(5):
        writer.append([record(rng, sequences)[0]], START_US)
        writer.sync()
    writer.close()
    return disk, written
