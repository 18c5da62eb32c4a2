"""What both methods share: the settings of one size, its configuration and subscriptions, and a round's result."""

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
    """One size, and how it is measured."""

    size: Size
    method: str
    publishers: int
    subscribers: int
    round_publications: int
    """The length of a projected round."""
    round_s: float
    """The length of a round with processes."""
    share: float
    """Of a core, for each process."""


class Round(msgspec.Struct):
    """What one round has measured."""

    publications_per_second: float
    layer_us: dict[str, float]
    """By layer, the processor time of its busiest slice for each publication of the cluster."""
    total_us: dict[str, float]
    """The same for all slices of the layer together."""
    notifications_per_publication: float
    partitions: int
    copies: int


def configure(size: Size, directory: str) -> tuple[Config, int, int]:
    """Return the configuration of a size, with its partitions and copies. Raises SweepError."""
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
        "client_port": {"host": "127.0.0.1", "port": 0},
        "mqtt": {"enabled": False},
        "metrics": {"enabled": False},
        "flow": {"publish_window": WINDOW, "publish_first_window": WINDOW},
        # Nobody serves the clients while other sizes have their turn, and filling an index takes seconds.
        "timing": {"client_heartbeat_ms": _NEVER_MS, "role_lost_ms": _NEVER_MS},
    }
    return config_from(document), layers["matchers"], layers.get("matcher_copies", 1)


def home_of(client: int, size: Size) -> Peer:
    """Return the client's connection point."""
    return Peer(CONNECTION_POINT, client % size.connection_points)


def subscriber_keys(clients: Clients, size: Size) -> list[int]:
    """Return the cluster's key of each subscriber; all have logged in."""
    return [client_key(home_of(one, size).slot, clients.sessions[one]) for one in clients.subscribers]


def fill(matcher: Role, forms: Sequence[bytes], keys: Sequence[int]) -> None:
    """Put the subscriptions that a matcher holds into its index."""
    machine: Any = matcher.machine
    view, slot = machine._view, matcher.peer.slot
    holders = getattr(view, "holders", lambda subscription: (view.owner(subscription),))
    for at, form in enumerate(forms):
        number, subscriber = divmod(at, len(keys))
        subscription = keys[subscriber] << SUBSCRIPTION_BITS | number
        if slot in holders(subscription):
            machine.index.add_encoded(subscription, form, keys[subscriber])


def by_layer(slice_us: Mapping[Peer, float]) -> tuple[dict[str, float], dict[str, float]]:
    """Return the greatest and the total time of each layer's slices."""
    times = {layer: [us for peer, us in slice_us.items() if peer.layer == layer] for layer in DATA_LAYERS}
    return {layer: max(own) for layer, own in times.items()}, {layer: sum(own) for layer, own in times.items()}
