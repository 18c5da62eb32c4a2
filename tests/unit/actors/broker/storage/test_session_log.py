"""After every commit, the tables and the log together hold what was confirmed."""

import pickle
import random
from typing import get_args
from unittest.mock import Mock

import pytest

from actors.broker.storage import session_log
from actors.broker.storage.session_log import SessionLog, replay
from cluster.connection_point.durable.message_store import BLOCK_BYTES
from cluster.connection_point.journal import (
    Append,
    Discard,
    RemoveBlock,
    RemovePublisher,
    SaveBlock,
    SaveMarks,
    SaveRetained,
    SaveRule,
    SaveSession,
    SaveWatermarks,
    Write,
)
from cluster.messages import Store
from cluster.testing.session_disk import SessionDisk
from tests.support.session_stores import comparable, random_writes, shrink_log


def apply(disk, writes):
    disk.ask(Store(0, tuple(writes)))
    disk.sync()
    return disk


class PlainStore:
    def __init__(self):
        self.tables, self.records, self.commits = SessionDisk(), {}, []

    def commit(self, commit):
        self.commits.append(commit)
        apply(self.tables, commit.writes)
        self.records = {} if commit.ends_log else {n: one for n, one in self.records.items() if n > commit.obsolete}
        if commit.record:
            self.records[commit.record[0]] = commit.record[1]

    def after_a_crash(self):
        return apply(pickle.loads(pickle.dumps(self.tables)), replay(self.records.values()).writes).read()


@pytest.mark.parametrize("seeds", [3, pytest.param(150, marks=pytest.mark.slow)])
def test_a_crash_after_any_commit_loses_nothing_and_a_failed_commit_changes_nothing(monkeypatch, seeds):
    shrink_log(monkeypatch)
    for seed in range(seeds):
        rng, log, store, model = random.Random(seed), SessionLog(), PlainStore(), SessionDisk()
        monkeypatch.setattr(session_log, "PACE", seed % 3)
        for _ in range(80):
            writes, failing = random_writes(rng, rng.choice((2, 4, 12))), Mock(side_effect=OSError)
            for call in (log.empty, lambda commit: log.write(writes, commit)):  # noqa: B023
                if rng.random() < 0.2 and not log.is_empty:
                    with pytest.raises(OSError):  # noqa: PT011
                        call(failing)
            log.write(writes, store.commit)
            if rng.random() < 0.02:
                log.empty(store.commit)
                assert not store.records
            assert comparable(store.after_a_crash()) == comparable(apply(model, writes).read()), seed
        assert store.tables.dead_letters == model.dead_letters
        assert any(one.obsolete for one in store.commits), seed


def readings(number, devices, count=50):
    names = [f"device-{(number * count + n) % devices}" for n in range(count)]
    return [
        SaveWatermarks({(name, 1): number for name in names}),
        SaveRule(1, 0, [], [(name.encode(), 0, bytes(60)) for name in names]),
        *(Append(2, number, number, bytes(100 * count)), SaveSession(2, bytes(80)), Discard(2, number - 1)),
    ]


def rows_in(writes):
    return sum(len(one[-1]) if isinstance(one, SaveWatermarks | SaveRule | SaveMarks) else 1 for one in writes)


@pytest.mark.parametrize(("devices", "rows_per_reading"), [(100, 0.25), (10**6, 2.01)])
def test_the_log_and_its_slices_stay_small_and_recurring_rows_are_saved(monkeypatch, devices, rows_per_reading):
    for name in ("LOG_BYTES_MIN", "REPLAY_BYTES_MAX", "SLICE_BYTES", "CARRIED_MAX"):
        monkeypatch.setattr(session_log, name, getattr(session_log, name) // 8)
    log, store = SessionLog(), PlainStore()
    for number in range(1, 301):
        log.write(readings(number, devices), store.commit)
        if number % 15 == 0:
            replayed = rows_in(replay(store.records.values()).writes) * session_log.ROW_BYTES
            assert replayed + sum(map(len, store.records.values())) < 1.6 * session_log.REPLAY_BYTES_MAX
    rows = [rows_in(one.writes) for one in store.commits]
    assert max(rows) < 400
    assert 0 < sum(rows) < 300 * 50 * rows_per_reading


def test_one_large_commit_does_not_put_the_whole_checkpoint_into_the_next():
    log, store = SessionLog(), PlainStore()
    log.write([SaveMarks(n, {(f"device-{one}", 1): 1 for one in range(2000)}) for n in range(16)], store.commit)
    for number in range(1, 70):
        log.write(readings(number, 100), store.commit)
    rows = [rows_in(one.writes) for one in store.commits]
    assert sum(rows) >= 32_000
    assert max(rows) < 32_000 / 6


def test_a_sudden_load_of_large_commits_does_not_outrun_the_checkpoints():
    log, store = SessionLog(), PlainStore()
    for number in range(30):
        log.write([SaveSession(n + 500 * number, bytes(4000)) for n in range(500)], store.commit)
        assert sum(map(len, store.records.values())) < 2.5 * session_log.REPLAY_BYTES_MAX


def test_a_few_watermarks_stay_in_the_log_through_checkpoints_and_are_replayed(monkeypatch):
    monkeypatch.setattr(session_log, "REPLAY_BYTES_MAX", 1 << 18)
    log, store, expected = SessionLog(), PlainStore(), {}
    for number in range(1, 100):
        expected |= (sequences := {(f"p{number % 70}", 1): number})
        log.write([SaveWatermarks(sequences), SaveSession(1, bytes(20_000))], store.commit)
        replayed = [one.sequences for one in replay(store.records.values()).writes if type(one) is SaveWatermarks]
        assert {key: upto for one in replayed for key, upto in one.items()} == expected
    assert min(store.records) > 70
    assert not [write for commit in store.commits for write in commit.writes if type(write) is SaveWatermarks]


def test_watermarks_reach_the_tables_in_the_order_of_their_last_use():
    log, store = SessionLog(), PlainStore()
    for write in (SaveWatermarks({(name, 1): 1 for name in "abcd"}), SaveWatermarks({("a", 1): 2})):
        log.write([write, RemovePublisher("c", 1)], store.commit)
    assert store.after_a_crash().took == [("b", 1, 1), ("d", 1, 1), ("a", 1, 2)]


def test_large_values_are_written_once_and_their_deletion_frees_space_at_once():
    log, store = SessionLog(), PlainStore()
    large = [Append(1, 1, 1, bytes(100_000)), SaveRetained("p", 1, 1, 0, None, True, bytes(100_000))]
    log.write([*large, SaveSession(1, b"")], store.commit)
    log.write([Discard(1, 1)], store.commit)
    assert [one.writes for one in store.commits] == [large, [Discard(1, 1)]]
    assert sum(map(len, store.records.values())) < 100
    log.write([Append(session, 2, 2, bytes(10_000)) for session in range(500)], store.commit)
    assert (store.records, len(store.tables.read().sessions)) == ({}, 500)


def test_only_a_long_backlog_is_deleted_before_the_next_checkpoint():
    log, store = SessionLog([(1, 1, 30), *((2, last, 30) for last in range(1, 101))]), PlainStore()
    log.write([Discard(1, 1), Discard(2, 50)], store.commit)
    assert store.commits[0].writes == [Discard(2, 50)]


def test_a_checkpoint_writes_the_sessions_in_the_order_of_their_pages():
    log, store, sessions = SessionLog(), PlainStore(), random.Random(1).sample(range(50), 50)
    log.write([one for n in sessions for one in (SaveSession(n, b""), Append(n, 1, 1, b""))], store.commit)
    log.empty(store.commit)
    assert [one.session for one in store.commits[-1].writes] == [*range(50)] * 2


def block_writes(commits):
    return [write for commit in commits for write in commit.writes if type(write) in (SaveBlock, RemoveBlock)]


def test_a_block_that_is_removed_before_a_checkpoint_writes_it_costs_the_tables_nothing(monkeypatch):
    shrink_log(monkeypatch)
    monkeypatch.setattr(session_log, "LARGE_BLOCK_BYTES", 10_000)
    log, store = SessionLog(), PlainStore()
    states = [SaveSession(n, bytes(100)) for n in range(20)]  # they fill the first slice of each checkpoint
    log.write([kept := SaveBlock(1, b"kept"), SaveBlock(2, b"brief")], store.commit)
    for first in range(3, 100):
        log.write([*states, RemoveBlock(first - 1), SaveBlock(first, b"brief")], store.commit)
    assert min(store.records) > 50
    assert block_writes(store.commits) == [kept]
    assert store.after_a_crash().blocks == [kept, SaveBlock(99, b"brief")]


def test_a_full_block_of_small_messages_is_logged():
    log, store = SessionLog(), PlainStore()
    for write in (SaveBlock(1, bytes(BLOCK_BYTES)), RemoveBlock(1)):
        log.write([write], store.commit)
    assert block_writes(store.commits) == []


def test_a_large_block_is_written_once_and_a_block_in_the_table_shrinks_and_goes_at_once():
    log, store = SessionLog(blocks=[7]), PlainStore()
    writes = [SaveBlock(1, bytes(200_000)), SaveBlock(1, b"rest"), RemoveBlock(1), SaveBlock(7, b"x"), RemoveBlock(7)]
    for write in writes:
        log.write([write], store.commit)
    assert [(one.writes, one.record) for one in store.commits] == [([write], None) for write in writes]


@pytest.mark.parametrize("change", [SaveBlock(1, b"r"), SaveBlock(1, b"large"), RemoveBlock(1)])
def test_a_change_of_a_block_wins_at_every_step_of_a_checkpoint(monkeypatch, change):
    shrink_log(monkeypatch)
    states, expected = [SaveSession(n, bytes(100)) for n in range(30)], [change] * (type(change) is SaveBlock)
    for moment in range(25):
        log, store = SessionLog(), PlainStore()
        log.write([SaveBlock(1, b"old")], store.commit)
        for number in range(30):
            log.write([change] if number == moment else states, store.commit)
            if number >= moment:
                assert store.after_a_crash().blocks == expected, (moment, number)
                assert store.tables.read().blocks in ([], expected), "the table has an outdated block"
        assert 1 not in store.records
        log.empty(store.commit)
        assert store.tables.read().blocks == expected


def test_a_record_keeps_its_encoding():
    writes, store = [SaveSession(7, b"s"), SaveWatermarks({("p", 1): 2})], PlainStore()
    SessionLog().write(writes, store.commit)
    assert store.records == {1: bytes.fromhex("92 c402010d 92 9207c40173 918192a1700102")}
    with pytest.raises(ValueError, match="cannot be decoded"):
        replay([bytes.fromhex("92 c40163 91 9207c40173")])


def test_the_records_of_a_fleet_and_of_its_readings_are_compressed():
    fleet = [SaveSession(n, b"device-%04d" % n + bytes(100)) for n in range(1000)]
    readings = b"".join(b'{"id": %d, "no2": %d, "temperature": 21.5}' % (n, n % 41) for n in range(300))
    payloads = [SaveBlock(1, readings)]
    log, store = SessionLog(), PlainStore()
    for writes in (fleet, payloads):
        log.write(writes, store.commit)
    assert len(store.records[1]) < 16 * len(fleet)
    assert len(store.records[2]) < len(readings) // 3
    assert replay(store.records.values()).writes == fleet + payloads
    with pytest.raises(ValueError, match="cannot be decoded"):
        replay([store.records[1][:-5]])


def test_only_writes_whose_tables_no_record_touches_bypass_the_log():
    """A new kind of write for a logged table needs a tag, or it would overtake the log."""
    direct = {"SaveRetained", "RemoveRetained", "SaveWithdrawal", "RemoveWithdrawal", "SaveBirth", "DeadLetter"}
    assert {kind.__name__ for kind in get_args(Write) if kind not in session_log.TAGS} == direct
