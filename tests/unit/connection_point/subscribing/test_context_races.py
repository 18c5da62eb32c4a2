"""Publications that race with a context change, in interleavings that the simulator rarely generates."""

import asyncio
import contextlib
from itertools import count

import pytest

from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER, Peer
from cluster.testing import LocalCluster
from tests.sim import context_mutants
from tests.sim.mutants import applied
from tests.support.cluster.durable import HOME
from tests.support.cluster.faults import (
    machine_of,
    stalled_lane,
)
from tests.support.conversation import simulated

assert context_mutants, "its mutants are entered on import"


async def started(work):
    """Start a request, run the cluster until it is idle, and return the request's task."""
    task = asyncio.ensure_future(work)
    for _ in range(20):
        await asyncio.sleep(0)
    return task


@pytest.mark.parametrize("is_broken", [False, True])
@pytest.mark.parametrize("mutant", ["late-hits-trusted", "narrowed-without-barrier", "context-switched-unconfirmed"])
@simulated
async def test_a_publication_does_not_fall_between_two_subscriptions(mutant, is_broken):
    """Every publication matches either `n > $limit` or `n <= $limit`, and different matchers hold the two."""
    async with LocalCluster(access_points=2, matchers=2) as cluster, contextlib.AsyncExitStack() as stack:
        stack.enter_context(applied(mutant) if is_broken else contextlib.nullcontext())
        parts = machine_of(cluster, HOME).parts
        me = await stack.enter_async_context(cluster.connect("me"))
        session = parts.table.by_client_id["me"]
        for name in map(str, count()):
            city = await stack.enter_async_context(cluster.connect(name))
            if parts.table.by_client_id[name].access_point != session.access_point:
                break
        await me.set_context(limit=1)
        for matcher, text in enumerate(("n > $limit", "n <= $limit")):
            one = await me.subscribe(text)
            while parts.membership.view.holders(session.subscriptions.held[one.id].subscription)[0] != matcher:
                await one.close()
                one = await me.subscribe(text)
        await me.subscribe("exists last")
        everything = me.notifications()
        if mutant == "context-switched-unconfirmed":
            with stalled_lane(cluster, session.access_point, Peer(MATCHER, 1)):
                changing = await started(me.set_context(limit=9))
                assert changing.done() == is_broken
            await changing
            return
        late_hit = Peer(EXIT_POINT, 0), Peer(CONNECTION_POINT, 0)
        late_match = Peer(ACCESS_POINT, 1 - session.access_point.slot), Peer(MATCHER, 0)
        with stalled_lane(cluster, *(late_hit if mutant == "late-hits-trusted" else late_match)):
            publishing = await started(city.publish({"n": 5}))
            await (await started(me.set_context(limit=9)))
        await publishing
        await city.publish({"last": True})
        assert (await anext(everything)).attributes == ({"last": True} if is_broken else {"n": 5})
