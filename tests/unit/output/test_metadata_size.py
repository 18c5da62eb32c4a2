"""The files beside an exit point's segments do not grow with the age of its log."""

import random

from cluster.output import slot_log
from cluster.output.manifest import Change, Claim, read_newest
from cluster.output.slot_log import SlotLog
from cluster.output.slot_writer import SlotWriter
from cluster.output.write_ahead import read_marks
from tests.support.output.disks import Disk
from tests.support.output.records import CLIENT, SETTINGS, START_US, record

INSTANCE = 2**64 - 1


def test_the_watermarks_of_finished_publishers_are_deleted_once_their_rows_are_sealed():
    rng, disk, sequences = random.Random(1), Disk(), {}
    writer = SlotWriter(disk, disk, 1, Claim("run", 1), SETTINGS)
    writer.name_clients([(CLIENT, "lab")], [])

    def seal():
        writer.rotate()
        writer.seal_all()

    writer.append([record(rng, sequences)[0] for _ in range(10)], START_US)
    seal()
    writer.discard_marks([("north", INSTANCE), ("never seen", 1)])
    later = [record(rng, sequences)[0] for _ in range(10)]
    writer.append([one for one in later if all(run.publisher != "north" for run in one.runs)], START_US)
    writer.discard_marks([("south", INSTANCE)])
    seal()
    assert list(read_marks(disk).upto) == [("éast", INSTANCE)]
    writer.close()
    SlotWriter(disk, disk, 1, Claim("run", 2), SETTINGS)
    assert list(read_marks(disk).upto) == [("éast", INSTANCE)]


def test_a_manifest_with_few_segments_stays_short():
    disk = Disk()
    log = SlotLog(disk, 1, Claim("run", 1))
    for number in range(1, 200):
        log.commit(Change(why="seal", first=0, next=number))
    manifest = read_newest(disk, 1)
    assert manifest.next == 199
    assert manifest.lines <= slot_log.LINES_SLACK
