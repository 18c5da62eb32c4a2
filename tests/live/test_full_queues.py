"""Readers with the policy `block` are added and removed while their queues are full, and nothing is dropped."""

import asyncio
import json
import signal
import subprocess
import sys
from collections import defaultdict

import pytest
from msgspec.structs import replace

from actors.broker.clients.admin_client import open_admin
from actors.services.sinks.supervisor import request_reload, wait_for_start
from bench.common.brokers import command_process
from cluster import connect
from cluster.config import load_config
from tests.support.sinks import query
from tests.support.waiting import WAIT_LIMIT_S, deadline, until

pytestmark = [pytest.mark.live, pytest.mark.slow]

KEYS = [f"truck{number}" for number in range(8)]
MEMBER = """
import json, signal, sys, time
from kittiwake import connect_sync

with connect_sync(sys.argv[1]) as client:
    signal.signal(signal.SIGTERM, lambda *_: client.stop())
    stream = client.subscribe("exists n", group="billing", per="truck", durable=True, partitions=4)
    with open(sys.argv[2], "a", buffering=1) as ledger:
        for one in stream:
            time.sleep(0.002)
            ledger.write(json.dumps([one.attributes["truck"], one.attributes["n"]]) + "\\n")
"""


def test_a_group_and_a_sink_grow_and_shrink_behind_a_quota_of_250(tmp_path, store_url):
    query(store_url, "CREATE TABLE r (place bigserial, n bigint)")
    table = {"url": store_url, "table": "r", "columns": {"n": "bigint"}}
    sections = {"sinks": {"a": {"filter": "exists n", "policy": "block", "postgres": table}}, "web": {"port": 0}}
    sections |= {"durable": {"queue_messages": 250}, "flow": {"queue_messages": 500}}
    ledger, members, published, is_over = tmp_path / "ledger", [], dict.fromkeys(KEYS, 0), asyncio.Event()

    async def publish(url, key):
        async with connect(url, client_id=key) as client:
            while not is_over.is_set():
                await client.publish_many({"truck": key, "n": published[key] + n} for n in range(100))
                published[key] += 100
                await asyncio.sleep(0.2)

    async def set_members(url, admin, count):
        while len(members) < count:
            members.append(subprocess.Popen([sys.executable, "-c", MEMBER, url, str(ledger)]))
        while len(members) > count:
            members[0].send_signal(signal.SIGTERM)
            assert await asyncio.to_thread(members.pop(0).wait, WAIT_LIMIT_S) == 0
        async with deadline():
            while [len(one["partitions"]) for one in (await group(admin)).get("members", ())] != [4 // count] * count:
                await asyncio.sleep(0.1)

    async def group(admin):
        return next(iter((await admin.status()).get("groups", ())), {})

    async def set_processes(config, admin, count):
        revision = request_reload(config, {"a": replace(config.sinks["a"], processes=count)})
        async with deadline():
            while not await wait_for_start(admin, revision):
                pass

    async def scenario():
        async with command_process("up", str(tmp_path), **sections) as (_, url):
            admin = open_admin(config := load_config(tmp_path / "config.yaml"))
            await set_members(url, admin, 1)
            await until(ledger.exists)  # the group has subscribed
            publishing = asyncio.gather(*(publish(url, key) for key in KEYS))
            for member_count, process_count in ((4, 3), (1, 1)):
                async with deadline():
                    while (await group(admin))["backlog"] <= 4 * 250:  # so that a partition exceeds its quota
                        await asyncio.sleep(0.1)
                await set_members(url, admin, member_count)
                await set_processes(config, admin, process_count)
            is_over.set()
            await publishing
            total = sum(published.values())
            await until(lambda: ledger.read_bytes().count(b"\n") >= total)
            await until(lambda: query(store_url, "SELECT count(*) FROM r")[0][0] >= total)
            assert not any(row["counters"].get("dropped") for row in (await admin.status())["members"])

    try:
        asyncio.run(scenario())
    finally:
        for member in members:
            member.kill()
            member.wait()
    expected, handled = {key: list(range(count)) for key, count in published.items()}, defaultdict(list)
    for key, n in map(json.loads, ledger.read_text().splitlines()):
        handled[key].append(n)
    assert handled == expected
    assert dict(query(store_url, "SELECT publisher, array_agg(n ORDER BY place) FROM r GROUP BY publisher")) == expected
