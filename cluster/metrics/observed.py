"""The coordinator's snapshot of the cluster, and its counts of view changes, recoveries and scaling operations."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from cluster.messages import COORDINATOR, Peer, Report
from cluster.metrics.catalogue import METRICS, Kind
from cluster.metrics.histogram import Histogram


@dataclass(frozen=True, slots=True)
class Slice:
    """The coordinator's latest information about one broker process (slice)."""

    incarnation: int
    report: Report | None
    host: str = ""
    in_process: int = 1
    """The number of slices in its process. Each reports the CPU time and the memory of the whole process."""
    process: str = ""
    """The name of its process, if that is shared."""
    socket_wait_us: int = 0
    """How long the bytes of a device with a backlog wait to be read."""
    process_load: float | None = None
    """The load of its whole process (`coordinator/demand.py`)."""


@dataclass(frozen=True, slots=True)
class Observed:
    """A snapshot of the cluster at `now_ms` on the coordinator's monotonic clock."""

    now_ms: int
    epoch: int
    """The number (epoch) of the current cluster view, or 0 before the first one."""
    sizes: Mapping[str, int]
    """The number of processes in each layer; empty until the cluster has formed."""
    changing: bool
    """Whether a scaling operation, a recovery or a view change other than a barrier is in progress."""
    slices: Mapping[Peer, Slice]
    last_done: tuple[int, int] | None = None
    """The id and the duration in ms of the last completed operation, such as scaling a layer, if any."""
    partitions: tuple[tuple[int, ...], ...] = ()
    """For each partition of the subscriptions, the matchers (by slot) that serve it. Empty means no replication."""
    rebalancing: bool = False
    """Whether clients are moving to even out the connection points' load, or are about to after growth."""
    floor: tuple[int, str] = (1, "")
    """The fewest connection points whose limits hold what the present ones hold, and the reason."""
    saturation: str = ""
    """The state of saturation (`coordinator/demand.py`)."""
    workers: tuple[tuple[Peer, ...], ...] = ()
    """The slices of each process that has one of every layer, with the connection point first."""


def _histograms() -> dict[str, Histogram]:
    own = [metric for metric in METRICS if metric.kind is Kind.HISTOGRAM and COORDINATOR in metric.layers]
    return {key: Histogram(metric.buckets) for metric in own for key in metric.values.values()}


@dataclass(slots=True)
class Ledger:
    """Counts and durations of cluster view changes, recoveries and scaling operations since the coordinator started."""

    counters: Counter[str] = field(default_factory=Counter)
    histograms: dict[str, Histogram] = field(default_factory=_histograms)

    def transition(
        self, phases: Mapping[str, int], groups: int, entries: int, size: int, *, committed: bool, over: bool
    ) -> None:
        """Record the outcome, duration and migrated subscriptions of a finished change of the cluster view.

        Args:
            phases: Milliseconds spent in each phase.
            groups: Key groups moved.
            entries: Subscriptions moved.
            size: Bytes moved.
            over: False if a slice failure interrupted the view change.
        """
        self.counters["transitions_committed" if committed else "transitions_aborted"] += 1
        if committed:
            self.counters["moved_groups"] += groups
            self.counters["moved_subscriptions"] += entries
            self.counters["moved_bytes"] += size
        if over:
            self._durations("transition", phases, whole=committed)

    def recovery(self, phases: Mapping[str, int]) -> None:
        self.counters["recoveries"] += 1
        self._durations("recovery", phases, whole=True)

    def operation(self, state: str) -> None:
        """Count a finished operation, such as scaling, by its result: done, aborted, or merged into a later one."""
        self.counters[f"operations_{state}"] += 1

    def _durations(self, what: str, phases: Mapping[str, int], *, whole: bool) -> None:
        for phase, spent_ms in phases.items():
            self.histograms[f"{what}_{phase}"].add(1000 * spent_ms)
        if whole:
            self.histograms[f"{what}_all"].add(1000 * sum(phases.values()))
