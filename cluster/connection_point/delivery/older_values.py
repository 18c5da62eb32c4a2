"""Moves the notifications that were matched before a subscription existed ahead of its retained messages.

A session's live notifications wait behind the retained messages of a new subscription. Some of them were matched before
the matchers had that subscription, for the session's other filters. If a device retains 9, 10 and 5 at that moment, a
client with `temp > 8` would get the retained 5 and then 9 and 10, and would end on an outdated value.

Not every notification for another filter may go first: a newer value would then precede a result that the search has
found earlier. A notification is known to be older than the search in two cases:

* It was queued when the matchers confirmed the subscription, because the search begins after that.
* It is not later in its publisher's order than a result that the subscription has not got live. A confirmation can
  overtake such notifications, but the result has waited for them (`retained/in_flight.py`).

Each publisher's order is kept, and so is the order of all rule results. A live match therefore stays behind the
retained messages of its own subscription, and holds back its publisher's later notifications.
"""

from bisect import bisect
from collections.abc import Iterable, Mapping, Sequence
from itertools import dropwhile, takewhile
from operator import attrgetter
from typing import NamedTuple

import numpy as np

from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.marks import matches_of
from cluster.connection_point.retained.initial import Initial, Origin
from cluster.connection_point.state.records import Session
from cluster.messages import RetainedPublication
from cluster.wire import columns
from cluster.wire.columns import UINT32, UINT64

_position = attrgetter("position")


class _Live(NamedTuple):
    """A live notification that waits behind retained messages."""

    position: int
    origin: Origin | None  # None for a rule's result
    sequence: int
    numbers: bytes  # the matching subscriptions, as a column of uint32


class _Waiting:
    """An index of the notifications that wait behind a session's retained messages."""

    def __init__(self, session: Session) -> None:
        self.live: list[_Live] = []  # in the queue's order
        self.retained: dict[int, int] = {}
        """For each subscription whose retained messages are among them, the position of one of those."""
        if (durable := session.durable) is None:
            for position, chunk in session.outbox.behind(session.subscriptions.ahead_upto):
                origins = [None if chunk.facts else chunk.runs[run][:2] for run in columns.unpack(UINT32, chunk.run)]
                numbers = columns.cut(chunk.numbers, [4 * count for count in columns.unpack(UINT32, chunk.matches)])
                rows = zip(origins, columns.unpack(UINT64, chunk.sequence), numbers, strict=True)
                self.live += [_Live(position, *row) for row in rows]
        else:
            reserved = durable.reservations.first_unused or 0
            for entry in takewhile(lambda entry: entry.position > reserved, durable.queue.entries.newest_first()):
                if entry.given:
                    self.retained[int.from_bytes(entry.numbers, "little")] = entry.position
                else:
                    origin = entry.run[:2] if entry.facts is None else None
                    self.live.append(_Live(entry.position, origin, entry.sequence, entry.numbers))
            self.live.reverse()
        self.first_sequences = {one.origin: one.sequence for one in reversed(self.live)}


class OlderValues:
    """Reorders one session's queue. It is valid for one flush, in which thousands of subscriptions may be served."""

    def __init__(self, session: Session, *, is_mqtt: bool) -> None:
        self._session = session
        self._is_mqtt = is_mqtt
        self._waiting: _Waiting | None = None

    def drop_superseded(self, initial: Initial) -> None:
        """Drop a subscription's queued live matches that a retained message supersedes (`retained/retransmissions.py`).

        They can neither follow that message, nor precede it in a subscription whose retained messages come first.
        """
        session = self._session
        can_go_ahead = self._is_mqtt and initial.number not in session.rule_subscriptions
        if can_go_ahead or not initial.supersede():
            return

        def narrowed(chunk: Chunk) -> Chunk:
            if chunk.facts:
                return chunk
            matches = (match for _, match in matches_of(chunk))
            kept = [one[0] != initial.number or not initial.drops(one[1:3], one[3]) for one in matches]
            return chunk.with_hits(np.array(kept))

        if session.durable is None:
            session.outbox.narrow_behind(session.subscriptions.ahead_upto, narrowed)
        else:
            session.durable.reservations.drop_superseded(initial.number)
        self._waiting = None

    def move_ahead(self, initial: Initial, results: Iterable[RetainedPublication]) -> bool:
        """Put the notifications that must precede these results ahead of them. Return whether there were any.

        Args:
            initial: A subscription of a durable session, or the first one that a session without a disk serves.
            results: Retained messages with a key, which the subscription has not got live.
        """
        session = self._session
        ascending = sorted(results, key=attrgetter("sequence"))
        newest: dict[Origin | None, int] = {(one.publisher, one.instance): one.sequence for one in ascending}
        if not newest:
            return False
        waiting = self._waiting = self._waiting or _Waiting(session)
        durable = session.durable
        after = session.subscriptions.ahead_upto if durable is None else durable.reservations.last_of(initial.number)
        first = bisect(waiting.live, after, key=_position)
        has_earlier = first < len(waiting.live) and waiting.live[first].position <= initial.queued_before
        if not has_earlier and all(waiting.first_sequences.get(key, last + 1) > last for key, last in newest.items()):
            return False
        behind = waiting.live[first:]
        unserved = self._unserved(initial) | {number for number, at in waiting.retained.items() if at > after}
        if initial.live_has_gaps:  # its live matches have never waited for the retained messages of a new context
            unserved.discard(initial.number)
        if not (chosen := self._choose(behind, initial.queued_before, newest, unserved)):
            return False
        if durable is None:
            session.outbox.move_ahead(after, chosen)
        else:
            durable.reservations.move_ahead(initial.number, [behind[index].position for index in chosen])
        self._waiting = None
        return True

    def _unserved(self, initial: Initial) -> set[int]:
        """Return the numbers of this subscription, and of those that get their retained messages after it."""
        return set(dropwhile(lambda number: number != initial.number, self._session.subscriptions.serving))

    def _choose(
        self, behind: Sequence[_Live], queued_before: int, newest: Mapping[Origin | None, int], unserved: set[int]
    ) -> list[int]:
        """Return the indexes of the notifications that go ahead."""
        chosen: list[int] = []
        held_back: set[Origin | None] = set()
        for index, one in enumerate(behind):
            if one.origin in held_back:
                continue
            precedes_result = one.origin in newest and one.sequence <= newest[one.origin]
            is_older = precedes_result or one.position <= queued_before
            # With several matchers, a later subscription can have matched a value that this one has missed. An MQTT
            # client has one stream for both, in which the key's order matters more than retained messages coming first.
            may_pass = unserved.isdisjoint(columns.unpack(UINT32, one.numbers)) or (precedes_result and self._is_mqtt)
            if is_older and may_pass:
                chosen.append(index)
            else:
                held_back.add(one.origin)
        return chosen
