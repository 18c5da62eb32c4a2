"""The records of the matched output, and the rows in them.

A record holds the matchers' answers about one batch as they came, so that writing it costs nothing for each
publication. `rows_of` decodes a record, for the segments of the output and for tests.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

import numpy as np

from cluster.messages.ids import SUBSCRIPTION_BITS
from cluster.messages.matched import Matched, MatchedRun, MatcherHits
from cluster.wire.columns import U32, UINT32, UINT64, cut, unpack

FEW = 64
"""Up to so many numbers plain Python is as fast as numpy, which takes some microseconds for any number of them."""


class HitColumns(Protocol):
    """One matcher's hits, columns as in messages.Result."""

    @property
    def matched(self) -> bytes: ...
    @property
    def notifications(self) -> bytes: ...
    @property
    def clients(self) -> bytes: ...
    @property
    def matches(self) -> bytes: ...
    @property
    def numbers(self) -> bytes: ...
    @property
    def lengths(self) -> bytes: ...
    @property
    def payload(self) -> bytes: ...


Found = dict[int, tuple[bytes, dict[int, bytes]]]
"""Publication, counted through the runs -> (its bytes, client -> its numbers that match, as a uint32 column). No client
for one that is to be written all the same."""


def merge(answers: Sequence[HitColumns]) -> Found:
    """Join the matchers' hits. Ascending by publication if there is one answer."""
    merged: Found = {}
    for answer in answers:
        if not answer.matched:
            continue
        clients = unpack(UINT64, answer.clients)
        matches = unpack(UINT32, answer.matches)
        at = number = 0
        for place, count, payload in zip(
            unpack(UINT32, answer.matched),
            unpack(UINT32, answer.notifications),
            cut(answer.payload, unpack(UINT32, answer.lengths)),
            strict=True,
        ):
            if count == 1 and place not in merged:
                # Most publications: as below, without a loop over one client.
                stop = number + 4 * matches[at]
                merged[place] = payload, {clients[at]: answer.numbers[number:stop]}
                at, number = at + 1, stop
                continue
            entry = merged.setdefault(place, (payload, {}))
            own = entry[1]
            for client, size in zip(clients[at : at + count], matches[at : at + count], strict=True):
                stop = number + 4 * size
                numbers = answer.numbers[number:stop]
                number = stop
                other = own.get(client)
                own[client] = numbers if other is None else other + numbers
            at += count
    return merged


def matched_places(answers: Iterable[HitColumns]) -> set[int]:
    """Return the publications that these answers hold, counted through the runs."""
    return set().union(*[unpack(UINT32, answer.matched) for answer in answers])


def hits_of(answers: Iterable[HitColumns]) -> list[MatcherHits]:
    """Return the hits of those answers that have any."""
    return [
        MatcherHits(one.matched, one.notifications, one.clients, one.matches, one.numbers, one.lengths, one.payload)
        for one in answers
        if one.matched
    ]


class MatchedRow(NamedTuple):
    """One publication. clients: with the numbers that match, as uint32 columns; payload: its attributes, packed."""

    run: MatchedRun
    sequence: int
    payload: bytes
    clients: dict[int, bytes]

    def subscriptions(self) -> array[int]:
        """Return the cluster's numbers of the subscriptions that matched, ascending, as int64."""
        if sum(map(len, self.clients.values())) > 4 * FEW:
            whole = np.concatenate(
                [
                    np.frombuffer(numbers, U32).astype(np.int64) | client << SUBSCRIPTION_BITS
                    for client, numbers in self.clients.items()
                ]
            )
            whole.sort()
            return array("q", whole.tobytes())
        found = [
            client << SUBSCRIPTION_BITS | number
            for client, numbers in self.clients.items()
            for number in unpack(UINT32, numbers)
        ]
        if len(found) > 1:
            found.sort()
        return array("q", found)


def rows_of(matched: Matched) -> Iterator[MatchedRow]:
    """Yield the record's rows in their order."""
    found = merge(matched.hits)
    runs = iter(matched.runs)
    run = next(runs)
    first = 0
    for place in sorted(found) if len(matched.hits) > 1 else found:
        while place >= first + run.count:
            first += run.count
            run = next(runs)
        if place - first >= run.skipped:
            yield MatchedRow(run, run.first_sequence + place - first, *found[place])
