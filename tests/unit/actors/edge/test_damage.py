"""A gateway whose files are damaged or deleted."""

import contextlib
import sqlite3

import pytest

from actors.storage.damage import damaged_files, replace_damaged_state
from actors.storage.database import StoreError
from cluster import connect
from tests.edge_broker import edge_broker
from tests.unit.actors.edge.test_site import edge, status_when, write
from tests.unit.conversation import conversation
from tests.waiting import take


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


def test_a_file_of_a_newer_format_is_not_damaged(tmp_path):
    with contextlib.closing(sqlite3.connect(tmp_path / "sessions-0.db")) as database:
        database.execute("PRAGMA user_version = 1000")
    with pytest.raises(StoreError, match="1000"):
        replace_damaged_state(tmp_path)
    assert damaged_files(tmp_path) == []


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
