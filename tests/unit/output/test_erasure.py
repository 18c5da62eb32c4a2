"""Erased rows leave every reader at once, and the files soon after, without a gap in the log."""

import os
import random
import socket
import sys

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
import pytest

from actors.broker.startup.run_files import RUN_FILE, RunFile
from actors.broker.storage.idle_slots import LOCAL_POLL_S, IdleSlots
from actors.broker.storage.output_storage import LocalOutput
from cluster.language import as_filter, encode_normal
from cluster.messages import ReadPast
from cluster.messages.erasures import ErasureRequest
from cluster.output import past, purging
from cluster.output.disk import LocalDisk
from cluster.output.erasures import unpurged_paths
from cluster.output.errors import OutputError
from cluster.output.manifest import FOLDER, Claim, slot_folder
from cluster.output.past import PastReader
from cluster.output.reader import Log, log_on
from cluster.output.rebuilding import repair_manifest
from cluster.output.redacting import has_publication, redacted
from cluster.output.rows import attributes_of, table_of
from cluster.output.slot_log import SlotLog
from cluster.output.slot_writer import SlotWriter
from cluster.output.tidying import Tidying, TidySettings
from cluster.output.verify import verify
from cluster.payloads.erasures import ErasedDevices
from cluster.wire.content import About, Content, content_attributes
from tests.support.clients.cli import kittiwake
from tests.support.output.erasing import erase, stored_text
from tests.support.output.rows import DAY_US, NOON_US, make_row
from tests.support.output.written_rows import write_rows
from tests.unit.output.past_support import reads

UNTIL_US = NOON_US + DAY_US
NEVER_MERGED = TidySettings(below_bytes=1)
KEPT = [1, 3, 6, 7]
"""The values of `n` that remain when anna and 17 are erased."""


@pytest.fixture
def disk(tmp_path):
    """A log of two slots and two days. One segment has only erased rows, and one a later reading of anna."""
    disk = LocalDisk(tmp_path / "log")
    segments = [
        (0, [("anna", NOON_US), ("bo", NOON_US), (17, NOON_US), ("bo", NOON_US)]),
        (0, [("anna", NOON_US + 1)]),
        (0, [("anna", UNTIL_US), ("anna", UNTIL_US + 1)]),
        (1, [("bo", NOON_US), (17.0, NOON_US)]),
    ]
    numbers = iter(range(9))
    for slot, rows in segments:
        numbered = [(next(numbers), *one) for one in rows]
        write_rows(disk, slot, [row_of(*one) for one in numbered])
    return disk


def row_of(number, station, time_us):
    note = "public" if number in KEPT else "secret"
    row = make_row(number, {"station": station, "n": number, "note": note}, time_us=time_us)
    return row._replace(publisher=note, clients=[note])


def numbers_in(parts):
    return sorted(int(dict(row["integers"])["n"]) for part in parts for row in part.to_pylist())


def past_request(disk):
    end = {slot: one.next for slot, one in log_on(disk).slots().items()}
    return ReadPast(1, encode_normal(as_filter("true").normal_form), 0, 1 << 56, {}, end, 0, 200)


def assert_erased(disk):
    log = log_on(disk)
    for columns in (None, ["integers"]):
        assert numbers_in(one for slot, there in log.slots().items() for one in log.rows(slot, *there, columns)) == KEPT
        assert numbers_in(log.read(one, columns) for one in log.segments()) == KEPT
        assert numbers_in(batch for one in log.segments() for batch in Log(disk).batches(one, columns)) == KEPT
    assert numbers_in(log.read(one, ["integers"], pc.field("offset") < 2) for one in log.segments()) == [1, 7]
    reader = PastReader(disk)
    found = list(reads(lambda: reader, past_request(disk)))
    assert sorted(row[4]["n"] for _, rows in found for row in rows) == KEPT
    assert {(read.gone_us, read.lost_us) for read, _ in found} == {(0, 0)}
    assert log.slots() == {0: (0, 7), 1: (0, 2)}
    assert verify(disk).problems == []


def tidy(disk, slot, settings=NEVER_MERGED):
    tidying = Tidying(SlotLog(disk, slot, Claim()), settings)
    while tidying.step(0, everything=True):
        pass
    tidying.step(settings.grace_s)
    return tidying


@pytest.mark.parametrize("settings", [NEVER_MERGED, TidySettings()], ids=["large segments", "merged segments"])
def test_the_rows_leave_the_readers_at_once_and_the_files_after_the_grace_period(disk, settings):
    erase(disk, "anna", "17", until_us=UNTIL_US)
    assert_erased(disk)
    assert "3 segments may still have the bytes" in str(verify(disk).findings[0])
    earlier = log_on(disk)
    assert stored_text(disk).count("'secret'") == 15
    for slot in (0, 1):
        assert not tidy(disk, slot, settings).skipped
    assert "secret" not in stored_text(disk)
    assert verify(disk).findings == []
    assert_erased(disk)
    assert numbers_in(earlier.rows(0, 0, 7)) == [1, 3, 6]


def test_a_new_writer_continues_the_pass_and_checks_rows_that_are_sealed_later(disk, monkeypatch):
    monkeypatch.setattr(purging, "STEP_SEGMENTS", 1)
    erase(disk, "anna", until_us=UNTIL_US)
    for remaining in (2, 1, 0):
        assert Tidying(SlotLog(disk, 0, Claim()), NEVER_MERGED).step(0)
        assert len(unpurged_paths(disk, 0)) == remaining
    assert not Tidying(SlotLog(disk, 0, Claim()), NEVER_MERGED).step(0)
    write_rows(disk, 0, [row_of(9, "anna", NOON_US)])
    erase(disk, "17", until_us=UNTIL_US)
    for slot in (0, 1):
        tidy(disk, slot)
    assert "secret" not in stored_text(disk)


def test_a_rebuilt_manifest_reports_no_loss_and_brings_nothing_back(disk):
    erase(disk, "anna", "17", until_us=UNTIL_US)
    for slot in (0, 1):
        writer = SlotWriter(disk, disk, slot, Claim())
        writer.tidying.purge(0)
        writer.tidying.finish()
        writer.close()
    for manifest in (disk.root / slot_folder(0)).glob("manifest-*"):
        manifest.unlink()
    repair_manifest(disk, 0)
    log = log_on(disk)
    assert (log.manifest(0).lost_us, log.slots()[0], numbers_in(log.rows(0, 0, 7))) == (0, (0, 7), [1, 3, 6])


def test_an_open_scan_drops_the_rows_that_it_has_already_decoded(disk, monkeypatch):
    monkeypatch.setattr(past, "BATCHES", 1)
    monkeypatch.setattr(past, "BATCH_ROWS", 1)
    reader = PastReader(disk)
    found = reads(lambda: reader, past_request(disk))
    assert [row[4]["n"] for row in next(found)[1]] == [0]
    erase(disk, "anna", "17", until_us=UNTIL_US)
    assert sorted(row[4]["n"] for _, rows in found for row in rows) == KEPT


def test_a_running_exit_point_purges_the_logs_that_have_none(disk):
    erase(disk, "17", until_us=UNTIL_US)
    idle_slots = IdleSlots(LocalOutput(disk, disk), own_slot=0)
    for now_s in (0, LOCAL_POLL_S):
        assert (len(unpurged_paths(disk, 0)), len(unpurged_paths(disk, 1))) == (3, 1)
        idle_slots.step(now_s)
    assert (len(unpurged_paths(disk, 0)), unpurged_paths(disk, 1), "17.0" in stored_text(disk)) == (3, [], False)


def test_damage_stops_no_writer_and_uncovers_no_reading(disk):
    name = erase(disk, "anna", "17", until_us=UNTIL_US)
    damaged = log_on(disk).segments()[0].path
    (disk.root / damaged).write_bytes(b"damaged")
    assert list(tidy(disk, 0).skipped) == unpurged_paths(disk, 0) == [damaged]
    (disk.root / FOLDER / name).rename(disk.root / FOLDER / f"{name}0")
    assert "damaged request" in tidy(disk, 1).skipped[FOLDER]
    with pytest.raises(OutputError, match="damaged request to erase devices"):
        log_on(disk)


def test_a_large_damaged_segment_does_not_hold_up_the_others_in_a_log_without_a_writer(disk, monkeypatch):
    monkeypatch.setattr(purging, "STEP_BYTES", 1)
    erase(disk, "anna", until_us=UNTIL_US)
    damaged = log_on(disk).segments()[0].path
    (disk.root / damaged).write_bytes(b"damaged")
    assert [LocalOutput(disk, disk).purge(0) for _ in range(3)] == [True, True, False]
    assert unpurged_paths(disk, 0) == [damaged]


def test_a_passing_failure_to_merge_or_to_purge_keeps_no_segment_unpurged(disk):
    erase(disk, "anna", until_us=UNTIL_US)
    unreadable, unmerged, _ = unpurged_paths(disk, 0)
    tidying = Tidying(SlotLog(disk, 0, Claim()), NEVER_MERGED)
    tidying.skipped[unmerged] = "there is not enough memory for it"
    moved = (disk.root / unreadable).rename(disk.root / "moved")
    assert tidying.step(0)
    moved.rename(disk.root / unreadable)
    assert (tidying.step(purging.RETRY_S - 1), unpurged_paths(disk, 0)) == (False, [unreadable])
    assert (tidying.step(purging.RETRY_S), unpurged_paths(disk, 0), unreadable in tidying.skipped) == (True, [], False)


def test_a_log_that_was_opened_before_the_erasure_returns_no_placeholders(disk):
    earlier = log_on(disk)
    erase(disk, "anna", "17", until_us=UNTIL_US)
    tidy(disk, 0)
    assert numbers_in(earlier.rows(0, 0, 7)) == [1, 3, 6]


def test_a_split_message_is_removed_from_the_row_of_another_device(tmp_path):
    def first_reading(number, other):
        lines = "\n".join(msgspec.json.encode(one).decode() for one in ({"station": "bo"}, {"station": other}))
        content = Content(payload=b"own", split_message={"": lines, "topic": "gateway"})
        return make_row(number, content_attributes(content, sys.maxsize) | {"station": "bo", "topic": "gateway"})

    disk = LocalDisk(tmp_path)
    write_rows(disk, 0, [first_reading(1, "anna"), first_reading(2, "carl")])
    erase(disk, "anna", until_us=NOON_US)
    for _ in range(2):
        reader = PastReader(disk)
        rows = [row[4] for _, found in reads(lambda: reader, past_request(disk)) for row in found]  # noqa: B023
        assert rows[0] == content_attributes(Content(payload=b"own"), 99) | {"station": "bo", "topic": "gateway"}
        assert "carl" in repr(rows[1])
        tidy(disk, 0)
    assert "anna" not in stored_text(disk)


@pytest.mark.parametrize("keys", [("station",), ("customer", "station")])
def test_a_batch_is_erased_like_its_single_publications(keys):
    rng = random.Random(len(keys))
    values = ["a", "b", "", 1, 1.0, 2.5, True, None, "spBv1.0/g/DDATA/n/d"]

    def attributes():
        names = [name for name in ("customer", "station", "device", "topic", "edge.publisher") if rng.random() < 0.4]
        mark = content_attributes(Content(about=About("will", {"station": "a"})), 999) if rng.random() < 0.2 else {}
        return mark | {name: rng.choice(values) for name in names}

    rows = [make_row(number, attributes(), time_us=NOON_US + number % 3) for number in range(600)]
    requests = [(("a", "1", "b, a", "g/n/d"), NOON_US), (("2.5", "a", "a, 1", "station-3"), NOON_US + 1)]
    erased = ErasedDevices(ErasureRequest(names, keys, until_us) for names, until_us in requests)
    (batch,) = table_of(0, rows).to_batches()
    is_kept = has_publication(result := redacted(batch, erased))
    assert is_kept.tolist() == [not erased.covers(one.attributes, one.publisher, one.time_accepted_us) for one in rows]
    assert 50 < is_kept.sum() < 550
    assert result.filter(pa.array(is_kept)) == batch.filter(pa.array(is_kept))
    assert [attributes_of(one) for one in result.filter(pa.array(~is_kept)).to_pylist()] == [{}] * (~is_kept).sum()


def test_the_command_erases_a_stopped_broker_without_a_pipeline_and_a_backup_keeps_that(disk, tmp_path):
    (config := tmp_path / "city.yaml").write_text(f"data_directory: data\noutput: {{path: '{disk}', all: true}}\n")

    def run(*words, stdin=None):
        return kittiwake("pipeline", "erase", *words, "--config", str(config), stdin=stdin)

    for words, stdin, error in (((), None, "name a DEVICE"), (("",), None, "empty"), (("--from", "-"), b"\xff", "UTF")):
        refused = run(*words, stdin=stdin)
        assert (refused.exit_code > 0, error in refused.stderr, log_on(disk).erasures.requests) == (True, True, {})
    done = run("anna", "--from", "-", stdin="17\r\n\nanna\n")
    assert done.exit_code == 0, done.output
    for text in ("of 2 devices", "have left the files", "until the cluster's next start", "backups from before"):
        assert text in done.stdout
    assert "rules whose key lacks station" in done.stdout
    assert "anna" not in stored_text(disk)
    assert len(kittiwake("output", "tail", str(disk)).stdout.splitlines()) == 3

    erase(disk, "bo", until_us=NOON_US)  # still in the files
    (tmp_path / "data").mkdir(exist_ok=True)
    (tmp_path / "data/users.yaml").write_text("users: {}\n")
    for words in (("backup", "--config", str(config)), ("restore", "--directory", str(tmp_path / "restored"))):
        done = kittiwake(words[0], str(tmp_path / "backup.zip"), *words[1:])
        assert done.exit_code == 0, done.output
    restored = LocalDisk(tmp_path / "restored/output")
    assert (kittiwake("output", "tail", str(restored)).stdout, "'bo'" in stored_text(restored)) == ("", True)
    assert kittiwake("output", "compact", str(restored)).exit_code == 0
    assert "'bo'" not in stored_text(restored)


def test_the_command_fails_if_a_running_broker_does_not_respond(disk, tmp_path):
    (config := tmp_path / "city.yaml").write_text(f"data_directory: data\noutput: {{path: '{disk}', all: true}}\n")
    (tmp_path / "data").mkdir()
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        run = RunFile("local", os.getpid(), *refusing.getsockname(), "00", [])
        (tmp_path / "data" / RUN_FILE).write_bytes(msgspec.json.encode(run))
        done = kittiwake("pipeline", "erase", "anna", "--config", str(config))
    assert (done.exit_code > 0, "next start" in done.stdout) == (True, False)
    assert "are not deleted: the coordinator of 'local' does not answer" in done.stderr
