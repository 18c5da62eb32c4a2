"""Selects the stored positions that a visitor sees under today's settings, whenever they were indexed.

The index has every position that the visitor's user may receive, in one timeline for each station and `Source`. Whether
a reading has an offered quantity depends on the settings, so the timeline of such positions is named after the offer
under which they were indexed. Releases up to 0.26 gave it the empty name under every offer.

A position from another offer had *some* quantity of that offer. It counts as `with_quantity` only if the index shows
that today's offer has that quantity too:

* All of the station's quantities that may have come with a position are offered today, or
* at the position's time, the station has a value of such an offered quantity, and of no other. Two readings may have
  the same time, so the position could otherwise belong to the one that is hidden.

The second test misses a position that was dated by its arrival, or that came with quantities of both kinds. A new offer
therefore also indexes the output again.

Of two positions with the same time, the later arrival counts. So a position deletes its `rivals`, and otherwise the one
without a quantity wins. The one with a quantity stays, for the visitors who see only that.
"""

import hashlib
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

import msgspec

from actors.services.web.history.index import HistoryIndex
from actors.services.web.history.timelines import Selection, Timeline
from actors.services.web.portal.positions import Scope, Source, shows_position
from actors.services.web.portal.quantities import Quantities

WITHOUT_QUANTITY: Final[tuple[Source, ...]] = ("other", "alone")


class Offer(NamedTuple):
    """What the map offers to one visitor today."""

    name: str  # see `offer_name`
    scope: Scope
    quantities: Collection[str]
    states: Collection[str]  # the quantities that may be booleans or text
    groups: Mapping[str, Collection[str]]  # the names of the limits with `where`, by quantity


def offer_name(quantities: Quantities, states: Collection[str]) -> str:
    """Return a name for the settings that decide whether a reading has an offered quantity."""
    never_found = sorted(quantities.coordinates.configured) if quantities.finds else None
    terms = msgspec.json.encode([sorted(quantities.configured), sorted(states), never_found])
    return f"with {hashlib.sha256(terms).hexdigest()[:16]}"


def rivals(key: Timeline) -> list[Timeline]:
    """Return the timelines in which a new position of this one replaces the position with the same time."""
    return [key._replace(quantity=one) for one in WITHOUT_QUANTITY if key.kind == "position" and one != key.quantity]


class Tracks:
    """The positions of an open index, as one visitor sees them."""

    def __init__(self, index: HistoryIndex, offer: Offer) -> None:
        self._index = index
        self._offer = offer
        self._sources = sorted(index.timelines.quantities("position"), key=lambda one: one in WITHOUT_QUANTITY)
        self._states = index.timelines.quantities("state")

    def stations(self) -> set[str]:
        """Return the stations that have any position, whether it is visible or not."""
        return {one for source in self._sources for one in self._index.timelines.stations("position", source)}

    def is_known(self, station: str) -> bool:
        """Return whether a station has sent an offered quantity."""
        has_number = any(self._index.series_id(station, one) for one in self._offer.quantities)
        return has_number or any(one in self._offer.states for one in self._state_timelines(station))

    def visible(self, station: str) -> list[Selection]:
        """Return the positions of a station that the visitor sees."""
        keys = [Timeline("position", source, station) for source in self._sources]
        if shows_position(self._offer.scope, with_quantity=False, is_known=self.is_known(station)):
            return [Selection(key) for key in keys]
        visible = [Selection(key) for key in keys if key.quantity == self._offer.name]
        earlier = [key for key in keys if key.quantity not in (self._offer.name, *WITHOUT_QUANTITY)]
        if earlier and (condition := self._has_offered_quantity(station)) is not None:
            visible += [Selection(key, condition) for key in earlier]
        return visible

    def _has_offered_quantity(self, station: str) -> str | None:
        """Return the condition for a station's positions from other offers. It is empty for all, and None for none."""
        all_series, all_states = self._index.located_series(station), self._state_timelines(station)
        series = {number for name, number in all_series.items() if name in self._offer.quantities}
        states = {number for name, number in all_states.items() if name in self._offer.states}
        if not series and not states:
            return None
        other_series, other_states = set(all_series.values()) - series, set(all_states.values()) - states
        if not other_series and not other_states:
            return ""
        self._index.merge_series(all_series.values())
        return f"{_has_value(series, states)} and not {_has_value(other_series, other_states)}"

    def _state_timelines(self, station: str) -> dict[str, int]:
        numbers = {name: self._index.timelines.id_of(Timeline("state", name, station)) for name in self._states}
        return {name: number for name, number in numbers.items() if number is not None}


def _has_value(series: Collection[int], states: Collection[int]) -> str:
    """Return the SQL condition that one of these series or timelines has a value with a position's time."""
    series_ids, state_ids = (",".join(map(str, numbers)) for numbers in (series, states))
    return (
        f"(exists (select 1 from reading where series in ({series_ids}) and reading.time = report.time) or "
        f"exists (select 1 from report as state where timeline in ({state_ids}) and time = report.time))"
    )
