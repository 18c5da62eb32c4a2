"""Keeps the retained messages of a repeated MQTT SUBSCRIBE from overtaking live ones.

A fetcher (`mqtt/subscribing.py`) holds back the session's live notifications until it has its retained messages. Some
of those were matched before the fetcher existed, and only for the lasting subscription. `Initial` does not see them,
and would send a key's newest value ahead of its older ones. That value is among the held-back notifications, because
the search has waited for it (`retained/in_flight.py`), so the fetcher leaves it out.

A value whose live copy has not arrived is never left out, because that copy may never come.
"""

from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import takewhile

from cluster.connection_point.queue.marks import matches_of
from cluster.connection_point.retained.store import EntryId
from cluster.connection_point.state.records import Session
from cluster.messages import RetainedPublication
from cluster.wire import columns
from cluster.wire.split import is_split, reading_count


class HeldBack:
    """The live notifications that wait behind a session's retained messages. It is valid for one flush."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def includes(self, fetcher: int, one: RetainedPublication) -> bool:
        """Return whether a retained message is also queued for an ordinary subscription with the fetcher's filter."""
        held, rules = self._session.subscriptions.held, self._session.rule_subscriptions
        readings = reading_count(one.payload) if is_split(one.payload) else 1
        return any(
            held[number].normal_form == held[fetcher].normal_form
            for sequence in range(one.sequence + 1 - readings, one.sequence + 1)
            for number in self._numbers.get((one.publisher, one.instance, sequence), ())
            if number in held and held[number].member is None and number not in rules
        )

    @cached_property
    def _numbers(self) -> Mapping[EntryId, Sequence[int]]:
        """The matching subscriptions of each notification."""
        if (durable := self._session.durable) is not None:
            reserved = durable.reservations.first_unused or 0
            behind = takewhile(lambda entry: entry.position > reserved, durable.queue.entries.newest_first())
            live = (entry for entry in behind if not entry.given)
            return {(*one.run[:2], one.sequence): columns.unpack(columns.UINT32, one.numbers) for one in live}
        numbers: dict[EntryId, list[int]] = {}
        for chunk in self._session.outbox.waiting():
            for _, match in matches_of(chunk):
                numbers.setdefault(match[1:], []).append(match[0])
        return numbers
