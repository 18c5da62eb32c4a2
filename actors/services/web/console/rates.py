"""Computes the console's rates from the counters of each process.

The coordinator's rates cover each process's last report interval, and the processes report at different moments. A
publisher that sends one batch per second then has two batches in one process's interval, and one in the others'. The
console therefore averages over WINDOW_S, in which one such batch makes a difference of 3 %. No rate is adjusted to fit
another, so a layer that falls behind shows it.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from cluster.messages import CONNECTION_POINT
from cluster.messages.documents import ClusterStatus, Document, MemberStatus

WINDOW_S: Final = 30

Totals = dict[tuple[str, int, int], Document]
"""The `totals` of each member of a status document, by layer, slot and incarnation."""


class Rates(NamedTuple):
    """Rates per second. `slices` has the publications of each process that has a rate, by layer and slot."""

    publications: float
    notifications: float
    slices: dict[tuple[str, int], float]


def totals_of(status: ClusterStatus) -> Totals:
    return {_process(member): member["totals"] for member in status["members"] if "totals" in member}


def rates_of(status: ClusterStatus, earlier: Sequence[Totals]) -> Rates:
    """Return the rates in a status document, averaged since the `earlier` totals, which are oldest first."""
    slices: dict[tuple[str, int], float] = {}
    accepted = notifications = 0.0
    for member in status["members"]:
        if member["state"] != "lost" and (rate := _rate(member, "publications", earlier)) is not None:
            slices[member["layer"], member["slot"]] = round(rate, 1)
            if member["layer"] == CONNECTION_POINT:
                accepted += rate
                notifications += _rate(member, "notifications", earlier) or 0.0
    return Rates(round(accepted, 1), round(notifications, 1), slices)


def _rate(member: MemberStatus, name: str, earlier: Sequence[Totals]) -> float | None:
    """Return a process's rate by its own clock. Without earlier totals, it covers only the last report interval."""
    now = member.get("totals")
    then = now and next((one[_process(member)] for one in earlier if _process(member) in one), None)
    if not now or not then or now["at_ms"] <= then["at_ms"]:
        measures: Mapping[str, float | None] = member.get("measures", {})
        return measures.get(f"{name}_per_s")
    return float(max(now[name] - then[name], 0) * 1000 / (now["at_ms"] - then["at_ms"]))


def _process(member: MemberStatus) -> tuple[str, int, int]:
    return member["layer"], member["slot"], member["incarnation"]
