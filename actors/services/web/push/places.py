"""Finds where an alarm is for the owner of a phone: at the position that the owner's map shows."""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from actors.services.web.city import MapView
from actors.services.web.conditions import with_visible_place
from actors.services.web.feed import extract_from
from actors.services.web.history import history_of
from actors.services.web.portal.alarm_log import AlarmResult
from actors.services.web.portal.positions import position_in
from actors.services.web.push.records import Owner
from actors.services.web.site import Site
from actors.services.web.users import POLL_S, KnownUsers, Visitor
from actors.services.web.whereabouts import Whereabouts
from cluster.client import Client, Notification
from cluster.config.limits import load_limits
from cluster.errors import FilterError, RefusedError
from cluster.language import F
from cluster.users.permission import Permission
from cluster.wire.results import PUBLISHER_PREFIX

log = logging.getLogger("kittiwake.web")

ABSENT_MAX: Final = 200
"""Maximum number of histories kept open for owners who are not looking at the map."""
FRESH_S = 5.0
"""Minimum time between two updates of such a history."""
WAIT_LIMIT_S = 1.0
"""How long after the start of an update alarms wait for it."""

type Position = tuple[float, float]


@dataclass(slots=True)
class _Absent:
    whereabouts: Whereabouts
    updating: asyncio.Task[bool] | None = None
    updated_s: float = -math.inf

    async def update(self) -> None:
        if (self.updating is None or self.updating.done()) and time.monotonic() - self.updated_s > FRESH_S:
            self.updating, self.updated_s = asyncio.create_task(self.whereabouts.history.update()), time.monotonic()
        if self.updating is not None:
            await asyncio.wait([self.updating], timeout=max(0, self.updated_s + WAIT_LIMIT_S - time.monotonic()))

    def close(self) -> None:
        if self.updating is not None:
            self.updating.cancel()  # the history's thread ends when the last query that uses it has finished


class AlarmPlaces:
    """Locates alarms for the owners of phones.

    Args:
        client: May receive everything, and reads the retained messages. Owners are not logged in to the cluster.
    """

    def __init__(
        self, site: Site, users: KnownUsers, view_of: Callable[[Visitor], MapView | None], client: Client
    ) -> None:
        self._site = site
        self._users = users
        self._view_of = view_of
        self._client = client
        self._limits = load_limits(site.config.web.limits)
        self._absent: dict[Visitor, _Absent] = {}  # least recently used first

    async def as_shown(self, owner: Owner, start: AlarmResult) -> AlarmResult:
        """Return a stored result with only as much of its place as the owner's map shows."""
        return await with_visible_place(start, self._whereabouts(self._visitor(owner)))

    async def station_of(self, owner: Owner, result: Mapping[str, Any]) -> str | None:
        """Return the name that a result's station has on the owner's map."""
        return await self._whereabouts(self._visitor(owner)).station_of(result)

    def locator(self, result: Mapping[str, Any]) -> Callable[[Owner], Awaitable[Position | None]]:
        """Return a function that locates one alarm for an owner, or returns None if its map does not show where."""
        positions: dict[object, Position | None] = {}
        retained: list[Notification] | None = None

        async def read_retained() -> list[Notification]:
            nonlocal retained
            if retained is None:
                retained = await self._retained(result[self._site.config.web.readings.station])
            return retained

        async def locate(owner: Owner) -> Position | None:
            visitor = self._visitor(owner)
            if (permission := await visitor.permission(POLL_S)) is None:
                return None
            terms = visitor.is_logged_in, permission.receives, permission.past  # these owners have the same map
            if terms not in positions:
                positions[terms] = await self._position(visitor, permission, result, read_retained)
            return positions[terms]

        return locate

    def close(self) -> None:
        for one in self._absent.values():
            one.close()

    async def _position(
        self,
        visitor: Visitor,
        permission: Permission,
        result: Mapping[str, Any],
        read_retained: Callable[[], Awaitable[list[Notification]]],
    ) -> Position | None:
        whereabouts = self._whereabouts(visitor)
        own = position_in(result, whereabouts.history.extractor.columns)
        if own is not None and await whereabouts.shows(result):
            return own
        if (absent := self._absent.get(visitor)) is not None and absent.whereabouts is whereabouts:
            await absent.update()
        permitted = (one for one in await read_retained() if permission.admits(one._payload))
        extracts = (extract_from(one, whereabouts.history.extractor) for one in permitted)
        station = await whereabouts.station_of(result)
        retained = [one for one in extracts if one and one.station == station]
        if own is not None and await whereabouts.shows(result, retained):  # the station may be known by now
            return own
        return None if station is None else await whereabouts.marker(station, retained)

    async def _retained(self, station: Any) -> list[Notification]:
        try:
            wanted = F[self._site.config.web.readings.station] == station
            async with await self._client.subscribe(wanted, policy="drop_oldest", initial="valid", wakes=False) as one:
                return [each for each in await one.caught_up() if not each.publisher.startswith(PUBLISHER_PREFIX)]
        except (FilterError, RefusedError) as error:  # the alarm must still be sent
            log.warning("an alarm for phones is located without the retained messages of %.100r: %s", station, error)
            return []

    def _visitor(self, owner: Owner) -> Visitor:
        user = owner.user or self._site.config.web.user
        return Visitor(self._users, user, owner.guest, is_logged_in=bool(owner.user))

    def _whereabouts(self, visitor: Visitor) -> Whereabouts:
        if (view := self._view_of(visitor)) is not None:
            return view.whereabouts
        absent = self._absent.pop(visitor, None) or _Absent(
            Whereabouts(history_of(self._site, visitor, self._limits), {})
        )
        self._absent[visitor] = absent
        if len(self._absent) > ABSENT_MAX:
            self._absent.pop(next(iter(self._absent))).close()
        return absent.whereabouts
