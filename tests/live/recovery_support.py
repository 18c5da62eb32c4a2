"""The helpers that `test_recovery.py` shares with other test modules."""

import asyncio
import os
import signal
from typing import Any

import pytest

from actors.launch import Broker
from cluster.config import Layers
from cluster.errors import KittiwakeError
from tests.support.processes import lives
from tests.support.waiting import deadline

pytestmark = [
    pytest.mark.live,
    # Ray emits these warnings on import and at shutdown.
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

TWO = Layers(connection_points=2, access_points=2, matchers=2, exit_points=2)


async def member(broker: Broker, layer: str, slot: int) -> dict[str, Any]:
    """Return a slice's row in the cluster status."""
    members = (await broker.status())["members"]
    return next(row for row in members if (row["layer"], row["slot"]) == (layer, slot))


async def back(broker: Broker, layer: str, slot: int, former: dict[str, Any]) -> None:
    """Wait until another incarnation of the slot serves."""
    async with deadline():
        while True:
            try:
                status = await broker.status()
            except KittiwakeError:
                await asyncio.sleep(0.1)  # the coordinator may be restarting too
                continue
            row = next((row for row in status["members"] if (row["layer"], row["slot"]) == (layer, slot)), {})
            if status["state"] == "serving" and row.get("state") == "serving" and row["pid"] != former["pid"]:
                assert row["incarnation"] > former["incarnation"]
                return
            await asyncio.sleep(0.02)


async def strike(broker: Broker, layer: str, slot: int, number: int = signal.SIGKILL) -> None:
    """Send a signal to a slice, and wait until another incarnation serves."""
    former = await member(broker, layer, slot)
    os.kill(former["pid"], number)
    await back(broker, layer, slot, former)
    assert not lives(former["pid"]), "of a slot two processes are alive"
