"""Cluster selection by commands: the one specified, else the only one running, else the default among several."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

import actors.broker.clients.admin_client
import cluster.client
from actors.broker.startup.run_files import RunFile, write_run_file
from actors.cli import main
from cluster.config import ClientPort, Config
from tests.support.clients.fake_broker import FakeBroker

Start = Callable[..., Config]


@pytest.fixture(autouse=True)
def asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Use an empty home directory; return a list that records the data directory of each cluster queried."""
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    folders: list[str] = []

    class Admin:
        async def abort(self) -> dict[str, Any]:
            return {}

    def open_admin(config: Config) -> Admin:
        folders.append(config.directory.name)
        return Admin()

    monkeypatch.setattr(actors.broker.clients.admin_client, "open_admin", open_admin)
    return folders


@pytest.fixture
def broker(monkeypatch: pytest.MonkeyPatch) -> FakeBroker:
    fake = FakeBroker()
    monkeypatch.setattr(cluster.client, "connect", fake.connect)
    return fake


@pytest.fixture
def start(tmp_path: Path) -> Start:
    """Return a function that writes the run files of a cluster with a configuration file, and returns its settings."""

    def started(name: str, port: int, folder: str | None = None, host: str = "127.0.0.1") -> Config:
        directory = tmp_path / (folder or name)
        config = Config(name=name, data_directory=str(directory), client_port=ClientPort(port=port, host=host))
        write_run_file(config, RunFile(name, os.getpid(), "127.0.0.1", 1, "00", [f"kittiwake://{host}:{port}"]))
        return config

    return started


def kittiwake(*arguments: str, stdin: str | None = None) -> Result:
    return CliRunner().invoke(main, arguments, input=stdin, catch_exceptions=False)


def abort(*arguments: str) -> Result:
    """Run `abort`, as an arbitrary example of a command that contacts a cluster."""
    return kittiwake("abort", "--json", *arguments)


def test_the_one_that_runs_is_found_whatever_its_configuration(
    start: Start, asked: list[str], broker: FakeBroker
) -> None:
    start("lab", 7500)
    assert abort().exit_code == 0
    assert asked == ["lab"]
    result = kittiwake("pub", stdin='{"a": 1}')
    assert broker.urls == ["kittiwake://127.0.0.1:7500"]
    assert result.stderr.splitlines()[0] == "kittiwake: cluster 'lab' at kittiwake://127.0.0.1:7500"


def test_what_is_given_goes_first(
    start: Start, asked: list[str], broker: FakeBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start("lab", 7500)
    start("roof", 7600)
    mine = tmp_path / "mine.yaml"
    mine.write_text(f"name: roof\ndata_directory: {tmp_path / 'roof'}\nclient_port: {{port: 7600}}\n")
    (tmp_path / "link").symlink_to(tmp_path / "roof")
    for given in (str(mine), "roof", str(tmp_path / "roof"), str(tmp_path / "link")):
        assert abort("--config", given).exit_code == 0
        monkeypatch.setenv("KITTIWAKE_CONFIG", given)
        assert abort().exit_code == 0
        assert abort("--config", "lab").exit_code == 0
        assert asked == ["roof", "roof", "lab"]
        asked.clear()
        kittiwake("pub", stdin='{"a": 1}')
    monkeypatch.setenv("KITTIWAKE_URL", "kittiwake://elsewhere:1")
    kittiwake("pub", stdin='{"a": 1}')
    kittiwake("pub", "--url", "kittiwake://there:2", stdin='{"a": 1}')
    roof = "kittiwake://127.0.0.1:7600"
    assert broker.urls == [roof, roof, roof, roof, "kittiwake://elsewhere:1", "kittiwake://there:2"]


def test_of_several_the_usual_one_is_meant_and_the_others_are_named(
    start: Start, asked: list[str], broker: FakeBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    usual = start("local", 7400, "home/.local/state/kittiwake/local")
    start("lab", 7500)
    result = abort()
    assert asked == ["local"]
    assert result.stderr.splitlines() == [
        f"kittiwake: cluster 'local', data in {usual.directory}",
        "kittiwake: this is cluster 'local'; others run here: --config lab",
    ]
    assert json.loads(result.stdout) == {}
    assert "others run here: --url kittiwake://127.0.0.1:7500" in kittiwake("pub", stdin='{"a": 1}').stderr
    monkeypatch.setenv("KITTIWAKE_URL", "kittiwake://localhost:7500")
    abort()
    assert asked == ["local", "lab"]
    assert broker.urls == ["kittiwake://127.0.0.1:7400"]


def test_an_ambiguous_choice_lists_the_clusters(start: Start, asked: list[str], broker: FakeBroker) -> None:
    lab, roof = start("lab", 7500), start("roof", 7600)
    for result, option in ((abort(), "--config NAME"), (kittiwake("pub", stdin='{"a": 1}'), "--url URL")):
        assert result.exit_code == 1
        assert result.stderr.splitlines() == [
            f"Error: 2 clusters are running here; select one: {option}",
            f"  lab  at kittiwake://127.0.0.1:7500, data in {lab.directory}",
            f"  roof  at kittiwake://127.0.0.1:7600, data in {roof.directory}",
        ]
    assert asked == broker.urls == []


def test_clusters_of_one_name_are_distinguished_by_their_folders(
    start: Start, asked: list[str], tmp_path: Path
) -> None:
    start("lab", 7500, "a")
    start("lab", 7600, "b")
    result = abort("--config", "lab")
    assert result.exit_code == 1
    assert "several clusters are called 'lab'" in result.stderr
    assert str(tmp_path / "b") in result.stderr
    abort("--config", str(tmp_path / "b"))
    assert asked == ["b"]


def test_one_that_listens_everywhere_is_reached_by_loopback(start: Start, broker: FakeBroker) -> None:
    start("lab", 7400, host="0.0.0.0")
    result = kittiwake("pub", stdin='{"a": 1}')
    assert broker.urls == ["kittiwake://127.0.0.1:7400"]
    assert result.stderr == "1 reading published, 0 refused, 0 bad lines\n"


def test_where_none_runs_the_defaults_stay(asked: list[str], broker: FakeBroker, tmp_path: Path) -> None:
    abort()
    kittiwake("pub", stdin='{"a": 1}')
    assert (asked, broker.urls) == (["local"], ["kittiwake://127.0.0.1:7400"])
    result = abort("--config", str(tmp_path))
    assert (result.exit_code, "a folder in which no cluster runs" in result.stderr) == (2, True)
    result = abort("--config", "absent")
    assert (result.exit_code, result.stderr) == (
        1,
        "Error: absent: there is no such file, and no cluster of this name runs\n",
    )


def test_a_data_directory_is_enough_where_no_links_could_be_written(
    start: Start, asked: list[str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "state").write_text("no folder")
    lab = start("lab", 7500)
    assert caplog.messages[0].endswith(
        f": status, stop and others find this cluster only with --config {lab.directory}"
    )
    assert abort("--config", str(lab.directory)).exit_code == 0
    assert asked == ["lab"]


def test_a_filter_alone_needs_no_choice(start: Start) -> None:
    start("lab", 7500)
    start("roof", 7600)
    assert kittiwake("why", "a > 0", "-", stdin='{"a": 1}').exit_code == 0


def test_a_folder_without_a_cluster_does_not_hide_a_name(
    start: Start, asked: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start("trial", 7500, "elsewhere")
    (tmp_path / "trial").mkdir()
    monkeypatch.chdir(tmp_path)
    assert abort("--config", "trial").exit_code == 0
    assert asked == ["elsewhere"]
