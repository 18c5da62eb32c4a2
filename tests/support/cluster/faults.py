"""Injects faults into a `LocalCluster`, and inspects its state machines and disks."""

import asyncio
import contextlib

from cluster.client import Client
from cluster.messages import CONNECTION_POINT, COORDINATOR_PEER, Died, Peer
from cluster.testing import LocalCluster
from tests.support.cluster.crashes import crash_peer, restart_coordinator_of

OUTAGE_S = 0.1
"""How long after a crash the coordinator learns of it. Clients fail to reconnect several times meanwhile."""


def cut(local: LocalCluster, client: Client) -> None:
    """Drop the client's connection, as a network failure would."""
    assert client._channel.link is not None
    assert client._channel.link._transport is not None
    client._channel.link._transport.abort()


def crash(local: LocalCluster, peer: Peer) -> None:
    """Kill a connection point and close its sockets. The death is then reported to the coordinator, as Ray does."""
    died = Died(peer, local._assembly.incarnations[peer], "killed by the test")

    def report() -> None:
        if not local._closed:
            local._assembly.feed(COORDINATOR_PEER, died)
            local._schedule()

    asyncio.get_running_loop().call_later(OUTAGE_S, report)
    for key in [key for key in local._sockets if key[0] == peer]:
        local._sockets[key].cut()
    crash_peer(local._assembly, peer)
    local._schedule()


def gauge(local: LocalCluster, name: str) -> int:
    roles = local._assembly.roles
    return sum(role.machine.gauges()[name] for peer, role in roles.items() if peer.layer == CONNECTION_POINT)


def crash_slice(local, peer):
    """Kill a slice that has no clients."""
    crash_peer(local._assembly, peer)


def restart_coordinator(local):
    restart_coordinator_of(local._assembly)


@contextlib.contextmanager
def stalled_lane(local, sender, receiver, *, is_lost=False):
    """Hold back the messages on one lane until the block ends, and then deliver them unless `is_lost`."""
    held, put = [], local._assembly._put
    local._assembly._put = lambda *sent: held.append(sent) if sent[:2] == (sender, receiver) else put(*sent)
    yield
    local._assembly._put = put
    for sent in () if is_lost else held:
        put(*sent)
    local._schedule()


def machine_of(local, peer):
    return local._assembly.roles[peer].machine


def connection_points_of(local):
    return local._assembly.connection_points()


def is_serving(local, peer):
    return peer in local._assembly.serving


def session_disks(local):
    """Return the simulated disk of each connection point."""
    return local._assembly.session_disks
