"""Keeps the load of the processes that do not scale: the coordinator, sinks, web server, NGSI server and links."""

from collections.abc import Iterator, Mapping

from cluster.coordinator.shared import SharedState
from cluster.metrics.catalogue import SERVICE_LOAD
from cluster.metrics.series import Series

VALID_MS = 65_000
"""How long a report counts. It exceeds the longest `metrics.interval_ms`, at which the coordinator measures itself."""


class ServiceLoads:
    def __init__(self, shared: SharedState) -> None:
        self._shared = shared
        self._reports: dict[str, tuple[float, int]] = {}  # process name -> (load, expiry time in ms)

    def record(self, loads: Mapping[str, float]) -> None:
        self._reports |= {name: (round(load, 3), self._shared.now_ms + VALID_MS) for name, load in loads.items()}

    def latest(self) -> dict[str, float]:
        """Return the share of one core that each process uses, and drop those that no longer report."""
        self._reports = {name: one for name, one in self._reports.items() if one[1] >= self._shared.now_ms}
        return {name: load for name, (load, _) in sorted(self._reports.items())}

    def series(self) -> Iterator[Series]:
        return (Series(SERVICE_LOAD, (name,), load) for name, load in self.latest().items())
