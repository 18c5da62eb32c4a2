"""Feeds the live map from the cluster: one subscription per distinct map query, plus stored earlier readings.

The web process is connected only while someone is viewing the map. It subscribes with `drop_oldest`, so its slowness is
harmless. `latest_per_key(station)` would leave gaps in the running means whenever two readings of a station are
queued, as happens while a new subscription receives the retained readings.
"""

import asyncio
import logging
import operator
import sys
from collections.abc import Callable
from functools import reduce
from typing import Literal

import msgspec

from actors.services.web.history import History
from actors.services.web.portal.extraction import Extract, Extractor
from actors.services.web.portal.picture import Picture
from actors.services.web.portal.positions import POSITION, shows_position
from actors.services.web.portal.query import MapQuery
from actors.services.web.portal.series import HOUR_S, KEPT_HOURS
from actors.services.web.portal.stations import Stations
from actors.services.web.portal.viewers import Portal
from actors.services.web.site import Site
from actors.services.web.users import Visitor
from cluster.client import Client, Notification, Sources
from cluster.errors import ConfigError, ConnectionLostError, FilterError, KittiwakeError, RefusedError
from cluster.interest.cards import SourceCard
from cluster.language import F
from cluster.readings.reading import ReadingColumns
from cluster.wire.content import Content, content_attributes

log = logging.getLogger("kittiwake.web")

RETRY_S = 1.0
REFUSED_RETRY_S = 10.0
"""Retry delay after a refused login or subscription. Ten failed logins in a minute would lock the user out."""
HISTORY_LAG_S = 10.0
"""Approximate delay until a published reading appears in the stored history."""
HISTORY_WAIT_LIMIT_S = 1.0
"""How long the map waits for historical readings to load before it shows the result of a new query."""

type ClusterState = Literal["connecting", "connected", "unreachable", "refused"]


class Feed:
    """Keeps the live map's stations up to date while `run` is running, and calls `changed` after each update."""

    def __init__(
        self, site: Site, visitor: Visitor, portal: Portal, history: History, changed: Callable[[], None]
    ) -> None:
        self._visitor = visitor
        self._site = site
        self._portal = portal
        self._history = history
        self._changed = changed
        self._columns = ReadingColumns(**msgspec.structs.asdict(site.config.web.readings))
        self._state: ClusterState = "connecting"
        self._client: Client | None = None
        self._sources: tuple[Client, Sources] | None = None
        self._pictures_changed = asyncio.Event()  # a picture is the result of one map query
        self.history_filled = asyncio.Event()
        """Set this to load the stored readings again, after the history has caught up."""
        self._fills: dict[str, asyncio.Task[None]] = {}  # the latest load of stored readings, by quantity
        self._incomplete: set[str] = set()
        """Measured quantities (such as NO2) for which recent readings may have been missed."""
        self._last_warning = ""
        self._quantities_changed = asyncio.Event()
        portal.customer_of = history.customer_of
        history.quantities.changed = self._offer_quantities

    def _offer_quantities(self) -> None:
        for quantity in self._history.quantities.found:
            if quantity not in self._portal.city:
                self._portal.city[quantity] = Stations(self._portal.needed)
        if self._history.quantities.has_positions:
            self._portal.city[POSITION] = self._portal.positions
        self._quantities_changed.set()
        self._changed()

    @property
    def state(self) -> ClusterState:
        return "unreachable" if self._client is not None and not self._client.connected else self._state

    async def sources(self) -> list[SourceCard]:
        """Return the sources that announce a position. Raises KittiwakeError unless the map is connected."""
        if self._client is None:
            raise KittiwakeError("the map is not connected to the cluster")
        if self._sources is None or self._sources[0] is not self._client:
            placed = F[self._columns.latitude].is_number() & F[self._columns.longitude].is_number()
            self._sources = self._client, self._client.sources(placed)
        return await self._sources[1].list()

    def follow_pictures(self) -> None:
        """Update the subscriptions after a map query was opened or closed.

        If the cluster is unavailable, the queries are answered from cached data.
        """
        self._pictures_changed.set()
        if self.state in ("unreachable", "refused"):
            for picture in self._portal.pictures.values():
                self._portal.complete(picture)

    async def run(self) -> None:
        """Feed readings to the live map until cancelled.

        Whenever the permissions of the visitor's user change, or devices are erased, the map's readings are discarded
        and loaded again.
        """
        async with asyncio.TaskGroup() as self._tasks:
            self._tasks.create_task(self._fill_gaps())
            self._tasks.create_task(self._fill_again())
            changes = self._visitor.changes(lambda: self._history.erasure_steps)
            await anext(changes)  # the first item only marks the start
            while True:
                following = self._tasks.create_task(self._follow())
                await anext(changes)
                outdated = [following, *self._fills.values()]
                for task in outdated:
                    task.cancel()
                await asyncio.wait(outdated)
                self._portal.clear_readings()
                self._history.clear_quantities()

    async def _follow(self) -> None:
        await self._history.load_names()
        for quantity in self._portal.city:
            self._filling(quantity)
        task = asyncio.current_task()
        assert task is not None
        while not task.cancelling():  # a TaskGroup swallows a cancellation that coincides with an error
            while not self._portal.pictures:
                self._state = "connecting"
                await self._next_change()
            await self._connect()

    async def _next_change(self) -> None:
        await self._pictures_changed.wait()
        self._pictures_changed.clear()

    async def _connect(self) -> None:
        """Connect to the cluster, and stay connected while any map query is open.

        After a failure, sleeps for the retry delay and returns.
        """
        delay_s = 0.0
        try:
            try:
                async with self._site.connect() as self._client:
                    self._state, self._last_warning = "connected", ""
                    await self._subscribe_all(self._client)
            finally:
                self._client = None
        except* KittiwakeError as errors:
            error = errors.exceptions[0]
            is_refused = isinstance(error, ConnectionLostError) and error.code not in ("unreachable", "connection")
            self._state = "refused" if is_refused or isinstance(error, ConfigError) else "unreachable"
            if self._state == "refused":
                self._warn(f"the map gets no readings: {error}")
            self._changed()
            delay_s = REFUSED_RETRY_S if is_refused else RETRY_S
        await asyncio.sleep(delay_s)  # within `except*`, a cancellation would become an exception group

    async def _subscribe_all(self, client: Client) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._read(client))
            seeking = tasks.create_task(self._seek_quantities(client))
            probing = tasks.create_task(self._seek_values(client))
            locating = tasks.create_task(self._follow_positions(client))
            subscribed: dict[Picture, asyncio.Task[None]] = {}
            try:
                while wanted := set(self._portal.pictures.values()):
                    for picture in subscribed.keys() - wanted:
                        subscribed.pop(picture).cancel()
                    for picture in wanted - subscribed.keys():
                        subscribed[picture] = tasks.create_task(self._subscribe(client, picture))
                    await self._next_change()
            finally:
                for task in (seeking, probing, locating, *subscribed.values()):
                    task.cancel()
                # otherwise each subscription would wait for an unreachable cluster to confirm its end
                await client.close()

    async def _subscribe(self, client: Client, picture: Picture) -> None:
        """Keep the subscription for one map query open until cancelled."""
        query, columns = picture.query, self._columns
        text = query.filter(
            columns.latitude, columns.longitude, states=query.quantity in self._history.extractor.states
        )
        while True:
            fill = self._filling(query.quantity)
            try:
                async with await client.subscribe(
                    text, policy="drop_oldest", initial="valid", wakes=False
                ) as subscription:
                    await subscription.caught_up()
                    await asyncio.wait([fill], timeout=HISTORY_WAIT_LIMIT_S)  # also lets `_read` run
                    self._incomplete.add(query.quantity)
                    self._portal.complete(picture)
                    self._changed()
                    await subscription.take()  # only waits for the subscription to fail; `_read` gets the notifications
            except (FilterError, RefusedError) as error:
                self._warn(f"the map gets no readings of {query.quantity}: {error}")
                self._portal.complete(picture, refused=True)
                self._changed()
            await asyncio.sleep(REFUSED_RETRY_S)

    async def _seek_quantities(self, client: Client) -> None:
        """Subscribe to the readings that have no known quantity, which the history may lack or have only later."""
        while text := self._history.quantities.unseen_filter(self._columns.station):
            self._quantities_changed.clear()
            try:
                async with await client.subscribe(text, policy="drop_oldest", initial="valid", wakes=False) as unseen:
                    await unseen.caught_up()
                    await self._quantities_changed.wait()
            except (FilterError, RefusedError) as error:
                self._warn(f"the map finds no new quantities: {error}")
                await asyncio.sleep(REFUSED_RETRY_S)

    async def _seek_values(self, client: Client) -> None:
        """Subscribe to all configured quantities while the map is empty, so that a page can open one with values."""
        await asyncio.sleep(RETRY_S)  # the selected quantity usually has some
        if self._portal.measured or not (names := sorted(self._history.quantities.configured)):
            return
        wanted = reduce(operator.or_, (F[name].exists() for name in names))
        try:
            async with await client.subscribe(wanted, policy="drop_oldest", initial="valid", wakes=False):
                while not self._portal.measured:
                    await asyncio.sleep(RETRY_S)
        except (FilterError, RefusedError) as error:
            self._warn(f"the map cannot look for a quantity with values: {error}")

    async def _follow_positions(self, client: Client) -> None:
        """Subscribe to all positions, if the visitor may see those from readings without the selected quantity."""
        text = MapQuery(POSITION).filter(self._columns.latitude, self._columns.longitude)
        while True:
            if shows_position(self._history.position_scope, with_quantity=False, is_known=True):
                try:
                    async with await client.subscribe(text, policy="drop_oldest", initial="valid", wakes=False) as one:
                        await one.take()  # only waits for the subscription to fail
                except (FilterError, RefusedError) as error:
                    self._warn(f"the map gets only the positions in readings of the selected quantity: {error}")
            await asyncio.sleep(REFUSED_RETRY_S)

    async def _read(self, client: Client) -> None:
        losses = 0
        async with client.notifications() as stream:
            while notifications := await stream.take():
                for notification in notifications:
                    self._handle(notification)
                if losses != (losses := client.reconnections + sum(client.dropped.values())):
                    self._incomplete.update(query.quantity for query in self._portal.pictures)
                self._changed()

    def _handle(self, notification: Notification) -> None:
        publisher, accepted_s = (notification.publisher, notification.instance), notification.time
        if (found := extract_from(notification, self._history.extractor)) is None:
            return
        for quantity, measurement in found.measurements.items():
            if quantity in self._portal.city:
                self._portal.city[quantity].add(found.station, measurement, publisher, accepted_s)
        if found.fix and self._history.notice_position(found.source):
            self._portal.positions.add(found.station, found.fix, publisher, accepted_s)

    async def _fill_gaps(self) -> None:
        """Periodically load the stored history of the quantities that may have missed readings or have no live data."""
        while True:
            incomplete, self._incomplete = self._incomplete, set()
            await asyncio.sleep(HISTORY_LAG_S + self._history.extra_lag_s)
            idle = {one.quantity for one in self._portal.pictures if not self._portal.city[one.quantity].is_live}
            if incomplete and not await self._history.becomes_current(HISTORY_LAG_S):
                self._incomplete |= incomplete
            for quantity in incomplete | idle:
                await asyncio.wait([self._filling(quantity)])

    async def _fill_again(self) -> None:
        """Add the stations that only the history knows, such as silent ones, once it has been built."""
        while await self.history_filled.wait():
            self.history_filled.clear()
            for quantity in list(self._portal.city):
                if quantity in self._fills:
                    await asyncio.wait([self._fills[quantity]])  # it may have read the incomplete history
                await asyncio.wait([self._filling(quantity)])

    def _filling(self, quantity: str) -> asyncio.Task[None]:
        """Return the task that loads a quantity's stored readings, starting one if none is running."""
        if quantity not in self._fills or self._fills[quantity].done():
            self._fills[quantity] = self._tasks.create_task(self._fill(quantity))
        return self._fills[quantity]

    async def _fill(self, quantity: str) -> None:
        for station, past in (await self._history.past(quantity, KEPT_HOURS * HOUR_S)).items():
            self._portal.city[quantity].fill(station, past.readings)
            self._portal.positions.fill(station, past.fixes)
        self._changed()

    def _warn(self, text: str) -> None:
        if text != self._last_warning:
            self._last_warning = text
            log.warning("%s", text)


def extract_from(notification: Notification, extractor: Extractor) -> Extract | None:
    attributes = notification.attributes
    if (content := notification._sent) and content.about:  # the SDK hides the mark of a will or a side topic
        attributes = {**attributes, **content_attributes(Content(about=content.about), sys.maxsize)}
    return extractor.extract(attributes, notification.time)
