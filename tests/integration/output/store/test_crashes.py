"""With a store, no crash, former owner or lost answer causes a gap or a duplicate in object storage."""

import contextlib
import copy
import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest

from actors.broker.storage import store_output
from actors.broker.storage.database import Fenced
from actors.broker.storage.store_disk import StoredFiles
from actors.broker.storage.waiting import StoreWait, once
from cluster.messages import ReadOutput
from cluster.output import slot_writer, tidying
from cluster.output.disk import LocalDisk
from cluster.output.errors import ObjectStorageError, OutputError
from cluster.output.identity import log_ids
from cluster.output.manifest import Claim, read_newest
from cluster.output.slot_writer import SlotWriter
from cluster.output.verify import verify
from tests.integration.output.store.conftest import commits_delayed
from tests.support.output.disks import Dead
from tests.support.output.records import CLIENT, SETTINGS, START_US, Story, quick_segments, record, rows_of  # noqa: F401
from tests.support.output.store import append, seal, take_over
from tests.support.selection import slow

pytestmark = pytest.mark.usefixtures("quick_segments")
LATER_S = START_US / 1e6 + 2 * tidying.SWEEP_S


class Fault:
    """Calls `strike` once, at the `at`th point before a request to object storage, or before or after a commit."""

    def __init__(self, bucket, at, strike):
        self._left, self._strike = at, strike
        bucket.before = self._point

    def _point(self):
        self._left -= 1
        if self._left == 0:
            self._strike()

    def __call__(self, commit):
        self._point()
        commit()
        self._point()


def recovered(output, bucket, story, incarnation):
    """Take over from the writer of `story`, check what survives, and return the new writer with its own story."""
    bucket.before = None
    log = take_over(output, incarnation)
    log.writer.seal_all()
    rows = rows_of(bucket)
    assert rows == story.written[: len(rows)]
    assert len(rows) >= story.stored
    marks = log.marks().upto
    assert all(marks[publisher, 2**64 - 1] >= sequence for publisher, sequence in rows)
    return log.writer, Story(random.Random(incarnation), dict(story.next_sequence), rows, stored=len(rows))


def die():
    raise Dead


def with_backlogs(writer, rng):
    """Make some rotations of the writer behave as they do while object storage is unavailable."""
    rotate = writer.rotate

    def rotate_or_wait():
        has_closed = rotate()
        if rng.random() < 0.4:
            writer.mark_closed()
            return False
        return has_closed

    writer.rotate = rotate_or_wait
    return writer


@pytest.mark.full
@pytest.mark.parametrize("crashes", [8, slow(60)])
def test_a_machine_that_dies_at_any_operation_keeps_what_was_committed(machine, bucket, crashes):
    output, story, rng = machine(), Story(random.Random(1)), random.Random(2)
    output.join()
    for incarnation in range(0, 2 * crashes, 2):
        fault = Fault(bucket, rng.randint(1, 70), die)
        with pytest.raises(Dead):
            story.drive(with_backlogs(take_over(output, incarnation, fault).writer, rng), lambda: True)
        _, story = recovered(output, bucket, story, incarnation + 1)
    assert story.written
    assert not verify(bucket, output.write_ahead).problems


@pytest.mark.full
@pytest.mark.parametrize("takeovers", [8, slow(60)])
def test_a_former_owner_that_resumes_at_any_operation_changes_nothing(machine, bucket, takeovers):
    """The successor recovers, writes, merges and deletes files while the former owner is suspended."""
    here, there, rng = machine(), machine(), random.Random(3)
    story = Story(random.Random(4))
    successors = []

    def replace(incarnation):
        writer, later = recovered(there, bucket, copy.deepcopy(story), incarnation)
        append(writer, later)
        seal(writer)
        while writer.tidying.step(START_US / 1e6, everything=True):
            pass
        successors.append((writer, later, read_newest(bucket, 1)))

    for incarnation in range(0, 2 * takeovers, 2):
        retry = [once]
        former = take_over(here, incarnation, lambda commit, retry=retry: retry[0](commit)).writer
        retry[0] = Fault(bucket, rng.randint(1, 70), partial(replace, incarnation + 1))
        with pytest.raises((Fenced, ObjectStorageError)):
            story.drive(with_backlogs(former, rng), lambda: True)
        for _ in range(2):
            with contextlib.suppress(Fenced, ObjectStorageError):
                former.tidying._unlink(LATER_S)
                former.tidying._sweep(LATER_S)
        writer, story, manifest = successors.pop()
        assert read_newest(bucket, 1) == manifest
        assert rows_of(bucket) == story.written
        for _ in range(2):
            writer.tidying.step(LATER_S)
        segments = {path for path in bucket.files if path.startswith("date=")}
        assert segments == writer.log.manifest.segments.keys(), "the former owner's uploads are not cleaned up"


@pytest.mark.full
def test_a_lost_commit_answer_duplicates_nothing(machine, bucket, proxy):
    retry = partial(StoreWait("test").retry, closing=threading.Event())
    numbers = itertools.count()

    def losing(work):
        if next(numbers) % 3 == 0:
            proxy.lose_answer()
        return retry(work)

    output, story = machine(proxy.url, retry=losing), Story(random.Random(5))
    writer = take_over(output, 1, losing).writer
    story.drive(writer, lambda: proxy.lost < 20)
    writer.sync()
    story.stored = len(story.written)
    assert recovered(machine(), bucket, story, 2)[1].written == story.written


def test_an_older_incarnation_is_refused_unless_the_cluster_was_restarted(machine):
    take_over(machine(), 7)
    with pytest.raises(Fenced):
        take_over(machine(), 6)
    assert take_over(machine(), 1, run="next").writer.log.term == 2


def test_an_exit_point_recovers_without_object_storage(machine, bucket):
    story = Story(random.Random(6))
    first = take_over(machine(), 1).writer
    bucket.is_down = True
    for _ in range(4):
        append(first, story)
        first.name_clients([], [CLIENT])
        with pytest.raises(ObjectStorageError):
            seal(first)
    first.sync()
    second = take_over(machine(), 2)
    assert {name: mark + 1 for (name, _), mark in second.marks().upto.items()} == story.next_sequence
    bucket.is_down = False
    second.writer.seal_all()
    assert rows_of(bucket) == story.written


def test_a_recovery_does_not_read_the_backlog(machine, bucket, monkeypatch):
    story, read, real = Story(random.Random(14)), [], StoredFiles.read
    for incarnation in (1, 2):
        writer = take_over(machine(), incarnation).writer
        for _ in range(3):
            append(writer, story)
            writer.rotate()
            writer.mark_closed()
        append(writer, story)
        writer.sync()
    monkeypatch.setattr(StoredFiles, "read", lambda files, path: read.append(path) or real(files, path))
    log = take_over(machine(), 3)
    assert {name: mark + 1 for (name, _), mark in log.marks().upto.items()} == story.next_sequence
    assert len({path for path in read if "/wal-" in path}) == 2, "the last file of the former writer, and the new one"
    append(log.writer, story)
    seal(log.writer)
    assert rows_of(bucket) == story.written
    assert not any(name.startswith("marked-") for name in machine().write_ahead.names("_kittiwake/slot-00001"))


def test_a_backlog_does_not_revive_the_stale_rows_of_an_imported_file(machine, bucket, tmp_path):
    story, local, folder = Story(random.Random(16)), LocalDisk(tmp_path), "_kittiwake/slot-00001"
    former = SlotWriter(bucket, local, 1, Claim("run", 1))
    append(former, story)
    successor = SlotWriter(bucket, local, 1, Claim("run", 2))
    append(former, Story(random.Random(17)))
    append(successor, story)
    former.close()
    successor.close()
    machine().register({f"{folder}/{name}": local.read(f"{folder}/{name}") for name in local.names(folder)})
    writer = take_over(machine(), 3).writer
    writer.mark_closed()
    writer.seal_all()
    assert rows_of(bucket) == story.written


def test_a_backlog_keeps_the_id_of_a_client_that_has_ended(machine, bucket):
    story = Story(random.Random(7))
    writer = take_over(machine(), 1).writer
    for _ in range(4):
        append(writer, story)
        writer.rotate()
    writer.name_clients([], [CLIENT])
    writer.seal_all()
    assert rows_of(bucket) == story.written  # also checks the clients


def test_segments_that_could_not_be_fetched_are_merged_later(machine, bucket):
    story = Story(random.Random(8))
    writer = take_over(machine(), 1).writer
    for _ in range(2):
        append(writer, story, 1)
        seal(writer)
    writer.tidying.step(START_US / 1e6)
    bucket.is_down = True
    with pytest.raises(ObjectStorageError):
        writer.tidying.step(START_US / 1e6, everything=True)
    bucket.is_down = False
    assert writer.tidying.step(START_US / 1e6, everything=True)
    assert (writer.tidying.merged, writer.tidying.skipped) == (2, {})


def test_no_commit_locks_out_appends(machine, monkeypatch):
    """Appends run on the event loop, which must not wait for the store."""
    monkeypatch.setattr(slot_writer, "REWRITE_BYTES", -1000)
    writers, story = [], Story(random.Random(9))

    def check(commit):
        assert not any(one._mutex.locked() or one._local._buffering.locked() for one in writers)
        commit()

    writers.append(take_over(machine(), 1, check).writer)
    story.drive(writers[0], lambda: writers[0].sealed_segments < 3)


def test_marks_wait_for_current_exit_points_and_fence_removed_ones(machine):
    story = Story(random.Random(10))
    first, second, removed = (take_over(machine(), slot, slot=slot) for slot in (1, 2, 3))
    append(second.writer, story)
    expected = dict(story.next_sequence)
    append(removed.writer, story)
    request = ReadOutput(5, (1, 2))
    assert not first.prepare_marks(request)
    assert second.prepare_marks(request)
    assert first.prepare_marks(request)
    assert {name: mark + 1 for (name, _), mark in first.marks().upto.items()} == expected
    with pytest.raises(Fenced):
        removed.writer.sync()


def test_any_machine_seals_and_compacts_a_slot_once_its_heartbeats_stop(machine, bucket, monkeypatch):
    story = Story(random.Random(11))
    writer = take_over(machine(), 1).writer
    append(writer, story, 1)
    seal(writer)
    sealed = len(story.written)
    append(writer, story, 1)
    writer.sync()
    other = machine()
    assert other.seal_ended().rows == 0
    assert "running exit point" in other.compact(1 << 20, 1 << 20, 0)[1].text
    monkeypatch.setattr(store_output, "ABANDONED_S", 0.0)
    assert other.seal_ended() == (len(story.written) - sealed, {}, False)
    assert other.compact(1 << 20, 1 << 20, 0)[1] == ("0 rows sealed, 2 segments are 1", False)
    assert rows_of(bucket) == story.written
    assert [name[:5] for name in other.write_ahead.names("_kittiwake/slot-00001")] == ["manif", "marks"]


def test_replaced_segments_are_deleted_after_a_stop_without_object_storage(machine, bucket):
    story, log = Story(random.Random(11)), take_over(machine(), 1)
    for _ in range(2):
        append(log.writer, story, 1)
        seal(log.writer)
    log.writer.tidying.step(START_US / 1e6, everything=True)
    assert log.writer.tidying.pending_deletions
    bucket.is_down = True
    with pytest.raises(ObjectStorageError):
        log.writer.tidying.finish()
    log.close()
    bucket.is_down = False
    machine().seal_ended()
    assert (rows_of(bucket), verify(bucket).findings, len(log_ids(bucket))) == (story.written, [], 1)


def test_a_slot_is_not_adopted_because_the_store_delayed_its_heartbeats(machine, store_url, monkeypatch):
    owner, other, is_delayed = take_over(machine(), 1), machine(), True
    owner._store.commit(owner._store.update_slot("heartbeat = now() - interval '1 hour'"))
    other.join()

    def send_heartbeat(_):
        if not is_delayed:
            owner._store.commit(owner._store.update_slot("heartbeat = now()"))

    monkeypatch.setattr(store_output, "time", SimpleNamespace(sleep=send_heartbeat))
    with ThreadPoolExecutor() as threads, commits_delayed(store_url, "city") as database:
        adopting = threads.submit(other.seal_ended)
        while not (adopting.done() or database.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount):
            time.sleep(0.01)
        is_delayed = False
    assert adopting.result() == (0, {}, False)
    append(owner.writer, Story(random.Random(15)))
    owner.writer.sync()  # would raise Fenced


@pytest.mark.full
def test_stopping_a_cluster_seals_the_rows_of_killed_exit_points(machine, bucket, monkeypatch):
    monkeypatch.setattr(store_output, "STOPPED_S", 0.1)
    story = Story(random.Random(12))
    writer = take_over(machine(), 1).writer
    append(writer, story)
    writer.sync()
    assert machine().seal_ended(wait_s=30) == (len(story.written), {}, False)
    assert rows_of(bucket) == story.written


def test_nobody_else_may_write_to_the_log(machine, bucket, postgres_server, tmp_path):
    take_over(machine(), 1).writer.seal_all()
    with pytest.raises(OutputError, match="a cluster with a store writes this log"):
        SlotWriter(bucket, LocalDisk(tmp_path), 1, Claim("compact", 0))
    with pytest.raises(OutputError, match="is the matched output of cluster 'city'"):
        machine(name="town").join()


def test_a_new_store_refuses_segments_without_a_manifest(machine, bucket, postgres_server):
    old = take_over(machine(), 1).writer
    append(old, Story(random.Random(13)))
    seal(old)
    for path in [path for path in bucket.files if "/manifest-" in path]:
        bucket.remove(path)
    with pytest.raises(OutputError, match="the manifest is missing"):
        machine(postgres_server.new_database()).join()


@pytest.mark.full
def test_a_new_store_continues_the_log_and_an_outdated_one_does_not(machine, bucket, postgres_server):
    story = Story(random.Random(13))
    old = take_over(machine(), 1).writer
    append(old, story)
    seal(old)
    new = take_over(machine(postgres_server.new_database()), 1).writer
    append(new, story)
    seal(new)
    for incarnation in (2, 3):
        with pytest.raises(ObjectStorageError, match="newer manifest than the store"):
            take_over(machine(), incarnation).writer.tidying.step(LATER_S)
    assert rows_of(bucket) == story.written
