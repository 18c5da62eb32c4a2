"""Plans the moves of devices to the connection points that have their keys, so that readings skip a hop.

A *stray* is a device whose key has its home (`rules/bucket_homes.py`) at another connection point of the same machine.
Balance comes first: strays move only as far as every load stays well inside the range that `rebalancing.py` tolerates.
Mostly they change places. A device at its home never moves for this reason, so the moves come to an end.

The loads are estimates. If rebalancing nevertheless has to correct these moves, they pause, for longer each time.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import numpy as np

from cluster.messages.rebalancing import LoadMeasured, Share

FLOOR, CEILING = 0.8, 1.05
"""The multiples of the mean load beyond which these moves take no connection point."""
WORTHWHILE = 0.005
"""The smallest fraction of a machine's load that is moved, because each batch costs a view change."""
CLIENTS_PER_S = 50
"""The most strays that leave one connection point per second. Nothing waits for them, unlike for rebalancing."""
ROUND_S = 60
"""About the longest time for which strays move before the load is measured again."""
BLAMED_MEASUREMENTS = 6
"""Rebalancing counts as a correction if it begins within this many measurements."""
FIRST_PAUSE_MS, PAUSE_MS_MAX = 60_000, 4 * 3_600_000
_PASSES, _PRECISION = 500, 0.001


def plan_exchange(measured: Mapping[int, LoadMeasured], hot: Collection[int], pace: float) -> dict[int, list[Share]]:
    """Return the load of the strays that each slot of one machine should send to their homes.

    Args:
        hot: The slots that do not count towards the mean.
        pace: The clients per second that each slot may move.
    """
    slots = list(measured)
    loads, noise = np.array([(one.load, one.noise) for one in measured.values()]).T
    flows = np.array([[one.strays.get(slot, 0.0) for slot in slots] for one in measured.values()])  # [donor, taker]
    if not flows.any():
        return {}
    mean = loads[[slot not in hot for slot in slots]].mean()
    may_gain, may_lose = (CEILING * mean - noise - loads).clip(0), (loads - noise - FLOOR * mean).clip(0)
    for _ in range(_PASSES):  # a smaller flow changes the balance at its other end too
        former = flows.sum()
        flows *= _fraction(flows.sum(axis=1) + may_gain, flows.sum(axis=0))
        flows *= _fraction(flows.sum(axis=0) + may_lose, flows.sum(axis=1))[:, None]
        if former - flows.sum() <= _PRECISION * mean:
            break
    else:
        return {}
    if flows.sum() < WORTHWHILE * loads.sum():
        return {}
    clients = flows.sum(axis=1) * [one.sessions / max(one.load, 1) for one in measured.values()]
    flows *= min(1, ROUND_S * pace / clients.max())
    shares = {}
    for at, row in enumerate(flows.tolist()):
        order = [*range(at, len(slots)), *range(at)]  # so that the donors begin with different takers
        if planned := [Share(slots[taker], row[taker], 0) for taker in order if row[taker]]:
            shares[slots[at]] = planned
    return shares


def _fraction(allowed: np.ndarray, wanted: np.ndarray) -> np.ndarray:
    fraction: np.ndarray = np.divide(allowed, wanted, out=np.ones(len(wanted)), where=wanted > allowed)
    return fraction


class AffinityPauses:
    """Backs off when the moves of strays fail or are corrected."""

    def __init__(self) -> None:
        self.until_ms = 0
        self._pause_ms = FIRST_PAUSE_MS
        self._blamed = 0  # the remaining measurements

    def moved(self) -> None:
        self._blamed = BLAMED_MEASUREMENTS

    def measured(self) -> None:
        self._blamed = max(self._blamed - 1, 0)

    def back_off(self, now_ms: int) -> int:
        """Begin a pause if strays have moved recently. Return its duration in seconds, or 0."""
        if not self._blamed:
            return 0
        self.until_ms, self._blamed = now_ms + self._pause_ms, 0
        self._pause_ms = min(4 * self._pause_ms, PAUSE_MS_MAX)
        return (self.until_ms - now_ms) // 1000
