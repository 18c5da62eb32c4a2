"""What an uplink's destination wants, and what it wanted before an outage.

After a restart of the destination, the uplink may reconnect before the subscribers do. The first interest that it hears
is then too narrow, and would make it discard its backlog. Sending the backlog would lose it just the same. So each `or`
branch of the interest before an outage is *awaited*: the readings that match it stay in the outbox until the
destination wants that branch again, or until the uplink has been connected for the grace period.
"""

from collections.abc import Mapping
from typing import Any

from cluster.language import decode_normal, encode_normal, normal_matches, tree_of_normal
from cluster.language.covering import covers
from cluster.language.normal import Conjunction, NormalForm
from cluster.language.printer import text_of
from cluster.uplink.ends import EVERYTHING, Destination
from cluster.uplink.store import OutboxState


class UpstreamInterest:
    """Follows a destination's interest across connections and restarts. A normal form of None matches nothing.

    Attributes:
        wanted: What was wanted when the destination was last heard, and what is awaited. It is replaced at each change.
        text: The filter that was last heard, for the status.
    """

    def __init__(self, state: OutboxState, grace_s: float) -> None:
        self._grace_us = round(grace_s * 1e6)
        self._heard = _decoded(state.interest)  # the destination's latest interest
        self._is_reported = False
        """Whether the destination has reported `_heard` on the current connection, so that it is no assumption."""
        self._connected_us = 0
        """The total time with a known interest. It spans connections, so that short ones add up to the grace period."""
        self._awaited: dict[Conjunction, int] = {}
        """The value of `_connected_us` up to which each branch is awaited."""
        self._await(_decoded(state.awaited))

    def begin_outage(self) -> None:
        """Await what was wanted on the connection that has failed."""
        if self._is_reported:
            self._is_reported = False
            self._await(self._heard)

    def observe(self, destination: Destination, elapsed_us: int) -> bool:
        """Follow the destination's interest, and return whether `wanted` has changed."""
        if not destination.knows_interest:
            return False
        self._connected_us += elapsed_us
        heard, is_reported = destination.interest, destination.reports_interest
        is_new = heard is not self._heard or is_reported != self._is_reported  # not by value, because 1 == True
        # A branch is no longer awaited when its time is up, or when the destination wants it again.
        ended = [
            branch
            for branch, until_us in self._awaited.items()
            if until_us <= self._connected_us or (is_new and is_reported and heard and covers(heard, (branch,)))
        ]
        if not (is_new or ended):
            return False
        self._heard, self._is_reported = heard, is_reported
        for branch in ended:
            del self._awaited[branch]
        self._update_wanted()
        return True

    def awaits(self, attributes: Mapping[str, Any]) -> bool:
        """Return whether a reading must wait for a subscriber that may still return."""
        return bool(self._awaited) and normal_matches(tuple(self._awaited), attributes)

    def save(self, state: OutboxState) -> None:
        state.interest, state.awaited = self._saved

    def note(self) -> str:
        """Describe what is awaited for the status, or return "" if nothing is."""
        if not self._awaited:
            return ""
        left_s = (max(self._awaited.values()) - self._connected_us) / 1e6
        return f"waiting up to {left_s:.0f} s for the subscribers of {self._awaited_text} to return"

    def _await(self, form: NormalForm | None) -> None:
        if form and self._grace_us:
            self._awaited |= dict.fromkeys(form, self._connected_us + self._grace_us)
        self._update_wanted()

    def _update_wanted(self) -> None:
        heard, awaited = self._heard, _union(tuple(self._awaited))
        self.wanted = _union(heard, awaited)
        self.text, self._awaited_text = _text(heard), _text(awaited)
        # A restart is an outage too, so everything that the destination has reported is saved as awaited.
        self._saved = _encoded(heard), _encoded(self.wanted if self._is_reported else awaited)


def _union(*forms: NormalForm | None) -> NormalForm | None:
    branches = dict.fromkeys(branch for form in forms for branch in form or ())
    return EVERYTHING if () in branches else tuple(branches) or None


def _encoded(form: NormalForm | None) -> bytes | None:
    return None if form is None else b"" if form == EVERYTHING else encode_normal(form)


def _decoded(form: bytes | None) -> NormalForm | None:
    return None if form is None else decode_normal(form) if form else EVERYTHING


def _text(form: NormalForm | None) -> str | None:
    if form is None:
        return None
    tree = tree_of_normal(form)
    return "true" if tree is None else text_of(tree)
