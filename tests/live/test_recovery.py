"""Kills slices on a real Ray cluster under traffic, and checks that replacements take over their slots."""

import asyncio
import contextlib
import math
import os
import signal
from collections.abc import Iterator

import pytest

from actors.broker.clients.admin_client import read_status
from actors.launch import Broker, launch
from bench.common.process import free_ports
from cluster import connect
from cluster.config import ClientPort, Config, MqttSettings, Timing
from cluster.errors import KittiwakeError
from tests.live.alarms import RULES, Dispatcher, Fleet
from tests.live.lasting import Lasting, lasting
from tests.live.mixed_traffic import mixed_traffic
from tests.live.recovery_support import (
    TWO,
    pytestmark,  # noqa: F401
    strike,
)
from tests.live.traffic import traffic
from tests.support.processes import lives
from tests.support.selection import slow
from tests.support.waiting import WAIT_LIMIT_S, deadline, wait_for

KILLED = (("matcher", 0), ("access_point", 1), ("exit_point", 0))
STOPPED = (("exit_point", 1), ("access_point", 0), ("matcher", 1))
"""Slices to suspend with SIGSTOP, as (layer, slot). Those in KILLED get SIGKILL."""


async def serving_again(broker: Broker) -> None:
    """Wait until a coordinator answers and all slices serve."""
    async with deadline():
        while True:
            with contextlib.suppress(KittiwakeError):
                status = await broker.status()
                if all(one["state"] == "serving" for one in (status, *status["members"])):
                    return
            await asyncio.sleep(0.05)


@pytest.fixture(scope="module")
def live(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lasting]:
    config = Config(
        name="recovery",
        data_directory=str(tmp_path_factory.mktemp("recovery")),
        client_port=ClientPort(port=0, shared=False),
        mqtt=MqttSettings(port=free_ports(2)),
        layers=TWO,
        timing=Timing(role_lost_ms=4_000),  # how long a stopped process takes to be declared lost
    )
    with lasting(config) as made:
        yield made


@pytest.mark.quick
def test_any_role_may_die(live: Lasting) -> None:
    broker = live.broker

    async def story() -> None:
        before = (await broker.status())["recovered"]
        async with traffic(broker) as made:
            for layer, slot in KILLED:
                trips = made.round_trips
                await strike(broker, layer, slot)
                async with deadline():
                    while made.round_trips < trips + 3:
                        await asyncio.sleep(0.02)
        async with traffic(broker, publish_at=1):
            await strike(broker, "connection_point", 1)
        status = await broker.status()
        assert status["recovered"] == before + 4
        assert status["recoveries"][-1]["replaced"] == ["connection_point 1"]
        async with traffic(broker):  # the connection point keeps its address
            operation = await broker.admin.scale(matchers=3, timeout_s=WAIT_LIMIT_S)
            assert operation["state"] == "done"

    live.run(story())


@pytest.mark.parametrize("count", [1, slow(len(STOPPED))])
def test_a_stopped_process_is_replaced_and_changes_nothing_any_more(live: Lasting, count: int) -> None:
    async def story() -> None:
        async with traffic(live.broker):
            for layer, slot in STOPPED[:count]:
                await strike(live.broker, layer, slot, signal.SIGSTOP)

    live.run(story())


async def given(url: str) -> dict[str, list[int]]:
    """Return the initial values that a new subscription receives for each key."""
    async with connect(url, client_id="reader") as reader:
        subscription = await reader.subscribe("exists key", initial="valid")
        await reader.publish({"key": "end", "n": 0})
        found: dict[str, list[int]] = {}
        while "end" not in found:
            (one,) = await subscription.take(1)
            found.setdefault(str(one.attributes["key"]), []).append(int(one.attributes["n"] or 0))
        del found["end"]
        return found


def test_a_replacing_key_has_one_winner_after_a_crash(live: Lasting) -> None:
    async def story() -> None:
        urls = live.broker.endpoints
        last: dict[str, int] = {}

        async def write() -> None:
            """Publish from two clients alternately, each waiting for the other's acknowledgement."""
            async with connect(urls[0], client_id="one") as one, connect(urls[1], client_id="two") as two:
                for number in range(1, 1 << 30):
                    key = ("roof", "gate", "28")[number % 3]
                    await (one, two)[number % 2].publish({"key": key, "n": number}, valid_for=math.inf, key=key)
                    last[key] = number

        async with asyncio.TaskGroup() as group:
            writing = group.create_task(write())
            await strike(live.broker, "connection_point", 1)
            before = dict(last)
            async with deadline():
                while len(last) < 3 or any(number <= before.get(key, 0) for key, number in last.items()):
                    await asyncio.sleep(0.02)
            writing.cancel()
        async with connect(urls[0], client_id="one") as one:
            for number, key in enumerate(last):
                await one.publish({"key": key, "n": -number}, valid_for=math.inf, key=key)
            assert await given(urls[0]) == await given(urls[1]) == {key: [-at] for at, key in enumerate(last)}
            for key in last:
                await one.unpublish(key=key)
            assert await given(urls[1]) == {}

    live.run(story())


def test_mqtt_and_the_sdk_get_equal_sets_while_matchers_grow_and_a_connection_point_dies(live: Lasting) -> None:
    async def story() -> None:
        assert (await live.broker.admin.scale(matchers=1, timeout_s=WAIT_LIMIT_S))["state"] == "done"
        async with mixed_traffic(live.broker, live.config.mqtt.port):
            assert (await live.broker.admin.scale(matchers=3, timeout_s=WAIT_LIMIT_S))["state"] == "done"
            await strike(live.broker, "connection_point", 1)

    live.run(story())


def test_mqtt_and_the_sdk_get_equal_sets_while_copies_are_added_killed_and_removed(live: Lasting) -> None:
    async def story() -> None:
        broker = live.broker
        async with mixed_traffic(broker, live.config.mqtt.port):
            assert (await broker.admin.scale(matchers=1, matcher_copies=2, timeout_s=WAIT_LIMIT_S))["state"] == "done"
            rows = (await broker.status())["members"]
            for slot in [row["slot"] for row in rows if (row["layer"], row["state"]) == ("matcher", "serving")]:
                await strike(broker, "matcher", slot)
                repair = await broker.admin.wait((await broker.status())["operation"]["number"], WAIT_LIMIT_S)
                assert (repair["state"], repair["former_copies"], repair["copies"]) == ("done", 1, 2)
            assert (await broker.admin.scale(matcher_copies=1, timeout_s=WAIT_LIMIT_S))["state"] == "done"

    live.run(story())


@pytest.mark.slow
def test_alarms_are_exact_while_the_cluster_scales_and_each_role_is_killed(live: Lasting) -> None:
    """Both subscribers start on the connection point that is removed. The test ends with one slice per layer."""
    broker, fleet, durable, ordinary = live.broker, Fleet(), Dispatcher(), Dispatcher()

    async def kill(layer: str) -> None:
        status = await broker.status()
        if layer == "coordinator":
            os.kill(status["coordinator"]["pid"], signal.SIGKILL)
        else:
            serving = [row for row in status["members"] if (row["layer"], row["state"]) == (layer, "serving")]
            await strike(broker, layer, serving[0]["slot"])

    async def story() -> None:
        stays, leaves = broker.endpoints
        async with (
            connect(leaves, client_id="durable", durable=True) as kept,
            connect(leaves, client_id="ordinary") as plain,
            connect(stays, client_id="north") as north,
            connect(leaves, client_id="south") as south,
            asyncio.TaskGroup() as tasks,
        ):
            kept_reading = tasks.create_task(durable.read(await kept.subscribe_many(RULES)))
            plain_reading = tasks.create_task(ordinary.read(await plain.subscribe_many(RULES)))
            driving = [tasks.create_task(fleet.drive(client)) for client in (north, south)]
            smallest = {"access_points": 1, "matchers": 1, "exit_points": 1}
            for target in (smallest, {"matchers": 3}, {"matchers": 1}, {"connection_points": 1}):
                await fleet.fail_freezer(north)
                assert (await broker.admin.scale(**target, timeout_s=WAIT_LIMIT_S))["state"] == "done"
            for layer in ("matcher", "access_point", "exit_point"):
                await fleet.fail_freezer(north)
                await kill(layer)
            await kill("coordinator")
            await serving_again(broker)
            await ordinary.check(fleet)
            assert min(kept.reconnections, plain.reconnections) > 0, "both have moved"
            plain_reading.cancel()  # its state does not outlive its connection point
            await plain.close()
            await fleet.fail_freezer(north)
            await kill("connection_point")
            await durable.check(fleet)
            fleet.done = True
            await asyncio.wait(driving)
            await durable.check(fleet)
            assert durable.told == fleet.expected()
            kept_reading.cancel()
            await kept.close(end_session=True)

    live.run(story())


@pytest.mark.slow
def test_a_cluster_that_was_killed_comes_back_with_its_view(live: Lasting) -> None:
    """This test must run last, because it kills the shared cluster and starts a new one."""

    async def kill() -> tuple[int, list[int]]:
        assert (await live.broker.admin.scale(matchers=1, timeout_s=WAIT_LIMIT_S))["state"] == "done"
        pids = [row["pid"] for row in (await live.broker.status())["members"]]
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        return int((await live.broker.status())["epoch"]), pids

    async def come_back(epoch: int) -> list[int]:
        async with launch(live.config) as broker:
            status = await broker.status()
            assert status["epoch"] > epoch
            assert sum(row["layer"] == "matcher" for row in status["members"]) == 1
            async with traffic(broker):
                await asyncio.sleep(0.5)
            return [row["pid"] for row in (await broker.status())["members"]]

    epoch, killed = live.run(kill())
    live.end()
    started = live.run(come_back(epoch))
    wait_for(lambda: not any(map(lives, [*killed, *started])), "processes were left behind")
    with pytest.raises(KittiwakeError, match="no cluster 'recovery' runs here"):
        live.run(read_status(live.config))
