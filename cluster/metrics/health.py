"""The health verdict as a Prometheus metric."""

from collections import Counter
from collections.abc import Iterable, Iterator

from cluster.health.verdict import Fault
from cluster.metrics.catalogue import HEALTH
from cluster.metrics.series import Series


def health_series(faults: Iterable[Fault]) -> Iterator[Series]:
    """Yield a series for each fault. A healthy process yields one that is 0, so that it differs from a missing one."""
    counts = Counter((one.kind, one.name, one.cause) for one in faults)
    for labels, count in (counts or {("", "", ""): 0}).items():
        yield Series(HEALTH, labels, count)
