"""Cluster setup and result types shared by both ways to measure throughput, `processes` and `projected`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from bench.sweep.clients import Clients, SweepError
from bench.sweep.size import Size
from cluster.config import Config, config_from
from cluster.messages import CONNECTION_POINT, DATA_LAYERS, SUBSCRIPTION_BITS, Peer, client_key
from cluster.role import Role

WINDOW = 8192
"""Publications that one publisher may have in flight."""
_NEVER_MS = 3_600_000


class Trial(msgspec.Struct):
    """The settings for measuring one cluster size."""

    size: Size
    method: str
    publishers: int
    subscribers: int
    round_publications: int
    """Publications per measurement when throughput is estimated from CPU time (the `projected` method)."""
    round_s: float
    """Seconds per measurement when throughput is measured with real processes (the `processes` method)."""
    share: float
    """The fraction of a core that each process may use."""


class Round(msgspec.Struct):
    """The results of one throughput measurement of one cluster size."""

    publications_per_second: float
    layer_us: dict[str, float]
    """The CPU time of each layer's busiest process, per publication that enters the cluster."""
    total_us: dict[str, float]
    """The CPU time of all processes of each layer, per publication."""
    notifications_per_publication: float
    partitions: int
    copies: int


def configure(size: Size, directory: str) -> tuple[Config, int, int]:
    """Return the configuration of a cluster size, and its matcher partition and copy counts. Raises SweepError."""
    layers = {
        "connection_points": size.connection_points,
        "access_points": size.access_points,
        "matchers": size.partitions,
        "exit_points": size.exit_points,
    }
    if hasattr(Config().layers, "matcher_copies"):
        layers["matcher_copies"] = size.copies
    elif "x" in size.name and size.copies > 1:
        raise SweepError("this checkout has no matcher copies")
    else:
        layers["matchers"] = size.matchers
    document = {
        "data_directory": directory,
        "layers": layers,
        "client_port": {"host": "127.0.0.1", "port": 0, "shared": False},
        "mqtt": {"enabled": False},
        "metrics": {"enabled": False},
        "flow": {"publish_window": WINDOW, "publish_first_window": WINDOW},
        # Avoid timeouts: clients are idle while other sizes are measured, and filling an index takes seconds.
        "timing": {"client_heartbeat_ms": _NEVER_MS, "role_lost_ms": _NEVER_MS},
    }
    return config_from(document), layers["matchers"], layers.get("matcher_copies", 1)


def home_of(client: int, size: Size) -> Peer:
    """Return the client's connection point."""
    return Peer(CONNECTION_POINT, client % size.connection_points)


def subscriber_keys(clients: Clients, size: Size) -> list[int]:
    """Return the cluster-wide client key of each subscriber. All subscribers must have logged in."""
    return [client_key(home_of(one, size).slot, clients.sessions[one]) for one in clients.subscribers]


def fill(matcher: Role, forms: Sequence[bytes], keys: Sequence[int]) -> None:
    """Insert the subscriptions that are assigned to this matcher directly into its index."""
    machine: Any = matcher.machine
    view, slot = machine._view, matcher.peer.slot
    holders = getattr(view, "holders", lambda subscription: (view.owner(subscription),))
    for at, form in enumerate(forms):
        number, subscriber = divmod(at, len(keys))
        subscription = keys[subscriber] << SUBSCRIPTION_BITS | number
        if slot in holders(subscription):
            machine.index.add_encoded(subscription, form, keys[subscriber])


def by_layer(slice_us: Mapping[Peer, float]) -> tuple[dict[str, float], dict[str, float]]:
    """Return, per layer, the CPU time of its busiest process and the total of all its processes."""
    times = {layer: [us for peer, us in slice_us.items() if peer.layer == layer] for layer in DATA_LAYERS}
    return {layer: max(own) for layer, own in times.items()}, {layer: sum(own) for layer, own in times.items()}
