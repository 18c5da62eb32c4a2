"""Cleanups and the demo keep the files that they did not write."""

import asyncio
import os
from contextlib import nullcontext
from unittest.mock import MagicMock

import pytest

from actors.broker.storage.recording import Recorder
from actors.broker.storage.session_store import delete_sessions
from actors.services.web.console.devices import directory
from actors.tools.demo import proof
from cluster.config import Config, config_from
from cluster.errors import KittiwakeError
from cluster.helpers.files import replace_file
from cluster.output.disk import LocalDisk
from cluster.output.running_lock import join


def old_files(folder, *names):
    folder.mkdir(parents=True, exist_ok=True)
    for name in names:
        (folder / name).write_text("old")
        os.utime(folder / name, (1, 1))


def test_a_fresh_start_keeps_copies_of_session_files(tmp_path):
    kept = {"sessions-0.db.bak", "sessions-0.db.damaged-1", "sessions-monday.db"}
    old_files(tmp_path, "sessions-0.db", "sessions-0.db-wal", "sessions-12.db-shm", *kept)
    delete_sessions(tmp_path)
    assert set(os.listdir(tmp_path)) == kept


def test_the_recorder_deletes_only_its_recordings(tmp_path):
    kept = [f"signals-{2:015}.parquet", "signals-incident.parquet"]
    old_files(tmp_path, f"signals-{1:015}.parquet", *kept)
    Recorder(tmp_path, bytes_max=1)._enforce_size_limit(kept[0])
    assert sorted(os.listdir(tmp_path)) == kept


def test_replacing_a_file_deletes_only_its_drafts(tmp_path):
    old_files(tmp_path, ".users.0123abcd.new", ".users.monday.new")
    replace_file(tmp_path / "users", b"")
    assert sorted(os.listdir(tmp_path)) == [".users.monday.new", "users"]


def test_the_console_deletes_only_its_indexes(tmp_path):
    config = Config(data_directory=str(tmp_path))
    old_files(directory.folder_of(config), "0123456789abcdef.sqlite", "copy.sqlite")
    asyncio.run(directory.Directories(config, None).tidy())
    assert os.listdir(directory.folder_of(config)) == ["copy.sqlite"]


def test_the_demos_report_keeps_an_earlier_output(tmp_path):
    folder, shown = tmp_path / "output", []
    for number in (1, 2):
        old_files(folder, "rows.parquet")
        with join(LocalDisk(folder)), pytest.raises(KittiwakeError, match="a running cluster"):
            proof.with_output(Config(), folder, shown.append)
        proof.with_output(Config(), folder, shown.append)
        assert (tmp_path / f"output.{number}" / "rows.parquet").exists()
        assert shown[-1].endswith(f"output.{number}")
        assert not os.listdir(folder)


def test_the_demo_keeps_the_state_of_a_configured_cluster(tmp_path, monkeypatch):
    launch = MagicMock(side_effect=KittiwakeError("not started"))
    monkeypatch.setattr("actors.launch.launch", launch)
    monkeypatch.setattr("actors.services.web.child.web_child", lambda *_: nullcontext())
    monkeypatch.setattr("actors.services.web.listening.check_page", lambda _: None)
    monkeypatch.setattr(proof, "Oracle", lambda *_: nullcontext())
    sinks = {"chat": {"filter": "true", "webhook": {"url": "http://127.0.0.1:9"}}}
    config = config_from({"data_directory": str(tmp_path), "output": {"path": str(tmp_path / "out")}, "sinks": sinks})
    assert proof.apart_from_stored_data(config, print) is config
    (tmp_path / "sessions-0.db").touch()
    with pytest.raises(KittiwakeError, match="not started"):
        asyncio.run(proof.demo(config, None, 1, lambda: None, lambda _: None))
    (used,) = launch.call_args.args
    assert used.directory == used.output_folder.parent == tmp_path / "kittiwake-demo"
    assert not used.sinks
