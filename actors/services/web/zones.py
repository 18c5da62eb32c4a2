"""The zones that conditions watch, who may see them, and the place that a zone alarm names.

A condition's zones are those of `in_zone`, and the circles, boxes and polygons in its `when` and `until`. They can show
where a customer's depots are, so receiving the condition's results is not enough to see them. A page fetches them once
for each digest, and draws them itself.
"""

import asyncio
import contextlib
import math
import re
import time
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from actors.broker.clients.admin_client import open_admin
from actors.services.web.files import StaticBody
from actors.services.web.notifiable import AlarmRule, alarm_rule_of
from actors.services.web.site import Site
from cluster.admin import Admin
from cluster.conditions.definition import digest, read_definition
from cluster.errors import KittiwakeError, RejectedError
from cluster.helpers.turns import in_turns
from cluster.language.expression import Placed, PresentValue, walk
from cluster.language.geo import EARTH_RADIUS_METRES, is_position
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.polygon import Polygon, read_wkt
from cluster.language.tree import GeoPredicate, NearPoint, WithinBox
from cluster.language.zones import Zone, Zones
from cluster.messages import Definition
from cluster.rules.expression import ZONE, LastValue, position_names
from cluster.rules.parser import parse_rule
from cluster.users.permission import Permission
from cluster.wire.results import PER_ATTRIBUTE, PER_ZONE, key_in, per_text

FRESH_S = 5.0
"""How long the list of conditions is reused."""
WAIT_LIMIT_S = 1.0
"""How long a request waits for a new list. It then uses the former one."""
CIRCLE_VERTICES: Final = 72

_MAY_HAVE_ZONES = re.compile(r"\b(?:in_zone|near|within|distance)\(")


class ZoneRule(NamedTuple):
    """A condition whose alarms depend on a position."""

    definition: Definition
    pairs: list[tuple[str, str]]  # the names of its latitudes and longitudes
    tested: frozenset[str]  # the other attributes that it reads
    areas: tuple[GeoPredicate, ...]
    file: str  # the digest in its `in_zone`, or ""
    digest: str  # changes with the zones


class Outlines(NamedTuple):
    """Zones as the JSON `[[name, polygons], ...]`. A polygon is a list of rings of [latitude, longitude]."""

    json: bytes
    body: StaticBody


class ConditionZones:
    """Knows the zones of all users' conditions. A server that is not beside its cluster knows none."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.rules: dict[str, ZoneRule] = {}
        self.alarm_rules: list[AlarmRule] | None = None
        """With `web.push`, the conditions that raise alarms, with or without zones. None until they are known."""
        self._loading: asyncio.Task[None] | None = None
        self._loaded_s = -math.inf
        self._outlines: dict[str, Outlines] = {}  # by digest
        self._encoding = asyncio.Lock()

    async def refresh(self) -> None:
        """Bring `rules` and `alarm_rules` up to date, unless that takes long."""
        is_idle = self._loading is None or self._loading.done()
        if self._site.local and is_idle and time.monotonic() - self._loaded_s > FRESH_S:
            self._loading = asyncio.create_task(self._load())
        if self._loading is not None:
            await asyncio.wait([self._loading], timeout=WAIT_LIMIT_S)

    def visible(self, permission: Permission | None, *, is_logged_in: bool) -> dict[str, ZoneRule]:
        """Return the conditions whose zones a user may see."""

        def may_see(one: Definition, permission: Permission) -> bool:
            is_own = permission.unrestricted_receive or one.receives == permission.receives
            if is_logged_in and (is_own or permission.may_define(one.name)):
                return True
            return one.name in self._site.config.web.zones and (is_own or permission.results.covers(one))

        drawn = (one for one in self.rules.values() if one.areas or one.file)
        return {one.definition.name: one for one in drawn if permission and may_see(one.definition, permission)}

    async def outlines(self, rule: ZoneRule) -> Outlines:
        """Return a condition's zones for a page. Raises KittiwakeError."""
        async with self._encoding:
            if rule.digest not in self._outlines:
                areas = [Zone(rule.definition.name, {}, _polygons(one)) for one in rule.areas]
                listed = await self.file_of(rule) if rule.file else ()
                self._outlines[rule.digest] = await asyncio.to_thread(_encoded, areas, listed)
            return self._outlines[rule.digest]

    async def file_of(self, rule: ZoneRule) -> Zones:
        """Return the zones of a condition's `in_zone`. Raises KittiwakeError."""
        zones = await self._admin().zones(rule.definition.name)
        if zones is None or zones.digest != rule.file:  # the new zones may be another user's
            raise RejectedError(f"the condition {rule.definition.name} has just changed; try again")
        return zones

    def _admin(self) -> Admin:
        return self._site.admin or open_admin(self._site.config)

    async def _load(self) -> None:
        with contextlib.suppress(KittiwakeError):  # the pages report that the cluster does not answer
            rules, alarm_rules = {}, []
            async for one in in_turns(await self._admin().conditions()):
                is_candidate = one["kind"] != "shared" and _MAY_HAVE_ZONES.search(one["text"])
                if is_candidate and (rule := _zone_rule(one["name"], one["text"], tuple(one["of"]), one["receives"])):
                    rules[one["name"]] = rule
                if self._site.config.web.push and (alarm_rule := alarm_rule_of(one)):
                    alarm_rules.append(alarm_rule)
            self.alarm_rules = alarm_rules
            self.rules, digests = rules, {one.digest for one in rules.values()}
            self._outlines = {name: one for name, one in self._outlines.items() if name in digests}
        self._loaded_s = time.monotonic()


def place_of(result: Mapping[str, Any], rule: ZoneRule | None) -> str | None:
    """Return the name of an alarm's zone, or else its position. Return None if it is no zone alarm."""
    if (zone := zone_of(result)) is not None:
        return zone
    pairs = [(result.get(y), result.get(x)) for y, x in (rule.pairs if rule else ())]
    return next(("{:.5f}, {:.5f}".format(*pair) for pair in pairs if is_position(*pair)), None)


def values_beside(place: str | None, rule: ZoneRule | None, names: Iterable[str]) -> list[str]:
    """Return which values an alarm shows. A place says more than the numbers that the rule does not test."""
    return [name for name in names if place is None or rule is None or name in rule.tested]


def zone_of(result: Mapping[str, Any]) -> str | None:
    """Return the zone of a result of `in_zone`, which is also the last part of its key."""
    zone = result.get(ZONE)
    is_added = key_in(result)[-1:] == [zone] and per_text(PER_ZONE) in str(result.get(PER_ATTRIBUTE))
    return zone if isinstance(zone, str) and is_added else None


@lru_cache(maxsize=1024)
def _zone_rule(name: str, text: str, of: tuple[str, ...], receives: str) -> ZoneRule | None:
    definition = msgspec.structs.replace(read_definition(name, text, of, WIDEST_LIMITS), receives=receives)
    rule = parse_rule(definition.rule, WIDEST_LIMITS)
    if not (pairs := position_names(rule.when, rule.until)):
        return None
    nodes = list(walk(rule.when, rule.until))
    predicates = dict.fromkeys(one.predicate for one in nodes if isinstance(one, Placed))
    areas = tuple(one for one in predicates if isinstance(one, GeoPredicate))
    tested = frozenset(one.name for one in nodes if isinstance(one, PresentValue | LastValue))
    file = rule.zone_test.digest if rule.zone_test else ""
    return ZoneRule(definition, pairs, tested, areas, file, digest(f"{name} {text}".encode()))


def _encoded(*groups: Iterable[Zone]) -> Outlines:
    def encode(zone: Zone) -> msgspec.Raw:  # one call for all zones would hold the interpreter's lock
        polygons = [[[(round(y, 6), round(x, 6)) for x, y in ring] for ring in rings] for rings in zone.polygons]
        return msgspec.Raw(msgspec.json.encode((zone.name, polygons)))

    json = msgspec.json.encode([encode(zone) for zones in groups for zone in zones])
    return Outlines(json, StaticBody(b'{"zones":%b}' % json, "application/json"))


def _polygons(area: GeoPredicate) -> list[Polygon]:
    """Return an area's outline. One that crosses the date line continues beyond 180 degrees."""
    if isinstance(area, WithinBox):
        east = area.east + 360 * (area.west > area.east)
        return [[[(area.west, area.south), (east, area.south), (east, area.north), (area.west, area.north)]]]
    if not isinstance(area, NearPoint):
        return list(read_wkt(area.area))
    centre, radius, ring = math.radians(area.centre_latitude), area.metres / EARTH_RADIUS_METRES, []
    for step in range(CIRCLE_VERTICES):
        bearing = math.tau * step / CIRCLE_VERTICES
        north = math.sin(radius) * math.cos(bearing)
        z = math.sin(centre) * math.cos(radius) + math.cos(centre) * north
        x = math.cos(centre) * math.cos(radius) - math.sin(centre) * north
        y = math.sin(radius) * math.sin(bearing)
        ring.append(
            (area.centre_longitude + math.degrees(math.atan2(y, x)), math.degrees(math.atan2(z, math.hypot(x, y))))
        )
    return [[ring]]
