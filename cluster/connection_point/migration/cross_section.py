"""Chooses the sessions for one share of a connection point's load: the same fraction of each kind.

A *kind* is the sessions that have the same role and a similar load. Loads are only estimates, and their errors differ
by role. If all connection points have the same mix of clients, these errors cancel. Taking one kind after another would
sort the clients instead, so that every error became an imbalance. Taking only the busiest would need fewer moves, but
would also mistake a device that reports once a minute, and just has, for a busy one.

The heaviest kind comes first, so that the lighter ones can make up for its rounding. Within a kind, the sessions that a
move disrupts least are taken first.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

SIMILAR = 3
"""The loads within a kind differ by at most this factor."""
SLACK = 0.05
"""The fraction by which the chosen load may miss the wanted one before the kinds give different fractions."""


class Role(NamedTuple):
    """What a session does, as far as that decides which costs make up its load."""

    is_subscriber: bool
    is_mqtt: bool
    is_condition: bool


class Candidate(NamedTuple):
    """A session that may move."""

    key: int
    load: float
    role: Role
    disruption: int
    """What the move means to its client (`client_moves.py`). Less is better."""


def load_of(candidates: Iterable[Candidate]) -> float:
    return sum(one.load for one in candidates)


def cross_section(candidates: list[Candidate], wanted: float) -> list[Candidate]:
    """Return about the wanted load of the candidates, which must descend by load.

    For example, an eighth of the load of 16 subscribers and 96 publishers is 2 subscribers and 12 publishers.
    """
    chosen: list[Candidate] = []
    missing, available = wanted, (total := load_of(candidates))
    for kind in _kinds(candidates):
        fraction = wanted / total
        # Sessions that were silent during the measurement could make up for little, and may be as busy as the others.
        if abs(fraction * available - missing) > SLACK * wanted and available > SLACK * total:
            fraction = max(missing / available, 0)
        taken = _least_disrupted(kind, round(fraction * len(kind)))
        chosen += taken
        missing -= load_of(taken)
        available -= load_of(kind)
    return chosen


def _kinds(candidates: list[Candidate]) -> list[list[Candidate]]:
    """Return the kinds, heaviest first."""
    kinds: list[list[Candidate]] = []
    lightest: dict[Role, list[Candidate]] = {}  # the latest kind of each role
    for one in candidates:
        kind = lightest.get(one.role)
        if kind is None or SIMILAR * one.load < kind[0].load:
            kind = lightest[one.role] = []
            kinds.append(kind)
        kind.append(one)
    return kinds


def _least_disrupted(kind: list[Candidate], count: int) -> list[Candidate]:
    """Return `count` sessions of a kind. Among equally disrupted ones, they are evenly spaced by load."""
    by_disruption: defaultdict[int, list[Candidate]] = defaultdict(list)
    for one in kind:
        by_disruption[one.disruption].append(one)
    taken: list[Candidate] = []
    for _, equals in sorted(by_disruption.items()):
        parts = min(count - len(taken), len(equals))
        taken += [equals[(2 * part + 1) * len(equals) // (2 * parts)] for part in range(parts)]  # each part's middle
    return taken
