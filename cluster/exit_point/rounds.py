"""Tracks a delivered round of device readings as one unit, with no state per publisher.

A single reading (`Run.is_single_reading`) needs no deduplication at the exit point: only a recovery resends it, and a
recovery discards that state anyway. Its acknowledgement cannot overtake an earlier one, because its publisher had no
other publication in flight. So the exit point acknowledges a round's unmatched readings at once, and the matched ones
together when every connection point has confirmed all of them.

Otherwise the round is *split*: each reading gets the state that any other publication has (`settlement.py`). That
happens when

* a connection point confirms only some readings, so that a blocked subscriber delays only the publishers it matches;
* one of the devices publishes again, or its will is published, because an acknowledgement implies that the publisher's
  earlier publications were delivered;
* a view change starts, because a handover moves publishers one by one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from cluster.exit_point.settlement import Settlement
from cluster.messages import Run

MATCHED = (1, 0, 0)
UNMATCHED = (0, 0, 0)
"""The outcomes of a single reading, as in `Acknowledge.outcomes`."""


class Round(msgspec.Struct, gc=False):
    """Matched readings whose notifications were all sent to the same connection points."""

    runs: list[Run]
    tokens: list[int]
    """The delivery token of each reading."""
    waits: int
    """The number of connection points that have yet to confirm the round."""


class OpenRounds:
    """The rounds whose delivery is not confirmed yet.

    Args:
        track: Takes over one reading of a split round. The arguments are the reading, its delivery token, and the
            number of connection points that have yet to confirm it.
    """

    def __init__(self, settlement: Settlement, track: Callable[[Run, int, int], None]) -> None:
        self._settlement = settlement
        self._track = track
        self.by_token: dict[int, Round] = {}
        self._by_publisher: dict[str, Round] = {}  # not by client key, because a will has a key of its own

    def open(self, runs: list[Run], tokens: range, waits: int) -> None:
        """Wait for `waits` connection points to confirm these readings."""
        opened = Round(runs, list(tokens), waits)
        self.by_token |= dict.fromkeys(opened.tokens, opened)
        self._by_publisher |= {run.publisher: opened for run in runs}

    def confirm(self, tokens: list[int]) -> list[int]:
        """Record the rounds that a connection point has confirmed whole, and return the rest of its tokens."""
        rest = []
        at = 0
        while at < len(tokens):
            found = self.by_token.get(tokens[at])
            if found is not None and tokens[at : at + len(found.tokens)] == found.tokens:
                at += len(found.tokens)
                found.waits -= 1
                if not found.waits:
                    self._close(found)
                    self._settlement.acknowledge_readings(found.runs, MATCHED)
                continue
            if found is not None:
                self._split(found)
            rest.append(tokens[at])
            at += 1
        return rest

    def split_for(self, runs: Iterable[Run]) -> None:
        """Split the rounds that hold an earlier reading from the publishers of `runs`."""
        by_publisher = self._by_publisher
        for run in runs if by_publisher else ():
            if run.publisher in by_publisher:
                self._split(by_publisher[run.publisher])

    def split_all(self) -> None:
        while self.by_token:
            self._split(next(iter(self.by_token.values())))

    def clear(self) -> None:
        """Discard all rounds, whose readings the connection points resend after a recovery."""
        self.by_token.clear()
        self._by_publisher.clear()

    def _split(self, one: Round) -> None:
        self._close(one)
        for run, token in zip(one.runs, one.tokens, strict=True):
            self._track(run, token, one.waits)

    def _close(self, one: Round) -> None:
        by_token, by_publisher = self.by_token, self._by_publisher
        for token, run in zip(one.tokens, one.runs, strict=True):
            del by_token[token]
            by_publisher.pop(run.publisher, None)
