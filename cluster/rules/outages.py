"""The recent outages of a rule's connection point, during which no reading could reach the rule.

A reading that was accepted before or during an outage is retransmitted after it, and possibly after further outages.
Its timers must count none of them.
"""

from collections.abc import Iterable

OUTAGES_MAX = 16


class Outages:
    """Disjoint (begin, end) intervals of rule time, oldest first."""

    __slots__ = ("end_us", "spans")

    def __init__(self, spans: Iterable[tuple[int, int]] = ()) -> None:
        self.spans = [(begin_us, end_us) for begin_us, end_us in spans if begin_us < end_us]
        self.end_us = self.spans[-1][1] if self.spans else 0
        """The end of the latest outage, or 0."""

    def plus(self, begin_us: int, end_us: int) -> Outages:
        """Return these outages and a later one."""
        spans = self.spans.copy()
        # An outage begins at the last stored heartbeat, which can precede the end of an earlier outage.
        while spans and begin_us <= spans[-1][1]:
            begin_us = min(begin_us, spans.pop()[0])
        spans.append((begin_us, end_us))
        if len(spans) > OUTAGES_MAX:
            # Merging the oldest two may delay a timer. Dropping the oldest could raise a false alarm.
            spans[:2] = [(spans[0][0], spans[1][1])]
        return Outages(spans)

    def shifted(self, by_us: int) -> Outages:
        return Outages((begin_us + by_us, end_us + by_us) for begin_us, end_us in self.spans)

    def since(self, at_us: int) -> int:
        """Return the downtime after `at_us`."""
        if at_us >= self.end_us:
            return 0
        return sum(end_us - max(at_us, begin_us) for begin_us, end_us in self.spans if at_us < end_us)
