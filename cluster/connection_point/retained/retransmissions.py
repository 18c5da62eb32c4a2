"""Finds the retained messages that a new subscription misses among a publisher's retransmissions.

A search normally skips a publisher's results from its first live notification on, because the rest arrives live too.
With a matched output, a recovery breaks that rule. A device retains 9, 10 and 5, of which only 9 and 10 match anything.
A client then subscribes to all three, and a crash has them retransmitted. It gets 9 and 10 live, but 5 is delivered to
nobody, because its row could no longer be written in order (`exit_point/marks.py`).

The notifications of such retransmissions name the publisher's last written sequence. Up to that one, a subscription
records what has really matched it. Any other result is a *gap*, which it gets from the search, and so needs no row.

The key's older values must not follow that result. Live notifications carry no key, and a result's list of older
values ends once they are acknowledged. But a gap that can no longer be filled proves that the subscription began after
that publication was first matched. It is then owed none of the publisher's earlier ones live, and drops them all.
"""

import msgspec

from cluster.messages import RetainedPublication
from cluster.wire.split import is_split, reading_count


class Retransmissions(msgspec.Struct, array_like=True):
    """One publisher's retransmissions to one subscription, of publications that the matched output already covers."""

    spans: dict[int, int] = {}
    """By each recovery's last written sequence, the first sequence that has matched since that recovery."""
    matched: set[int] = set()
    """The sequences in the spans that have matched, even if they were then removed as duplicates or by a filter."""
    relied_on: set[int] = set()
    """The sequences whose results were skipped in favour of their live copies, which therefore must stay."""

    def add(self, sequence: int, last_written: int) -> None:
        """Record a live match. `last_written` is 0 if its notification named none."""
        if sequence <= last_written:
            self.spans[last_written] = min(sequence, self.spans.get(last_written, sequence))
        if self._covers(sequence):
            self.matched.add(sequence)

    def merge(self, other: Retransmissions) -> None:
        """Add what another connection point has recorded for the same subscription."""
        for last_written, first in other.spans.items():
            self.add(first, last_written)
        self.matched |= other.matched
        self.relied_on |= other.relied_on

    def rely_on(self, result: RetainedPublication) -> None:
        self.relied_on.update(filter(self._covers, _sequences_of(result)))

    def is_gap(self, result: RetainedPublication) -> bool:
        return self._covers(result.sequence) and self.matched.isdisjoint(_sequences_of(result))

    def superseded_by(self, gap: RetainedPublication) -> set[int]:
        """Return the live matches that could be older values of a gap's key."""
        may_still_arrive = not gap.settled and gap.sequence > max(self.matched)
        candidates = self.matched.intersection(gap.older) if may_still_arrive else self.matched
        return {one for one in candidates if one < gap.sequence} - self.relied_on

    def _covers(self, sequence: int) -> bool:
        return any(first <= sequence <= last for last, first in self.spans.items())


def _sequences_of(result: RetainedPublication) -> range:
    """Return the sequences of a result's readings. A split message is stored under the last."""
    readings = reading_count(result.payload) if is_split(result.payload) else 1
    return range(result.sequence + 1 - readings, result.sequence + 1)
