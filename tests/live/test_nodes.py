"""A cluster without a store, on an external three-node Ray cluster, survives the loss of a node."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from cluster.config import ClientPort, Config, Layers, RaySettings
from tests.live.lasting import Lasting, lasting
from tests.live.nodes_support import pytestmark  # noqa: F401
from tests.live.ray_nodes import raylet_of
from tests.live.recovery_support import back
from tests.live.support import WAVES, scale
from tests.live.traffic import traffic
from tests.support.processes import PATIENT, parent

TWO = {"matchers": 2, "exit_points": 2, "access_points": 2}


@pytest.fixture(scope="module")
def live(raylets: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lasting]:
    config = Config(
        name="nodes",
        data_directory=str(tmp_path_factory.mktemp("nodes")),
        client_port=ClientPort(port=0, shared=False),
        layers=Layers(connection_points=2),
        transitions=WAVES,
        timing=PATIENT,
        ray=RaySettings(address=raylets.address, lane_host="127.0.0.1", cpus_per_role=0.1),
    )
    with lasting(config) as made:
        yield made


@pytest.mark.slow
def test_a_node_that_is_lost_is_made_up_for_on_the_others(live: Lasting, raylets: Any) -> None:
    broker = live.broker

    async def story() -> None:
        await scale(broker, **TWO)
        rows = (await broker.status())["members"]
        doors = {parent(row["pid"]) for row in rows if row["layer"] == "connection_point" and row["slot"] == 0}
        lost = next(
            node for node in raylets.list_all_nodes() if node is not raylets.head_node and raylet_of(node) not in doors
        )
        lost_pid = raylet_of(lost)
        gone = [row for row in rows if parent(row["pid"]) == lost_pid]
        assert gone, "nothing runs on a node"
        others = any(row["layer"] == "connection_point" for row in gone)
        async with traffic(broker, publish_at=1 if others else 0):
            await asyncio.to_thread(raylets.remove_node, lost, allow_graceful=False)
            for row in gone:
                await back(broker, row["layer"], row["slot"], row)
        for row in (await broker.status())["members"]:  # `back` has already reached a coordinator
            assert parent(row["pid"]) != lost_pid

    live.run(story())
