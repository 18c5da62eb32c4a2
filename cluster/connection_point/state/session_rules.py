"""The state that a non-durable session keeps about its rules, mainly for migration to another connection point.

See `migration/rule_moves.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from cluster.helpers.empty import NO_DEQUE, NO_DICT
from cluster.wire.sequences import Watermarks

Sequences = dict[tuple[str, int], int]
"""Maps (publisher, instance) to a sequence number."""
Retained = tuple[int, str, int, int]
"""(subscription number, publisher, instance, sequence) of a retained message."""

REMEMBERED_MS = 120_000
"""Minimum time that a publisher is tracked after its last match. It exceeds a client's migration timeout."""
UNSETTLED_MAX = 10_000


@dataclass(slots=True)
class ComingState:
    """Holds the rule state that is expected from a migrating client's previous connection point.

    `state` is None until it arrives.
    """

    state: bytes | None = None


@dataclass(slots=True)
class SessionRules:
    """State that all rules of one non-durable session share."""

    receives: str | None = None
    """The receive permission under which the rule state was built."""
    takes_notices: bool = False
    """Whether the connected client can decode notices about skipped readings. Also set for a durable session."""
    coming: ComingState | None = None
    """The incoming rule state, while the client is migrating here."""
    taken_before: Sequences = field(default_factory=lambda: NO_DICT)
    """Each publisher's highest sequence number that the rules processed before the migration."""
    retained: dict[Retained, int] = field(default_factory=lambda: NO_DICT)
    """Maps each retained message that a rule has recently received to the time of receipt, in milliseconds.

    The rule skips these publications if their publisher retransmits them. One watermark per publisher would also skip
    earlier publications that the rule has not received yet.
    """
    unsettled: deque[Retained] = field(default_factory=lambda: NO_DEQUE)
    """The retained messages that subscriptions without a rule received while they were still in flight.

    Here, `Initial` and then the watermarks drop their live copies. After a move, only this list does.
    """
    successor: int | None = None
    """The session that the client is migrating to, unless it has named two."""
    last_successor: int | None = None
    are_stopped: bool = False
    """Whether the rules have stopped because their state was sent to the client's new session."""
    _lately: Sequences = field(default_factory=lambda: NO_DICT)
    """The last sequence number of each recently matched publisher.

    It covers the time since `_since_ms`, and `_earlier` covers the period before. The connection point's own watermarks
    would be too large to migrate, as they cover all clients' publishers.
    """
    _earlier: Sequences = field(default_factory=lambda: NO_DICT)
    _since_ms: int = 0

    def note(self, runs: Iterable[tuple[str, int, int]], watermarks: Watermarks, now_ms: int) -> None:
        """Record the last sequence number received from each publisher of these publication batches (runs)."""
        if now_ms - self._since_ms > REMEMBERED_MS:
            self._earlier, self._lately, self._since_ms = self._lately, {}, now_ms
            recent = {one: at_ms for one, at_ms in self.retained.items() if now_ms - at_ms <= REMEMBERED_MS}
            self.retained = recent or NO_DICT
        self._lately = self._lately or {}
        for run in runs:
            origin = run[:2]
            self._lately[origin] = watermarks.upto(origin)

    def remember(self, unsettled: list[Retained]) -> None:
        if unsettled:
            self.unsettled = self.unsettled or deque(maxlen=UNSETTLED_MAX)
            self.unsettled.extend(unsettled)

    def marks(self) -> Sequences:
        """Return the highest sequence number processed from each recent publisher, here or before a migration."""
        marks = self._earlier | self._lately
        return marks | {origin: last for origin, last in self.taken_before.items() if last > marks.get(origin, 0)}
