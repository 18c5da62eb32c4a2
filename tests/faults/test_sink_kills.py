"""The PostgreSQL sink writes each row once, while its process, the whole broker and the database are killed."""

import asyncio
import contextlib
import json
import os
import random
import signal

import psycopg
import pytest

from actors.broker.clients.admin_client import open_admin
from actors.broker.storage.session_stores import read_dead_letters
from bench.common.brokers import command_process
from bench.common.process import free_ports
from bench.common.servers import PostgresServer
from cluster.client import connect
from cluster.config import load_config
from cluster.wire.dead_letters import pending_letters
from tests.support.outside import needs_programs
from tests.support.selection import slow, soak
from tests.support.waiting import deadline

BATCH = 50
"""Readings per batch. The first of every 20th batch does not fit the table."""


def is_bad(n):
    return n % (20 * BATCH) == 0


async def rows(url, statement):
    """Return the first column, or None while the database or the table is unavailable."""
    with contextlib.suppress(psycopg.OperationalError, psycopg.errors.UndefinedTable):
        async with await psycopg.AsyncConnection.connect(url) as connection:
            return [row[0] for row in await (await connection.execute(statement)).fetchall()]
    return None


async def wait_for_row(url, n):
    async with deadline():
        while not await rows(url, f"SELECT max(n) FROM r HAVING max(n) >= {n}"):
            await asyncio.sleep(0.03)


async def index_table(url):
    """Index the table once the sink has created it. Otherwise, each poll would read all of its millions of rows."""
    await wait_for_row(url, 0)
    async with await psycopg.AsyncConnection.connect(url) as connection:
        await connection.execute("CREATE INDEX ON r (n)")


async def scenario(folder, server, kills):
    url, port, rng = server.new_database(), free_ports(1), random.Random(1)
    postgres = {"url": url, "table": "r", "columns": {"n": "bigint", "temp": "float8"}}
    sections = {"client_port": {"port": port}, "sinks": {"a": {"filter": "exists n", "postgres": postgres}}}
    # The queue is too small for most outages, so the sink also continues from the output.
    sections |= {"durable": {"queue_messages": 2000}, "output": {"path": "output"}}
    published, is_over = 0, False

    async def publish(client):
        nonlocal published
        while not is_over:
            numbers = range(published, published + BATCH)
            await client.publish_many([{"n": n, "temp": "broken" if is_bad(n) else 4.5} for n in numbers])
            published += BATCH
            await asyncio.sleep(0.01)

    async with contextlib.AsyncExitStack() as stack:
        broker, address = await stack.enter_async_context(command_process("edge", str(folder), **sections))
        config = load_config(folder / "config.yaml")
        async with connect(address) as client:
            publishing = asyncio.create_task(publish(client))
            await index_table(url)
            victims = [one for _ in range(kills // 3 + 1) for one in rng.sample(["sink", "broker", "database"], 3)]
            killed = None
            for victim in victims[:kills]:
                await wait_for_row(url, published)  # so that every kill hits a sink that is writing
                await asyncio.sleep(rng.uniform(0, 0.03))
                if victim == "sink":
                    while (pid := (await open_admin(config).sinks())["pid"]) == killed:
                        await asyncio.sleep(0.03)
                    os.kill(killed := pid, signal.SIGKILL)
                elif victim == "broker":
                    broker.kill()
                    await stack.aclose()
                    broker, _ = await stack.enter_async_context(command_process("edge", str(folder), **sections))
                else:
                    await asyncio.to_thread(server.crash)
                    await asyncio.to_thread(server.start)
            is_over = True
            await publishing
        await wait_for_row(url, published - 1)
    assert await rows(url, "SELECT n FROM r ORDER BY n") == [n for n in range(published) if not is_bad(n)]
    letters = [json.loads(line)["attributes"]["n"] for line in pending_letters(read_dead_letters(config))]
    assert sorted(letters) == list(filter(is_bad, range(published)))
    print(f"{kills} kills, {published:,} readings, {len(letters)} dead letters")


@pytest.mark.slow
@pytest.mark.parametrize("kills", [3, slow(int(os.environ.get("KITTIWAKE_KILLS", "10"))), soak(100)])
def test_each_row_is_there_once(tmp_path, kills):
    needs_programs("initdb")
    with PostgresServer() as server:
        asyncio.run(scenario(tmp_path, server, kills))
