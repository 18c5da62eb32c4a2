"""The books of what clients have published: at each moment, exactly

    accepted = matched + unmatched + rejected + repeated + abandoned + in flight

Each acknowledgement says what became of its publications, also when their publisher has disconnected meanwhile. But if
a slice dies before that, nobody sends the publications of a disconnected publisher again. What became of them stays
unknown, and they count as abandoned. That breaks no promise, as they were never acknowledged.

After a recovery a publication may be acknowledged a second time, together with others. Then its first outcome stands,
and of the second acknowledgement only what is new is counted.
"""

from __future__ import annotations

from collections.abc import MutableMapping

from cluster.connection_point.records import Session

OUTCOMES = ("outcome_matched", "outcome_unmatched", "outcome_rejected", "outcome_repeated")


class OutcomeCounters:
    """Counts outcomes.

    _orphans: for publishers that have disconnected, by the key that they published under: the last sequence that was
              acknowledged, and the last one that they sent.
    """

    def __init__(self, counters: MutableMapping[str, int]) -> None:
        self._counters = counters
        self._orphans: dict[int, tuple[int, int]] = {}
        counters.update(dict.fromkeys((*OUTCOMES, "abandoned"), 0))

    @property
    def in_flight(self) -> int:
        """How many publications were accepted whose outcome is not known."""
        known = sum(self._counters[outcome] for outcome in OUTCOMES)
        return self._counters["accepted"] - known - self._counters["abandoned"]

    def record(self, count: int, outcome: tuple[int, int, int]) -> None:
        """Count acknowledged publications. outcome: how many are matched, rejected and repeated, as exit points say."""
        counters = self._counters
        if outcome[0] >= count:
            counters["outcome_matched"] += count
            return
        matched = outcome[0]
        rejected = min(outcome[1], count - matched)
        repeated = min(outcome[2], count - matched - rejected)
        counters["outcome_matched"] += matched
        counters["outcome_unmatched"] += count - matched - rejected - repeated
        counters["outcome_rejected"] += rejected
        counters["outcome_repeated"] += repeated

    def disconnected(self, session: Session, *, recovering: bool) -> None:
        """Take note that a publisher has disconnected. recovering: what it has underway will not be sent again."""
        publications = session.publications
        if publications.next_sequence is None:
            return
        last = publications.next_sequence - 1
        left = last - publications.acknowledged
        if recovering:
            self._counters["abandoned"] += left
        elif left:
            self._orphans[publications.key] = (publications.acknowledged, last)

    def record_orphaned(self, publisher: int, upto: int, outcome: tuple[int, int, int]) -> None:
        """Count an acknowledgement for a publisher that has disconnected."""
        acknowledged, last = self._orphans.get(publisher, (upto, upto))
        if upto <= acknowledged:
            return
        self.record(upto - acknowledged, outcome)
        if upto < last:
            self._orphans[publisher] = (upto, last)
        else:
            del self._orphans[publisher]

    def abandon_orphans(self) -> None:
        """Count what disconnected publishers have underway as abandoned, as a recovery begins."""
        self._counters["abandoned"] += sum(last - acknowledged for acknowledged, last in self._orphans.values())
        self._orphans.clear()
