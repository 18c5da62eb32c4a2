"""`GET /conditions`: the active and the recent alarms of the cluster's conditions, with the cluster's own times.

The results come from a subscription of the visitor's user, so the cluster applies the rules for access to conditions.
The subscription is open only while somebody has a page open. It is renewed periodically, because the removal of a
condition deletes its retained results without notifying subscribers.
"""

import asyncio
import contextlib
import heapq
import logging
import math
import time
from collections import Counter
from collections.abc import Collection, Container
from datetime import UTC, datetime
from typing import Final

import msgspec
from aiohttp import web

from actors.services.sinks.alarms import condition_of
from actors.services.web import users
from actors.services.web.alarm_keys import printed_key
from actors.services.web.files import StaticBody
from actors.services.web.notifiable import Notifiable, notifiable
from actors.services.web.portal.alarm_log import (
    DISCARDS,
    PERIOD_S,
    ActiveAlarms,
    Alarm,
    AlarmLog,
    AlarmResult,
    alarms_of,
)
from actors.services.web.portal.coordinates import CoordinateNames
from actors.services.web.site import Site
from actors.services.web.users import Visitor
from actors.services.web.whereabouts import Whereabouts
from actors.services.web.zones import ConditionZones, ZoneRule, place_of, values_beside, zone_of
from cluster.client import Client, Notification, Subscription
from cluster.conditions.alarms import ENDS, STARTS, alarm_effect, severity_rank, typed_key
from cluster.config import WebSettings
from cluster.errors import FilterError, KittiwakeError, RefusedError
from cluster.helpers.turns import in_turns
from cluster.language import F
from cluster.readings.reading import ReadingColumns, readings_of, station_name
from cluster.rules.expression import ZONE
from cluster.wire.results import ANY_SEVERITY, NAME_ATTRIBUTE, SEVERITIES, SEVERITY_ATTRIBUTE

log = logging.getLogger("kittiwake.web")

ACTIVE_MAX = 500
ENDED_MAX = 100
"""Maximum numbers of alarms in a response, which also has the full counts."""
RENEW_S = 60.0
RENEW_MIN_S = 1.0
"""Minimum time between two renewals. A result that discards state causes an early one."""
IDLE_S = 300.0  # how long after the last request the subscription closes
RETRY_S = 5.0
WAIT_LIMIT_S = 2.0
"""How long the first request waits for the retained results."""
FRESH_S = 0.5
"""How long a response is reused."""
MARGIN_S: Final = 5
"""Subtracted from a role's `past`, which the cluster measures by its own clock."""


class ConditionAlarms:
    """Follows one visitor's alarms while `run` is running, for `GET /conditions` or for the console.

    `whereabouts` are the map's. The console passes None: it gets whole results of all conditions, and no past.
    """

    def __init__(self, site: Site, visitor: Visitor, whereabouts: Whereabouts | None, zones: ConditionZones) -> None:
        self._zones = zones
        self._site = site
        self._visitor = visitor
        self._whereabouts = whereabouts
        self._columns = ReadingColumns(**msgspec.structs.asdict(site.config.web.readings))
        self._wanted = asyncio.Event()  # set by each request, to wake `_follow`
        self._wanted_s = -math.inf  # the time of the last request
        self._answered = asyncio.Event()  # set once the active alarms are loaded, or loading has failed
        self._past_wanted = asyncio.Event()  # the markers alone do not justify reading a day of the output
        self._warning = ""
        self._opened_s = time.monotonic()
        self._clear()

    def _clear(self) -> None:
        self._active, self._log = ActiveAlarms(), AlarmLog()
        self._state, self._past = "loading", "loading"  # see `active`; the past becomes "partial" or "complete"
        self._bodies: dict[bool, tuple[float, StaticBody]] = {}  # with their times, by whether they are brief
        self._answered.clear()

    async def active(self) -> tuple[str, Collection[AlarmResult]]:
        """Return the state (`live`, `loading` or `unavailable`), and the results that started the active alarms."""
        self._wanted_s = time.monotonic()
        self._wanted.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_LIMIT_S):
                await self._answered.wait()
        return self._state, self._active.starts.values()

    async def serve(self, request: web.Request) -> web.Response:
        if not (is_brief := "brief" in request.query):
            self._past_wanted.set()
        _, zones = await asyncio.gather(self.active(), self._visible_zones())
        if not is_brief and (station := request.query.get("station")) is not None:
            return StaticBody(self._document(station), "application/json").response(request, "no-store")
        made_s, body = self._bodies.get(is_brief, (0, None))
        if body is None or time.monotonic() - made_s > FRESH_S:
            document = self._brief(zones, await self._notifiable()) if is_brief else self._document()
            body = StaticBody(document, "application/json")
            self._bodies[is_brief] = time.monotonic(), body
        return body.response(request, "no-store")

    async def serve_zones(self, request: web.Request) -> web.Response:
        """Handle `GET /zones?condition=NAME`."""
        if (rule := (await self._visible_zones()).get(request.query.get("condition", ""))) is None:
            return web.json_response({"error": "the page shows no zones of this condition"}, status=404)
        try:
            return (await self._zones.outlines(rule)).body.response(request, "private, no-cache")
        except KittiwakeError:
            return web.json_response({"error": "the zones are not known at the moment"}, status=503)

    async def _visible_zones(self) -> dict[str, ZoneRule]:
        settings, visitor = self._site.config.web, self._visitor
        if not (self._site.local and (visitor.is_logged_in or settings.zones)):
            return {}
        await self._zones.refresh()
        visible = self._zones.visible(await visitor.permission(users.POLL_S), is_logged_in=visitor.is_logged_in)
        return {
            name: one for name, one in visible.items() if settings.conditions is None or name in settings.conditions
        }

    async def _notifiable(self) -> Notifiable | None:
        """Return what the visitor's phone can get, or None without `web.push` and while the conditions are unknown."""
        settings = self._site.config.web
        if not settings.push:
            return None
        if not self._site.local:
            return "nothing"
        await self._zones.refresh()
        if (rules := self._zones.alarm_rules) is None:
            return None
        return notifiable(rules, await self._visitor.permission(users.POLL_S), settings)

    def _located(self, alarm: Alarm, result: AlarmResult) -> Alarm:
        if alarm.kind == "when":
            rule = self._zones.rules.get(alarm.condition)
            alarm.place = place_on_map(result, rule)
            alarm.values = {name: alarm.values[name] for name in values_beside(alarm.place, rule, alarm.values)}
        return alarm

    def _brief(self, zones: dict[str, ZoneRule], notifies: Notifiable | None) -> bytes:
        ranked = [(severity_rank(one.severity), one.station or "") for one in self._active.starts.values()]
        worst = {station: SEVERITIES[rank] for rank, station in sorted(ranked) if station}
        counts = {"active_count": len(ranked), "severities": Counter(SEVERITIES[rank] for rank, _ in ranked)}
        drawn = {"zones": [(name, one.digest) for name, one in zones.items()]} if zones else {}
        offered = {"notifies": notifies} if notifies else {}
        starts = self._active.starts.values()
        silences = [(one.station, one.at_s) for one in starts if one.station and one.what == "silent"]
        stations = {"stations": list(worst.items())} | ({"silent": silences} if silences else {})
        return msgspec.json.encode({"state": self._state, **counts, **stations, **drawn, **offered})

    def _document(self, station: str | None = None) -> bytes:
        starts = [one for one in self._active.starts.values() if station in (None, one.station)]
        past = self._log if station is None else self._log.of_station(station)
        listed = heapq.nlargest(ACTIVE_MAX, starts, key=lambda one: (severity_rank(one.severity), one.since_s))
        active, ended = alarms_of(listed, self._located), past.ended(self._active, time.time(), self._located)
        document = {
            "state": self._state,
            "past": "partial" if self._log.overflowed else self._past,
            "active_count": len(starts),
            "ended_count": len(ended),
            "active": active,
            "ended": ended[:ENDED_MAX],
        }
        if not shows_keys(self._site.config.web, self._visitor.is_logged_in):
            for alarm in (*active, *ended):
                alarm.key = None
        return msgspec.json.encode(document)

    async def run(self) -> None:
        """Follow the conditions' results until cancelled. A new permission or an erasure discards them."""
        changes = self._visitor.changes(lambda: self._whereabouts and self._whereabouts.history.erasure_steps)
        await anext(changes)
        while True:
            async with asyncio.TaskGroup() as tasks:
                following = tasks.create_task(self._follow())
                await anext(changes)
                following.cancel()
            self._clear()

    async def _follow(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        while not task.cancelling():  # a TaskGroup swallows a cancellation that coincides with an error
            if self._is_idle():
                self._clear()
                self._wanted.clear()
                self._past_wanted.clear()
                await self._wanted.wait()
            try:
                await self._connect()
            except* KittiwakeError as errors:
                self._fail(errors.exceptions[0])
            await asyncio.sleep(RETRY_S)  # within `except*`, a cancellation would become an exception group

    def _is_idle(self) -> bool:
        return time.monotonic() - self._wanted_s > IDLE_S

    def _fail(self, error: BaseException) -> None:
        # A role that can receive no result has no alarms.
        self._state = "live" if isinstance(error, FilterError) else "unavailable"
        self._answered.set()
        if self._state == "live":
            self._active = ActiveAlarms()
        elif self._warning != (warning := str(error)):
            self._warning = warning
            log.warning("the web page gets no alarms for the user %r: %s", self._visitor.user, warning)

    async def _connect(self) -> None:
        """Follow the results until nobody looks at them. Raises KittiwakeError if some may have been missed."""
        is_map = self._whereabouts is not None
        names = self._site.config.web.conditions if is_map else None
        if names == []:
            raise FilterError("web.conditions is empty")
        text = results_filter(names)
        async with self._site.connect() as client, asyncio.TaskGroup() as tasks:
            readers: list[asyncio.Task[None]] = []
            past, reconnections = None, 0  # the task that loads the past, which is repeated after a reconnection
            while not self._is_idle():
                # The new subscription opens before the old one closes, so that no result falls between them.
                outdated = asyncio.Event()
                subscription = await client.subscribe(text, policy="disconnect", initial="valid", wakes=False)
                active = ActiveAlarms()
                await self._add(await subscription.caught_up(), active)
                self._active, self._state, self._warning = active, "live", ""
                self._answered.set()
                readers.append(tasks.create_task(self._read(subscription, active, outdated)))
                if is_map and (past is None or (past.done() and reconnections != client.reconnections)):
                    past, reconnections = tasks.create_task(self._load_past(client, text)), client.reconnections
                await asyncio.sleep(RENEW_MIN_S)
                if len(readers) > 1:
                    readers.pop(0).cancel()
                await self._until_renewal(client, outdated)
            for task in filter(None, (*readers, past)):
                task.cancel()

    async def _until_renewal(self, client: Client, outdated: asyncio.Event) -> None:
        # After a role change, the console may subscribe before the broker applies the new role, so it renews early.
        age_s = time.monotonic() - self._opened_s
        is_early = self._whereabouts is None and age_s < users.USERS_LAG_S
        reconnections, until_s = client.reconnections, time.monotonic() + (age_s / 2 if is_early else RENEW_S)
        while not outdated.is_set() and reconnections == client.reconnections and time.monotonic() < until_s:
            self._state = "live" if client.connected else "unavailable"
            await asyncio.sleep(RENEW_MIN_S)

    async def _read(self, subscription: Subscription, active: ActiveAlarms, outdated: asyncio.Event) -> None:
        async with subscription:
            while notifications := await subscription.take():
                await self._add(notifications, active)
                if any(one.what in DISCARDS for one in notifications):
                    outdated.set()

    async def _load_past(self, client: Client, text: str) -> None:
        """Add the stored results of the last PERIOD_S, as far as the role may read them and the cluster has them."""
        await self._past_wanted.wait()
        permission = await self._visitor.permission() if self._site.local else None
        period_s = PERIOD_S if permission is None else min(PERIOD_S, permission.past_us / 1e6 - MARGIN_S)
        self._past = "partial"
        if period_s > 0:
            since = datetime.fromtimestamp(time.time() - period_s, UTC)
            with contextlib.suppress(RefusedError):
                self._past = "loading"
                async with await client.subscribe(text, since=since, before="now", partial=True, wakes=False) as past:
                    while notifications := await past.take():
                        await self._add(notifications, ActiveAlarms())
                output = self._site.config.output
                if output.all and min(period_s + MARGIN_S, output.retention_age_s or PERIOD_S) >= PERIOD_S:
                    self._past = "complete"
                    return
            self._past = "partial"

    async def _add(self, notifications: list[Notification], active: ActiveAlarms) -> None:
        async for notification in in_turns(notifications):
            if (result := await self._result(notification)) is not None:
                active.add(result)
                self._log.add(result)

    async def _result(self, one: Notification) -> AlarmResult | None:
        """Convert a notification, or return None if it neither starts nor ends an alarm."""
        result = None if one.what in DISCARDS else result_of(one)
        if result is None or self._whereabouts is None:
            return result
        quantities = self._whereabouts.history.quantities
        shown = for_map(result, one, self._columns, quantities, quantities.coordinates)
        return await with_visible_place(shown, self._whereabouts)


def for_map(
    result: AlarmResult,
    one: Notification,
    columns: ReadingColumns,
    quantities: Container[str],
    coordinates: CoordinateNames,
) -> AlarmResult:
    """Add the station and the values that the map shows of a result, and remove the place from its key."""
    result = result._replace(key=printed_key(result.attributes(), coordinates))
    station = station_name(one.attributes.get(columns.station))
    is_key = station in map(station_name, one.per if isinstance(one.per, tuple) else (one.per,))
    readings = readings_of(one.attributes, columns, one.time)
    values = tuple((each.quantity, each.value) for each in readings if each.quantity in quantities)
    return result._replace(station=station if is_key else None, values=values)


async def with_visible_place(result: AlarmResult, whereabouts: Whereabouts) -> AlarmResult:
    """Reduce the attributes of a result of `for_map` to the place that a visitor sees, on its map or on its phone.

    The station gets its name on that map. If the visitor sees the place, the key gets its cell or coordinates back.
    """
    attributes, history = result.attributes(), whereabouts.history
    if result.station is not None:
        result = result._replace(station=await whereabouts.station_of(attributes) or result.station)
    settings = history.config.web
    names_places = history.visitor.is_logged_in or result.condition in settings.zones
    if not (names_places and await whereabouts.shows(attributes)):
        return result._replace(payload=msgspec.msgpack.encode({}))
    # A rule may test another pair than the map's, and `shows` says nothing about that one.
    pair = settings.readings.latitude, settings.readings.longitude
    numbers = {name: value for name in pair if isinstance(value := attributes.get(name), int | float)}
    # The attributes that are stored for phones lack a very long key.
    key = printed_key(attributes, history.quantities.coordinates, visible=pair) or result.key
    return result._replace(key=key, payload=msgspec.msgpack.encode(numbers | {ZONE: zone_of(attributes)}))


def place_on_map(result: AlarmResult, rule: ZoneRule | None) -> str | None:
    """Return the zone or the position that is left in a result of `with_visible_place`, if it is a zone alarm."""
    attributes = result.attributes()
    return attributes.get(ZONE) or place_of(attributes, rule)


def shows_keys(settings: WebSettings, is_logged_in: bool) -> bool:
    """Return whether a visitor sees the keys of alarms, which can name a customer or a patient."""
    return is_logged_in or settings.conditions is not None


def results_filter(names: list[str] | None = None) -> str:
    """Return the filter for the results that concern the alarms of these conditions, or of all."""
    named = F[NAME_ATTRIBUTE].is_string() if names is None else F[NAME_ATTRIBUTE].in_(names)
    return f"{named & F['what'].in_([*STARTS, *ENDS, *DISCARDS])} and {ANY_SEVERITY}"


def result_of(one: Notification) -> AlarmResult | None:
    """Convert a notification that matches `results_filter`, or return None if it is not about an alarm."""
    if (name := condition_of(one)) is None or (one.what == "left" and "since" not in one.attributes):
        return None  # a `left` without `since` is about a ranking
    if alarm_effect(one.what, one.attributes).step == "change":
        return None  # the alarm continues, and the start that follows has its new severity
    key, since_s = str(one.attributes.get("key", "")), one.since or one.at
    known = {"typed_key": typed_key(one.per), "severity": one.attributes.get(SEVERITY_ATTRIBUTE, "")}
    return AlarmResult(name, key, one.what, one.at, one.sequence, since_s, one.time, payload=one._payload, **known)
