"""Estimates a slice's *load*: the fraction of a process's capacity that its work needs.

Busy time is no measure of that. Every batch has a fixed cost, and a process makes its batches as small as its idle time
allows, so it is 65 % busy at a load of 5 %. That cost disappears as the load rises and the batches grow.

So the busy time is divided in the proportion of what the slice's messages and its events usually cost. Only the ratios
of these costs matter, because the measured time supplies the speed of the machine. Time that the events cannot explain
even on a slow machine, such as that of heavy filters, is load in any case.

`coordinator/demand.py` combines the slices' loads. The costs are fitted to `bench.autoscale`.
"""

from collections.abc import Sequence
from typing import NamedTuple

from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER
from cluster.metrics.aggregates import Pair, busy_of, rate

MESSAGE_US, BATCHED_US, READING_US = 40, 1.2, 12
"""A connection point's cost of a message that travels alone, of one in an SDK batch, and of a reading in a rule."""
LOGIN_US = 1200
"""The cost of a login, or of the departure of a session."""
UNIT_US: dict[str, dict[str, float]] = {
    CONNECTION_POINT: {
        "mqtt_messages": MESSAGE_US - BATCHED_US,
        "accepted": BATCHED_US,
        "notifications": BATCHED_US,
        "folded": READING_US,
    },
    ACCESS_POINT: {"publications": 0.7},
    MATCHER: {"publications": 2},
    EXIT_POINT: {"released": 8},
}
"""By layer and counter name, the CPU time in microseconds of one counted message or rule input."""
EVENT_US = {CONNECTION_POINT: 310, ACCESS_POINT: 45, MATCHER: 160, EXIT_POINT: 175}
"""The fixed cost of one event of the state machine, with its part of the event loop's work."""
SLOWEST = 4
"""On a slow machine, events take up to this many times as long."""
FULL_BATCHES = 1.25
"""At its capacity, a process needs this many times the cost of its messages, because batches cannot grow for ever."""


class Work(NamedTuple):
    """What a slice has done between two reports, in fractions of that time. All but `busy` are at the usual costs."""

    busy: float
    messages: float
    logins: float
    events: float
    """Without the events of the logins."""

    @property
    def needed(self) -> float:
        """The busy time without the fixed cost of the events."""
        speed = self.busy / (self.messages + self.logins + self.events or 1)
        return self.busy - min(speed, SLOWEST) * self.events

    def load(self, message_factor: float = 0.0) -> float:
        """Return the load, given that messages are known to take at least this many times their usual cost."""
        return min(FULL_BATCHES * max(self.needed, message_factor * self.messages), self.busy)


def work_of(layer: str, pair: Pair) -> Work | None:
    """Return a slice's work between two reports, or None with only one report."""
    if (busy := busy_of(pair)) is None:
        return None

    def cost(us: float, *keys: str) -> float:
        return us * (rate(pair, *keys) or 0.0) / 1e6

    messages = sum(cost(us, key) for key, us in UNIT_US[layer].items())
    logins = cost(LOGIN_US, "logins_accepted", "clients_moved")
    return Work(busy, messages, logins, max(cost(EVENT_US[layer], "events") - logins, 0.0))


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
