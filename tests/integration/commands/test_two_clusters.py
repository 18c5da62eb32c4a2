"""A command for one cluster never acts on another, whatever the working directory is or has been copied."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import tempfile
import uuid
from pathlib import Path

import pytest

from actors.broker.process.logs import account
from actors.broker.startup.owners import ForeignDataError, take_data
from actors.broker.storage.output_storage import output_location
from actors.services.pipeline.owning import OwnTables
from bench.common.brokers import KITTIWAKE
from bench.common.servers import unused_port
from cluster.config import load_config
from cluster.output.disk import open_disk, write_whole
from cluster.output.manifest import Claim
from cluster.output.reader import open_log
from cluster.output.slot_log import SlotLog
from tests.support.brokers.edge_commands import write
from tests.support.clients.cli import kittiwake
from tests.support.waiting import wait_for

pytestmark = pytest.mark.full


def configured(folder, **keys):
    folder.mkdir(exist_ok=True)
    return write(folder, name=folder.name, **keys)


@contextlib.contextmanager
def edge(path, *options, log=None):
    """Run `kittiwake edge` in the working directory, and yield its process once it serves."""
    with subprocess.Popen([*KITTIWAKE, "edge", path, *options], stdout=subprocess.PIPE, stderr=log) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline()
            yield process
        finally:
            process.terminate()


def refusal(*words, command="edge"):
    """Return the error of a broker that does not start."""
    result = subprocess.run([*KITTIWAKE, command, *words], capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stdout) == (1, "")
    return result.stderr


def start_log(path, *options):
    """Start and stop a broker, and return its log."""
    with tempfile.TemporaryFile("w+") as log:
        with edge(path, *options, log=log):
            # This line follows the URL on stdout. `pread` leaves the offset that the broker writes at.
            wait_for(lambda: b"ready on" in os.pread(log.fileno(), 1 << 20, 0), "the broker is not ready")
        log.seek(0)
        return log.read()


def selected(path):
    """Return the name of the running cluster that `status` finds for a file or folder, or None."""
    printed = kittiwake("status", "--json", "--config", str(path)).stdout
    return json.loads(printed or "{}").get("name")


@pytest.fixture
def two(tmp_path, monkeypatch):
    """Return the file of a cluster that has never run, from within the folder of `one`, which has."""
    with edge(configured(tmp_path / "one")):
        monkeypatch.chdir(tmp_path / "one")
    return configured(tmp_path / "two")


def test_the_data_beside_the_file_come_before_those_in_the_working_directory(two, tmp_path):
    with contextlib.chdir(tmp_path / "two"), edge(two):
        pass
    before = (tmp_path / "one/data/coordinator.db").read_bytes()
    with edge(two, "--fresh"):
        assert selected(tmp_path / "two/data") == "two"
    assert (tmp_path / "one/data/coordinator.db").read_bytes() == before


def test_the_data_in_the_working_directory_are_used_only_by_name(two, tmp_path):
    data = tmp_path / "one" / "data"
    (data / "owner.json").unlink()  # as an earlier release leaves it
    errors = [refusal(two), refusal(two, "--fresh"), refusal("--config", two, command="up")]
    for words in (["status", "--config"], ["config", "check"], ["user", "list", "--config"]):
        errors.append(kittiwake(*words, two).stderr)
    for error in errors:
        assert str(data) in error
        assert str(tmp_path / "two" / "data") in error
    with edge(two, "--directory", "data"):
        assert selected(data) == selected(two) == "two"
        assert kittiwake("reload", "--config", two).exit_code == 0


def test_commands_for_a_copied_folder_leave_the_original_alone(tmp_path):
    live = configured(tmp_path / "live", users="users.yaml")
    for name in ("acme", "bolt"):
        assert kittiwake("user", "add", name, "--role", "operator", "--config", live).exit_code == 0
    with edge(live) as process:
        subprocess.run(["cp", "-a", tmp_path / "live", tmp_path / "trial"], check=True)
        trial = configured(tmp_path / "trial", users="users.yaml")
        assert kittiwake("user", "remove", "acme", "--config", trial).exit_code == 0
        assert "acme" in kittiwake("user", "list", "--config", live).stdout
        assert "acme" not in kittiwake("user", "list", "--config", trial).stdout
        assert "no cluster 'trial' runs here" in kittiwake("stop", "--config", trial).stderr
        assert "in which no cluster runs" in kittiwake("stop", "--config", str(tmp_path / "trial/data")).stderr
        with edge(trial):
            assert (selected(live), selected(trial)) == ("live", "trial")
        assert process.poll() is None


def test_a_linked_or_moved_folder_still_selects_its_cluster(tmp_path):
    live, moved = tmp_path / "live", tmp_path / "moved"
    with edge(configured(live)):
        (tmp_path / "link").symlink_to(live)
        assert selected(tmp_path / "link/data") == selected(tmp_path / "link/edge.yaml") == "live"
        live.rename(moved)
        assert selected(moved / "edge.yaml") == "live"
        (live / "data").mkdir(parents=True, exist_ok=True)
        shutil.copy(moved / "data/run.json", live / "data")  # as a reload does
        assert selected(moved / "edge.yaml") == "live"
        # A real second cluster would race with this one, which restores its databases at their former path.
        other = json.loads((moved / "data/run.json").read_text()) | {"name": "next", "pid": 1, "secret": "00"}
        (live / "data/run.json").write_text(json.dumps(other))
        assert selected(moved / "edge.yaml") == "live"


@pytest.mark.parametrize("settings", [None, {"data_directory": "data"}])
def test_a_run_file_without_an_absolute_directory_is_trusted(tmp_path, monkeypatch, settings):
    with edge(live := configured(tmp_path / "live")):
        file = tmp_path / "live/data/run.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | {"settings": settings, "file": None}))
        shutil.copytree(tmp_path / "live", tmp_path / "trial")
        monkeypatch.chdir(tmp_path / "trial")
        assert selected(live) == "live"


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_a_second_file_neither_stops_nor_erases_nor_edits_the_cluster_in_its_directory(tmp_path):
    live, trial = (configured(tmp_path / name, data_directory=str(tmp_path / "data")) for name in ("live", "trial"))
    changes = (["stop"], ["reload"], ["user", "add", "ana", "--role", "operator"], ["store", "rollback", "--discard"])

    def check_commands():
        for words in changes:
            result = kittiwake(*words, "--config", trial)
            assert (result.exit_code, "holds the data of cluster 'live'" in result.stderr) == (1, True)

    with edge(live) as process:
        check_commands()
        assert "holds the data of cluster 'live'" in kittiwake("status", "--config", trial).stderr
        assert (selected(trial), process.poll()) == ("live", None)
    before = contents(tmp_path / "data")
    check_commands()
    assert "holds the data of cluster 'live'" in refusal(trial)
    assert "holds the data of cluster 'live'" in refusal("--config", trial, "--fresh", command="up")
    assert contents(tmp_path / "data") == before
    erasing = f"--fresh, run by {account()}, erases cluster 'live', data in {tmp_path / 'data'}: the durable"
    assert erasing in start_log(live, "--fresh")


def test_a_copy_keeps_out_of_the_output_and_the_lake_and_the_original_is_renamed_and_moved(tmp_path):
    shared = {"output": {"path": f"file://{tmp_path}/log"}, "pipeline": {"to": f"{tmp_path}/lake", "supervised": False}}
    with edge(live := configured(tmp_path / "live", **shared)):
        OwnTables(load_config(live))  # as the pipeline's process does
        subprocess.run(["cp", "-a", tmp_path / "live", tmp_path / "trial"], check=True)
        assert "belongs to cluster 'live'" in refusal(str(tmp_path / "trial/edge.yaml"))
    before = contents(tmp_path / "log") | contents(tmp_path / "lake")
    trial = configured(tmp_path / "trial", **shared)
    assert "belongs to cluster 'live'" in refusal(trial)
    for words in (["erase", "anna"], ["rebuild", "readings", "--discard-history"]):
        assert "choose another pipeline.to" in kittiwake("pipeline", *words, "--config", trial).stderr
    assert contents(tmp_path / "log") | contents(tmp_path / "lake") == before
    (tmp_path / "live").rename(tmp_path / "city")
    log = start_log(city := configured(tmp_path / "city", **shared))
    assert "starting cluster 'city'" in log
    assert "continues with the data of 'live'" in log
    OwnTables(load_config(city))
    assert "belongs to cluster 'city'" in refusal(trial)


def test_a_copy_on_another_machine_does_not_start_on_the_output_of_a_running_cluster(tmp_path, monkeypatch):
    live = configured(tmp_path / "live", output={"path": str(tmp_path / "log")})
    start_log(live)
    copy = shutil.copytree(tmp_path / "live", tmp_path / "copy") / Path(live).name
    record = tmp_path / "log/_kittiwake/owner.json"
    with edge(live):
        before = record.read_bytes()
        monkeypatch.setattr(socket, "gethostname", lambda: "elsewhere")
        with pytest.raises(ForeignDataError, match="is being written by cluster 'live'"):
            take_data(load_config(copy), str(copy))
        assert record.read_bytes() == before
    monkeypatch.setattr("cluster.output.leases.PROBE_S", 0.01)
    take_data(load_config(copy), str(copy))
    assert json.loads(record.read_bytes())["host"] == "elsewhere"


@pytest.mark.slow
def test_two_clusters_with_one_bucket(tmp_path, s3):
    place = f"s3://{s3.bucket}/{uuid.uuid4().hex}"
    output = {"path": f"{place}/log", "endpoint": s3.endpoint, "all": True, "segment_age_s": 0.2}
    pipeline = {"to": f"{place}/lake", "endpoint": s3.endpoint, "supervised": False}
    port = unused_port()
    live = configured(tmp_path / "live", output=output, pipeline=pipeline, client_port={"port": port})
    location = output_location(load_config(live))

    def rows():
        return sum(one.rows for one in open_log(location).segments())

    with edge(live):
        OwnTables(load_config(live))
        url = f"kittiwake://127.0.0.1:{port}"
        assert kittiwake("pub", "--url", url, '{"x": 1}', '{"x": 2}').exit_code == 0
        wait_for(lambda: rows() == 2, "the rows are not in the bucket")
        trial = configured(tmp_path / "trial", output=output | {"retention_age_s": 1}, pipeline=pipeline)
        assert "belongs to cluster 'live'" in refusal(trial)
    with pytest.raises(ForeignDataError, match=r"table readings in s3:.* belongs to cluster 'live'"):
        OwnTables(load_config(trial))
    trial = configured(tmp_path / "trial", output={"path": "output"}, pipeline=pipeline | {"tables": {"water": {}}})
    assert not OwnTables(load_config(trial)).refused

    # The same name and path on another machine
    disk = open_disk(location)
    record = json.loads(disk.read("_kittiwake/owner.json")) | {"host": "elsewhere"}
    write_whole(disk, "_kittiwake", "owner.json", json.dumps(record).encode())
    (lease,) = (name for name in disk.names("_kittiwake") if name.startswith("retention-"))
    shutil.rmtree(tmp_path / "live")
    twin = configured(tmp_path / "live", output=output | {"retention_age_s": 1})
    with open(tmp_path / "log", "w") as log, edge(twin, log=log):
        wait_for(lambda: "beyond its retention" in kittiwake("status", "--config", twin).stdout, "nothing is held")
        assert (kittiwake("status", "--config", twin).exit_code, rows()) == (0, 2)
    assert f"until you delete {place}/log/_kittiwake/{lease}" in (tmp_path / "log").read_text()
    disk.remove(f"_kittiwake/{lease}")
    with edge(twin):
        wait_for(lambda: not rows(), "the rows do not expire")


def test_a_running_cluster_is_unhealthy_once_another_machine_has_taken_its_output(tmp_path):
    port, output = unused_port(), {"path": f"file://{tmp_path}/log", "all": True, "segment_age_s": 0.2}
    with edge(live := configured(tmp_path / "live", output=output, client_port={"port": port})):
        record = tmp_path / "log/_kittiwake/owner.json"
        record.write_text(json.dumps(json.loads(record.read_text()) | {"host": "elsewhere", "id": "00"}))
        SlotLog(open_disk(tmp_path / "log"), 0, Claim("another run"))
        kittiwake("pub", "--url", f"kittiwake://127.0.0.1:{port}", '{"x": 1}')
        wait_for(lambda: "a cluster on elsewhere" in kittiwake("status", "--config", live).stdout, "no report")
        assert kittiwake("status", "--config", live).exit_code == 1


def test_changes_name_their_cluster_on_stderr(tmp_path):
    with edge(live := configured(tmp_path / "live")):
        line = f"kittiwake: cluster 'live', data in {tmp_path / 'live/data'}\n"
        for words in ("reload --json", "abort", "condition remove x", "sink prune", "user add ana --role operator"):
            for options in ([], ["--config", live]):
                result = kittiwake(*words.split(), *options)
                assert (result.stderr.count(line), line in result.stdout) == (1, False), words
        assert line not in kittiwake("user", "list").stderr


def test_an_emptied_file_still_selects_its_cluster_and_is_not_backed_up(tmp_path):
    with edge(live := configured(tmp_path / "live")):
        (tmp_path / "live/edge.yaml").write_text("")
        assert "is empty" in kittiwake("backup", str(tmp_path / "b.zip"), "--config", live).stderr
    assert kittiwake("restore", str(tmp_path / "b.zip"), "--directory", str(tmp_path / "new")).exit_code == 0
    assert load_config(tmp_path / "new/broker.yaml").name == "live"
