"""The cluster metrics that the autoscaler receives once per metrics interval.

Slices report directly to the coordinator, not through Prometheus. All values cover a single interval; `history.py`
averages them. A missing value is None, never 0: an idle layer may shrink, but a layer that did not report must not.

A histogram is a tuple of non-cumulative counts. `counts[i]` is the number of samples in (bounds[i - 1], bounds[i]], and
the last count is the overflow bucket.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

import msgspec

from autoscaler.grid import PARTITIONS
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER

LAYERS: Final = (CONNECTION_POINT, ACCESS_POINT, MATCHER, EXIT_POINT)
"""The scalable layers, in the order that a publication passes through them."""
WORKER: Final = "worker"
"""A process with one slice of every layer. A policy scales either workers or layers."""

DELAY_BOUNDS_MS: Final = (
    *(0.5, 1.0, 2.0, 3.0, 5.0, 7.5, 10.0, 15.0, 20.0, 30.0, 50.0, 75.0, 100.0, 150.0, 200.0, 300.0, 500.0, 750.0),
    *(1000.0, 1500.0, 2000.0, 3000.0, 5000.0, 7500.0, 10000.0, 20000.0, 30000.0, 60000.0),
)
"""Upper bucket bounds of the notification latency and subscribe acknowledgement histograms."""

BUCKETS: Final = len(DELAY_BOUNDS_MS) + 1

OVERLOADED: Final = 0.9
"""Minimum busy fraction at which a layer can count as overloaded."""

Histogram = tuple[int, ...]
"""The sample count of each latency bucket."""


class Spread(msgspec.Struct, frozen=True):
    """The count, minimum, maximum and mean of one interval's samples.

    For match times, each publication of a batch counts as one sample of the batch's time divided by its size.
    """

    count: int
    min: float
    max: float
    mean: float


class SliceSignals(msgspec.Struct, frozen=True, kw_only=True):
    layer: str
    slot: int
    useful_share: float | None = None
    """The busy fraction (0 to 1): the time for which the event loop does not sleep."""
    process_share: float | None = None
    """The busy fraction of the slice's process, if it shares that process with other slices."""
    process_load: float | None = None
    """The load of the slice's process (`cluster/metrics/load.py`), at most its busy fraction. See `by_load`."""
    backlog_messages: int | None = None
    """Publications or match results queued on the links into this process at the interval's end."""
    backlog_bytes: int | None = None
    match_ms: Spread | None = None
    """Match time per publication. Matchers only."""
    publications_per_s: float | None = None
    notifications_per_s: float | None = None
    """Notifications per second that an exit point passed on, or that a connection point sent to clients."""
    subscriptions: int | None = None
    connections: int | None = None
    rss_bytes: int | None = None
    partition: int | None = None
    """A matcher's partition index, or None while a new matcher is still receiving its subscriptions.

    If no matcher has one, as in older recordings, each matcher is its own partition.
    """
    changes_per_s: float | None = None
    """Subscriptions opened, updated or closed per second. Matchers only."""
    divided_per_s: float | None = None
    """Readings per second processed by conditions that are divided by key. Connection points only."""
    mqtt_per_s: float | None = None
    """Messages per second from and to MQTT clients. Connection points only."""
    write_ms: float | None = None
    """The longest wait for a write to the session store. Connection points only."""


class NodeSignals(msgspec.Struct, frozen=True, kw_only=True):
    host: str
    cores: float
    busy: float | None = None
    """Cores in use by any program, or None if no broker process runs on the node to report it."""
    slices: float | None = None
    """Cores in use by broker processes (slices)."""


class Signals(msgspec.Struct, frozen=True, kw_only=True):
    interval_s: float
    epoch: int
    sizes: dict[str, int]
    """The process count of every layer at the interval's end. For matchers, partitions times copies."""
    transition: bool = False
    """Whether a scale, replace or recovery operation ran at any time in the interval."""
    rebalancing: bool = False
    """Whether clients are being moved to even out the load of the connection points."""
    saturation: str = ""
    """The state of saturation (`cluster/coordinator/demand.py`). It is not recorded."""
    placeable: int | None = None
    """How many more broker processes the Ray cluster has room for.

    None if this is unknown, or if broker processes reserve no resources.
    """
    cores: float | None = None
    """Total cores of all nodes."""
    nodes: tuple[NodeSignals, ...] = ()
    """Each node's CPU load, sorted by host. Empty if it is unknown for any node with broker processes."""
    publications_per_s: float | None = None
    notifications_per_s: float | None = None
    delay: Histogram | None = None
    """Latency from accepting a publication until its notification reaches the subscriber's connection point."""
    publish_ack: Histogram | None = None
    """Latency from reading an MQTT message until its PUBACK."""
    queue_age: Histogram | None = None
    """The age of the queues of the connected subscribers that are behind."""
    subscribe_ack: Histogram | None = None
    """Latency from receiving a subscription until acknowledging it."""
    placement_s: float | None = None
    """Duration of the last cluster operation (such as a resize) finished in this interval, including process starts."""
    slices: tuple[SliceSignals, ...] = ()
    """The metrics of every broker process, sorted by layer and slot. They are None for one that did not report."""
    floor: tuple[int, str] = (1, "")
    """The fewest connection points whose limits hold what the present ones hold, and the reason. It is not recorded."""

    def of(self, layer: str) -> tuple[SliceSignals, ...]:
        return tuple(one for one in self.slices if one.layer == layer)

    @property
    def partitions(self) -> list[list[SliceSignals]]:
        matchers = self.of(MATCHER)
        found: dict[int, list[SliceSignals]] = {}
        for one in matchers:
            if one.partition is not None:
                found.setdefault(one.partition, []).append(one)
        return list(found.values()) or [[one] for one in matchers]

    @property
    def shape(self) -> dict[str, int]:
        """The layer sizes plus the matcher partition count."""
        return {**self.sizes, PARTITIONS: len(self.partitions) or self.sizes[MATCHER]}

    @property
    def subscriptions(self) -> int | None:
        """Total subscriptions, counting one copy per partition. None if any partition did not report."""
        total = self._once(lambda one: one.subscriptions)
        return None if total is None else int(total)

    @property
    def changes_per_s(self) -> float | None:
        """Subscription changes per second, counting one copy per partition. None if any partition did not report."""
        return self._once(lambda one: one.changes_per_s)

    @property
    def mqtt_share(self) -> float:
        """The fraction of all publications and notifications that are MQTT messages."""
        messages = (self.publications_per_s or 0.0) + (self.notifications_per_s or 0.0)
        return min(sum(one.mqtt_per_s or 0.0 for one in self.slices) / messages, 1.0) if messages else 0.0

    def _once(self, value: Callable[[SliceSignals], float | None]) -> float | None:
        known = [[found for one in copies if (found := value(one)) is not None] for copies in self.partitions]
        return sum(map(max, known)) if known and all(known) else None


def by_load(signals: Signals, layers: Collection[str]) -> Signals:
    """Return the signals with these layers' busy time reduced to their load, where that is known."""

    def reduced(one: SliceSignals) -> SliceSignals:
        if one.layer not in layers or one.process_load is None or not one.useful_share:
            return one
        share = one.useful_share * one.process_load / (one.process_share or one.useful_share)
        return msgspec.structs.replace(one, useful_share=share, process_share=one.process_share and one.process_load)

    return msgspec.structs.replace(signals, slices=tuple(map(reduced, signals.slices))) if layers else signals


def added(histograms: Iterable[Histogram | None]) -> Histogram | None:
    """Sum the histograms bucket by bucket, skipping None. Return None if all are None."""
    known = [one for one in histograms if one is not None]
    return tuple(map(sum, zip(*known, strict=True))) if known else None


def share_above(counts: Sequence[int], bound_ms: float) -> float | None:
    """Return the fraction of a histogram's samples above `bound_ms`, or None if it is empty.

    Interpolates linearly within a bucket. Samples in the overflow bucket exceed any bound.
    """
    total = sum(counts)
    if not total:
        return None
    below, lower = 0.0, 0.0
    for upper, count in zip(DELAY_BOUNDS_MS, counts, strict=False):
        if upper <= bound_ms:
            below += count
            lower = upper
            continue
        below += count * max(0.0, bound_ms - lower) / (upper - lower)
        break
    return max(0.0, 1.0 - below / total)
