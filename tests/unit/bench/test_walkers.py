"""The moving-subscribers benchmark runs at a small size on an in-process cluster."""

from bench import walkers
from cluster.testing import LocalCluster
from tests.support.conversation import simulated
from tests.unit.connection_point.subscribing.support import sent_changes


@simulated
async def test_all_methods_deliver_the_same_and_the_context_takes_the_fewest_messages():
    async with LocalCluster() as cluster:
        changes = sent_changes(cluster)

        async def meter():
            return len(changes), 0.0

        options = walkers.options_of(["--walkers", "10", "--subscriptions", "3", "--seconds", "0.05"])
        figures = await walkers.compare(cluster.connect, meter, options)
    assert [one["requests"] for one in figures.values()] == [6, 3, 1]
    assert figures["resubscribe"]["changes"] > figures["update"]["changes"] > figures["set_context"]["changes"]
    assert all(one["checked"] > 50 and not one["wrong"] for one in figures.values())
