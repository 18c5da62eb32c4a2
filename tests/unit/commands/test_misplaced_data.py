"""A cluster runs with data under its working directory, as 0.26 did, and not beside its configuration file."""

import shutil
import subprocess

import msgspec
import pytest
from click.testing import CliRunner

from actors.broker.startup.run_files import ConfigFile, RunFile, running, write_run_file
from actors.broker.storage.owner_records import OWNER_FILE, Owner
from actors.cli import main
from cluster.config import Config
from cluster.config.sections import DATA_FILE


@pytest.fixture
def file(tmp_path, monkeypatch):
    """Yield conf/b.yaml, while a process in its parent folder is registered as its cluster, with the data in data/."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    path, data = tmp_path / "conf/b.yaml", tmp_path / "data"
    path.parent.mkdir()
    path.write_text("name: old\ndata_directory: data\n")
    monkeypatch.chdir(path.parent)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=tmp_path) as launcher:
        run = RunFile("old", launcher.pid, "127.0.0.1", 0, "", [], file=ConfigFile(str(path), {}))
        write_run_file(Config(name="old", data_directory=str(data)), run)
        (data / DATA_FILE).touch()
        record_owner(data, file_directory=data)
        yield path


def record_owner(data, file_directory):
    (data / OWNER_FILE).write_bytes(msgspec.json.encode(Owner("old", file_directory=str(file_directory))))


@pytest.mark.parametrize(
    "command",
    ["config check", "config show service --config", "config show edge-service --config", "up --config", "edge"],
)
def test_the_file_is_refused_from_another_folder(file, tmp_path, command):
    result = CliRunner().invoke(main, [*command.split(), file.name])
    assert (result.exit_code, result.stdout) == (1, "")
    assert f"data_directory is {tmp_path}/conf/data, but " in result.stderr
    assert f"has its data in {tmp_path}/data, " in result.stderr


@pytest.mark.parametrize("directory", ["other", "../data", "{0}/data", "{0}/conf/data"])
def test_a_changed_data_directory_is_accepted(file, tmp_path, directory):
    file.write_text(f"name: old\ndata_directory: {directory.format(tmp_path)}\n")
    assert CliRunner().invoke(main, ["config", "check", file.name]).stdout == "b.yaml is valid\n"


def test_data_that_an_option_has_selected_are_not_misplaced(file, tmp_path):
    record_owner(tmp_path / "data", file_directory=tmp_path / "conf/data")
    assert CliRunner().invoke(main, ["config", "check", file.name]).stdout == "b.yaml is valid\n"


@pytest.mark.parametrize(("folder", "is_moved"), [(".", False), ("conf", False), (".", True)])
def test_the_file_still_stops_the_cluster(file, tmp_path, monkeypatch, folder, is_moved):
    monkeypatch.chdir(tmp_path / folder)
    given = file.rename(file.with_name("moved.yaml")) if is_moved else file
    result = CliRunner().invoke(main, ["stop", "--config", str(given)])
    assert "ending cluster 'old'" in result.stderr
    assert running() == []


@pytest.mark.parametrize("is_copy", [True, False])
def test_the_file_of_another_cluster_stops_nothing(file, tmp_path, monkeypatch, is_copy):
    monkeypatch.chdir(tmp_path)
    other = shutil.copy(file, file.with_name("other.yaml"))
    if not is_copy:
        other.write_text("name: other\ndata_directory: data\n")
        file.unlink()
    result = CliRunner().invoke(main, ["stop", "--config", str(other)])
    assert f"stop it first, and then move them to {tmp_path}/conf/data " in result.stderr
    assert len(running()) == 1
