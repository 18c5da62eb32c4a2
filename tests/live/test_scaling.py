"""Grows and shrinks layers and replaces slices under traffic, on an external Ray cluster of three nodes."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from actors.broker.clients.admin_client import open_admin
from cluster.config import ClientPort, Config, RaySettings
from cluster.errors import KittiwakeError
from tests.live.lasting import Lasting, lasting
from tests.live.support import WAVES, scale, slots
from tests.live.traffic import traffic
from tests.support.processes import PATIENT, lives, parent, tree
from tests.support.waiting import WAIT_LIMIT_S, deadline, wait_for

pytestmark = [
    pytest.mark.live,
    # Ray emits these warnings on import and at shutdown.
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


@pytest.fixture(scope="module")
def live(raylets: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lasting]:
    config = Config(
        name="scaling",
        data_directory=str(tmp_path_factory.mktemp("scaling")),
        client_port=ClientPort(port=0),
        transitions=WAVES,
        timing=PATIENT,
        ray=RaySettings(address=raylets.address, lane_host="127.0.0.1", cpus_per_role=0.1),
    )
    with lasting(config) as made:
        yield made


def test_matchers_come_and_go(live: Lasting) -> None:
    async def story() -> None:
        async with traffic(live.broker):
            operation = await scale(live.broker, matchers=3)
            assert operation["groups_moved"] == 2730
            assert await slots(live.broker, "matcher") == [0, 1, 2]
            await scale(live.broker, matchers=1)
            assert await slots(live.broker, "matcher") == [0]

    live.run(story())


def test_several_layers_are_spread_over_the_nodes_at_once_and_leave_nothing_there(live: Lasting) -> None:
    broker = live.broker

    async def story() -> list[int]:
        async with traffic(broker):
            operation = await scale(broker, matchers=2, exit_points=2, access_points=2, strategy="all_at_once")
            assert len(operation["steps"]) == 1
            members = (await broker.status())["members"]
            assert len(members) == 7
            assert len({parent(row["pid"]) for row in members}) == 3, "the slices are spread over the nodes"
            await scale(broker, matchers=1, exit_points=1, strategy="all_at_once")
            await scale(broker, access_points=1)
            for layer in ("matcher", "exit_point", "access_point"):
                assert await slots(broker, layer) == [0]
        return [row["pid"] for row in members if row["slot"] == 1]

    pids = live.run(story())
    wait_for(lambda: not any(map(lives, pids)), "processes were left behind on the nodes")


def test_slices_are_replaced(live: Lasting) -> None:
    async def story() -> None:
        before = {(row["layer"], row["slot"]): row["pid"] for row in (await live.broker.admin.status())["members"]}
        layers = ("access_point", "matcher", "exit_point")
        async with traffic(live.broker):
            old = {layer: await slots(live.broker, layer) for layer in layers}
            for layer in layers:
                (slot,) = old[layer]
                operation = await open_admin(live.config).replace(layer, slot, timeout_s=WAIT_LIMIT_S)
                assert operation["state"] == "done"
                assert operation["former"][layer] == [slot]
            for layer in layers:
                (slot,) = await slots(live.broker, layer)
                assert [slot] != old[layer]
                async with deadline():
                    while lives(before[layer, old[layer][0]]):
                        await asyncio.sleep(0.02)

    live.run(story())


def test_a_later_target_takes_over_and_an_abort_leaves_no_trace(live: Lasting) -> None:
    async def story() -> None:
        async with traffic(live.broker):
            before = await slots(live.broker, "matcher")
            first = await live.broker.admin.scale(matchers=3, wait=False)
            later = await scale(live.broker, matchers=2)
            assert (await live.broker.admin.wait(first["number"]))["number"] == later["number"]
            await live.broker.admin.scale(matchers=3, wait=False)
            aborted = await live.broker.admin.abort()
            assert aborted["reason"] == "by the operator"
            assert len(await slots(live.broker, "matcher")) == 2
            await scale(live.broker, matchers=1)
            assert len(before) == len(await slots(live.broker, "matcher")) == 1
            states = [one["state"] for one in (await live.broker.admin.transitions())[-4:]]
            assert states == ["merged", "done", "aborted", "done"]

    live.run(story())


def is_actor(pid: int, kind: str) -> bool:
    """Return whether a process runs a Ray actor of this class."""
    try:
        return kind.encode() in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


def newcomer(known: set[int]) -> int | None:
    """Return the pid of a slice process under this test's Ray that is not in `known`, if there is one."""
    return next((pid for pid in tree(os.getpid()).keys() - known if is_actor(pid, "SliceActor")), None)


def test_a_killed_coordinator_is_restarted_and_continues(live: Lasting) -> None:
    async def story() -> None:
        async with traffic(live.broker):
            await scale(live.broker, matchers=2)
            (victim,) = (pid for pid in tree(os.getpid()) if is_actor(pid, "CoordinatorActor"))
            before = (await live.broker.admin.status())["epoch"]
            await live.broker.admin.scale(matchers=1, exit_points=2, wait=False)
            while (await live.broker.admin.status())["epoch"] < before + 2:
                await asyncio.sleep(0.005)
            os.kill(victim, signal.SIGKILL)
            operation = None
            async with deadline():
                while operation is None or operation["state"] == "running":
                    await asyncio.sleep(0.05)
                    with contextlib.suppress(KittiwakeError):
                        operation = (await live.broker.admin.transitions())[-1]
            assert operation["state"] in ("done", "aborted")
            await scale(live.broker, matchers=2)
            await scale(live.broker, matchers=1, exit_points=1)
            assert (await live.broker.status())["lost"] == 0

    live.run(story())


def test_a_newcomer_that_is_killed_ends_the_operation_and_nothing_else(live: Lasting) -> None:
    async def story() -> None:
        async with traffic(live.broker):
            before = (await live.broker.admin.status())["epoch"]
            known = set(tree(os.getpid()))
            scaling = asyncio.create_task(live.broker.admin.scale(matchers=2, timeout_s=WAIT_LIMIT_S))
            async with deadline():
                while (victim := newcomer(known)) is None:
                    await asyncio.sleep(0.001)
            os.kill(victim, signal.SIGKILL)
            operation = await scaling
            assert operation["state"] == "aborted"
            assert operation["reason"].startswith("matcher ")
            assert len(await slots(live.broker, "matcher")) == 1
            assert (await live.broker.admin.status())["epoch"] == before
            await scale(live.broker, matchers=2)
            await scale(live.broker, matchers=1)

    live.run(story())
