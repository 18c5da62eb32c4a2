"""Some cells of the table of damaged files, on a cluster of processes."""

import asyncio

import pytest

from actors.launch import launch
from cluster.config import load_config
from tests.support.brokers.damage import (
    check,
    damaged_copy,
    prepare,
    served,
)
from tests.support.brokers.edge_commands import write
from tests.support.waiting import until


@pytest.mark.slow
@pytest.mark.parametrize("cell", [("stopped", "sessions-0.db", "halved"), ("killed", "coordinator.db", "deleted")])
def test_damage_is_reported_at_the_start_and_while_running(tmp_path, tmp_path_factory, cell):
    async def run():
        async with launch(load_config(write(tmp_path, output={"path": "out", "all": True}))) as broker:
            assert await check(broker, tmp_path / "data", prepared, await served(broker), names)
            for file in (tmp_path / "data").glob("*.damaged-*"):
                file.unlink()
            assert not (await broker.admin.status())["health"]
            (tmp_path / "data" / cell[1]).unlink()
            await until((tmp_path / "data" / cell[1]).exists)
            assert "all its rows were recovered" in str((await broker.admin.status())["health"])

    prepared = prepare(tmp_path_factory.mktemp("prepared"))
    names = damaged_copy(prepared, tmp_path / "data", *cell)
    asyncio.run(run())
