"""Estimates a slice's *load*: the fraction of a process's capacity that its work needs.

Busy time is no measure of that. Every batch has a fixed cost, and a process makes its batches as small as its idle time
allows, so it is 65 % busy at a load of 5 %. That cost disappears as the load rises and the batches grow.

So the measured busy time is divided in two:

* The *intake* is the time in which a connection point parses and accepts publications. It hardly shrinks with batching,
  so it is load. Timing it shows what these messages cost on this machine, whatever their format, size and permissions.
* The rest is load as far as the events are full. An event is full if it has many messages, or if it takes long, as with
  heavy filters and rules.

A regression of a batch's time on its size would need no constants, but fails: a slow moment makes the next batch
larger, and a commit and the acknowledgements charge a batch's cost to later ones.

`coordinator/demand.py` combines the slices' loads. `bench.estimate` compares the result with the true capacity.
"""

from collections.abc import Sequence
from typing import NamedTuple

from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER
from cluster.metrics.aggregates import Pair, busy_of, rate

BATCHED = 1500
"""An event is half full with this many messages that are handled as columns."""
HALF_FULL: dict[str, dict[str, int]] = {
    CONNECTION_POINT: {
        "mqtt_messages": 60,
        "folded": 25,
        "accepted": BATCHED,
        "notifications": BATCHED,
        "intake_bytes": 6000,
        "mqtt_bytes_sent": 20_000,
    },
    ACCESS_POINT: {"publications": BATCHED},
    MATCHER: {"publications": BATCHED},
    EXIT_POINT: {"released": BATCHED},
}
"""By layer and counter, the count that costs as much as the fixed part of one event."""
LOGIN_EVENTS = 20
"""A login, or the departure of a session, costs as much as the fixed part of this many events."""
LONG_EVENT_S = {CONNECTION_POINT: 0.005, ACCESS_POINT: 0.002, MATCHER: 0.002, EXIT_POINT: 0.002}
"""An event that takes this long is half full, whatever it holds. Its fixed part is much shorter on any machine."""
INTAKE_FACTOR = 2
"""A publication's socket read, its TLS record and its acknowledgement take about as long again as its intake."""
FULL_BATCHES = 1.25
"""At its capacity, a process needs this many times the cost of its messages, because batches cannot grow for ever."""


class Work(NamedTuple):
    """What a slice has done between two reports."""

    busy: float
    """The fraction of the time for which it has worked."""
    needed: float
    """The same without the fixed cost of its events."""
    events: float
    """Events per second."""
    messages: float
    """The cost of a second's messages, in fixed parts of an event."""
    logins: float
    """Likewise for the logins."""

    def load(self, measured_s: float = 0.0) -> float:
        """Return the load, given the busy time that a saturated process has needed for one unit of `messages`."""
        return min(max(FULL_BATCHES * self.needed, measured_s * self.messages), self.busy)


def work_of(layer: str, pair: Pair) -> Work | None:
    """Return a slice's work between two reports, or None with only one report."""
    if (busy := busy_of(pair)) is None:
        return None

    def per_s(*keys: str) -> float:
        return rate(pair, *keys) or 0.0

    events, logins = per_s("events"), LOGIN_EVENTS * per_s("logins_accepted", "clients_moved")
    messages = sum(per_s(key) / count for key, count in HALF_FULL[layer].items())
    if not events:
        return Work(busy, busy, events, messages, logins)
    # Unlike `busy`, this includes the spare time, because the events of that time are counted too.
    awake = per_s("useful_us") / 1e6
    intake = min(INTAKE_FACTOR * per_s("intake_us") / 1e6, awake)
    rest = awake - intake
    # The ratio of the useful part to the fixed one. The cube keeps a slow machine's short events from counting.
    fullness = (messages + logins) / events + (rest / events / LONG_EVENT_S[layer]) ** 3
    return Work(busy, intake + rest * fullness / (1 + fullness), events, messages, logins)


LEAP = 8
"""Saturated workers hide their demand, and each step of growth moves clients. So they grow to this many at once."""
BRIEF, RECURRING, LASTING, DRAINING = "brief", "recurring", "lasting", "draining"
"""The states of saturation (`coordinator/demand.py`). Without saturation, the state is ""."""
LOADED = 0.75
"""Saturation calls for more workers only from this mean load on. Below it, rebalancing is the remedy."""


def must_leap(saturation: str, loads: Sequence[float]) -> bool:
    """Return whether processes with these loads need the large step."""
    return saturation == LASTING and sum(loads) >= LOADED * len(loads)


def leap(workers: int) -> int:
    """Return the number of workers to which lasting saturation grows the cluster."""
    return max(2 * workers, LEAP)
