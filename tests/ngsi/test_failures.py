"""Restarts, kills and full queues."""

import asyncio
import contextlib
import itertools
import random

import aiohttp
import pytest

from actors.broker.storage.ngsi_key import import_ngsi_key, ngsi_key
from cluster.errors import ConfigError
from tests.ngsi.support import processes
from tests.support.brokers.edge import edge_broker, edge_config
from tests.support.waiting import WAIT_LIMIT_S
from tests.support.web.ngsi import endpoint, ngsi_api


@pytest.mark.full
def test_the_server_outlives_a_restart_of_its_cluster_but_not_a_reset(tmp_path):
    async def run():
        async with contextlib.AsyncExitStack() as stack, endpoint() as hook:
            async with edge_broker(tmp_path) as broker:
                api = await stack.enter_async_context(ngsi_api(broker.config))
                await api.subscribe(hook.url)
            waiting = asyncio.create_task(api.upsert("R1", n=1))
            async with edge_broker(tmp_path, layers={"connection_points": 2}) as broker:
                await waiting
                await api.upsert("R1", n=2)
                assert await hook.values("n", 2) == [1, 2]
            for file in tmp_path.glob("*.db*"):
                file.unlink()
            async with edge_broker(tmp_path):
                await asyncio.wait([api.maintenance], timeout=WAIT_LIMIT_S)
                assert "reset" in str(api.maintenance.exception())
                await stack.aclose()

    asyncio.run(run())


@pytest.mark.full
def test_updates_and_notifications_continue_while_connection_points_are_replaced(tmp_path):
    async def run():
        async with edge_broker(tmp_path) as broker, endpoint() as hook, ngsi_api(broker.config) as api:
            await api.subscribe(hook.url)

            async def scale():
                await broker.admin.scale(connection_points=2)
                await broker.admin.replace("connection_point", 0)

            scaling, count = asyncio.create_task(scale()), 0
            while not scaling.done() or count < 3:
                await api.upsert(f"R{count % 3}", n=count)
                count += 1
            await scaling
            assert sorted(await hook.values("n", count)) == list(range(count))
            async with ngsi_api(broker.config) as second:
                found = await second.ok("GET /v2/entities?options=values&orderBy=n")
                assert found == [[count - 3], [count - 2], [count - 1]]

    asyncio.run(run())


@pytest.mark.full
def test_a_server_that_was_cut_off_does_not_displace_its_successor(tmp_path, monkeypatch):
    async def run():
        async with edge_broker(tmp_path) as broker, ngsi_api(broker.config) as first:
            writer, healed = first.server._storage.writer, asyncio.Event()

            async def password_once_healed(read=writer._connection._read_password):
                await healed.wait()
                return await read()

            await first.upsert("R1", n=1)
            monkeypatch.setattr(writer._connection, "_read_password", password_once_healed)
            writer._channel.link.abort()
            pending = asyncio.create_task(first.upsert("R1", n=2))
            async with ngsi_api(broker.config) as second:
                await second.upsert("R1", n=3)
                healed.set()
                await asyncio.wait([first.maintenance], timeout=WAIT_LIMIT_S)
                assert "another server" in str(first.maintenance.exception())
                await second.upsert("R2", n=4)
            async with ngsi_api(broker.config) as third:
                assert await third.ok("GET /v2/entities?options=values") == [[3], [4]]
            pending.cancel()
            await writer.close(timeout_s=0)

    asyncio.run(run())


@pytest.mark.slow
def test_an_outage_that_outlasts_the_queue_loses_nothing(tmp_path):
    async def run():
        sections = {"durable": {"queue_messages": 300}, "output": {"path": "output"}}
        async with edge_broker(tmp_path, **sections) as broker, endpoint() as hook, ngsi_api(broker.config) as api:
            hook.status = 503
            path = await api.subscribe(hook.url)
            rooms = [{"id": f"R{n % 50}", "n": n} for n in range(1000)]
            await api.ok("POST /v2/op/update?options=keyValues", {"actionType": "append", "entities": rooms})
            hook.status = 200
            received = await hook.values("n", len(rooms))
            assert sorted(received, key=lambda n: n % 50) == sorted(range(1000), key=lambda n: n % 50)
            assert "lost" not in (await api.ok(f"GET {path}"))["notification"]

    asyncio.run(run())


def test_a_creation_that_cannot_be_stored_notifies_nobody(tmp_path):
    async def run():
        broker = edge_broker(tmp_path, valid={"publications": 3})
        async with broker as broker, endpoint() as hook, ngsi_api(broker.config) as api:
            await api.subscribe(hook.url)
            await api.upsert("R1", n=1)
            assert (await api("POST /v2/entities?options=keyValues", {"id": "R2", "n": 2})).status == 503
            await api.upsert("R1", n=3)
            await api.ok("DELETE /v2/entities/R1")
            await api.upsert("R2", n=4)
            assert sorted(await hook.values("n", 3)) == [1, 3, 4]

    asyncio.run(run())


def test_a_lost_key_stops_the_server_until_the_subscriptions_are_discarded(tmp_path):
    async def run():
        async with edge_broker(tmp_path) as broker:
            async with ngsi_api(broker.config) as api:
                await api.subscribe("http://127.0.0.1:1/", status="inactive")
            (tmp_path / "ngsi.key").unlink()
            with pytest.raises(ConfigError, match="does not decrypt 1 of"):
                await contextlib.AsyncExitStack().enter_async_context(ngsi_api(broker.config))
            for discard in (True, False):
                async with ngsi_api(broker.config, discard_unreadable=discard) as api:
                    assert await api.ok("GET /v2/subscriptions") == []

    asyncio.run(run())


def test_the_key_moves_to_the_store(tmp_path, store_url):
    key, config = asyncio.run(ngsi_key(edge_config(tmp_path))), edge_config(tmp_path, store={"url": store_url})
    assert import_ngsi_key(tmp_path, config)
    (tmp_path / "ngsi.key").unlink()
    assert asyncio.run(ngsi_key(config)) == key


@pytest.mark.slow
def test_concurrent_updates_of_one_entity_survive_kills(tmp_path):
    """Eight writers count up their own attributes of one entity, while the server and the broker are killed."""

    async def run():
        async with endpoint() as hook, processes(tmp_path) as (broker, server, api):
            await api.subscribe(hook.url)
            acknowledged, is_writing = {f"w{n}": 0 for n in range(8)}, True

            async def write(name):
                while is_writing:
                    try:
                        await api.upsert("R1", **{name: acknowledged[name] + 1})
                        acknowledged[name] += 1
                    except aiohttp.ClientError:
                        await asyncio.sleep(0.02)

            writers, rng = asyncio.gather(*map(write, acknowledged)), random.Random(1)
            for victim in (server, broker) * 4:
                target = sum(acknowledged.values()) + rng.randrange(20, 100)
                while sum(acknowledged.values()) < target:
                    assert not writers.done(), writers.result()
                    await asyncio.sleep(0.001)
                await victim.kill()
                address = await victim.start()
                api.url = address if victim is server else api.url
            is_writing = False
            await writers
            await api.upsert("R1", end=True)
            stored = await api.ok("GET /v2/entities/R1?options=keyValues")
            assert all(stored[name] - count in (0, 1) for name, count in acknowledged.items())
            # Apart from redeliveries, each notification must differ from the one before by one step of one writer.
            states = []
            while "end" not in (entity := (await hook.next()).entity):
                states.append(tuple(entity.get(name, 0) for name in acknowledged))
            states = [(0,) * 8, *dict.fromkeys(states)]
            for before, after in itertools.pairwise(states):
                assert sorted(new - old for old, new in zip(before, after, strict=True)) == [0] * 7 + [1]
            assert states[-1] == tuple(stored[name] for name in acknowledged)

    asyncio.run(run())
