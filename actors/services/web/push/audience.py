"""Decides which phones get an alarm, and words their messages. A phone learns only what its owner's map shows."""

import time
from collections.abc import Awaitable, Callable
from functools import cache
from itertools import accumulate
from typing import Final

import msgspec

from actors.services.web.about import About
from actors.services.web.conditions import for_map, place_on_map, result_of, shows_keys
from actors.services.web.files import FOLDER
from actors.services.web.portal.alarm_log import AlarmResult
from actors.services.web.portal.coordinates import CoordinateNames
from actors.services.web.push.places import AlarmPlaces
from actors.services.web.push.records import Owner, Phone, PushedAlarm
from actors.services.web.users import MAP_CLIENT
from actors.services.web.zones import ConditionZones, values_beside
from cluster.client import Notification
from cluster.conditions.alarms import KEY_CHARACTERS
from cluster.config import Config
from cluster.language.geo import metres_between
from cluster.messages import HTTP_LISTENER
from cluster.readings.reading import ReadingColumns
from cluster.users.gate import Gate, LoggedIn, LoginRefused
from cluster.wire.results import PER_ATTRIBUTE, reserved_names

PAYLOAD_BYTES: Final = 4096
"""How much of a result's attributes is stored, to check the owner's permission again before each attempt."""
TEXT_CHARACTERS: Final = 120
TAGS_MAX: Final = 100
"""With these two limits, every message fits into the 4 KB that push services accept."""


class Audience:
    def __init__(self, config: Config, about: About, gate: Gate, zones: ConditionZones, places: AlarmPlaces) -> None:
        self.zones = zones
        self._places = places
        self._settings = config.web
        self._coordinates = CoordinateNames.of(config)
        self._gate = gate
        self._quantities = about.quantities
        self._columns = ReadingColumns(**msgspec.structs.asdict(config.web.readings))
        self._words = {
            path.stem: msgspec.json.decode(path.read_bytes(), type=dict[str, str])
            for path in FOLDER.glob("words/*.json")
        }

    def start_of(self, notification: Notification) -> AlarmResult | None:
        """Return what is stored of a result that starts an alarm, or None if it is about a ranking."""
        if (result := result_of(notification)) is None or "since" not in notification.attributes:
            return None
        result = for_map(result, notification, self._columns, self._quantities, self._coordinates)
        station = result.station and result.station[:KEY_CHARACTERS]
        return result._replace(
            key=result.key[:KEY_CHARACTERS], station=station, payload=_shortened(notification._payload)
        )

    def may_see(self, owner: Owner, start: AlarmResult) -> bool:
        settings = self._settings
        if settings.conditions is not None and start.condition not in settings.conditions:
            return False
        # `web.login` may have changed since the phone registered, and may now exclude this kind of owner.
        if settings.login == ("none" if owner.user else "required") or self.is_removed(owner):
            return False
        permission = self._gate.permission(owner.user or settings.user, owner.guest, MAP_CLIENT)
        return permission is not None and not self.is_revoked(owner) and permission.admits(start.payload)

    def is_revoked(self, owner: Owner) -> bool:
        """Return whether the owner must log in again. A disabled user need not, because it may be enabled again."""
        if not owner.user or (permission := self._gate.permission(owner.user, owner.guest, MAP_CLIENT)) is None:
            return owner.guest is not None
        login = LoggedIn(permission, f"/{MAP_CLIENT}", guest=owner.guest, listener=HTTP_LISTENER, proof=owner.proof)
        return isinstance(self._gate.current(login, time.time_ns() // 1_000_000), LoginRefused)

    def is_removed(self, owner: Owner) -> bool:
        return self._gate.has_removed(owner.user, owner.identity)

    def selector(self, start: AlarmResult, notification: Notification) -> Callable[[Phone], Awaitable[bool]]:
        """Return a test of whether a phone has chosen this alarm and may see it."""
        may_see = cache(lambda owner: self.may_see(owner, start._replace(payload=notification._payload)))
        # Only a station's position is on the map.
        locate = None if start.station is None else self._places.locator(notification.attributes)

        async def is_about(station: str, owner: Owner) -> bool:
            # The name on the owner's map may have a number after it, which distinguishes it from another customer's.
            if start.station is None or not station.startswith(start.station):
                return False
            return await self._places.station_of(owner, notification.attributes) == station

        async def selects(phone: Phone) -> bool:
            station, circle = phone.choice.station, phone.choice.circle
            if not may_see(phone.owner) or (station is not None and not await is_about(station, phone.owner)):
                return False
            if circle is None or locate is None or (position := await locate(phone.owner)) is None:
                return True  # an alarm without a visible position reaches every circle, which reveals nothing
            return metres_between(circle.lat, circle.lon, *position) <= circle.metres

        return selects

    async def message(self, phone: Phone, alarms: list[PushedAlarm]) -> dict[str, object]:
        """Return the message that describes one alarm, or counts several and names the first.

        Without alarms, the message confirms that notifications work, or asks an owner whose login is revoked to log in.
        """
        words = self._words_of(phone)
        if not alarms and self.is_revoked(phone.owner):
            return {"tag": "revoked", "title": words["push.revoked"]}
        if not alarms:
            return {"tag": "test", "title": words["push.works"]}
        if len(alarms) > 1:
            ended = [alarm.tag for alarm in alarms if alarm.ended_s]
            title = words["push.many"].format(count=len(alarms), active=len(alarms) - len(ended))
            active = [alarm.tag for alarm in alarms if not alarm.ended_s]
            starts = [await self._places.as_shown(phone.owner, one.start) for one in alarms[:TAGS_MAX]]
            return {
                "tag": f"from-{alarms[0].tag}",
                "title": title,
                "body": " · ".join(self._title(phone, one) for one in starts)[:TEXT_CHARACTERS],
                "closes": ended[:TAGS_MAX],
                "active": active[: max(0, TAGS_MAX - len(ended))],  # the phone must not go on showing these as ended
            }
        start, ended_s = await self._places.as_shown(phone.owner, alarms[0].start), alarms[0].ended_s
        rule = self.zones.rules.get(start.condition)
        place = place_on_map(start, rule) if start.what == "entered" else None
        # The alarm may have been stored under other settings.
        values = {name: value for name, value in start.values if name in self._quantities}
        names = values_beside(place, rule, values)
        body = " · ".join(f"{words.get(f'quantity.{name}', name)} {values[name]:g}" for name in names)
        if alarms[0].is_regraded:
            body = words["push.regraded"]
        elif ended_s or start.what == "silent":
            body = words["push.ended" if ended_s else "push.silent"]
        return {
            "tag": alarms[0].tag,
            "title": self._title(phone, start),
            "body": " · ".join(filter(None, (place, body)))[:TEXT_CHARACTERS],
            "station": start.station,
            "time": ended_s or start.at_s,
            "ended": bool(ended_s),
        }

    def farewell(self, phone: Phone) -> dict[str, object]:
        """Return the message for a phone that has lost its place."""
        return {"tag": "lapsed", "title": self._words_of(phone)["push.lapsed"]}

    def _words_of(self, phone: Phone) -> dict[str, str]:
        return self._words.get(phone.choice.language, self._words["en"])

    def _title(self, phone: Phone, start: AlarmResult) -> str:
        subject = start.station or (start.key if shows_keys(self._settings, bool(phone.owner.user)) else "")
        return ": ".join(filter(None, (start.condition, subject)))[:TEXT_CHARACTERS]


def _shortened(payload: bytes) -> bytes:
    """Drop the longest attributes of a large result, but not its key and those that grant access to it."""
    if len(payload) <= PAYLOAD_BYTES:
        return payload
    values = msgspec.msgpack.decode(payload, type=dict[str, msgspec.Raw])
    sizes = {name: len(name) + len(value) for name, value in values.items()}
    per = bytes(values.get(PER_ATTRIBUTE, b"")).decode(errors="replace").split("\n")
    needed = reserved_names("").union(per)
    # The needed attributes come first, unless they are very large, and then the others from short to long.
    names = sorted(values, key=lambda name: (name not in needed or sizes[name] > PAYLOAD_BYTES // 4, sizes[name]))
    totals = accumulate(sizes[name] for name in names)
    return msgspec.msgpack.encode({name: values[name] for name in names if next(totals) <= PAYLOAD_BYTES})
