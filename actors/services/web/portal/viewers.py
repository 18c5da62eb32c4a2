"""Tracks the live map's viewers, the query result (picture) that each one sees, and the frames that each one needs.

    -> {"ask": 7, "quantity": "no2", "area": [40.38, -3.75, 40.45, -3.65]}
    <- {"ask": 7, "picture": 12}       then that picture's frames (`picture.py`)
    <- {"status": {...}}

A viewer keeps receiving its old picture until the new one is complete, so the map is never empty, frozen or mixed while
the query changes. The caller keeps one subscription per entry of `Portal.pictures`, and calls `frames_for` whenever a
viewer's socket is writable.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from actors.services.web.portal.picture import Picture
from actors.services.web.portal.positions import POSITION
from actors.services.web.portal.query import Area, MapQuery
from actors.services.web.portal.series import HoursNeeded
from actors.services.web.portal.stations import MapLimit, Stations
from cluster.config import WebSettings
from cluster.errors import RefusedError
from cluster.quota import Quota

PICTURES_MAX = 200
"""Beyond this many open queries, a new one gets the stations of the whole city, and the browser crops them."""
LINGER_MS = 30_000
"""How long a map query and its subscription stay open without a viewer."""
QUERIES_PER_S = 10


class _Ask(msgspec.Struct, forbid_unknown_fields=True):
    ask: int
    quantity: str
    area: Area | None = None


@dataclass(eq=False, slots=True)
class Viewer:
    """One browser's connection. `shown`, `version` and `status` record what it was last sent."""

    address: str
    user: str
    shown: Picture | None = None
    version: int | None = None
    status: bytes = b""
    asked: Picture | None = None  # replaces `shown` once it is complete
    ask_number: int = 0  # the browser's number for that query, which the reply repeats
    paid_until_ms: int = 0
    """For the rate limit: each query advances this time, and is refused if it gets a second ahead of the clock."""


class Portal:
    """The state of the live map: the connected browsers, their query results, and the stations' data.

    `addresses` counts the viewers by address, and `quota` by user. Instances that share them share the limits.
    """

    def __init__(
        self,
        settings: WebSettings,
        quantities: Iterable[str],
        needed: HoursNeeded,
        addresses: Counter[str] | None = None,
        quota: Quota | None = None,
        limits: Sequence[MapLimit] = (),
    ) -> None:
        self.needed = needed
        self.city = {
            quantity: Stations(needed, [one for one in limits if one.family[0].quantity == quantity])
            for quantity in quantities
        }
        self.positions = Stations(needed)
        """Each station's newest position. It is in `city` too while the map offers POSITION."""
        self.pictures: dict[MapQuery, Picture] = {}
        self.customer_of: Callable[[str], str] = lambda _: ""
        """Returns a station's customer, if the viewers are to see it."""
        self._settings = settings
        self._viewers: set[Viewer] = set()
        self._addresses: Counter[str] = Counter() if addresses is None else addresses
        self._quota = quota or Quota(settings.viewers)
        self._numbers = itertools.count(1)
        self._status = b""
        self._completed: dict[Picture, bool] = {}  # ready since the last refresh; True if the cluster refused it

    @property
    def measured(self) -> list[str]:
        """The quantities of which any station has a reading."""
        return [quantity for quantity, stations in self.city.items() if stations.rows]

    def join(self, address: str, user: str = "") -> Viewer:
        """Admit a viewer. Raises RefusedError at the address's limit, or at the user's share of the total."""
        limit, address_limit = self._settings.viewers, self._settings.viewers_per_address
        if not self._quota.take(user):
            raise RefusedError(f"the page has its limit of {limit} viewers", code="limit")
        if self._addresses[address] >= address_limit:
            self._quota.release(user)
            raise RefusedError(f"the page has its limit of {address_limit} viewers from your address", code="limit")
        self._addresses[address] += 1
        self._viewers.add(viewer := Viewer(address, user))
        return viewer

    def leave(self, viewer: Viewer) -> None:
        self._viewers.remove(viewer)
        self._quota.release(viewer.user)
        self._addresses[viewer.address] -= 1
        if not self._addresses[viewer.address]:
            del self._addresses[viewer.address]

    def ask(self, viewer: Viewer, frame: str | bytes, now_ms: int) -> None:
        """Handle a viewer's query. Raises RefusedError if it is malformed or exceeds the rate limit."""
        viewer.paid_until_ms = max(viewer.paid_until_ms, now_ms) + 1000 // QUERIES_PER_S
        if viewer.paid_until_ms > now_ms + 1000:
            raise RefusedError(f"more than {QUERIES_PER_S} queries per second", code="limit")
        try:
            ask = msgspec.json.decode(frame, type=_Ask)
            if ask.area is not None:
                ask.area.check()
        except (msgspec.DecodeError, ValueError) as error:
            raise RefusedError(f"invalid query: {error}", code="malformed") from error
        if ask.quantity not in self.city:
            raise RefusedError(f"the page does not offer the quantity {ask.quantity!r}", code="unknown")
        query = MapQuery(ask.quantity, None if ask.area is None else ask.area.widened())
        if query not in self.pictures and len(self.pictures) >= PICTURES_MAX:
            query = MapQuery(ask.quantity)
        if query not in self.pictures:
            self.pictures[query] = Picture(next(self._numbers), query, self.city, now_ms)
        viewer.ask_number, viewer.asked = ask.ask, self.pictures[query]

    def complete(self, picture: Picture, *, refused: bool = False) -> None:
        """Have the next refresh show a picture. `refused` means that the cluster has refused its subscription."""
        self._completed[picture] = refused

    def clear_readings(self) -> None:
        self.positions.clear()
        for quantity, stations in self.city.items():
            stations.clear()
            removed = stations.take_changes()
            for query, picture in self.pictures.items():
                if query.quantity == quantity:
                    picture.update(removed)
                    picture.resend()

    def set_status(self, status: Mapping[str, object]) -> None:
        self._status = msgspec.json.encode({"status": status})

    def refresh(self, now_ms: int, present_s: float) -> list[Viewer]:
        """Update the map queries' results, close the unused ones, and return the viewers that have pending frames."""
        self.positions.present_s = present_s
        moved = self.positions.take_changes(self.customer_of)
        changes = {POSITION: moved}
        for quantity, stations in self.city.items():
            if stations is not self.positions:
                stations.present_s = present_s
                stations.locate(self.positions, moved)
                changes[quantity] = stations.take_changes(self.customer_of)
        while self._completed:
            picture, refused = self._completed.popitem()
            picture.whole, picture.refused = True, refused
        for viewer in self._viewers:
            if viewer.shown is not None:
                viewer.shown.wanted_ms = now_ms
            if viewer.asked is not None:
                viewer.asked.wanted_ms = now_ms
        for query, picture in list(self.pictures.items()):
            if now_ms - picture.wanted_ms > LINGER_MS:
                self._close(query)
            else:
                picture.update(changes[query.quantity], moved)
        return [viewer for viewer in self._viewers if self._has_pending_frames(viewer)]

    def frames_for(self, viewer: Viewer) -> list[bytes]:
        """Return the frames, at most three, that bring a viewer up to date, and mark them as sent."""
        frames = []
        if viewer.status != self._status:
            viewer.status = self._status
            frames.append(self._status)
        if viewer.asked is not None and viewer.asked.whole:
            viewer.shown = viewer.asked
            viewer.asked = viewer.version = None
            frames.append(msgspec.json.encode({"ask": viewer.ask_number, "picture": viewer.shown.number}))
        if viewer.shown is not None and viewer.version != viewer.shown.version:
            frames.append(viewer.shown.frame_after(viewer.version))
            viewer.version = viewer.shown.version
        return frames

    def _has_pending_frames(self, viewer: Viewer) -> bool:
        return (
            viewer.status != self._status
            or (viewer.asked is not None and viewer.asked.whole)
            or (viewer.shown is not None and viewer.version != viewer.shown.version)
        )

    def _close(self, query: MapQuery) -> None:
        """Close a map query. Its stations no longer count as live, unless another open query covers them."""
        del self.pictures[query]
        for series in () if self.pictures else self.positions.series.values():
            series.publisher = None
        if MapQuery(query.quantity) in self.pictures:
            return
        remaining = [other for other in self.pictures if other.quantity == query.quantity]
        for series in self.city[query.quantity].series.values():
            if query.covers(*series.place) and not any(other.covers(*series.place) for other in remaining):
                series.publisher = None
