"""Decides when a process is idle, so that its timer may tick less often. Each wake-up costs CPU time.

A process is idle when it has had no input for IDLE_AFTER_NS, apart from heartbeats, reports and polls, and its state
machine has no use for frequent ticks. The first other input restores the normal interval. An idle slice sends one
heartbeat per tick. The coordinator is not idle while a heartbeat is overdue, so it detects failures as quickly as ever.

Some input starts nothing that a tick must continue, and so does not count. Otherwise a few moves or logins would make
the access points and exit points of all workers tick, and each measurement of the load all connection points.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from cluster.config import Config
from cluster.messages import (
    ACCESS_POINT,
    EXIT_POINT,
    OPERATOR,
    Event,
    Heartbeat,
    LaneDown,
    LaneUp,
    OperatorRequest,
    OutputClock,
    Received,
    Relay,
    Report,
    StatusRequest,
    SyncClock,
)
from cluster.messages.rebalancing import MeasureLoad

IDLE_AFTER_NS = 1_500_000_000
SLICE_TICK_S = 0.52
"""The tick interval of an idle slice. Two ticks take just over a second, the default interval of metric reports."""
SHIFT_S = 0.018
"""The most by which one idle tick is moved, to align it with the ticks of the other processes."""
COORDINATOR_TICK_S = 0.2
"""The tick interval of an idle coordinator, which regards a gap of over 250 ms as a stall."""
TICKS_PER_ACK = 5
"""An idle process acknowledges heartbeats only at every few ticks, because each acknowledgement wakes the sender."""
_REPORTS = ("service_load", "sinks", "push", "pipeline")
"""The requests with which the cluster's services report their state, most of them every second."""
_PASSING = {(ACCESS_POINT, Relay), (EXIT_POINT, SyncClock), (EXIT_POINT, OutputClock)}


class Idling(NamedTuple):
    tick_s: float
    """The tick interval while the process is idle."""
    needs_ticks: Callable[[], bool]
    """Returns whether the state machine has a near deadline, or work that advances with each tick."""

    def delay_s(self, now_s: float) -> float:
        """Return the time until the next tick, which drifts towards a multiple of `tick_s` on the monotonic clock.

        The slices then wake up together, and the coordinator reads all their heartbeats at once.
        """
        late_s = math.remainder(now_s, self.tick_s)
        return self.tick_s - min(max(late_s, -SHIFT_S), SHIFT_S)


def may_idle(config: Config) -> bool:
    """Return whether all configured intervals and timeouts are long enough for the ticks of an idle process.

    A cluster on an existing Ray or with a store never idles, because fences and leases rely on a precise clock.
    """
    timing = config.timing
    return (
        config.ray.address is None
        and config.store.url is None
        and 250 <= timing.role_heartbeat_ms <= timing.role_lost_ms - 1250
        and config.metrics.interval_ms >= 1000
        and config.client_ping_ms >= 2000
    )


def is_routine(event: Event) -> bool:
    """Return whether this is an event that the coordinator also receives while the cluster is idle."""
    if type(event) is Received:
        if type(event.message) is OperatorRequest:
            command, arguments = event.message.command, event.message.arguments
            return command in _REPORTS or (command, arguments) == ("conditions", b"{}")  # the web server lists them
        return type(event.message) in (Heartbeat, Report, StatusRequest)
    return isinstance(event, LaneUp | LaneDown) and event.peer.layer == OPERATOR


def is_passing(layer: str, event: Event) -> bool:
    """Return whether a slice of this layer only relays or answers the event, for which it can stay idle."""
    return (layer, type(event.message if type(event) is Received else event)) in _PASSING


def is_measurement(event: Event) -> bool:
    """Return whether the event asks for the load. That needs the exact time, and ticks only until it is answered."""
    return type(event) is Received and type(event.message) is MeasureLoad
