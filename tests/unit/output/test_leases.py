"""A cluster that continues another one's output deletes only what that one would, until its lease ends."""

import errno
import shutil
import socket
import time

import pytest

from actors.broker.startup.owners import take_data
from actors.broker.storage.output_storage import open_storage
from actors.broker.storage.output_writer import tidy_settings
from actors.broker.storage.owner_records import output_leases
from actors.broker.storage.waiting import once
from cluster.config import config_from
from cluster.output import leases
from cluster.output.disk import LocalDisk
from cluster.output.leases import LEASE_S, UNKNOWN_S
from cluster.output.manifest import Claim
from cluster.output.slot_log import SlotLog
from cluster.output.tidying import Tidying
from tests.support.output.rows import NOON_US, append, readings

DAY_S = 86_400
START_S = NOON_US / 1e6 + 2 * DAY_S


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts the cluster `city` on a host. Its output has rows that are two days old."""
    append(tmp_path / "log", 0, readings(0, 5))
    monkeypatch.setattr(time, "time", lambda: START_S)
    monkeypatch.setattr(leases, "PROBE_S", 0.01)  # no other cluster runs that could answer

    def on(host, *, data="lost", **limits):
        monkeypatch.setattr(socket, "gethostname", lambda: host)
        output = {"path": str(tmp_path / "log"), **limits}
        config = config_from({"name": "city", "data_directory": str(tmp_path / "data"), "output": output})
        if data != "kept" and config.directory.exists():
            former = config.directory.rename(tmp_path / f"before-{host}")
            if data == "copied":
                shutil.copytree(former, config.directory)
        config.directory.mkdir(exist_ok=True)
        take_data(config, None)
        return config

    return on


def tidied(config, after_s=0):
    """Run retention on a disk that counts as full, and return whether the rows are left, and why."""
    disk = LocalDisk(config.output_folder)
    log = SlotLog(disk, 0, Claim("run"))
    tidying = Tidying(log, tidy_settings(config, output_leases(config, disk)))
    tidying.free(START_S + after_s)
    assert tidying.held_bytes == sum(disk.size(path) for path in log.manifest.segments)
    return tidying.held_reason


@pytest.mark.parametrize("data", ["lost", "copied"])
@pytest.mark.parametrize("limit", ["retention_age_s", "retention_bytes"])
def test_a_successor_keeps_the_rows_until_the_former_cluster_has_been_silent_for_a_week(start, data, limit):
    start("live", retention_age_s="30d")
    trial = start("trial", data=data, **{limit: 50})
    assert "a cluster on live" in tidied(trial, LEASE_S - 1)
    assert not tidied(trial, LEASE_S)


def test_a_running_cluster_renews_its_lease(start, monkeypatch):
    live = start("live")
    running = output_leases(live, LocalDisk(live.output_folder))
    trial = start("trial", retention_age_s="1d")
    monkeypatch.setattr(time, "time", lambda: START_S + LEASE_S)
    running.renew()
    assert tidied(trial, LEASE_S + 1)


def test_containers_without_a_volume_apply_their_retention_at_once_and_leave_few_files(start, tmp_path):
    for number in range(5):
        config = start(f"container-{number}", retention_age_s="1d")
    assert not tidied(config)
    assert len(list(tmp_path.rglob("retention-*"))) == 2


def test_a_container_with_a_volume_lowers_its_retention_at_once(start):
    start("first")
    assert not tidied(start("second", data="kept", retention_age_s="1d"))


@pytest.mark.parametrize("data", ["lost", "copied", "kept"])
def test_everything_is_kept_for_a_day_for_another_cluster_whose_release_has_no_lease(start, tmp_path, data):
    start("live")
    next(tmp_path.rglob("retention-*")).unlink()
    trial = start("trial", data=data, retention_age_s="1d")
    assert bool(tidied(trial, UNKNOWN_S - 1)) == (data != "kept")
    assert not tidied(trial, UNKNOWN_S)


def test_a_start_on_a_full_disk_succeeds_and_keeps_the_rows(start, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "full")

    start("live")
    monkeypatch.setattr(leases, "write_shared", full)
    monkeypatch.setattr("actors.broker.storage.output_storage.probe_space", lambda _: True)
    trial = start("trial", retention_bytes=50)
    storage = open_storage(trial)
    storage.take_over(0, Claim("run"), tidy_settings(trial, output_leases(trial, storage.disk)), once).close()
    assert tidied(trial)
