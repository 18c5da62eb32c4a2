"""Tracks a delivered round of device readings as one unit, with no state per publisher.

A single reading (`Run.is_single_reading`) needs no deduplication at the exit point: only a recovery resends it, and a
recovery discards that state anyway. Its acknowledgement cannot overtake an earlier one, because its publisher had no
other publication in flight. So the exit point acknowledges a round's unmatched readings at once, and the matched ones
with the same receivers together, when these connection points have confirmed all of them. With a store,
the readings that have a row also wait together for its commit.

Otherwise the round is *split*: each reading gets the state that any other publication has (`settlement.py`). That
happens when

* a connection point confirms only some readings, so that a blocked subscriber delays only the publishers it matches;
* one of the devices publishes again, or its will is published, because an acknowledgement implies that the publisher's
  earlier publications were delivered;
* a view change starts, because a handover moves publishers one by one.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable

import msgspec

from cluster.exit_point.handover import Waiting
from cluster.exit_point.join import Joined
from cluster.exit_point.settlement import Outcome, Settlement
from cluster.messages import Run

MATCHED = (1, 0, 0)
UNMATCHED = (0, 0, 0)
"""The outcomes of a single reading, as in `Acknowledge.outcomes`."""


class Round(msgspec.Struct, eq=False, gc=False):
    """Readings whose notifications, if any, were all sent to the same connection points."""

    runs: list[Run]
    tokens: list[int]
    """The delivery token of each reading."""
    waits: int
    """The number of connection points that have yet to confirm the round."""
    write: int
    """The number of the write to the store that the round waits for, or 0."""
    outcome: Outcome = MATCHED
    tracked: list[Waiting] | None = None
    """The pending acknowledgement of each reading, or None while the round is tracked as a whole."""


class OpenRounds:
    """The rounds that are not acknowledged yet.

    Args:
        track: Takes over one reading of a split round. The arguments are the reading, its delivery token and the round.
    """

    def __init__(self, settlement: Settlement, track: Callable[[Run, int, Round], Waiting]) -> None:
        self._settlement = settlement
        self._track = track
        self.by_token: dict[int, Round] = {}
        self._by_publisher: dict[str, Round] = {}  # not by client key, because a will has a key of its own
        self.unstored: deque[Round] = deque()  # those that wait for the store, oldest first, even if they are split

    def open(self, runs: list[Run], merged: Joined, tokens: range, write: int) -> None:
        """Wait for the confirmation of the matched ones of these readings. `tokens` has a token for each of those."""
        matched, parts = merged
        if len(parts) == 1 or all(len(part.runs) == len(matched) for part in parts):
            self._open(Round(list(map(runs.__getitem__, matched)), list(tokens), len(parts), write))
            return
        # A connection point that confirms nothing must not delay the readings that it did not receive.
        receivers = [0] * len(runs)  # for each reading, a bitmask of the connection points that receive it
        for bit, part in enumerate(parts):
            for at in part.runs:
                receivers[at] |= 1 << bit
        rounds: defaultdict[int, Round] = defaultdict(lambda: Round([], [], 0, write))
        for at, token in zip(matched, tokens, strict=True):
            round_ = rounds[receivers[at]]
            round_.runs.append(runs[at])
            round_.tokens.append(token)
        for bits, round_ in rounds.items():
            round_.waits = bits.bit_count()
            self._open(round_)

    def settle_unmatched(self, runs: list[Run], write: int) -> None:
        """Acknowledge unmatched readings, once the store has committed `write`, unless that is 0."""
        if write:
            self._open(Round(runs, list(self._settlement.allocate(len(runs))), 0, write, UNMATCHED))
        else:
            self._settlement.acknowledge_readings(runs, UNMATCHED)

    def _open(self, round_: Round) -> None:
        if round_.write:
            self.unstored.append(round_)
        self.by_token |= dict.fromkeys(round_.tokens, round_)
        self._by_publisher |= {run.publisher: round_ for run in round_.runs}

    def confirm(self, tokens: list[int]) -> list[int]:
        """Record the rounds that a connection point has confirmed whole, and return the rest of its tokens."""
        first = self.by_token.get(tokens[0]) if tokens else None
        if first is not None and first.tokens == tokens:
            self._confirm(first)
            return []
        rounds = list(map(self.by_token.get, tokens))  # None for a token that belongs to no round
        incomplete = set()
        for round_, count in Counter(rounds).items():
            if round_ is not None and count == len(round_.tokens):
                self._confirm(round_)
                continue
            incomplete.add(round_)
            if round_ is not None:
                self._split(round_)
        return (
            [token for token, round_ in zip(tokens, rounds, strict=True) if round_ in incomplete] if incomplete else []
        )

    def _confirm(self, round_: Round) -> None:
        round_.waits -= 1
        self._settle(round_)

    def stored(self, upto: int) -> list[Waiting]:
        """Record that the writes up to `upto` are committed, and return the split rounds' readings that waited."""
        tracked: list[Waiting] = []
        while self.unstored and self.unstored[0].write <= upto:
            round_ = self.unstored.popleft()
            round_.write = 0
            if round_.tracked is None:
                self._settle(round_)
            else:
                tracked += round_.tracked
        return tracked

    def _settle(self, round_: Round) -> None:
        if not round_.waits and not round_.write:
            self._close(round_)
            self._settlement.acknowledge_readings(round_.runs, round_.outcome)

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
        self.unstored.clear()

    def _split(self, round_: Round) -> None:
        self._close(round_)
        readings = zip(round_.runs, round_.tokens, strict=True)
        round_.tracked = [self._track(run, token, round_) for run, token in readings]

    def _close(self, round_: Round) -> None:
        by_token, by_publisher = self.by_token, self._by_publisher
        for token, run in zip(round_.tokens, round_.runs, strict=True):
            del by_token[token]
            by_publisher.pop(run.publisher, None)
