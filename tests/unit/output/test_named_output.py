"""A command that is given a folder or URI uses the selected cluster's write-ahead files only for that cluster's log."""

from contextlib import ExitStack, closing

import pytest

from actors.broker.storage.output_import import _find_source
from actors.broker.storage.output_lock import join_output
from actors.broker.storage.output_storage import open_storage
from actors.broker.storage.waiting import once
from actors.tools.commands.analyse_options import _locate
from actors.tools.commands.output import storage_of
from cluster.config import load_config
from cluster.output.adopting import STILL_WRITTEN
from cluster.output.disk import open_disk, write_whole
from cluster.output.errors import OutputError
from cluster.output.identity import retire_ids
from cluster.output.manifest import FOLDER, Claim, slot_folder
from cluster.output.reader import open_log
from cluster.output.remote_disk import RemoteDisk
from cluster.output.tidying import TidySettings
from cluster.wire.content import Content
from tests.support.output.commands import append, kittiwake, row, write
from tests.support.output.written_rows import write_rows

READINGS = [(Content(), {"n": number}) for number in range(3)]


def configured(tmp_path, place):
    path = tmp_path / "cluster.yaml"
    path.write_text(f"data_directory: {tmp_path}/data\noutput: {{path: '{place}'}}\n")
    return str(path)


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("scheme", ["", "file://", "memory://"])
@pytest.mark.parametrize("command", ["ls", "verify", "tail", "compact", "analyse"])
def test_the_rows_of_a_crashed_cluster_stay_out_of_another_log(tmp_path, scheme, command):
    path, own, other = configured(tmp_path, "output"), tmp_path / "data/output", f"{scheme}{tmp_path}/other"
    write(own, READINGS, keeps=False, seals=False)
    write_rows(open_disk(other), 0, [row(0)])
    before = files_in(own)
    if command == "analyse":
        assert _locate(other, path, "kittiwake") == other
    else:
        done = kittiwake(command, other, "--config", path)
        assert done.exit_code == 0, done.output
        assert "wal-" not in done.output
    assert open_log(other).slots() == {0: (0, 1)}
    assert files_in(own) == before
    assert str(_find_source(load_config(configured(tmp_path, "new")), None)) == str(own), "for `store import`"


@pytest.mark.parametrize("scheme", ["file://", "memory://"])
def test_a_crashed_cluster_recovers_its_rows_after_a_compaction_without_its_configuration(tmp_path, scheme):
    place = f"{scheme}{tmp_path}/log"
    write(tmp_path / "data/output", READINGS, keeps=False, seals=False)
    for path, data in files_in(tmp_path / "data/output").items():
        if path.name.startswith("manifest-"):  # as if the cluster had written to the URI
            write_whole(open_disk(place), slot_folder(0), path.name, data)
            path.unlink()
        elif path.name.startswith("id-"):
            write_whole(open_disk(place), FOLDER, path.name, data)
    (tmp_path / "other").mkdir()
    assert "0 rows sealed" in kittiwake("compact", place, "--config", configured(tmp_path / "other", "output")).output
    assert "sealed 3 rows" in kittiwake("tail", place, "--config", configured(tmp_path, place)).output
    assert "3 rows in 1 segment, 0 problems" in kittiwake("verify", place).output


def test_a_file_uri_seals_the_rows_in_its_own_folder(tmp_path):
    write(tmp_path, READINGS, keeps=False, seals=False)
    assert "sealed 3 rows" in kittiwake("tail", tmp_path.as_uri()).output


@pytest.mark.parametrize("own", ["{}/log", "file://{}/log"])
@pytest.mark.parametrize("named", ["{}/log", "file://{}/log/", "file://localhost{}/log", "{}/link"])
def test_compact_finds_the_running_writer_under_any_name_of_its_folder(tmp_path, own, named):
    path = configured(tmp_path, own.format(tmp_path))
    (tmp_path / "link").symlink_to("log")
    with closing(open_storage(load_config(path)).take_over(0, Claim("run", 1), TidySettings(), once)):
        assert STILL_WRITTEN.text in kittiwake("compact", named.format(tmp_path), "--config", path).output


def running_writer(path, incarnation=1):
    return closing(open_storage(load_config(path)).take_over(0, Claim("run", incarnation), TidySettings(), once))


def elsewhere(tmp_path, place="output"):
    (tmp_path / "elsewhere").mkdir(exist_ok=True)
    return configured(tmp_path / "elsewhere", place)


@pytest.mark.parametrize(
    ("own", "named"),
    [
        ("memory://{}/log", "memory://{}/log"),
        ("file://{}/log", "{}/log"),
        ("file://{}/log", "local://{}/link"),
        ("{}/log", "local://{}/log"),
    ],
)
@pytest.mark.parametrize("way", ["argument", "another cluster's setting"])
def test_compact_refuses_a_running_writer_whose_locks_it_cannot_see(tmp_path, own, named, way):
    path, named = configured(tmp_path, own.format(tmp_path)), named.format(tmp_path)
    (tmp_path / "link").symlink_to("log")
    words = [named, "--config", elsewhere(tmp_path)] if way == "argument" else ["--config", elsewhere(tmp_path, named)]
    with running_writer(path) as log:
        append(log.writer, READINGS)
        refused = kittiwake("compact", *words)
        assert (refused.exit_code, "writer is running or has crashed" in refused.output) == (1, True)
        log.writer.rotate()
        log.writer.seal_all()  # which a fenced writer cannot
    assert kittiwake("compact", *words).exit_code == 0
    assert "3 rows in 1 segment, 0 problems" in kittiwake("verify", named).output


def test_a_fenced_writer_leaves_the_record_of_its_successor(tmp_path):
    path = configured(tmp_path, place := f"memory://{tmp_path}/log")
    with ExitStack() as first, ExitStack() as second:
        first.enter_context(running_writer(path))
        second.enter_context(running_writer(path, 2))
        first.close()
        assert f"files in {tmp_path}/data/output" in kittiwake("compact", place, "--config", elsewhere(tmp_path)).output


def test_left_files_do_not_take_the_log_from_a_writer_with_another_data_directory(tmp_path):
    former = load_config(configured(tmp_path, place := f"memory://{tmp_path}/log"))
    crash(former, 0)
    with running_writer(elsewhere(tmp_path, place)):
        assert "writer is running" in open_storage(former).seal_ended().failed[0]


def test_a_record_that_could_not_be_removed_is_left_to_the_next_command(tmp_path, monkeypatch):
    def unreachable(*_):
        raise OSError("unreachable")

    path = configured(tmp_path, place := f"memory://{tmp_path}/log")
    with monkeypatch.context() as patch, running_writer(path):
        patch.setattr(RemoteDisk, "remove", unreachable)
    assert kittiwake("compact", place, "--config", elsewhere(tmp_path)).exit_code == 1
    assert not open_storage(load_config(path)).seal_ended().failed
    assert kittiwake("compact", place, "--config", elsewhere(tmp_path)).exit_code == 0


@pytest.mark.parametrize(
    ("named", "is_own"),
    [
        ("s3://bucket/log/", True),
        ("s3://bucket/log?region=other", True),
        ("s3://bucket/log?region=other&endpoint_override=127.0.0.1:9", True),
        ("s3://bucket/log?endpoint_override=http://127.0.0.1:10", False),
        ("s3://bucket/log2", False),
    ],
)
def test_a_log_in_object_storage_is_identified_by_its_server_and_path(tmp_path, monkeypatch, named, is_own):
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:9/")
    monkeypatch.setattr("actors.broker.storage.output_storage.open_disk", lambda _: open_disk("memory://unused"))
    with storage_of(named, configured(tmp_path, "s3://bucket/log?endpoint_override=http://127.0.0.1:9")) as storage:
        assert (str(storage.write_ahead) == f"{tmp_path}/data/output") == is_own


def crash(config, rows):
    """Leave a write-ahead file with this many rows, after one row in a segment."""
    with closing(open_storage(config).take_over(0, Claim("crashed", 1), TidySettings(), once)) as log:
        append(log.writer, READINGS[:1])
        log.writer.rotate()
        log.writer.seal_all()
        if rows:
            append(log.writer, READINGS[:rows])
        left = files_in(config.directory)
    for path, data in left.items():
        if path.name.startswith("wal-"):
            path.write_bytes(data)


CHANGES = [("file://{}/old", "file://{}/new"), ("file://{}/old", "output"), ("output", "memory://{}/new")]


@pytest.mark.parametrize("places", CHANGES)
def test_a_changed_path_is_refused_until_the_rows_are_in_their_own_log(tmp_path, places):
    old, new = (load_config(configured(tmp_path, one.format(tmp_path))) for one in places)
    crash(old, 3)
    with pytest.raises(OutputError, match=f"has rows of the log at {open_storage(old).disk}, but output.path is"):
        join_output(new)
    assert "has rows of the log" in open_storage(new).seal_ended().failed[0]
    assert open_storage(old).seal_ended().rows == 3
    join_output(new).close()


def test_a_file_without_rows_does_not_pass_its_offset_to_a_new_log(tmp_path):
    crash(load_config(configured(tmp_path, f"file://{tmp_path}/old")), 0)
    new = load_config(configured(tmp_path, f"file://{tmp_path}/new"))
    with join_output(new), closing(open_storage(new).take_over(0, Claim("run", 1), TidySettings(), once)) as log:
        assert log.writer.next == 0
        assert not log.marks().upto


@pytest.mark.parametrize("case", ["moved", "restored elsewhere", "lost its id", "earlier release"])
def test_a_log_keeps_its_write_ahead_files(tmp_path, case):
    folder = tmp_path / "log"
    crash(load_config(configured(tmp_path, folder.as_uri())), 3)
    if case == "earlier release":
        next(tmp_path.rglob("log-*")).unlink()
    if case in ("lost its id", "earlier release"):
        next(folder.glob("*/id-*")).unlink()
    if case != "lost its id":
        folder = folder.rename(tmp_path / "moved")
    if case == "restored elsewhere":
        retire_ids(open_disk(folder))
    assert open_storage(load_config(configured(tmp_path, folder.as_uri()))).seal_ended().rows == 3
