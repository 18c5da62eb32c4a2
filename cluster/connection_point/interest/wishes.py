"""The distinct filters of a connection point's subscriptions that count as interest, indexed by their boxes.

The filters are those that the matchers have, so they include the user's permission and the slack for `$names`.
"""

from collections import Counter
from dataclasses import dataclass, field
from functools import lru_cache

from cluster.conditions.definition import shared_name
from cluster.conditions.runner import OF_RESULTS
from cluster.connection_point.state.counters import decrement
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.interest.boxes import Boxes, filter_box
from cluster.language import decode_normal, encode_normal
from cluster.language.normal import NOTHING
from cluster.messages.interest import AnnouncedSource

_NOTHING = encode_normal(NOTHING)

decoded = lru_cache(maxsize=32)(decode_normal)
"""Decodes a filter. Filters are kept encoded, which takes a tenth of the memory."""


@dataclass(slots=True, eq=False)
class Wish:
    """A filter, and the clients that subscribe with it."""

    form: bytes
    clients: Counter[str] = field(default_factory=Counter)
    is_placed: bool = False
    """Whether the clients are reports that are placed on gateways."""
    rows: tuple[int, ...] = ()  # the rows of its conjunctions in `Wishes.boxes`
    sources: dict[tuple[int, int], None] = field(default_factory=dict)
    """The sources, as (slot, id), that are known to be wanted because of this filter."""

    def counts_for(self, source: AnnouncedSource) -> bool:
        """Return whether the filter can wake this source. A client's own subscriptions do not."""
        has_other_client = len(self.clients) > (source.client_id in self.clients)
        return has_other_client and not (self.is_placed and source.summarises)


def wakes(session: Session, number: int) -> bool:
    """Return the `Subscribe.wakes` of an open subscription."""
    held = session.subscription_texts.get(number)
    return held is None or held.policy.wakes


class Wishes:
    """Follows the subscriptions of all sessions. It exists only while the cluster has sources."""

    def __init__(self, table: ClientTable) -> None:
        self._sessions = table.sessions
        self._placed = table.placed
        self.changed = {(key, number): None for key, one in table.sessions.items() for number in one.subscriptions.held}
        """The subscriptions, as (session, number), that `update_one` has yet to look at."""
        self.boxes: Boxes[tuple[Wish, int]] = Boxes()
        """An index with one box for each conjunction of each filter, keyed by (filter, the conjunction's position)."""
        self._wishes: dict[tuple[bytes, bool], Wish] = {}  # by (form, is_placed)
        self._subscriptions: dict[tuple[int, int], tuple[Wish, str]] = {}  # (session, number) -> (wish, client id)

    def update_one(self) -> tuple[Wish | None, Wish | None]:
        """Apply one changed subscription. Return the filter that may now wake more, and the one that may wake less."""
        key, _ = self.changed.popitem()
        former, wider = self._subscriptions.pop(key, None), None
        session = self._sessions.get(key[0])
        if session is not None and (wish := self._wish_of(session, key[1])) is not None:
            self._subscriptions[key] = wish, session.client_id
            # A second client can wake the first one's own sources (see `counts_for`). A third adds nothing.
            if len(wish.clients) < 2 and session.client_id not in wish.clients:
                wider = wish
            wish.clients[session.client_id] += 1
        return wider, None if former is None else self._release(*former)

    def _wish_of(self, session: Session, number: int) -> Wish | None:
        held = session.subscriptions.held.get(number)
        form = None if held is None else held.normal_form
        if form is None or form == _NOTHING or not wakes(session, number):
            return None
        if shared_name(form) or (session.is_condition and number == OF_RESULTS):
            return None  # it receives only results; the rule that reads the sources has a subscription of its own
        key = form, session.client_id in self._placed
        wish = self._wishes.get(key)
        if wish is None:
            wish = self._wishes[key] = Wish(form, is_placed=key[1])
            wish.rows = tuple(self.boxes.add(filter_box(one), (wish, index)) for index, one in enumerate(decoded(form)))
        return wish

    def _release(self, wish: Wish, client_id: str) -> Wish | None:
        decrement(wish.clients, client_id)
        if client_id in wish.clients:
            return None
        if not wish.clients:
            del self._wishes[wish.form, wish.is_placed]
            for row in wish.rows:
                self.boxes.remove(row)
        return wish if len(wish.clients) < 2 else None
