"""The faults of the benchmark. Each is a context manager: the fault begins on entry and is repaired on exit.

`--plan` selects faults by name, including these, which the standard schedule lacks:

* `failover`: PostgreSQL's primary is lost with its data, and its synchronous standby is promoted; delivery continues
  once the new primary has a new synchronous standby
* `flap:NODE`: The node's link fails seven times, for 0.5 to 6 s, and works for 1 s in between; delivery continues when
  the link is back or the node's processes are replaced
* `wipe-two:NODE`: The node and another node are wiped at once; delivery continues on the remaining node
* `wipe-with-head:NODE`: The node and Ray's head are wiped at once; delivery continues when the head is back
* `wipe-with-store:NODE`: The node is wiped, and PostgreSQL crashes; delivery continues when PostgreSQL is back

In a *partial* fault, the bridge drops the packets of some paths. The node's *peer* is another node, which does not run
the coordinator. The plans `nodes`, `fronts` and `servers` together have all these faults.

* `split:NODE`: The node and its peer cannot reach each other
* `split-from:NODE`, `split-to:NODE`: Only the packets from the node to its peer are dropped, or only those to the node
* `split-brief:NODE`: A split of 1.5 s, which is shorter than `timing.machine_lost_ms`
* `split-twice:NODE`: Two splits of 5 s
* `split-flap:NODE`: Seven splits, with the times of `flap`, three times over
* `no-store:NODE`, `no-objects:NODE`: The node cannot reach PostgreSQL, or the object storage. The second lasts
  60 s longer, because the output is written only once a minute
* `reload-cut:NODE`: HAProxy is reloaded, and then the node is cut off
* `reload-strand:NODE`: HAProxy is reloaded, and then the node reaches only HAProxy

`NODE` is `node1`, `node2`, `node3`, `coordinator`, `node` (the one with most clients, other than the coordinator's),
`busiest` (the one with most MQTT clients) or `writer` (one with an exit point). PostgreSQL runs with a synchronous
standby if the plan contains `failover` or a partial fault. On a busy machine, raise `--timeout` for the double faults.
`pytest --slow tests/live/test_machines.py` injects each of these faults, and checks that nothing is lost, duplicated or
reordered.

With `--upgrade`, `--plan kills` kills the command, all old processes or all new processes, at each of four steps of the
switch. `--previous CHECKOUT` starts with an earlier release.
"""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple
from urllib.parse import urlsplit

from bench.machines.hosts import Host
from bench.machines.paths import dropped, packets, server_packets
from bench.machines.site import Site

Fault = contextlib.AbstractContextManager[None]

FLAPS_S = (0.5, 1.5, 2.5, 1.0, 3.5, 2.0, 6.0)
"""The outages of a flapping link. They end before, at and after the fence and the replacement of the machine."""
BETWEEN_FLAPS_S = 1.0
PARTIAL_PLANS = {
    "nodes": "split-brief:node,split-twice:node,split:node,split-from:node",
    "fronts": "reload-cut:busiest,reload-strand:busiest,split:coordinator,split-from:coordinator,split-to:coordinator",
    "servers": "no-store:node,no-store:coordinator,split-flap:node,no-objects:writer,store",
}
"""Each needs a cluster of its own, because a machine stays out twice as long after each eviction."""


@contextlib.contextmanager
def cut(site: Site, host: Host) -> Iterator[None]:
    """The machine is cut off and keeps running."""
    host.cut_off()
    yield
    host.reconnect()


@contextlib.contextmanager
def flap(site: Site, host: Host) -> Iterator[None]:
    """The machine is cut off and reconnected several times, and keeps running."""
    for outage_s in FLAPS_S:
        with cut(site, host):
            time.sleep(outage_s)
        time.sleep(BETWEEN_FLAPS_S)
    yield


@contextlib.contextmanager
def wipe(site: Site, host: Host) -> Iterator[None]:
    """The machine is cut off, its processes are killed and its disk is deleted. A new machine gets its address."""
    host.destroy()
    yield
    site.boot(host)


@contextlib.contextmanager
def lose(site: Site, host: Host) -> Iterator[None]:
    """Like `wipe`, but the machine never comes back."""
    host.destroy()
    site.nodes.remove(host)
    yield


@contextlib.contextmanager
def drain(site: Site, host: Host) -> Iterator[None]:
    """The machine is drained from another machine, and then put back into service."""
    other = next(node for node in site.nodes if node is not host)
    site.kittiwake(other, "drain", host.address)
    yield
    site.kittiwake(other, "drain", host.address, "--undo")


@contextlib.contextmanager
def store(site: Site, host: Host) -> Iterator[None]:
    """PostgreSQL crashes and restarts."""
    site.postgres.crash()
    yield
    site.postgres.start()


@contextlib.contextmanager
def failover(site: Site, host: Host) -> Iterator[None]:
    """PostgreSQL's primary is lost with its data, and its synchronous standby is promoted.

    Commits wait until a new standby has been copied from the new primary, as in Patroni's strict synchronous mode.
    """
    assert site.standby is not None
    site.postgres.crash()
    site.postgres, site.standby = site.standby, site.postgres
    site.postgres.promote()
    site.standby.follow(site.postgres)
    yield


@contextlib.contextmanager
def wipe_two(site: Site, host: Host) -> Iterator[None]:
    """The node and another node are wiped at once."""
    other = next(node for node in site.nodes if node is not host)
    other.cut_off()  # wiping the first takes a moment
    with wipe(site, host), wipe(site, other):
        yield


@contextlib.contextmanager
def wipe_with_head(site: Site, host: Host) -> Iterator[None]:
    """The node and Ray's head are wiped at once."""
    site.head.cut_off()
    with wipe(site, host), wipe(site, site.head):
        yield


@contextlib.contextmanager
def wipe_with_store(site: Site, host: Host) -> Iterator[None]:
    """The node is wiped, and PostgreSQL crashes at the same time."""
    host.cut_off()
    with store(site, host), wipe(site, host):
        yield


@contextlib.contextmanager
def objects(site: Site, host: Host) -> Iterator[None]:
    """The object storage stops answering."""
    os.kill(site.s3.pid, signal.SIGSTOP)
    yield
    os.kill(site.s3.pid, signal.SIGCONT)


def split(site: Site, host: Host, peer: Host) -> Fault:
    """Two nodes cannot reach each other."""
    return dropped(packets(host, peer), packets(peer, host))


@contextlib.contextmanager
def splits(outages_s: Sequence[float], between_s: float, site: Site, host: Host, peer: Host) -> Iterator[None]:
    """Two nodes cannot reach each other for each of these times. The last outage is over on entry."""
    for number, outage_s in enumerate(outages_s):
        time.sleep(between_s if number else 0)
        with split(site, host, peer):
            time.sleep(outage_s)
    yield


def no_store(site: Site, host: Host) -> Fault:
    """The node reaches neither PostgreSQL's primary nor its standby."""
    return dropped(*_store_packets(site, host))


def no_objects(site: Site, host: Host) -> Fault:
    """The node cannot reach the object storage."""
    port = urlsplit(site.s3.endpoint).port
    assert port is not None
    return dropped(*server_packets(host, [port]))


def strand(site: Site, host: Host) -> Fault:
    """The node reaches neither another machine nor PostgreSQL, but the load balancer still reaches it."""
    others = [other for other in (site.head, *site.nodes) if other is not host]
    between = [packets(*pair) for other in others for pair in ((host, other), (other, host))]
    return dropped(*between, *_store_packets(site, host))


def _store_packets(site: Site, host: Host) -> list[str]:
    return server_packets(host, [server.address[1] for server in (site.postgres, site.standby) if server is not None])


class Kind(NamedTuple):
    inject: Callable[..., Fault]
    """Takes the site, the host and, with `has_peer`, the peer."""
    stops_service: bool = False
    """Whether delivery may wait for the repair. The pause then counts from the repair."""
    is_final: bool = False
    """Whether the fault is never repaired, so that no other fault may follow."""
    has_peer: bool = False
    is_short: bool = False
    """Whether the fault repairs itself, so that it is not held."""
    follows_reload: bool = False
    """Whether HAProxy is reloaded before the fault."""
    unnoticed_s: float = 0.0
    """How long the cluster may not use the cut path. The fault lasts that much longer."""


PARTIAL = {
    "split": Kind(split, has_peer=True),
    "split-from": Kind(lambda _, host, peer: dropped(packets(host, peer)), has_peer=True),
    "split-to": Kind(lambda _, host, peer: dropped(packets(peer, host)), has_peer=True),
    "split-brief": Kind(partial(splits, [1.5], 0.0), has_peer=True, is_short=True),
    "split-twice": Kind(partial(splits, [5.0, 5.0], 5.0), has_peer=True, is_short=True),
    "split-flap": Kind(partial(splits, FLAPS_S * 3, BETWEEN_FLAPS_S), has_peer=True, is_short=True),
    "no-store": Kind(no_store),
    "no-objects": Kind(no_objects, unnoticed_s=60.0),
    "reload-cut": Kind(cut, follows_reload=True),
    "reload-strand": Kind(strand, follows_reload=True),
}
KINDS = {
    "cut": Kind(cut),
    "wipe": Kind(wipe),
    "lose": Kind(lose, is_final=True),
    "drain": Kind(drain),
    "store": Kind(store, stops_service=True),
    "objects": Kind(objects),
    "failover": Kind(failover),
    "flap": Kind(flap),
    "wipe-two": Kind(wipe_two),
    "wipe-with-head": Kind(wipe_with_head, stops_service=True),
    "wipe-with-store": Kind(wipe_with_store, stops_service=True),
    **PARTIAL,
}


def schedule(site: Site) -> Iterator[tuple[str, Host]]:
    """Yield faults without end: each round wipes and cuts off every machine, and has one drain and each outage."""
    while True:
        for drained in site.nodes:
            for name in ("wipe", "cut"):
                yield from ((name, host) for host in (*site.nodes, site.head))
            yield from (("drain", drained), ("store", site.head), ("objects", site.head))
