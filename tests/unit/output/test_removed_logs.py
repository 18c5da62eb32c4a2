"""The log of an exit point that a recovery has removed or replaced."""

import contextlib
import os

from actors.broker.storage.output_storage import LocalOutput
from actors.broker.storage.waiting import once
from cluster.messages import ReadOutput
from cluster.messages.matched import Matched, MatchedRun, MatcherHits
from cluster.output.adopting import STILL_WRITTEN
from cluster.output.disk import LocalDisk
from cluster.output.manifest import Claim, slot_folder
from cluster.output.tidying import TidySettings
from cluster.wire.columns import UINT32, pack


def test_its_rows_are_synced_before_they_count_as_written(tmp_path, monkeypatch):
    disk = LocalDisk(tmp_path)
    logs = (LocalOutput(disk, disk).take_over(slot, Claim("run", 1), TidySettings(), once) for slot in (0, 1))
    with contextlib.closing(next(logs)) as removed, contextlib.closing(next(logs)) as staying:
        hits = MatcherHits(pack(UINT32, [0]), bytes(4), b"", b"", b"", pack(UINT32, [1]), b"\x80")
        removed.writer.append([Matched(1, 1, [MatchedRun("p", 1, 1, 1, 0, 1, 0)], [hits])], 1)
        synced = set()
        monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
        assert staying.prepare_marks(ReadOutput(2, (1,)))
        assert staying.marks().upto == {("p", 1): 1}
        (file,) = (tmp_path / slot_folder(0)).glob("*wal*")
        assert file.stat().st_ino in synced


def test_compaction_leaves_a_successor_alone_that_started_before_its_predecessor_ended(tmp_path):
    disk = LocalDisk(tmp_path)
    output = LocalOutput(disk, disk)
    replaced, successor = (output.take_over(0, Claim("run", number), TidySettings(), once) for number in (1, 2))
    with contextlib.closing(successor):
        replaced.close()
        successor.keep_alive()
        assert output.compact(1, 2, 0) == {0: STILL_WRITTEN}
    assert output.compact(1, 2, 0)[0].text.startswith("0 rows sealed")
