"""A gateway whose files or upstream are damaged, deleted or restored."""

import contextlib
import sqlite3
from pathlib import Path

import pytest

from actors.broker.storage.damage import damaged_files
from actors.broker.storage.database import StoreError
from actors.broker.storage.start_check import replace_damaged_state
from actors.tools.backup.making import make_backup
from actors.tools.backup.restoring import restore_backup
from cluster import connect
from tests.support.brokers.edge import edge_broker, edge_config
from tests.support.brokers.edge_commands import edge, status_when, write
from tests.support.conversation import conversation
from tests.support.waiting import take


@pytest.mark.full
@pytest.mark.parametrize("name", ["outbox.db", "inbox.db", "sessions-0.db", "coordinator.db"])
@conversation
async def test_a_damaged_file_is_moved_aside_and_reported_and_the_site_is_served(tmp_path, caplog, name):
    async with edge_broker(tmp_path / "city") as city, connect(city.url) as app:
        readings = await app.subscribe("exists n")
        path = write(tmp_path, upstream=city.url, down="exists on", outbox={"send": "all"})
        async with edge(path) as home, connect(home.url) as sensor:
            await sensor.publish({"n": 1})
            await status_when(path, lambda one: one["up"]["sent"])
        file = tmp_path / "data" / name
        file.write_bytes(bytes(file.stat().st_size))
        async with edge(path) as home, connect(home.url) as sensor:
            await sensor.publish({"n": 2})
            assert [one.attributes["n"] for one in await take(readings, 2)] == [1, 2]
            await status_when(path, lambda one: f"{file}.damaged-1" in one["up"]["damaged"] + one["down"]["damaged"])
    assert f"{name} was damaged (file is not a database)" in caplog.text


@conversation
async def test_an_edge_without_an_upstream_is_unhealthy_until_the_damaged_file_is_deleted(tmp_path):
    (tmp_path / "coordinator.db").write_bytes(bytes(4096))
    async with edge_broker(tmp_path) as home:
        (fault,) = home.coordinator.faults()
        assert "coordinator.db was damaged" in fault.text
        assert "coordinator.db.damaged-1" in fault.advice
        (tmp_path / "coordinator.db.damaged-1").unlink()
        assert not home.coordinator.faults()


@pytest.mark.full
@conversation
async def test_a_site_is_served_although_every_file_in_its_directory_is_zeroed(tmp_path):
    async with edge_broker(tmp_path / "city") as city, connect(city.url) as app:
        readings = await app.subscribe("exists n")
        path = write(tmp_path, upstream=city.url, outbox={"send": "all"}, output={"path": "out", "all": True})
        for n in (1, 2):
            async with edge(path) as home, connect(home.url) as sensor:
                await sensor.publish({"n": n})
                assert (await take(readings, 1))[0].attributes["n"] == n
            for file in filter(Path.is_file, (tmp_path / "data").rglob("*")):
                file.write_bytes(bytes(file.stat().st_size))
    assert list(tmp_path.rglob("damaged-manifest-*")) or list(tmp_path.rglob("manifest-*.damaged-1"))


@pytest.mark.slow(after=1)
@pytest.mark.full
@pytest.mark.parametrize("down", [{}, {"down": "exists on"}])
@pytest.mark.parametrize("loss", ["restored", "damaged"])
@conversation
async def test_an_upstream_that_keeps_its_id_and_loses_retained_values_gets_them_once_again(tmp_path, loss, down):
    async def forwarded(folder, n):
        async with edge_broker(folder) as city, connect(city.url) as app:
            readings = await app.subscribe("exists n")
            path = write(tmp_path, upstream=city.url, outbox={"send": "all"}, **down)
            async with edge(path) as home, connect(home.url) as sensor:
                await sensor.publish({"n": n}, valid_for=600, key=str(n))
                await take(readings, n)
                await sensor.publish({"n": 0})
                assert (await take(readings, 1))[0].attributes["n"] == 0
                await status_when(path, lambda one: not one["up"]["numbered"])
            return len(city.supervisor.connection_points[0].handler.machine.parts.retained.store)

    folder = tmp_path / "city"
    async with edge_broker(folder):
        pass
    make_backup(edge_config(folder), None, tmp_path / "backup.zip")
    assert await forwarded(folder, 1) == 1
    if loss == "restored":
        restore_backup(tmp_path / "backup.zip", folder := tmp_path / "restored")
    else:
        (folder / "sessions-0.db").write_bytes(bytes(4096))
    assert await forwarded(folder, 2) == 2


def test_a_file_of_a_newer_format_is_not_damaged(tmp_path):
    with contextlib.closing(sqlite3.connect(tmp_path / "sessions-0.db")) as database:
        database.execute("PRAGMA user_version = 1000")
    with pytest.raises(StoreError, match="1000"):
        replace_damaged_state(tmp_path)
    assert damaged_files(tmp_path) == []


@pytest.mark.full
@pytest.mark.parametrize("lost", ["*.db*", "sessions-0.db*"])
@conversation
async def test_a_gateway_that_has_lost_its_state_gets_the_retained_commands_again(tmp_path, lost):
    async with edge_broker(tmp_path / "city", valid={"forwarded": True}) as city, connect(city.url) as app:
        await app.publish({"setpoint": 21}, valid_for=600, key="setpoint")
        path = write(tmp_path, upstream=city.url, down="exists setpoint")
        for _ in range(2):
            async with edge(path) as home, connect(home.url) as device:
                commands = await device.subscribe("exists setpoint", initial="valid")
                assert (await take(commands, 1))[0].attributes["setpoint"] == 21
                await status_when(path, lambda one: one["down"]["sent"] and not one["down"]["numbered"])
            for file in (tmp_path / "data").glob(lost):
                file.unlink()
