"""The output of a private Ray's workers is followed, and their log files take bounded space."""

import os

import pytest

from actors.broker.startup import worker_logs as module
from actors.broker.startup.worker_logs import WorkerLogs

NO_PID = 1 << 23


@pytest.fixture
def followed(tmp_path):
    lines = []
    logs = WorkerLogs(tmp_path, lambda line, pid: lines.append((pid, line)))
    yield logs, lines
    logs.close()


def test_whole_lines_are_shown_once_and_the_rest_at_the_end(tmp_path, followed):
    (logs, lines), pid = followed, os.getpid()
    (tmp_path / "raylet.err").write_text("not of a worker\n")
    with (tmp_path / f"worker-ab12-01000000-{pid}.err").open("ab", buffering=0) as file:
        file.write(b":job_id:01000000\n:actor_name:SliceActor\none\n8 \xc2")
        logs.poll()
        file.write(b"\xb0C\nunfinished")
        logs.poll(scans=True)
    assert lines == [(pid, "one"), (pid, "8 °C")]
    logs.close()
    assert lines[2:] == [(pid, "unfinished")]


def test_a_long_file_is_emptied_when_its_worker_is_quiet(tmp_path, followed, monkeypatch):
    monkeypatch.setattr(module, "FILE_BYTES", 10)
    logs, lines = followed
    path = tmp_path / f"worker-ab12-01000000-{os.getpid()}.err"
    with path.open("ab", buffering=0) as file:
        file.write(b"a long first line\n")
        logs.poll()
        logs.poll()
        file.write(b"next\n")
        logs.poll()
    assert [line for _, line in lines] == ["a long first line", "next"]
    assert path.read_bytes() == b"next\n"


def test_a_long_log_of_ray_itself_is_emptied(tmp_path, followed, monkeypatch):
    monkeypatch.setattr(module, "FILE_BYTES", 10)
    logs, _ = followed
    (tmp_path / "events").mkdir()
    (tmp_path / "raylet.out").write_text("a long warning\n")
    (tmp_path / "gcs_server.out").write_text("short\n")
    logs.poll(scans=True)
    assert [(tmp_path / name).read_text() for name in ("raylet.out", "gcs_server.out")] == ["", "short\n"]


def test_the_target_of_a_link_is_never_emptied(tmp_path, tmp_path_factory, followed, monkeypatch):
    monkeypatch.setattr(module, "FILE_BYTES", 10)
    logs, _ = followed
    (target := tmp_path_factory.mktemp("elsewhere") / "notes").write_text("a long note of the user\n")
    for name in ("raylet.out", f"worker-ab12-01000000-{os.getpid()}.err"):
        (tmp_path / name).symlink_to(target)
        logs.poll(scans=True)
        logs.poll()
    assert target.read_text() == "a long note of the user\n"


def test_a_file_is_followed_after_ray_has_rotated_it(tmp_path, followed):
    logs, lines = followed
    path = tmp_path / f"worker-ab12-01000000-{os.getpid()}.err"
    with path.open("ab", buffering=0) as file:
        logs.poll()
        file.write(b"before\n")
    path.rename(f"{path}.1")
    path.write_bytes(b"after\n")
    logs.poll(scans=True)
    assert [line for _, line in lines] == ["before", "after"]


def test_only_the_last_dead_workers_keep_their_files_and_none_stays_open(tmp_path, followed, monkeypatch):
    monkeypatch.setattr(module, "KEPT_WORKERS", 2)
    logs, lines = followed
    (tmp_path / "events").mkdir()
    (tmp_path / "export_events").mkdir()
    descriptors, files = len(os.listdir("/dev/fd")), []
    for pid in range(NO_PID, NO_PID + 5):
        names = [f"worker-{pid:x}-01000000-{pid}.{kind}" for kind in ("err", "out")]
        names += [f"python-core-worker-{pid:x}_{pid}.log", f"events/event_CORE_WORKER_{pid}.log"]
        files.append([tmp_path / name for name in (*names, f"export_events/event_EXPORT_TASK_{pid}.log")])
        for path in files[-1]:
            path.write_text("last words" if path.suffix == ".err" else "")
        logs.poll(scans=True)
    assert lines == [(pid, "last words") for pid in range(NO_PID, NO_PID + 5)]
    assert {path for path in tmp_path.rglob("*") if path.is_file()} == {*files[-2], *files[-1]}
    assert len(os.listdir("/dev/fd")) <= descriptors
