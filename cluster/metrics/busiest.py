"""The subscriptions that get the most notifications, from a sample. They cost the most, as costs grow with matches.

At most SAMPLE hits of each batch are counted, evenly spaced. That takes the same short time for every batch, of which a
matcher has some hundred a second; counting every hit would take longer than finding it. Older hits fade: after
HALF_SAMPLES more they count half. A subscription with a share s of the hits is counted about s * HALF_SAMPLES times
meanwhile, so that a share of one in a hundred is right to within a tenth. Those counted less than SEEN_LEAST times are
not listed.

The time for subscriptions that do *not* match cannot be told apart, as one comparison in the index serves all
subscriptions that share a bound.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from cluster.messages.ids import SUBSCRIPTION_BITS, SUBSCRIPTION_MASK
from cluster.wire.columns import Column

SAMPLE = 64
"""Hits of one batch that are looked at, at about 0.1 microseconds each."""
HALF_SAMPLES = 1 << 13
"""Few enough that all counts can be looked through each second, in about a millisecond."""
SEEN_LEAST = 4
REPORTED = 50
MILLION = 1_000_000


class Busiest:
    """Counts of sampled hits by subscription, of one matcher."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self._total = 0
        self._batches = 0

    def sample(self, hits: Column | memoryview) -> None:
        """Look at some of a batch's hits: the subscriptions' ids, one for each hit."""
        count = len(hits)
        if not count:
            return
        self._batches += 1
        step = -(-count // SAMPLE)
        # Each batch begins at another offset, as hits are sorted by publication, and publications come in patterns.
        seen = hits[self._batches * 7919 % step :: step].tolist()
        self._counts.update(seen)
        self._total += len(seen)
        if self._total >= 2 * HALF_SAMPLES:
            self._fade()

    def _fade(self) -> None:
        # No sorting, which would stall the matcher for 8 ms. At most HALF_SAMPLES were counted more than once.
        self._counts = Counter({subscription: count // 2 for subscription, count in self._counts.items() if count > 1})
        self._total //= 2

    def top(self) -> list[tuple[int, int]]:
        """Return the busiest subscriptions, and how many of a million hits are theirs; the busiest first."""
        total = max(self._total, 1)
        often = Counter({subscription: count for subscription, count in self._counts.items() if count >= SEEN_LEAST})
        return [(subscription, count * MILLION // total) for subscription, count in often.most_common(REPORTED)]


class BusySubscription(NamedTuple):
    """A subscription and how many hits it gets. matcher: the slot of one of its holders."""

    subscription: int
    matcher: int
    hits_per_s: float


def ranked(
    reported: Mapping[int, tuple[list[tuple[int, int]], float]], copies: Iterable[Collection[int]]
) -> list[BusySubscription]:
    """Join what the matchers report; the busiest subscription first.

    Args:
        reported: By slot, the matcher's busiest subscriptions and its hits per second.
        copies: The slots of each copy. Copies see different publications, so their hits are added.
    """
    total: dict[int, BusySubscription] = {}
    for slots in copies:
        rows = [
            BusySubscription(subscription, slot, hits_per_s * share / MILLION)
            for slot, (top, hits_per_s) in reported.items()
            if slot in slots
            for subscription, share in top
        ]
        # A subscription that has moved stays in its former matcher's sample for a while; it is counted once.
        for row in {row.subscription: row for row in sorted(rows, key=lambda row: row.hits_per_s)}.values():
            known = total.get(row.subscription, row._replace(hits_per_s=0.0))
            total[row.subscription] = known._replace(hits_per_s=known.hits_per_s + row.hits_per_s)
    return sorted(total.values(), key=lambda row: (-row.hits_per_s, row.subscription))


def document(
    rows: Iterable[BusySubscription], hits_per_s: float, names: Mapping[int, str], top: int, missing: Iterable[str]
) -> dict[str, Any]:
    """Return the answer to an operator. names: client ids by client; missing: matchers that have reported nothing."""
    shown = []
    for row in list(rows)[:top]:
        client = row.subscription >> SUBSCRIPTION_BITS
        shown.append(
            {
                "client_id": names.get(client),
                "subscription": row.subscription & SUBSCRIPTION_MASK,
                "matcher": row.matcher,
                "hits_per_s": round(row.hits_per_s, 1),
                "share": round(row.hits_per_s / hits_per_s, 4) if hits_per_s else 0.0,
            }
        )
    return {"hits_per_s": round(hits_per_s, 1), "subscriptions": shown, "missing": list(missing)}
