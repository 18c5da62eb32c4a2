"""Every kind of file in a data directory meets every kind of damage, and then a real broker starts on the directory.

In each cell nothing is lost, or the status is unhealthy and names the file. Nothing altered is ever delivered.
"""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from actors.broker.uplink.outbox_file import OutboxFile
from cluster import connect
from cluster.uplink.dating import Now
from cluster.uplink.outbox import Outbox
from cluster.uplink.store import Numbered
from tests.support.brokers.damage import (
    DAMAGE,
    SMALL,
    VALUES,
    check,
    configure,
    damaged_copy,
    prepare,
    served,
    values_until_end,
)
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.edge_commands import edge
from tests.support.conversation import conversation

pytestmark = pytest.mark.full

DATABASES = ["sessions-0.db", "coordinator.db", "outbox.db", "inbox.db"]
KINDS = [
    *DATABASES,
    *(f"{name}-wal" for name in DATABASES),
    *SMALL,
    *("dead-letters-0.jsonl", "commits/*", "*-reserve", "coordinator.lock", "run.json", "*targets*"),
    *("out/**/manifest-*", "out/**/wal-*", "out/**/*.parquet", "out/**/boot-*"),
    *(f"out/**/{name}" for name in ("marks-*", "names-*", "id-*", "log-*", "written-*", "owner", "lock", "running")),
    "out/**/payloads",
]
IN_CI = {("killed", "sessions-0.db-wal", "halved"), *(("stopped", name, "flipped") for name in DATABASES[:3])}
CELLS = [
    pytest.param(ending, kind, damage, marks=() if (ending, kind, damage) in IN_CI else pytest.mark.slow)
    for ending, kinds in {"killed": KINDS, "stopped": [*DATABASES, "out/**/manifest-*"]}.items()
    for kind in kinds
    for damage in DAMAGE
]


@pytest.fixture(scope="module")
def prepared(tmp_path_factory):
    return prepare(tmp_path_factory.mktemp("prepared"))


async def check_edge(folder, prepared, names):
    async with edge_broker(folder / "city") as city, connect(city.url) as app:
        forwarded = await app.subscribe("exists v")
        async with edge(configure(folder, city.url)) as broker:
            found = await served(broker) | {"forwarded": sorted(set(await values_until_end(forwarded)))}
            return found, await check(broker, folder / "data", prepared, found, names)


def test_the_table_has_every_kind_of_file(prepared):
    for data in (prepared / "killed", prepared / "stopped"):
        assert not set(filter(Path.is_file, data.rglob("*"))) - {file for kind in KINDS for file in data.glob(kind)}


@pytest.mark.parametrize("ending", ["killed", "stopped"])
@conversation
async def test_a_copy_of_the_whole_directory_is_healthy(tmp_path, prepared, ending):
    shutil.copytree(prepared / ending, tmp_path / "data", copy_function=shutil.copyfile)
    assert (await check_edge(tmp_path, prepared, []))[1] == []


@pytest.mark.parametrize(("ending", "kind", "damage"), CELLS)
@conversation
async def test_nothing_is_lost_or_the_status_names_the_file(tmp_path, prepared, ending, kind, damage):
    found, _ = await check_edge(tmp_path, prepared, damaged_copy(prepared, tmp_path / "data", ending, kind, damage))
    if (ending, damage) == ("stopped", "flipped") and kind in ("sessions-0.db", "outbox.db"):
        assert min(map(len, found.values())) >= len(VALUES) - 1, "what is sound is served"


@pytest.mark.slow
@pytest.mark.parametrize("rows", ["state", "numbered WHERE last_sequence = 2"])
@conversation
async def test_an_outbox_forwards_its_readings_without_its_counters_or_one_in_flight(tmp_path, prepared, rows):
    path = shutil.copytree(prepared / "stopped", tmp_path / "data") / "outbox.db"
    with closing(OutboxFile(path)) as file, (outbox := Outbox(file, "", Now(0, 0))).transaction():
        for sequence, row in enumerate(file.waiting(0, 4, 1 << 20), 1):
            outbox.number([Numbered(sequence, row.entry, False)])
            outbox.delete([row])
    with closing(sqlite3.connect(path)) as database, database:
        database.execute(f"DELETE FROM {rows}")
    found, faults = await check_edge(tmp_path, prepared, ["outbox.db"])
    assert len(found["forwarded"]) >= len(VALUES) - 1
    assert "outbox.db" in faults[0]
