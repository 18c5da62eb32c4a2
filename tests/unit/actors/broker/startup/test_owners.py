"""A renamed, moved or restored cluster keeps its data, and a second cluster does not get them."""

import json
import os
import shutil
import socket
import time

import pytest

from actors.broker.startup.owners import ForeignDataError, take_data, take_output
from actors.broker.storage.owner_records import recorded_owner
from actors.broker.storage.store import CoordinatorStore
from actors.services.pipeline.loader import Loader
from actors.services.pipeline.owning import OwnTables
from actors.services.pipeline.places import log_of
from actors.tools.backup.making import make_backup
from actors.tools.backup.restoring import restore_backup
from cluster.config import config_from, load_config
from cluster.config.pipeline import TableSettings
from cluster.health.verdict import warnings_in
from cluster.output.disk import LocalDisk
from cluster.output.identity import ensure_id
from cluster.output.leases import LEASE_S
from cluster.spark.pipeline.columns import FIXED
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.state import first_state
from cluster.spark.pipeline.status import view_of
from tests.support.clients.cli import kittiwake


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that writes a configuration with the one shared output and lake, and takes its data."""
    monkeypatch.setattr("cluster.output.leases.PROBE_S", 0.01)

    def take(file, name, directory="data", *, fresh=False, shares=True, tables=None):
        path = tmp_path / file
        shared = {"output": {"path": f"file://{tmp_path}/log"}, "pipeline": {"to": f"{tmp_path}/lake"}}
        shared["pipeline"] |= {"tables": tables} if tables else {}
        path.parent.mkdir(exist_ok=True)
        path.write_text(json.dumps({"name": name, "data_directory": directory} | (shared if shares else {})))
        config = load_config(path)
        config.directory.mkdir(exist_ok=True)
        take_data(config, str(path), fresh=fresh)
        if shares:
            OwnTables(config)
        return config

    return take


@pytest.fixture
def live(start):
    return start("live/a.yaml", "live")


@pytest.mark.parametrize("fresh", [False, True])
def test_a_cluster_is_renamed_in_its_file(start, live, fresh):
    start("live/a.yaml", "city", fresh=fresh)


@pytest.mark.parametrize("name", ["live", "city"])
def test_a_cluster_is_moved(start, live, tmp_path, name):
    (tmp_path / "live").rename(tmp_path / "new")
    start("new/a.yaml", name)


@pytest.mark.parametrize("name", ["live", "city"])
def test_a_cluster_is_moved_by_copying_its_data(start, live, tmp_path, name):
    shutil.copytree(live.directory, tmp_path / "live/disk")
    start("live/a.yaml", name, "disk")


def test_a_cluster_is_renamed_in_a_new_container_or_moved_to_another_machine(start, live, tmp_path, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "second")
    start("live/a.yaml", "city")
    monkeypatch.setattr(socket, "gethostname", lambda: "third")
    shutil.copytree(tmp_path / "live", tmp_path / "new")
    with pytest.raises(ForeignDataError, match="cluster 'city'"):
        start("new/a.yaml", "trial")
    start("new/a.yaml", "city")


@pytest.mark.parametrize("host", [None, "next-container"])
def test_a_cluster_that_has_lost_its_directory_continues_its_output(start, live, monkeypatch, host):
    if host:
        monkeypatch.setattr(socket, "gethostname", lambda: host)
    shutil.rmtree(live.directory)
    with pytest.raises(ForeignDataError):
        start("live/a.yaml", "trial")
    start("live/a.yaml", "live")


def test_a_linked_file_can_point_to_a_renamed_version(tmp_path):
    link = tmp_path / "broker.yaml"
    for name in ("live", "city"):
        (target := tmp_path / f"{name}.yaml").write_text(f"name: {name}\ndata_directory: .")
        link.unlink(missing_ok=True)
        link.symlink_to(target)
        take_data(load_config(link), str(link))
    assert recorded_owner(tmp_path).name == "city"


def test_a_restored_cluster_returns_to_its_output_on_another_machine(start, live, tmp_path, monkeypatch):
    CoordinatorStore(live.directory / "coordinator.db").close()
    make_backup(live, tmp_path / "live/a.yaml", tmp_path / "b.zip", with_output=False)
    restore_backup(tmp_path / "b.zip", tmp_path / "new")
    monkeypatch.setattr(socket, "gethostname", lambda: "second")
    start("new/broker.yaml", "live", ".")


@pytest.mark.parametrize("host", [None, "second"])
@pytest.mark.parametrize("name", ["live", "trial"])
def test_a_copied_configuration_gets_no_output(start, live, monkeypatch, name, host):
    if host:
        monkeypatch.setattr(socket, "gethostname", lambda: host)
    with pytest.raises(ForeignDataError, match=r"belongs to cluster 'live'.*output\.path"):
        start("trial/a.yaml", name)


def test_a_renamed_copy_gets_no_output_even_if_the_original_is_away(start, live, tmp_path):
    shutil.copytree(tmp_path / "live", tmp_path / "trial")
    start("trial/a.yaml", "trial", shares=False)
    (tmp_path / "live").rename(tmp_path / "away")
    with pytest.raises(ForeignDataError):
        start("trial/a.yaml", "trial")


def test_a_file_that_is_gone_allows_a_rename_but_no_erasure(start, live, tmp_path):
    with pytest.raises(ForeignDataError, match="configures"):
        start("live/b.yaml", "city")
    (tmp_path / "live/a.yaml").unlink()
    with pytest.raises(ForeignDataError, match="start once without --fresh"):
        start("live/b.yaml", "city", fresh=True)
    start("live/b.yaml", "city")


@pytest.mark.parametrize("content", [None, "{"])
def test_data_without_a_readable_record_are_adopted(start, live, tmp_path, content):
    records = list(tmp_path.rglob("owner.json"))
    assert len(records) == 3
    for record in records:
        record.unlink() if content is None else record.write_text(content)
    start("live/b.yaml", "city")
    assert {json.loads(record.read_text())["name"] for record in records} == {"city"}


def test_the_output_of_an_earlier_cluster_with_a_store_is_not_adopted(start, tmp_path):
    (tmp_path / "log/_kittiwake").mkdir(parents=True)
    (tmp_path / "log/_kittiwake/store").write_text("live")
    with pytest.raises(ForeignDataError, match="'live', which has a store"):
        start("trial/a.yaml", "trial")
    assert not list(tmp_path.rglob("owner.json"))


def test_neither_a_demo_nor_a_pipeline_starts_on_the_data_of_another_cluster(live, tmp_path, monkeypatch):
    places = {"output": {"path": live.output.path}, "pipeline": {"to": f"{tmp_path}/lake"}}
    trial = config_from({"name": "live", "data_directory": str(tmp_path / "trial"), **places})
    with pytest.raises(ForeignDataError):
        take_output(trial)
    loader = Loader(trial, lambda: None)
    monkeypatch.setattr(loader, "_pause_after_failure", lambda: next(iter(())))
    with pytest.raises(StopIteration):
        loader.run()
    assert "choose another pipeline.to" in loader.report().error


def test_a_command_without_a_file_names_the_owner_of_the_default_directory(start, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    load_config(None).directory.mkdir(parents=True)
    start("a.yaml", "live", str(load_config(None).directory), shares=False)
    assert "cluster 'live', data in" in kittiwake("user", "add", "ana", "--role", "operator").stderr
    with pytest.raises(ForeignDataError):
        take_data(load_config(None), None)


def lake_user(tmp_path, name, **tables):
    """Return the configuration of a started cluster that has its own output, and these tables in the shared lake."""
    pipeline = {"to": f"{tmp_path}/lake", "tables": tables}
    config = config_from(
        {"name": name, "data_directory": str(tmp_path / name), "output": {"path": "output"}, "pipeline": pipeline}
    )
    config.directory.mkdir(exist_ok=True)
    take_data(config, None)
    return config


def test_clusters_share_a_lake_but_no_table(tmp_path):
    OwnTables(lake_user(tmp_path, "north", air={"every": ["15m"]}))
    south = OwnTables(lake_user(tmp_path, "south", air={}, air_15m={}, water={}))
    assert list(south.permitted().settings.tables) == ["water"]
    with pytest.raises(ForeignDataError, match=r"table air in .* belongs to cluster 'north'.*_owner/air/owner.json"):
        south.check("air")


def test_the_record_of_a_whole_lake_covers_only_its_tables_until_its_owner_replaces_it(tmp_path):
    OwnTables(north := lake_user(tmp_path, "north", air={}))
    records = tmp_path / "lake/_owner"
    (records / "air/owner.json").rename(records / "owner.json")  # as 0.25 leaves it
    shutil.rmtree(records / "air")
    for table in ("air", "soil"):
        (tmp_path / "lake" / table / "_delta_log").mkdir(parents=True)
    south = lake_user(tmp_path, "south", air={}, soil={}, water={})
    own = OwnTables(south)
    assert list(own.refused) == ["air", "soil"]
    OwnTables(north)
    assert list(OwnTables(south).refused) == ["air", "soil"]


def test_a_dropped_table_without_a_record_stays_with_the_cluster_whose_output_it_has_read(tmp_path):
    north, south = lake_user(tmp_path, "north", air={}), lake_user(tmp_path, "south", soil={}, sand={})
    for config, name in ((north, "soil"), (south, "sand")):  # as a release before 0.25 leaves them
        ensure_id(LocalDisk(config.output_folder))
        state = first_state(TableSettings(), view_of(log_of(config)))
        Table(LocalDisk(tmp_path / "lake"), name).reset(FIXED, state)
    (tmp_path / "lake/notes").mkdir()
    OwnTables(north)
    own = OwnTables(south)
    assert list(own.refused) == ["soil"]


def test_a_new_lake_and_a_new_output_are_private(tmp_path, start):
    former = os.umask(0o022)
    try:
        start("live/a.yaml", "live")
    finally:
        os.umask(former)
    assert [(tmp_path / name).stat().st_mode & 0o777 for name in ("lake", "log")] == [0o700, 0o700]


def test_a_copy_on_another_machine_expires_nothing_in_a_table_without_a_lease(start, live, tmp_path, monkeypatch):
    for lease in (tmp_path / "lake/_owner").glob("*/retention-*"):  # as 0.25 leaves it
        lease.unlink()
    (name,) = live.pipeline.tables
    shutil.copytree(tmp_path / "live", tmp_path / "trial")
    monkeypatch.setattr(socket, "gethostname", lambda: "second")
    own = OwnTables(start("trial/a.yaml", "live", tables={name: {"rows_retention_s": "1h"}}))
    assert own.permitted().settings.tables[name].rows_retention_s is None


def test_a_table_keeps_the_longest_retention_of_the_clusters_that_may_still_run(start, monkeypatch):
    live = start("live/a.yaml", "live", tables={"air": {"rows_retention_s": "30d"}})
    shutil.rmtree(live.directory)
    monkeypatch.setattr(socket, "gethostname", lambda: "second")
    short = {"rows_retention_s": "1h", "aggregates_retention_s": "1h"}
    own = OwnTables(start("live/a.yaml", "live", tables={"air": short}))

    def retention():
        table = own.permitted().settings.tables["air"]
        return table.rows_retention_s, table.aggregates_retention_s

    assert retention() == (30 * 86_400, None)
    (warning,) = warnings_in({"pipeline": {"held": own.permitted().held}})
    assert "table air keeps its data beyond their retention: a cluster on" in warning.text
    later_s = time.time() + LEASE_S
    monkeypatch.setattr(time, "time", lambda: later_s)
    assert (retention(), own.permitted().held) == ((3600, 3600), {})
