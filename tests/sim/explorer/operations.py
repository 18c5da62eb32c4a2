"""What the cluster does. An operation that is refused or aborted is repeated until it has had its effect."""

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from cluster import messages as m
from cluster.messages import CONNECTION_POINT, Peer

DONOR, TAKER = 2, 1
"""The slots of the connection point that most clients start at, and of the one that takes them in a chosen move."""
KEYS = 0, 1, 9, 21
"""Each part of a divided condition gets one of these, and the donor's part gets two."""
FEW_KEYS, MANY_KEYS = 2, len(KEYS)
"""A condition is divided once it has three keys."""


@dataclass(frozen=True)
class Operation:
    """layers: the sizes at the start, beside three connection points. None stands for three workers."""

    run: Callable
    layers: dict | None = field(default_factory=dict)
    needs: tuple[str, ...] = ()
    keys: int = MANY_KEYS
    has_machines: bool = False
    moves_clients: bool = False


async def repeat(site, attempt, is_done):
    """Make an attempt whenever the cluster is calm, until the operation has had its effect."""

    def is_over():
        if site.network.assembly.coordinator.calm and not is_done():
            attempt()
        return site.network.assembly.coordinator.calm and is_done()

    await site.until(
        is_over, lambda: f"the operation does not end: {site.network.assembly.coordinator.status()['operation']}"
    )


async def scale(site, **wanted):
    def is_done():
        sizes = Counter(f"{peer.layer}s" for peer in site.network.assembly.roles)
        return all(sizes[name.replace("workers", "connection_points")] == size for name, size in wanted.items())

    await repeat(site, partial(site.network.request, "scale", **wanted), is_done)


async def balance(site):
    """Move each session that may move for balance, or becomes able to, once."""
    donor = Peer(CONNECTION_POINT, DONOR)
    own = site.network.parts().get(donor)  # a restart with another size may have removed it
    chosen = {one.client_id for one in own.table.sessions.values()} if own else set()

    def able(parts):
        sessions = (one for one in parts.table.sessions.values() if one.client_id in chosen)
        return [one for one in sessions if parts.client_moves.disruption(one, TAKER) is not None]

    def attempt():
        if (parts := site.network.parts().get(donor)) and not parts.client_moves.is_busy:
            parts.client_moves.move(able(parts), TAKER, f"in-process:{TAKER}")
            site.network.feed(donor, m.RoundEnded())

    def is_done():
        if (parts := site.network.parts().get(donor)) is None:
            return True
        is_asked = any(one.was_asked_to_move for one in parts.table.sessions.values())
        return not (able(parts) or is_asked or parts.client_moves.is_busy)

    await repeat(site, attempt, is_done)


async def follow(site):
    """Let the persistent devices return through another connection point, and wait for their sessions to follow."""
    devices = [one for one in site.actors.values() if getattr(one, "is_persistent", False) and one.is_ready]
    for device in devices:
        device.reconnect(TAKER)
    await asyncio.sleep(0.05)

    def is_done():
        is_back = all(one.is_ready or one.is_gone or one.name in site.cut_off for one in devices)
        return is_back and not site.moves.unrest()

    await repeat(site, lambda: None, is_done)


async def divide(site):
    site.keys = MANY_KEYS
    for _ in range(MANY_KEYS):
        site.actors["p"].beat()
    await repeat(site, lambda: None, site.actors["condition"].is_divided)


async def resize_sink(site):
    await site.actors["sink"].resize(2)


async def drain(site):
    slot = min(DONOR, max(one.slot for one in site.network.parts()))  # a restart may have removed the donor
    node = site.machines.node_of(Peer(CONNECTION_POINT, slot))

    def state(action, **arguments):
        answer = site.network.request("drain", action=action, **arguments)
        return answer and not answer.error and json.loads(answer.document)["machines"][0]["state"]

    await repeat(site, partial(state, "start", node=node), lambda: state("progress", nodes=[node]) == "drained")


async def fail_over(site):
    await repeat(site, lambda: None, lambda: True)  # a coordinator that is stopping is not replaced
    site.faults.restart_coordinator()
    await repeat(site, lambda: None, lambda: True)


OPERATIONS = {
    "connection-point-in": Operation(partial(scale, connection_points=2), moves_clients=True),
    "connection-point-out": Operation(partial(scale, connection_points=4)),
    "worker-in": Operation(partial(scale, workers=2), layers=None, moves_clients=True),
    "worker-out": Operation(partial(scale, workers=4), layers=None),
    "balance": Operation(balance, moves_clients=True),
    "follow": Operation(follow, moves_clients=True),
    "divide": Operation(divide, needs=("condition",), keys=FEW_KEYS),
    "sink": Operation(resize_sink, needs=("sink",)),
    "drain": Operation(drain, has_machines=True, moves_clients=True),
    "failover": Operation(fail_over),
}
for layer in ("access_points", "matchers", "exit_points"):
    OPERATIONS[f"{layer[:-1].replace('_', '-')}-in"] = Operation(partial(scale, **{layer: 1}), {layer: 2})
    OPERATIONS[f"{layer[:-1].replace('_', '-')}-out"] = Operation(partial(scale, **{layer: 2}))
