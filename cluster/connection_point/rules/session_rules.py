"""What the rules of a session that is not durable have in common, mostly for a move (`fold_moves.py`)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from cluster.wire.sequences import Watermarks

Sequences = dict[tuple[str, int], int]
"""(publisher, instance) -> a sequence."""

REMEMBERED_MS = 120_000
"""A publisher is remembered at least so long after its last match: longer than a client waits for a move."""


@dataclass(slots=True)
class ComingState:
    """The pieces of a state that have come. former: the session that sends it; size: of the whole. None before any."""

    former: int | None = None
    size: int | None = None
    state: bytearray = field(default_factory=bytearray)


@dataclass(slots=True)
class SessionRules:
    """The data.

    receives:     `Session.folded_under`.
    coming:       set while the client moves here.
    taken_before: how far its former session has taken each publisher.
    successor:    the session to which the client moves. are_stopped: their state was sent there.
    _lately, _earlier: how far publishers were taken since `_since_ms`, and in the period before. The connection point's
                  own watermarks would do, but they name the publishers of all its clients.
    """

    receives: str | None = None
    coming: ComingState | None = None
    taken_before: Sequences = field(default_factory=dict)
    successor: int | None = None
    are_stopped: bool = False
    _lately: Sequences = field(default_factory=dict)
    _earlier: Sequences = field(default_factory=dict)
    _since_ms: int = 0

    def note(self, runs: Iterable[tuple[str, int, int]], watermarks: Watermarks, now_ms: int) -> None:
        """Remember how far the publishers of these runs have come."""
        if now_ms - self._since_ms > REMEMBERED_MS:
            self._earlier, self._lately, self._since_ms = self._lately, {}, now_ms
        for run in runs:
            origin = run[:2]
            self._lately[origin] = watermarks.upto(origin)

    def marks(self) -> Sequences:
        """Return how far the rules have taken each publisher that was heard lately, here or before a move."""
        marks = self._earlier | self._lately
        return marks | {origin: last for origin, last in self.taken_before.items() if last > marks.get(origin, 0)}
