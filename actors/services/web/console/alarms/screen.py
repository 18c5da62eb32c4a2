"""The requests of the Alarms screen.

A user's alarms, conditions and trials come through a client that is logged in as that user, so the cluster applies the
role. Acknowledging, muting and the history are authorised here. `kittiwake alarm` makes the same requests.
"""

import asyncio
import bisect
import contextlib
import heapq
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Annotated, Any, Final
from zoneinfo import ZoneInfo

import msgspec

from actors.services.web.conditions import ConditionAlarms
from actors.services.web.console.access import Caller, Forbidden, Unavailable
from actors.services.web.console.alarms import history, past
from actors.services.web.console.alarms.acknowledgements import Acknowledgements, Records, visible
from actors.services.web.console.alarms.changes import Changes, answer_in_time
from actors.services.web.console.alarms.editor import ConditionEditor
from actors.services.web.console.alarms.muting import MuteRights, device_in, own_mutes
from actors.services.web.console.alarms.records import RecordStore
from actors.services.web.console.alarms.rules import (
    parsed,
    rule_text,
    tested_by,
    thresholds_of,
    values_of,
    watches_devices,
)
from actors.services.web.console.alarms.trial import KEY_CHARACTERS
from actors.services.web.console.devices.screen import DeviceAlarm, DeviceAlarms, DevicesScreen, DeviceValues
from actors.services.web.console.requests import Body, Name, Route
from actors.services.web.console.selections import Selections
from actors.services.web.console.sharing import UserViews
from actors.services.web.console.watch import ClusterWatch
from actors.services.web.portal.alarm_log import AlarmResult
from actors.services.web.site import Site
from actors.services.web.zones import ConditionZones, place_of, values_beside
from cluster.conditions.alarms import severity_rank
from cluster.conditions.definition import per_attributes, scope_of
from cluster.conditions.mutes import MuteLogin, MuteState, has_values
from cluster.errors import FilterError, KittiwakeError, RefusedError, RejectedError
from cluster.helpers.turns import in_turns
from cluster.messages import Definition
from cluster.messages.documents import Document
from cluster.payloads.device_messages import PUBLISHER
from cluster.readings.reading import ReadingColumns
from cluster.wire.results import SEVERITIES, SEVERITY_ATTRIBUTE, device_named_by, key_of

SHOWN: Final = 100
SUMMARISED: Final = 5
ALARMS_FRESH_S = 0.9
DETAILS_S = 1.0
"""How long a list of alarms waits for the coordinator's conditions or mutes."""
STATE_NOTES: Final = {
    "live": "",
    "loading": "The alarms are still loading.",
    "unavailable": "The cluster does not answer, so the alarms may be out of date.",
}

Note = Annotated[str, msgspec.Meta(max_length=500)]
Activation = tuple[Name, int, float]  # accepted in place of an id; see `AlarmResult.activation`


class _Search(Body):
    search: Name = ""
    device: str = ""


class _Selected(_Search):
    ids: frozenset[Name] | None = None


class _PastSearch(_Search):
    from_s: float = -math.inf
    to_s: float = math.inf
    like: Name = ""
    """The id of a past alarm, to find only that and its repeats."""


class _Past(_PastSearch):
    grouped: bool = False
    """Whether the newest of an alarm's repeats stands for all."""
    before_s: float | None = None


class _Acknowledged(Body):
    selection: Name = ""
    id: Name | None = None
    ids: tuple[Name, ...] = ()  # see `AlarmResult.id`
    activation: Activation | None = None
    activations: tuple[Activation, ...] = ()
    search: Name | None = None
    note: Note = ""


class _Muted(Body):
    until_s: float
    condition: Name = ""
    device: str = ""
    id: Name = ""  # an alarm's
    activation: Activation | None = None
    note: Note = ""


class _Unmuted(Body):
    id: Name


class AlarmsScreen:
    def __init__(self, site: Site, watch: ClusterWatch, devices: DevicesScreen | None, shown: int = SHOWN) -> None:
        self._rows_max = shown
        self._config = site.config
        self._watch = watch
        zones = self._zones = ConditionZones(site)
        self._views = UserViews(
            lambda one: ConditionAlarms(replace(site, connect=one.connect), one.visitor, None, zones)
        )
        self._devices = devices
        self._not_measured = ReadingColumns(**msgspec.structs.asdict(site.config.web.readings)).not_measured
        store = RecordStore(site.config, site.writing_records)
        self._acknowledgements = Acknowledgements(store, watch.answers)
        self._history = history.AlarmHistory(site.config, watch, store)
        self._selections = Selections()
        self._changes = Changes()
        self.routes = {
            "alarms": Route(self._cached(self._alarms), _Search, for_all=True),
            "alarm-history": Route(self._cached(self._ended_alarms), _Past, for_all=True),
            "alarm-history-csv": Route(self._cached(self._ended_csv), _PastSearch, for_all=True),
            "alarm-selection": Route(self._select, _Selected, for_all=True),
            "alarm-mute": Route(self._mute, _Muted, for_all=True, changes=True),
            "alarm-unmute": Route(self._unmute, _Unmuted, for_all=True, changes=True),
            "alarm-acknowledge": Route(self._acknowledge, _Acknowledged, for_all=True, changes=True),
            **ConditionEditor(site, watch, self._changes, self._definitions, self._mutes, zones).routes,
        }

    async def run(self, *, records: bool = True) -> None:
        """Record the history, and close the subscriptions of users who have left, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            if records:
                tasks.create_task(self._history.run())
            await self._views.run()

    async def loaded(self, caller: Caller) -> None:
        """Wait for the caller's alarms, for a command that cannot ask again as the page does."""
        async with answer_in_time():
            while (await self._views.of(caller).active())[0] == "loading":
                pass  # `active` has waited

    async def summary(self, caller: Caller) -> Document:
        """Return what the Health screen shows of the caller's alarms."""
        found = await self.routes["alarms"].answer(caller, _Search())
        newest = [one | {"acknowledged": bool(one["acknowledged"])} for one in found["alarms"][:SUMMARISED]]
        return {"newest": newest} | {name: found[name] for name in ("active", "unacknowledged", "critical", "note")}

    async def by_device(self, caller: Caller) -> DeviceAlarms:
        """Return what the Devices screen shows of the caller's alarms."""
        return await self._cached(self._by_device)(caller, "by device")

    # Alarms ------------------------------------------------------------------------------------------------------

    def _cached[T](self, ask: Callable[[Caller, Any], Awaitable[T]]) -> Callable[[Caller, Any], Awaitable[T]]:
        return lambda caller, body: self._watch.answers.get(
            (repr(body), caller.scope, self._changes.count), lambda: ask(caller, body), ALARMS_FRESH_S
        )

    async def _alarms(self, caller: Caller, body: _Search) -> Document:
        """List the unacknowledged alarms first, and among them the most severe and then the newest."""
        state, starts = await self._views.of(caller).active()
        if state == "unavailable" and not starts:
            raise Unavailable("the cluster does not answer, so the alarms are unknown")
        permission, device = caller.permission, await self._device_selector(caller, body.device)
        note, scope = STATE_NOTES[state], scope_of(permission.receives)
        records: Records = {}
        try:
            records = await self._acknowledgements.records() if starts else {}
        except KittiwakeError:
            note = note or "The acknowledgements cannot be read, so all alarms are shown as new."
        try:
            async with asyncio.timeout(DETAILS_S):
                definitions, muting = await asyncio.gather(self._definitions(), self._mutes())
        except KittiwakeError, TimeoutError:
            definitions, muting = {}, MuteState()
            note = note or "The mutes and the rules cannot be read, so they are not shown."
        active = unacknowledged = critical = matching = 0  # only `matching` depends on the search
        top: list[tuple[bool, int, float, int, AlarmResult]] = []  # a min-heap of the alarms to show, by rank
        async for one in in_turns(list(starts)):
            severity = _severity(one, definitions)
            is_new = not records or visible(records, one, scope, severity) is None
            active, unacknowledged = active + 1, unacknowledged + is_new
            critical += severity == "critical"
            if _matches_search(one, body.search, device, definitions):
                matching += 1
                push = heapq.heappush if len(top) < self._rows_max else heapq.heappushpop
                push(top, (is_new, SEVERITIES.index(severity), one.at_s, -matching, one))  # -matching breaks ties
        listed, rights = [one for *_, one in sorted(top, reverse=True)], MuteRights(permission)
        rows = await self._rows(caller, listed, definitions, records, are_active=True)
        async for one, row in in_turns(zip(listed, rows, strict=True)):
            attributes, condition = one.attributes(), definitions.get(one.condition)
            row["muted_until_s"] = muting.until(attributes, time.time())
            row["may_mute"] = bool(condition and rights.targets([condition], device_in(attributes)))
        (known_device,) = await self._devices.devices_of(caller, [device]) if self._devices and device else [None]
        last_values = known_device.values if known_device else {}
        publisher = known_device.publisher if known_device else ""
        mutes = muting.in_force(time.time())
        if body.device:
            own_values = (device or {}) | last_values | {PUBLISHER: publisher}
            mutes = [one for one in mutes if known_device and has_values(own_values, one.device)]
        readable = (one for one in definitions.values() if known_device and rule_text(one, permission))
        position, zones = known_device and known_device.position, self._zones.visible(permission, is_logged_in=True)
        return {
            "active": active,
            "unacknowledged": unacknowledged,
            "critical": critical,
            "found": matching,
            "alarms": rows,
            "note": note,
            "may_acknowledge": permission.acknowledges,
            "may_mute": device is not None and bool(rights.targets(definitions.values(), device)),
            "mutes": own_mutes(mutes, permission),
            "zones": [(name, one.digest) for name, one in zones.items()] if position else [],
            "position": position,
            "thresholds": [each for one in readable for each in thresholds_of(one, last_values, publisher)],
        }

    async def _by_device(self, caller: Caller, _: object) -> DeviceAlarms:
        state, active = await self._views.of(caller).active()
        found: dict[str, list[DeviceAlarm]] = {}
        if self._devices and (starts := list(active)):
            keys = [self._device_key(caller, one.attributes()) async for one in in_turns(starts)]
            names, definitions, muting = await asyncio.gather(
                self._devices.names_of(caller, keys), self._definitions_if_known(), self._mutes_if_known()
            )
            tested = {name: tested_by(one) for name, one in definitions.items()}
            async for one, name in in_turns(zip(starts, names, strict=True)):
                if name is not None:
                    is_muted = bool(muting.mutes) and muting.until(one.attributes(), time.time()) is not None
                    severity = _severity(one, definitions)
                    silent_s = one.at_s if one.kind == "silent" else None
                    alarm = DeviceAlarm(severity, one.condition, tested.get(one.condition, ()), silent_s, is_muted)
                    bisect.insort(found.setdefault(name, []), alarm, key=lambda each: -severity_rank(each.severity))
        return found, STATE_NOTES[state]

    async def _find_ended(self, caller: Caller, body: _PastSearch) -> list[history.RecordedAlarm]:
        """Find the alarms that have ended, newest first, as far as the user could have received them."""
        try:
            is_visible = past.visibility(caller.permission)
        except (FilterError, RefusedError) as error:
            raise Forbidden(f"Past alarms are not shown ({error}).") from error
        device = await self._device_selector(caller, body.device)
        found = [
            one
            async for one in in_turns(await self._history.alarms())
            if one.ended_s is not None and _matches_search(one.first, body.search, device, {}) and is_visible(one)
        ]
        if body.like:
            wanted = {one.first.alarm async for one in in_turns(found) if one.first.id == body.like}
            found = [one async for one in in_turns(found) if one.first.alarm in wanted]
        in_period = (one for one in found if (one.ended_s or 0) >= body.from_s and one.first.since_s < body.to_s)
        return sorted(in_period, key=lambda one: -(one.ended_s or 0))

    async def _ended_rows(self, caller: Caller, ended: list[history.RecordedAlarm]) -> list[Document]:
        records, definitions = await self._acknowledgements.records(), await self._definitions()
        rows = await self._rows(caller, [one.first for one in ended], definitions, records)
        return [row | {"ended_s": one.ended_s, "note": one.note} for one, row in zip(ended, rows, strict=True)]

    async def _ended_csv(self, caller: Caller, body: _PastSearch) -> Document:
        rows = await self._ended_rows(caller, await self._find_ended(caller, body))
        return {"csv": await past.csv_of(rows, ZoneInfo(self._config.web.readings.timezone))}

    async def _ended_alarms(self, caller: Caller, body: _Past) -> Document:
        try:
            found = await self._find_ended(caller, body)
        except Forbidden as error:
            return {"alarms": [], "found": 0, "more": False, "note": str(error)}
        groups: dict[object, list[history.RecordedAlarm]] = {}
        async for number, one in in_turns(enumerate(found)):
            groups.setdefault(one.first.alarm if body.grouped else number, []).append(one)
        older = [group for group in groups.values() if (group[0].ended_s or 0) < (body.before_s or math.inf)]
        rows = await self._ended_rows(caller, [group[0] for group in older[: self._rows_max]])
        rows = [row | {"repeats": len(group)} for row, group in zip(rows, older, strict=False)]
        recorded = sum(one.ended_s is not None for one in await self._history.alarms())
        note = ""
        if self._history.failure:
            note = "The newest alarms are missing, because they cannot be recorded. The broker's log has the reason."
        elif recorded >= (capacity := self._history.capacity) and caller.permission.unrestricted_receive:
            note = f"The history keeps {capacity:,} alarms, so the busiest conditions lack their oldest."
        return {"alarms": rows, "found": len(found), "more": len(older) > len(rows), "note": note}

    async def _rows(
        self,
        caller: Caller,
        starts: list[AlarmResult],
        definitions: dict[str, Definition],
        records: Records,
        are_active: bool = False,
    ) -> list[Document]:
        results, scope, rows = [one.attributes() for one in starts], scope_of(caller.permission.receives), []
        keys = [self._device_key(caller, one) for one in results]
        await self._zones.refresh()
        devices = await self._devices.devices_of(caller, keys) if self._devices else [None for _ in keys]
        async for start, attributes, key, device in in_turns(zip(starts, results, keys, devices, strict=True)):
            condition, severity = definitions.get(start.condition), _severity(start, definitions if are_active else {})
            ack = visible(records, start, scope, severity if are_active else SEVERITIES[0])
            omitted, shows_values = (*self._not_measured, *key), start.what == "entered"
            zone_rule, names = self._zones.rules.get(start.condition), {*attributes, *(device.values if device else ())}
            place = place_of(attributes, zone_rule) if start.kind == "when" else None
            omitted += tuple(names.difference(values_beside(place, zone_rule, names)))
            row: Document = {
                "id": start.id,
                "activation": start.activation,
                "condition": start.condition,
                "severity": severity,
                "rule": rule_text(condition, caller.permission),
                "key": start.key[:KEY_CHARACTERS],
                "device": device and device.name,
                "place": place,
                "per": device_in(attributes),
                "kind": start.kind,
                "silent": start.kind == "silent",
                "since_s": start.since_s if start.what != "left" else None,
                "values": values_of(attributes, condition, omitted) if shows_values else (),
                "current": values_of(_newest(start, device), condition, omitted) if device and shows_values else None,
                "acknowledged": ack and {"by": ack.by, "at_s": ack.at_s, "note": ack.note},
            }
            rows.append(row)
        return rows

    def _device_key(self, caller: Caller, result: dict[str, Any]) -> dict[str, Any]:
        """Return the attribute values by which the list of devices can find an alarm's device."""
        *customers, last = keys = caller.users.device_keys(caller.permission)
        match device_named_by(result):
            case (attribute, name) if attribute == last:
                return {one: result.get(one, "") for one in customers} | {last: name}
        # A chained condition does not name the attributes of its key, so they are recognised by their value.
        names = (name for name in keys if name in result)
        return key_of(result) or {name: result[name] for name in names if result[name] == result.get("key")}

    async def _device_selector(self, caller: Caller, name: str) -> dict[str, Any] | None:
        """Return the values that select a device's alarms. {} (no name) selects all, and None (unknown name) none."""
        return await self._devices.identity(caller, name) if name and self._devices else {}

    async def _select(self, caller: Caller, body: _Selected) -> Document:
        """Count the unacknowledged alarms that a search finds, and remember them for `_acknowledge`."""
        _check_right(caller)
        device, scope = await self._device_selector(caller, body.device), scope_of(caller.permission.receives)
        records, definitions, found = await self._acknowledgements.records(), await self._definitions_if_known(), {}
        async for one in in_turns(await self._active(caller)):
            if (body.ids is None or one.id in body.ids) and _matches_search(one, body.search, device, definitions):
                severity = _severity(one, definitions)
                if visible(records, one, scope, severity) is None:
                    found[one.id] = severity_rank(severity)
        return {"selection": self._selections.add(caller.name, found), "count": len(found)}

    async def _acknowledge(self, caller: Caller, body: _Acknowledged) -> Document:
        _check_right(caller)
        active, requested = await self._active(caller), {body.activation, body.id, *body.activations, *body.ids}
        requested.discard(None)
        chosen = [one async for one in in_turns(active) if one.activation in requested or one.id in requested]
        definitions = await (self._definitions_if_known() if body.search is None else self._definitions())
        counted = self._selections.get(caller.name, body.selection) if body.selection else {}
        async for one in in_turns(active if counted else ()):
            if severity_rank(_severity(one, definitions)) <= counted.get(one.id, -1):
                chosen.append(one)
        ended = max(0, len(requested) + len(counted) - len(chosen))  # another tenant's alarm gets the same answer
        if body.search is not None:
            chosen += [one async for one in in_turns(active) if _matches_search(one, body.search, {}, definitions)]
        elif not (chosen or body.activations or body.ids or body.selection):
            raise RejectedError("this alarm is no longer active" if requested else "the request names no alarm")
        known = None
        with contextlib.suppress(KittiwakeError):  # the next request deletes the outdated acknowledgements
            recorded = await self._history.alarms()
            known = await self._active(replace(caller, session=None)) + [one.first for one in recorded]  # all users
        scope = scope_of(caller.permission.receives)
        severities = {one: _severity(one, definitions) async for one in in_turns(chosen)}
        async with self._changes.applying():
            count = await self._acknowledgements.add(severities, caller.name, scope, body.note, known)
        return {"acknowledged": count, "ended": ended}

    async def _active(self, caller: Caller) -> list[AlarmResult]:
        state, starts = await self._views.of(caller).active()
        if state != "live":
            raise Unavailable("the active alarms are not known at the moment; try again")
        return list(starts)

    # Mutes -------------------------------------------------------------------------------------------------------

    async def _mutes(self) -> MuteState:
        ask = self._watch.admin()._mute_state
        return await self._watch.answers.get(("mutes", self._changes.count), ask, ALARMS_FRESH_S)

    async def _mutes_if_known(self) -> MuteState:
        with contextlib.suppress(KittiwakeError, TimeoutError):
            async with asyncio.timeout(DETAILS_S):
                return await self._mutes()
        return MuteState()

    async def _other_keys(self, caller: Caller, condition: str, device: Document) -> dict[str, Document]:
        """Return the conditions' keys that only this device has, if a fallback such as its topic names it."""
        if not (self._devices and device) or self._config.device_keys[-1] in device:
            return {}
        (known,) = await self._devices.devices_of(caller, [device])
        keys = {
            one.name: {name: known.values[name] for name in sorted(per)}
            for one in (await self._definitions()).values()
            if known and condition in ("", one.name) and (per := per_attributes(one)) and not watches_devices(one)
            if per <= known.values.keys() and device.keys() - per
        }
        owners = await self._devices.devices_of(caller, list(keys.values()))
        return {name: keys[name] for name, owner in zip(keys, owners, strict=True) if owner}

    async def _mute(self, caller: Caller, body: _Muted) -> Document:
        _check_right(caller)
        permission, name, device = caller.permission, body.condition, await self._device_selector(caller, body.device)
        if is_alarm := bool(body.id or body.activation):
            active = in_turns(await self._active(caller))
            start = await anext(
                (one async for one in active if body.activation == one.activation or body.id == one.id), None
            )
            if start is None:
                raise RejectedError("this alarm is no longer active")
            name, device = start.condition, device_in(start.attributes())
        if device is None or not (name or device):
            raise RejectedError("a mute needs an alarm, a condition or a known device")
        targets = {name: device}
        if not permission.unrestricted_receive:
            # A mute for all conditions would include the public ones, and those that only the operator sees.
            named = (one for one in (await self._definitions()).values() if name in ("", one.name))
            targets = MuteRights(permission).targets(named, device)
            if not targets:
                raise Forbidden("this user may mute only the alarms of its own devices and conditions")
        elif not is_alarm:
            targets |= await self._other_keys(caller, name, device)
        mute, scope = self._watch.admin().mute, scope_of(permission.receives)
        terms: Document = {"until_s": body.until_s, "by": caller.name, "note": body.note, "scope": scope}
        login = caller.session and MuteLogin(caller.name, permission.identity, caller.session.login.guest)
        terms |= {"exact": is_alarm, "login": login}
        async with self._changes.applying():
            outcomes = await asyncio.gather(*(mute(*one, **terms) for one in targets.items()), return_exceptions=True)
        errors = [one for one in outcomes if isinstance(one, BaseException)]
        if errors and len(errors) < len(outcomes) and isinstance(errors[0], KittiwakeError):
            done = f"only {len(outcomes) - len(errors)} of the device's {len(outcomes)} mutes were set"
            raise RejectedError(f"{done}: {errors[0]}") from errors[0]
        if errors:
            raise errors[0]
        return {}

    async def _unmute(self, caller: Caller, body: _Unmuted) -> Document:
        _check_right(caller)
        mutes = own_mutes((await self._mutes()).in_force(time.time()), caller.permission)
        if all(one["id"] != body.id for one in mutes):
            raise RejectedError("this mute has already ended")  # another tenant's mute gets the same answer
        async with self._changes.applying():
            await self._watch.admin().unmute(body.id)
        return {}

    # Conditions --------------------------------------------------------------------------------------------------

    async def _definitions(self) -> dict[str, Definition]:
        """Return the conditions of all users."""

        async def load() -> dict[str, Definition]:
            return {
                one["name"]: msgspec.structs.replace(
                    parsed(one["name"], one["text"], tuple(one["of"])),
                    receives=one["receives"],
                    severity=one["severity"],
                )
                async for one in in_turns(await self._watch.admin().conditions())
                if one["kind"] != "shared"
            }

        return await self._watch.answers.get(("definitions", self._changes.count), load, ALARMS_FRESH_S)

    async def _definitions_if_known(self) -> dict[str, Definition]:
        with contextlib.suppress(KittiwakeError, TimeoutError):  # the severities of the starts will do
            async with asyncio.timeout(DETAILS_S):
                return await self._definitions()
        return {}


def _check_right(caller: Caller) -> None:
    if not caller.permission.acknowledges:
        raise Forbidden("acknowledging or muting an alarm needs a role with `acknowledge: true`")


def _severity(start: AlarmResult, definitions: dict[str, Definition]) -> str:
    """Return the present severity of an alarm's condition if that is given, or else the severity at its start."""
    condition = definitions.get(start.condition)
    severity = condition.severity if condition else start.attributes().get(SEVERITY_ATTRIBUTE, "")
    return SEVERITIES[severity_rank(severity)]


def _newest(start: AlarmResult, device: DeviceValues) -> dict[str, Any]:
    """Return a device's newest values. An alarm arrives at once, but its reading reaches the device list later."""
    if device.seen_s >= min(start.at_s, start.accepted_s):
        return device.values
    return device.values | start.attributes()


def _matches_search(
    start: AlarmResult, search: str, device: dict[str, Any] | None, definitions: dict[str, Definition]
) -> bool:
    search = search.casefold()
    has_text = not search or search in f"{start.condition} {start.key}".casefold()
    if device is None or not (has_text or (search in SEVERITIES and search == _severity(start, definitions))):
        return False
    return not device or (bool(start.key) and has_values(start.attributes(), device))
