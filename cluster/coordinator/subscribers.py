"""Finds the connection points that cannot leave without making a subscriber miss messages.

No automatic operation removes one of these. The heartbeats that show them are up to 10 s old, so a connection point
also checks for itself while it leaves, and replies ClientsStay (`connection_point/migration/client_moves.py`).
"""

from collections.abc import Collection

from cluster.coordinator.shared import SharedState
from cluster.messages import CONNECTION_POINT, Peer

FIXED_GAUGE, LOCAL_GAUGE = "fixed_clients", "local_clients"
"""The subscribers that would miss messages in any move, and those that would in a move to another machine."""


def would_miss(peer: Peer) -> str:
    return f"{peer} has subscribers that would miss messages in a move, such as clean MQTT sessions over TLS"


def subscriber_obstacle(shared: SharedState, leaving: Collection[Peer]) -> str:
    """Return why the connection points among these slices must not all leave, or ""."""
    points = {peer: one for peer, one in shared.records.items() if peer.layer == CONNECTION_POINT}
    staying = [one.join.host for peer, one in points.items() if one.join and peer not in leaving and not one.moving]
    for peer in filter(points.__contains__, leaving):
        record = points[peer]
        is_alone = record.join is not None and record.join.host not in staying
        if record.counters.get(FIXED_GAUGE) or (is_alone and record.counters.get(LOCAL_GAUGE)):
            return would_miss(peer)
    return ""
