"""Local clusters are discovered through their run files, and dead clusters are ignored."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from actors.broker.startup.run_files import (
    RunFile,
    links,
    read_run_file,
    remove_run_file,
    run_path,
    running,
    started_at,
    write_run_file,
)
from cluster.config import ClientPort, Config, RaySettings
from cluster.errors import KittiwakeError


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Use an empty home directory, so that no other cluster is discovered."""
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return tmp_path / "home"


def cluster(folder: Path, pid: int | None = None, **settings: object) -> Config:
    """Write the run files of a cluster owned by process `pid`, by default this process."""
    config = Config(name=folder.name, data_directory=str(folder), **settings)
    write_run_file(config, RunFile(folder.name, pid or os.getpid(), "127.0.0.1", 1, "00", []))
    return config


def ended_process() -> int:
    done = subprocess.Popen([sys.executable, "-c", ""])
    done.wait()
    return done.pid


def test_a_run_file_goes_with_the_process_that_wrote_it(tmp_path: Path) -> None:
    config = cluster(tmp_path / "lab")
    assert run_path(config).stat().st_mode & 0o777 == 0o600
    assert read_run_file(config).pid == os.getpid()
    assert [one.config for one in running()] == [config]
    cluster(tmp_path / "lab", os.getpid() + 1)
    remove_run_file(config)
    assert read_run_file(config).pid == os.getpid() + 1
    cluster(tmp_path / "lab")
    remove_run_file(config)
    assert not run_path(config).exists()
    assert list(links().iterdir()) == []
    remove_run_file(config)


def test_a_cluster_is_found_with_the_settings_in_force(tmp_path: Path) -> None:
    config = cluster(tmp_path / "lab", client_port=ClientPort(port=7500))
    (one,) = running()
    assert (one.run.name, one.config) == ("lab", config)
    with pytest.raises(KittiwakeError, match=r"no cluster 'other' runs here, with data in .*; running: 'lab' "):
        read_run_file(Config(name="other", data_directory=str(tmp_path / "other")))


def test_one_that_is_gone_is_not_found(tmp_path: Path) -> None:
    cluster(tmp_path / "killed", ended_process())
    moved = cluster(tmp_path / "moved")
    run_path(moved).unlink()
    assert running() == []
    assert len(list(links().iterdir())) == 1, "a link to nothing is removed"


def test_another_process_with_its_number_is_not_it(tmp_path: Path) -> None:
    config = cluster(tmp_path / "lab")
    run = read_run_file(config)
    assert run.started == started_at(os.getpid())
    run_path(config).write_bytes(msgspec.json.encode(msgspec.structs.replace(run, started=1)))
    assert running() == []
    assert started_at(ended_process()) is None


def test_on_a_given_ray_cluster_it_outlives_the_command_that_started_it(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as coordinator:
        config = cluster(tmp_path / "lab", ended_process(), ray=RaySettings(address="auto"))
        run = msgspec.structs.replace(read_run_file(config), port=coordinator.getsockname()[1])
        run_path(config).write_bytes(msgspec.json.encode(run))
        assert [one.run.name for one in running()] == ["lab"]
    assert running() == []


def test_the_default_cluster_of_an_older_version_is_found(home: Path) -> None:
    folder = home / ".local/state/kittiwake/local"
    folder.mkdir(parents=True)
    old = {"name": "local", "pid": os.getpid(), "host": "127.0.0.1", "port": 1, "secret": "00", "endpoints": []}
    (folder / "run.json").write_bytes(msgspec.json.encode(old))
    (one,) = running()
    assert (one.run.name, one.config.directory, one.config.output.path) == ("local", folder, "output")


def test_where_links_cannot_be_written_the_cluster_is_found_by_its_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "file"))
    config = cluster(tmp_path / "lab")
    assert running() == []
    assert read_run_file(config).name == "lab"
