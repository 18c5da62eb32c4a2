"""The mixed fleet on Ray, while workers are added, replaced, removed and killed."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections import Counter, defaultdict
from functools import partial

import pytest

from bench.common.brokers import KITTIWAKE, command_process
from bench.common.process import free_ports
from bench.fleet.mixed import MixedFleet
from cluster import connect
from cluster.spark import read, session
from tests.support.waiting import WAIT_LIMIT_S

pytestmark = [
    pytest.mark.live,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares the ports"),
]


async def run_command(folder, *words):
    command = [*KITTIWAKE, *words, "--json", "--config", str(folder / "config.yaml")]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=WAIT_LIMIT_S)
    assert done.returncode == 0 or words == ("status",), done.stdout + done.stderr
    return json.loads(done.stdout)


async def serving_workers(folder, count, without=None):
    """Wait until this many workers serve, and nothing else. Return their pids."""
    async with asyncio.timeout(WAIT_LIMIT_S):
        while True:
            status = await run_command(folder, "status")
            pids = Counter(row.get("pid") for row in status["members"])
            states = {status["state"], *(row["state"] for row in status["members"])}
            if states == {"serving"} and len(pids) == status["workers"] == count and without not in pids:
                assert set(pids.values()) == {4}
                return list(pids)


@pytest.mark.parametrize("placement", ["auto", "separate"])
def test_workers_serve_the_mixed_fleet(tmp_path, placement):
    kittiwake, workers = partial(run_command, tmp_path), partial(serving_workers, tmp_path)

    async def scenario(port):
        sections = {"mqtt": {"port": port}, "web": {"enabled": False}, "processes": {"placement": placement}}
        async with command_process("up", str(tmp_path), **sections), MixedFleet(port, 200, rate=100) as fleet:
            traffic = asyncio.create_task(fleet.run())
            await kittiwake("scale", "workers=2")
            first, second = await workers(2)
            await kittiwake("replace", "connection_point", "0")
            assert second in await workers(2, without=first)
            traffic.cancel()
            verdict = await fleet.settle()
            assert verdict.counts["wills"] == verdict.counts["reconnects"] == 0
            os.kill(second, signal.SIGKILL)  # between two runs, because a crash may lose QoS 0 messages
            first, second = await workers(2, without=second)
            await fleet.settle()
            traffic = asyncio.create_task(fleet.run())
            await kittiwake("scale", "workers=1")
            assert await workers(1, without=second) == [first]
            traffic.cancel()
            return await fleet.settle()

    verdict = asyncio.run(scenario(free_ports(3)))
    assert not verdict.faults, str(verdict)


def flattened(value, *path):
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from flattened(inner, *path, str(key))
    else:
        yield ".".join(path), value


def stored_payloads(payload):
    """Return the payloads of a message's rows. Each object of a list is a reading, with its attributes as payload."""
    if not payload.startswith(b"[{"):
        return [payload]
    return [json.dumps(dict(flattened(one)), separators=(",", ":")).encode() for one in json.loads(payload)]


@pytest.mark.parametrize("place", ["directory", "postgres"])
def test_subscribers_a_replay_and_spark_agree_with_the_ledger(tmp_path, place, request):
    kittiwake, workers = partial(run_command, tmp_path), partial(serving_workers, tmp_path)
    port, replayed = free_ports(4), defaultdict(list)
    sections = {
        "mqtt": {"port": port},
        "web": {"enabled": False},
        "store": {"url": request.getfixturevalue("store_url")} if place == "postgres" else {},
        "output": {"path": str(tmp_path / "output"), "all": True, "payloads": True},
        "conditions": {"quiet": "exists topic then silent 1d per topic"},
    }

    async def during(fleet, *steps):
        traffic = asyncio.create_task(fleet.run())
        for step in steps:
            await step()
        traffic.cancel()
        return await fleet.settle()

    async def scenario():
        async with command_process("up", str(tmp_path), **sections) as (_, url):
            async with MixedFleet(port, 200, rate=200) as fleet:
                reconnect = partial(fleet.reconnect_cleanly, 3)
                await during(fleet, partial(kittiwake, "scale", "workers=3"), partial(workers, 3), reconnect)
                for slot in (1, 0):
                    pid = (await workers(3))[slot]
                    os.kill(pid, signal.SIGKILL)  # between two runs, because a crash may lose QoS 0 messages
                    await workers(3, without=pid)
                    await fleet.settle()
                    await during(fleet, reconnect)
                verdict = await during(fleet, partial(kittiwake, "scale", "workers=2"), partial(workers, 2), reconnect)
            async with connect(url) as client, asyncio.timeout(WAIT_LIMIT_S):
                subscription = await client.subscribe("exists topic or exists last", since="1h")
                await client.publish({"last": 1})
                async for one in subscription:
                    if "last" in one.attributes:
                        break
                    replayed[one.publisher].append((one.instance, one.sequence))
        return verdict, fleet.ledger

    verdict, ledger = asyncio.run(scenario())
    assert not verdict.faults, str(verdict)
    columns = ["epoch", "time_released", "offset", "slot", "publisher", "instance", "sequence", "strings", "payload"]
    spark = session("workers", master="local[1]")
    try:
        rows = read(spark, str(tmp_path / "output"), columns=columns, filter="exists topic").sort(columns[:3]).collect()
    finally:
        spark.stop()
    stored, owed = defaultdict(list), defaultdict(list)
    for row in rows:
        stored[row.publisher].append(row)
    for entry in (one for one in ledger.entries if one.reply == "acknowledged"):
        owed[entry.sender.name] += [(entry.message.topic, one) for one in stored_payloads(entry.message.payload)]
    assert len(owed) > 50
    logs = Counter((name, epoch) for name, epoch, _ in {(row.publisher, row.epoch, row.slot) for row in rows})
    assert max(logs.values()) > 1, "a device has changed its log within an epoch"
    for name, own in stored.items():
        numbers = [(row.instance, row.sequence) for row in own]
        assert numbers == replayed.pop(name), name
        assert len(set(numbers)) == len(numbers), name
        messages = ((row.strings["topic"], bytes(row.payload)) for row in own)
        assert all(one in messages for one in owed.pop(name, ())), f"{name}: a message is missing or out of order"
    assert not owed
    assert not replayed
