"""Every limit that a reload claims to apply is enforced at its new value, for clients that are already connected."""

import asyncio
import contextlib

import pytest

from cluster.client import Client
from cluster.config import config_from
from cluster.config.changes import LIVE_LIMITS
from cluster.connection_point.queue import deduplication
from cluster.errors import KittiwakeError
from cluster.testing import LocalCluster
from tests.support.conversation import simulated
from tests.support.waiting import deadline

PADDING = {"text": "x" * 1000}


class Site:
    """A cluster with one connected client. Each probe calls `reload`, and returns whether it then met the limit."""

    client: Client

    def __init__(self, cluster, stack, changes):
        self.cluster, self.stack, self.changes = cluster, stack, changes

    async def connect(self, name=None, **options):
        return await self.stack.enter_async_context(self.cluster.connect(name, reconnect=False, **options))

    async def reload(self):
        await self.cluster.admin.configuration(self.changes)
        while (await self.cluster.admin.configuration())["waiting"]:
            await asyncio.sleep(0)

    async def refuses(self, request, reason):
        await self.reload()
        try:
            for number in range(20):
                await request(number)
        except KittiwakeError as error:
            if reason not in str(error):
                raise
            return True
        return False

    @property
    def parts(self):
        assembly = self.cluster._assembly
        return assembly.roles[assembly.connection_points()[0]].machine.parts

    async def connections(self):
        await self.reload()
        sockets = [self.cluster._open(min(self.cluster._assembly.serving), asyncio.Protocol()) for _ in range(3)]
        await self.client.subscribe("exists n")
        return any(one.number not in self.parts.table.connections for one in sockets)

    async def subscriptions(self):
        self.client._protocol.check_subscription_limit = lambda count: None  # leave the decision to the broker
        return await self.refuses(lambda number: self.client.subscribe(f"n == {number}"), "subscriptions")

    async def sources(self):
        await self.reload()
        for number in range(3):
            await self.client.advertise({"device": number})
        return len(self.parts.interest._own.by_id) < 3

    async def sessions(self):
        return await self.refuses(lambda number: self.connect(f"c{number}", durable=True), *self.changes)

    async def retained(self):
        return await self.refuses(lambda _: self.client.publish(PADDING, valid_for=60), "the limit is")

    async def conditions(self):
        rule = "exists n then when n > 1 per n"
        return await self.refuses(lambda number: self.client.define(f"c{number}", rule), "folding.conditions")

    async def drops(self, stream, count):
        await self.client.publish_many([PADDING | {"n": n} for n in range(count)])
        received = []
        while count - 1 not in received:
            received += [one.attributes["n"] for one in await stream.take()]
        return len(received) < count

    async def queue(self):
        is_lowered = next(iter(self.changes.values())) < 100_000  # a connected client keeps its larger queue
        if is_lowered:
            await self.reload()
        stream = await (await self.connect(receive_window=1)).subscribe("exists n", policy="drop_oldest")
        await self.reload()
        return await self.drops(stream, 100)

    async def durable_queue(self):
        async with self.cluster.connect("office", durable=True) as office:
            await office.subscribe("exists n")
        await self.reload()
        await self.client.publish_many([PADDING | {"n": n} for n in range(100)])
        async with self.cluster.connect("office", durable=True) as office, office.notifications() as stream:
            return (await anext(stream)).attributes["n"] > 0

    async def rule_state(self):
        alarms = await self.client.subscribe("exists n then when n >= 0 per n")
        await self.reload()
        await self.client.publish_many([PADDING | {"n": n} for n in range(100)])
        while (one := await anext(alarms)).what != "full" and one.per != 99:
            pass
        return one.what == "full"

    async def stall_ms(self):
        await (await self.connect()).subscribe("exists n", policy="block")
        await self.reload()
        return max(map(self.parts.connections.stall_ms, self.parts.table.sessions.values())) == 100

    async def expires_s(self):
        await self.reload()
        await self.connect("office", durable=True)
        return self.parts.resident_sessions.find("office").expires_s == 1

    async def publisher_away_s(self):
        await self.connect("office", durable=True)
        await self.reload()
        ages_ms = []
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(deduplication, "expire_marks", lambda _, now_ms, age_ms: ages_ms.append(age_ms))
            self.parts.durable_sessions.deadlines.select(0)
            self.parts.durable_sessions.deadlines.expire_marks(0)
        return ages_ms == [1000]


LOW_LIMITS = {
    "client_limits.connections": (2, Site.connections),
    "client_limits.waiting_clients": (2, Site.connections),
    "client_limits.subscriptions": (2, Site.subscriptions),
    "client_limits.sources": (2, Site.sources),
    "client_limits.cluster_sources": (2, Site.sources),
    "flow.queue_messages": (8, Site.queue),
    "flow.queue_bytes": (65536, Site.queue),
    "flow.stall_ms": (100, Site.stall_ms),
    "durable.sessions": (2, Site.sessions),
    "durable.session_bytes": (16384, Site.sessions),
    "durable.queue_messages": (8, Site.durable_queue),
    "durable.queue_bytes": (65536, Site.durable_queue),
    "durable.total_bytes": (65536, Site.durable_queue),
    "durable.expires_s": (1, Site.expires_s),
    "durable.publisher_away_s": (1, Site.publisher_away_s),
    "valid.publications": (2, Site.retained),
    "valid.bytes": (8192, Site.retained),
    "folding.keys": (2, Site.rule_state),
    "folding.client_keys": (2, Site.rule_state),
    "folding.client_bytes": (65536, Site.rule_state),
    "folding.bytes": (65536, Site.rule_state),
    "folding.conditions": (2, Site.conditions),
}


@simulated
async def test_a_replay_reads_batches_that_fit_a_lowered_queue():
    async with LocalCluster() as cluster:
        site = Site(cluster, None, {"durable.queue_bytes": 65536})
        await site.reload()
        assert site.parts.replays._feeding.batch_bytes == 65536 // 8


@pytest.mark.full(after=11)
@pytest.mark.parametrize("direction", ["lowered", "raised"])
@pytest.mark.parametrize("key", [f"{section}.{name}" for section, names in LIVE_LIMITS.items() for name in names])
@simulated
async def test_a_reloaded_limit_applies(key, direction):
    (low, probe), (section, name) = LOW_LIMITS[key], key.split(".")
    high = 1000 if key == "folding.conditions" else 500_000
    before, after = (high, low) if direction == "lowered" else (low, high)
    config = config_from({section: {name: before}})
    async with deadline(), LocalCluster(config=config) as cluster, contextlib.AsyncExitStack() as stack:
        site = Site(cluster, stack, {key: after})
        site.client = await site.connect()
        assert await probe(site) == (direction == "lowered")
