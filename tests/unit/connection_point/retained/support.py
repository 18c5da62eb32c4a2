"""Small helpers that the tests in this folder share."""

from cluster.client import Client, Subscription
from cluster.messages import CONNECTION_POINT
from cluster.testing import LocalCluster


async def valid(client: Client, text: str = "exists n") -> list[object]:
    """Subscribe, and return the `n` attribute of each valid publication received, in order."""
    subscription = await client.subscribe(text, initial="valid")
    await client.publish({"n": -1})
    got: list[object] = []
    while -1 not in got:
        got += [one.attributes["n"] for one in await subscription.take(1)]
    await subscription.close()
    return got[:-1]


async def take(subscription: Subscription, count: int) -> list[tuple[int, bool]]:
    """Read `count` notifications and return (n, initial) for each."""
    got: list[tuple[int, bool]] = []
    while len(got) < count:
        got += [(int(one.attributes["n"] or 0), one.initial) for one in await subscription.take(count - len(got))]
    return got


async def rest(client: Client, subscription: Subscription) -> list[tuple[int, bool]]:
    """Publish a matching sentinel, and return the notifications that arrive before it."""
    await client.publish({"n": -1})
    got: list[tuple[int, bool]] = []
    while (-1, False) not in got:
        got += await take(subscription, 1)
    assert got[-1] == (-1, False)
    return got[:-1]


def gauge(cluster: LocalCluster, name: str) -> int:
    """Return a gauge's sum over the connection points."""
    roles = cluster._assembly.roles
    return sum(role.machine.gauges()[name] for peer, role in roles.items() if peer.layer == CONNECTION_POINT)
