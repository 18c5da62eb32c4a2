"""Estimate from a sample which subscriptions match most often, and therefore cost the most.

A hit is one match of a publication and a subscription. At most SAMPLE evenly spaced hits of each batch are counted,
because counting every hit would take longer than the matching itself. Counts are halved after every HALF_SAMPLES
samples, so old hits decay. A subscription with a share s of the hits is sampled about s * HALF_SAMPLES times in that
period, so a share of 1 % has a relative error of about 10 %. Subscriptions sampled fewer than SEEN_LEAST times are not
listed.

The time spent on subscriptions that do not match cannot be attributed, because one comparison in the index serves all
subscriptions that share a bound.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from cluster.messages.ids import SUBSCRIPTION_BITS, SUBSCRIPTION_MASK
from cluster.wire.columns import Column

SAMPLE = 64
"""How many matches (hits) are sampled from each batch of publications, at about 0.1 microseconds each."""
COUNTED_TOGETHER = 256
"""How many samples are buffered before they are counted.

Counting has a fixed cost, which would dominate for small batches.
"""
HALF_SAMPLES = 1 << 13
"""The number of samples after which all match counts are halved.

Halving keeps the counts few enough to scan in a millisecond.
"""
SEEN_LEAST = 4
REPORTED = 50  # the number of subscriptions in a matcher's report
MILLION = 1_000_000


class Busiest:
    """Samples one matcher's matches (hits) to estimate which subscriptions match most often."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self._uncounted: list[int] = []
        self._total = 0
        self._batches = 0

    def sample(self, hits: Column | memoryview) -> None:
        """Sample the matches of one batch of publications, given as one subscription id per match."""
        count = len(hits)
        if not count:
            return
        self._batches += 1
        step = -(-count // SAMPLE)  # rounds up
        # Vary the start offset per batch, so that periodic patterns in the publications do not bias the sample.
        self._uncounted += hits[self._batches * 7919 % step :: step].tolist()  # 7919 is an arbitrary prime
        if len(self._uncounted) >= COUNTED_TOGETHER:
            self._count()

    def _count(self) -> None:
        self._counts.update(self._uncounted)
        self._total += len(self._uncounted)
        self._uncounted.clear()
        if self._total >= 2 * HALF_SAMPLES:
            self._fade()

    def _fade(self) -> None:
        # Dropping counts of 1 leaves at most HALF_SAMPLES entries. Sorting instead would stall the matcher for 8 ms.
        self._counts = Counter({subscription: count // 2 for subscription, count in self._counts.items() if count > 1})
        self._total //= 2

    def top(self) -> list[tuple[int, int]]:
        """Return (subscription, share of all matches in parts per million) for the busiest ones, busiest first."""
        self._count()
        total = max(self._total, 1)
        often = Counter({subscription: count for subscription, count in self._counts.items() if count >= SEEN_LEAST})
        return [(subscription, count * MILLION // total) for subscription, count in often.most_common(REPORTED)]


class BusySubscription(NamedTuple):
    """A subscription's matches per second, and the number (slot) of one matcher that holds it."""

    subscription: int
    matcher: int
    hits_per_s: float


def ranked(
    reported: Mapping[int, tuple[list[tuple[int, int]], float]], copies: Iterable[Collection[int]]
) -> list[BusySubscription]:
    """Merge the matchers' lists of their most often matched subscriptions into one list, busiest first.

    Args:
        reported: For each matcher slot, its busiest subscriptions and its total hits per second.
        copies: The slots of each copy of the matchers. Copies see different publications, so their hits are added.
    """
    total: dict[int, BusySubscription] = {}
    for slots in copies:
        rows = [
            BusySubscription(subscription, slot, hits_per_s * share / MILLION)
            for slot, (top, hits_per_s) in reported.items()
            if slot in slots
            for subscription, share in top
        ]
        # A migrated subscription stays in its previous matcher's sample for a while. Count it only once.
        for row in {row.subscription: row for row in sorted(rows, key=lambda row: row.hits_per_s)}.values():
            known = total.get(row.subscription, row._replace(hits_per_s=0.0))
            total[row.subscription] = known._replace(hits_per_s=known.hits_per_s + row.hits_per_s)
    return sorted(total.values(), key=lambda row: (-row.hits_per_s, row.subscription))


def document(
    rows: Iterable[BusySubscription], hits_per_s: float, names: Mapping[int, str], top: int, missing: Iterable[str]
) -> dict[str, Any]:
    """Build the JSON reply to an operator's request for the subscriptions that match most often.

    Args:
        names: Client ids by client key.
        missing: Matchers that have not reported.
    """
    shown = []
    for row in list(rows)[:top]:
        client = row.subscription >> SUBSCRIPTION_BITS
        shown.append(
            {
                "id": row.subscription,
                "client_id": names.get(client),
                "subscription": row.subscription & SUBSCRIPTION_MASK,
                "matcher": row.matcher,
                "hits_per_s": round(row.hits_per_s, 1),
                "share": round(row.hits_per_s / hits_per_s, 4) if hits_per_s else 0.0,
            }
        )
    return {"hits_per_s": round(hits_per_s, 1), "subscriptions": shown, "missing": list(missing)}
