"""Counts the outcomes of publications. This equation holds at all times:

    accepted = matched + unmatched + rejected + repeated + abandoned + in flight

Acknowledgements carry the outcomes, and are counted even if the publisher has disconnected. If a slice fails first, a
disconnected publisher's publications are not resent and count as abandoned. No guarantee is broken, because they were
never acknowledged.

A publication may be acknowledged again after a recovery. Only its first outcome is counted.
"""

from collections import Counter
from collections.abc import Callable, MutableMapping

from cluster.connection_point.state.counters import decrement
from cluster.connection_point.state.records import Session

OUTCOMES = ("outcome_matched", "outcome_unmatched", "outcome_rejected", "outcome_repeated")


class OutcomeCounters:
    """Updates the outcome counters from acknowledgements."""

    def __init__(self, counters: MutableMapping[str, int]) -> None:
        self._counters = counters
        self._orphans: dict[int, tuple[int, int, str]] = {}
        """(last acknowledged, last sent, client id) of each disconnected publisher with publications in flight."""
        self.orphaned_clients: Counter[str] = Counter()
        """The number of these publishers, by client id."""
        self.awaited: dict[int, Callable[[], None]] = {}
        """For some of these publishers, what to call once all their publications are acknowledged."""
        counters.update(dict.fromkeys((*OUTCOMES, "abandoned"), 0))

    @property
    def in_flight(self) -> int:
        """The number of accepted publications whose outcome is not known yet."""
        known = sum(self._counters[outcome] for outcome in OUTCOMES)
        return self._counters["accepted"] - known - self._counters["abandoned"]

    def record(self, count: int, outcome: tuple[int, int, int]) -> None:
        """Count acknowledged publications. `outcome` holds the numbers of matched, rejected and duplicate ones."""
        counters = self._counters
        matched, rejected, repeated = outcome
        if matched >= count:
            counters["outcome_matched"] += count
            return
        # After a recovery, `outcome` can include publications that are counted already, so it is capped at `count`.
        rejected = min(rejected, count - matched)
        repeated = min(repeated, count - matched - rejected)
        counters["outcome_matched"] += matched
        counters["outcome_unmatched"] += count - matched - rejected - repeated
        counters["outcome_rejected"] += rejected
        counters["outcome_repeated"] += repeated

    def disconnected(self, session: Session, *, recovering: bool) -> None:
        """Track a disconnected publisher's in-flight publications, or count them as abandoned during a recovery."""
        publications = session.publications
        if publications.next_sequence is None:
            return
        last = publications.next_sequence - 1
        left = last - publications.acknowledged
        if recovering:
            self._counters["abandoned"] += left
        elif left:
            self._orphans[publications.key] = (publications.acknowledged, last, session.client_id)
            self.orphaned_clients[session.client_id] += 1

    def when_acknowledged(self, session: Session, action: Callable[[], None]) -> None:
        """Call `action` once a disconnected publisher's publications are acknowledged, unless any is abandoned."""
        if session.publications.key in self._orphans:
            self.awaited[session.publications.key] = action
        elif not session.publications.unacknowledged:
            action()

    def is_orphaned(self, publisher: int | None) -> bool:
        """Return whether a publisher has disconnected and still has publications in flight."""
        return publisher in self._orphans

    def record_orphaned(self, publisher: int, upto: int, outcome: tuple[int, int, int]) -> None:
        """Count an acknowledgement for a publisher that has disconnected."""
        acknowledged, last, client_id = self._orphans.get(publisher, (upto, upto, ""))
        if upto <= acknowledged:
            return
        self.record(upto - acknowledged, outcome)
        if upto < last:
            self._orphans[publisher] = (upto, last, client_id)
        else:
            del self._orphans[publisher]
            decrement(self.orphaned_clients, client_id)
            if action := self.awaited.pop(publisher, None):
                action()

    def abandon_orphans(self) -> None:
        """Count the in-flight publications of disconnected publishers as abandoned when a recovery starts."""
        self._counters["abandoned"] += sum(last - acknowledged for acknowledged, last, _ in self._orphans.values())
        self._orphans.clear()
        self.awaited.clear()
        self.orphaned_clients.clear()
