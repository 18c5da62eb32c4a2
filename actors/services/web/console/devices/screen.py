"""The requests of the Devices screen. Restricted users get only what their role's `receive` and `past` allow."""

import asyncio
import contextlib
import json
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, Final, Literal, NamedTuple
from zoneinfo import ZoneInfo

import msgspec
from msgspec import Meta

from actors.broker.process.priority import give_way
from actors.services.web.console.access import Caller, Forbidden, Unavailable
from actors.services.web.console.devices.charts import (
    DeviceChart,
    DeviceReadings,
    csv_of,
    display_rank,
    is_drawable,
    not_charted,
)
from actors.services.web.console.devices.directory import IDLE_S, WAIT_LIMIT_S, Directories, Directory
from actors.services.web.console.devices.gateways import Gateways
from actors.services.web.console.devices.index import PAGE_ROWS, ROWS_MAX, DeviceIndex, Order, Search
from actors.services.web.console.devices.lookup import DeviceLookup
from actors.services.web.console.devices.record import VALUES_MAX, Device
from actors.services.web.console.requests import Body, Name, Route
from actors.services.web.console.watch import ClusterWatch
from actors.services.web.portal.recency import overdue_after_s
from actors.services.web.site import Site
from cluster.errors import KittiwakeError, RejectedError
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import Value
from cluster.language.printer import literal_text, text_of
from cluster.language.tree import all_of, comparison
from cluster.messages.conditions import Device as Identity
from cluster.messages.conditions import RetiredDevice
from cluster.messages.documents import Document
from cluster.payloads.reading_time import AHEAD_S
from cluster.payloads.unread import KEPT_BYTES, format_that_reads
from cluster.readings.reading import ReadingColumns
from cluster.rules.keys import Per
from cluster.rules.subscription import read_subscription
from cluster.users.permission import EVERYTHING_ALLOWED
from cluster.wire.results import SEVERITIES

KEPT_S = 0.9
"""How long an answer is shared among the pages that ask the same."""
UNCHANGED_TIMES: Final = 6
"""Answers from an unchanged index are kept this many times as long. They still expire, because devices fall silent."""
ALARMS_WAIT_S = 1.5
CHARTS_MAX = 40
VALUES_LISTED: Final = 4
ALARMS_LISTED: Final = 2
LINES_AT_FIRST: Final = 2
LINES_MAX: Final = 6
SAMPLED_DEVICES: Final = 1_000
LISTEN_S = 25.0
LISTENERS_MAX: Final = 32
LISTENERS_PER_USER: Final = 4


_Time = Annotated[float, Meta(ge=0, le=1e11)]
_Offset = Annotated[int, Meta(ge=0, le=1 << 53)]


class _List(Body):
    search: Name = ""
    state: Literal["", "silent", "alarm"] = ""
    topic: Annotated[str, Meta(max_length=257, pattern=r"^\Z|/\Z")] = ""
    order: Order = "silent"
    page: Annotated[int, Meta(ge=0, le=1 << 20)] = 0


class _One(Body):
    device: Name


class _Chart(_One):
    names: Annotated[tuple[str, ...], Meta(max_length=LINES_MAX)] | None = ()
    """None chooses what the device's alarms test, or else its first values, so that a page need not wait for them."""
    hours: Literal[1, 24, 168, 744] = 24
    period: tuple[_Time, _Time] | None = None
    """The start and end in Unix seconds, instead of `hours`."""


class _Readings(_Chart):
    cursor: tuple[_Time, dict[int, tuple[_Offset, _Offset]]] | None = None
    """From the previous answer: when the device had last been seen at the start, and the offsets read since."""


class DeviceAlarm(NamedTuple):
    severity: str
    condition: str
    tested: Sequence[str]  # the attributes that its rule tests
    silent_s: float | None  # when it started, if it is a silence
    is_muted: bool


type DeviceAlarms = tuple[dict[str, list[DeviceAlarm]], str]
"""Each device's active alarms, most severe first, and a note if they are not up to date."""


class DeviceValues(NamedTuple):
    name: str
    values: dict[str, Value]
    position: tuple[float, float] | None
    seen_s: float  # when its last reading arrived
    publisher: str


class _ChartKey(NamedTuple):
    directory: Directory
    past_s: float
    device: str
    period_or_hours: object
    erasures: str


class DevicesScreen:
    def __init__(self, site: Site, watch: ClusterWatch, alarms: Callable[[Caller], Awaitable[DeviceAlarms]]) -> None:
        self._alarms = alarms
        self.routes = {
            "devices": Route(self._list, _List, for_all=True),
            "device": Route(self._device, _One, for_all=True),
            "device-chart": Route(self._chart, _Chart, for_all=True),
            "device-csv": Route(self._csv, _Chart, for_all=True),
            "device-readings": Route(self._readings, _Readings, for_all=True),
            "device-attributes": Route(self._attributes, for_all=True),
            "device-retire": Route(self._retire, _One, changes=True, coordinator_logs=True),
            "device-message": Route(self._next_message, _One, for_all=True),
        }
        self._config, self._watch = site.config, watch
        self._columns = ReadingColumns(**msgspec.structs.asdict(site.config.web.readings))
        # One thread for each kind of long work, so that the console can never take more than two cores.
        self.directories = Directories(site.config, self._retired)
        self._scanner = ThreadPoolExecutor(1, "charts", initializer=give_way)
        self._gateways = Gateways(site.config, self.directories)
        self._charts: dict[_ChartKey, DeviceChart] = {}  # least recently used first
        self._listeners: Counter[str] = Counter()

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._gateways.run())
                while True:
                    await asyncio.sleep(IDLE_S)
                    await self.directories.tidy()
                    used = self.directories.open.values()
                    self._charts = {key: one for key, one in self._charts.items() if key.directory in used}
        finally:
            await self.directories.close()
            await asyncio.to_thread(self._scanner.shutdown, cancel_futures=True)

    async def keep_current(self, caller: Caller) -> None:
        """Update the operators' index while one has another screen open, so that this screen need not wait for it."""
        if caller.is_operator and self._config.output.path is not None:
            await self.directories.of(EVERYTHING_ALLOWED)

    async def _retired(self) -> list[RetiredDevice]:
        return await self._watch.answers.get("retired", lambda: self._watch.admin().retired(), 2 * KEPT_S)

    # What the caller may see ---------------------------------------------------------------------------------------

    async def _directory(self, caller: Caller, *, waits: bool = True) -> Directory:
        if not _past_s(caller):
            raise Forbidden("this user reads no stored publications (the key 'past' of its role), so it has no devices")
        directory = await self.directories.of(caller.permission)
        if waits:
            await directory.refresh()
        return directory

    async def _cached(self, caller: Caller, key: object, query: Callable[[DeviceIndex, Search], Document]) -> Document:
        """Run a query on the caller's index, and add the `note` that says in which way its answer is incomplete."""
        directory, past_s = await self._directory(caller), _past_s(caller)
        alarms, _ = await self._alarms_of(caller)
        silences = json.dumps({name: one.silent_s for name, own in alarms.items() for one in own if one.silent_s})
        state = self._note(directory, caller)

        async def ask() -> Document:
            search, note = Search(time.time() - past_s, directory.clock_s, silences=silences), state
            document, full = await directory.read(lambda index: (query(index, search), index.full_tables()))
            for table in full:
                if table != "gateway" or caller.is_operator:
                    limit = f"{ROWS_MAX[table]:,} {table}s"
                    note += f" The list is at its limit of {limit}, and drops those silent longest."
            return document | {"note": note.strip()}

        cache_key = directory, directory.version, state, past_s, caller.is_operator, silences, key
        return await self._watch.answers.get(cache_key, ask, UNCHANGED_TIMES * KEPT_S)

    def _note(self, directory: Directory, caller: Caller) -> str:
        if self._config.output.path is None:
            return "Devices are listed from stored publications. Set output.path and output.all to store them."
        if directory.failure:
            return f"The list is not up to date: {directory.failure if caller.is_operator else 'see the log'}."
        if directory.is_filling:
            return "The stored publications are still being read, so the list is incomplete."
        return "" if self._config.output.all else "Without output.all, only readings that matched a subscription count."

    async def _alarms_of(self, caller: Caller) -> DeviceAlarms:
        try:  # the devices must appear while the cluster does not answer
            async with asyncio.timeout(ALARMS_WAIT_S):
                return await self._alarms(caller)
        except KittiwakeError, OSError:  # which includes TimeoutError
            return {}, "The alarms are not known at the moment."

    async def _gateway_rows(self, caller: Caller) -> list[Document]:
        """Return the gateways, cut off ones first. Their state is None if the cluster does not answer."""

        async def ask() -> list[Document]:
            connected = await self._gateways.connected()
            everything = await self.directories.of(EVERYTHING_ALLOWED)
            seen = dict.fromkeys(connected or (), time.time()) | await everything.read(DeviceIndex.gateways)
            return [
                {"name": name, "connected": None if connected is None else name in connected, "since_s": seen[name]}
                for name in sorted(seen, key=lambda name: (name in (connected or ()), name))
            ]

        return await self._watch.answers.get("gateways", ask, KEPT_S) if caller.is_operator else []

    # Requests ------------------------------------------------------------------------------------------------------

    async def summary(self, caller: Caller) -> Document:
        """Return what the Health screen shows of the caller's devices."""

        def query(index: DeviceIndex, search: Search) -> Document:
            return dict(zip(("total", "silent"), index.counts(search), strict=True))

        return await self._cached(caller, "counts", query) | {"gateways": await self._gateway_rows(caller)}

    async def devices_of(self, caller: Caller, keys: Sequence[Mapping[str, Value]]) -> list[DeviceValues | None]:
        """Return the name and last values of the device behind each rule key, or None if the caller sees none."""
        since_s = time.time() - _past_s(caller)

        def find(index: DeviceIndex) -> list[Device | None]:
            lookup = directory.lookup(index)
            return [index.device(lookup.name_of(key) or "") for key in keys]

        def describe(one: Device | None) -> DeviceValues | None:
            if one is None or one.seen_s <= since_s:
                return None
            values = {name: value for name, (value, at_s) in one.values.items() if at_s > since_s}
            fix = one.position(self._columns)
            position = (fix.latitude, fix.longitude) if fix and fix.seen_s > since_s else None
            return DeviceValues(one.name, values, position, one.seen_s, one.publisher)

        with contextlib.suppress(KittiwakeError, OSError):  # the Devices screen shows the reason
            if any(keys) and self._config.output.path is not None:
                directory = await self._directory(caller, waits=False)
                return list(map(describe, await directory.read(find)))
        return [None] * len(keys)

    async def names_of(self, caller: Caller, keys: Sequence[Mapping[str, Value]]) -> list[str | None]:
        """Return only the names of `devices_of`, which is fast enough for the alarms of a whole fleet."""

        def find(index: DeviceIndex) -> list[str | None]:
            names = list(map(directory.lookup(index).name_of, keys))
            ranks = json.dumps(dict.fromkeys(filter(None, names), 0))
            listed = index.names(Search(time.time() - _past_s(caller), 0, ranks=ranks))
            return [name if name in listed else None for name in names]

        directory = await self._directory(caller)
        return await directory.read(find)

    async def identity(self, caller: Caller, name: str) -> Identity | None:
        """Return the attribute values that select only this one of the caller's devices, or None if it has no such."""

        def find(index: DeviceIndex) -> Identity | None:
            device = _visible(index, name, time.time() - _past_s(caller))
            return directory.lookup(index).selector(device)

        with contextlib.suppress(Forbidden, RejectedError):
            directory = await self._directory(caller)
            return await directory.read(find)
        return None

    async def _attributes(self, caller: Caller, _: Body) -> Document:
        """Return the most common attributes, for the alarm form to suggest."""

        def query(index: DeviceIndex, search: Search) -> Document:
            devices = index.devices(SAMPLED_DEVICES)
            names = Counter(name for one in devices for name, (_, at_s) in one.values.items() if at_s > search.since)
            return {"names": sorted(name for name, _ in names.most_common(VALUES_MAX))}

        return await self._cached(caller, "attributes", query) if _past_s(caller) else {"names": []}

    async def _retire(self, caller: Caller, asked: _One) -> Document:
        """Delete a device's row and its state in all rules, also in conditions that know it by other attributes."""
        if not _may_retire(caller):
            raise Forbidden("retiring a device needs a role with `define: all`")
        admin, directory = self._watch.admin(), await self._directory(caller)
        rules = {one["name"]: read_subscription(one["text"], WIDEST_LIMITS)[1] for one in await admin.conditions()}

        def find(index: DeviceIndex) -> dict[str, Identity | None]:
            device, lookup = _visible(index, asked.device, 0), DeviceLookup(index, directory.keys, {})
            if (identity := lookup.identity(device)) is None:
                raise RejectedError("no attribute tells this device from the others; use `kittiwake condition retire`")
            key_names = {name: _key_names(rule.per) for name, rule in rules.items() if rule and rule.per}
            others = {name: lookup.unique_key(device, per) for name, per in key_names.items() if identity.keys() - per}
            return others | {"": identity}  # "" is all rules and the row: last, so a failed request can be repeated

        keys = await directory.read(find)
        affected = sum([await admin.retire(key, condition=name) for name, key in keys.items() if key])
        self._watch.answers.discard("retired")
        await directory.apply_retirements()
        return {"rules": affected}

    async def _list(self, caller: Caller, asked: _List) -> Document:
        words, keys = asked.search.strip().casefold(), (await self._directory(caller, waits=False)).keys
        ranks = None
        if asked.state == "alarm":
            alarms, _ = await self._alarms_of(caller)
            ranks = json.dumps({name: SEVERITIES.index(own[0].severity) for name, own in alarms.items()})

        def query(index: DeviceIndex, everything: Search) -> Document:
            search = everything._replace(search=words, silent=asked.state == "silent", topic=asked.topic, ranks=ranks)
            found, _ = index.counts(search)
            levels, more_levels = index.levels(search)
            pages = -(-found // PAGE_ROWS)
            page = max(min(asked.page, pages - 1), 0)
            devices = index.page(search, asked.order, page)
            silent = index.silent_among(devices, search)
            return {
                "found": found,
                "page": page,
                "pages": pages,
                "devices": [
                    self._row(one, keys, search, is_brief=True) | {"silent": one.name in silent} for one in devices
                ],
                "levels": [level._asdict() for level in levels],
                "more_levels": more_levels,
            }

        def with_alarms(row: Document) -> Document:  # apart from the query, whose answer other users share
            own = alarms.get(row["name"], [])
            first = [
                {"severity": one.severity, "condition": one.condition, "muted": one.is_muted}
                for one in own[:ALARMS_LISTED]
            ]
            return row | {"alarms": first, "alarm_count": len(own)}

        summary, listed, (alarms, alarms_note) = await asyncio.gather(
            self.summary(caller), self._cached(caller, (repr(asked), ranks), query), self._alarms_of(caller)
        )
        critical = sum(own[0].severity == "critical" for own in alarms.values())
        gateways = summary["gateways"]
        matching = [one for one in gateways if words in one["name"].casefold()]
        used = {one["gateway"] for one in listed["devices"]}
        return (summary | listed) | {
            "devices": list(map(with_alarms, listed["devices"])),
            "alarms": {"devices": len(alarms), "critical": critical, "note": alarms_note},
            "gateways": matching[:PAGE_ROWS],
            "more_gateways": len(matching[PAGE_ROWS:]),
            "cut_off": [one["name"] for one in gateways if one["connected"] is False and one["name"] in used],
            "station": ", ".join(keys),
        }

    def _row(self, device: Device, keys: Sequence[str], search: Search, *, is_brief: bool = False) -> Document:
        """Describe a device with its newest values, useful ones first. A brief row has a few, none `not_charted`."""
        skipped, fix, names = not_charted(self._config, keys), device.position(self._columns), self._columns
        if fix and fix.seen_s <= search.since:
            fix = None
        unlisted = skipped | {names.latitude, names.longitude} if fix else skipped
        shown = [
            (name in skipped, display_rank(name, value, device.values, self._config), name, value)
            for name, (value, seen_s) in device.values.items()
            if seen_s > search.since and not (is_brief and name in unlisted)
        ]
        stale_before_s = search.clock - overdue_after_s(device.interval_s)
        values = [
            {
                "name": name,
                "text": _text(value),
                "time_s": (time_s := device.stamp_of(name).time_s),
                "stale": time_s < stale_before_s,
                "charted": not is_skipped and is_drawable(value),
            }
            for is_skipped, _, name, value in sorted(shown)[: VALUES_LISTED if is_brief else None]
        ]
        return {
            "name": device.name,
            "seen_s": device.seen_s,
            "gateway": device.publisher if device.is_forwarded else None,
            "offline_s": device.ended_s if device.is_offline else None,
            "position": fix and {"lat": fix.latitude, "lon": fix.longitude, "time_s": fix.time_s},
            "values": values,
        }

    async def _device(self, caller: Caller, asked: _One) -> Document:
        keys = (await self._directory(caller, waits=False)).keys

        def query(index: DeviceIndex, search: Search) -> Document:
            device = _visible(index, asked.device, search.since)
            attributes = device.last_reading
            return self._row(device, keys, search) | {
                "silent": bool(index.silent_among([device], search)),
                "interval_s": device.interval_s,
                "has_more_values": device.has_more_values,
                "message": _message(device.publisher, device.seen_s, attributes, device.payload, device.payload_bytes),
            }

        document = await self._cached(caller, repr(asked), query)
        cut = [one["name"] for one in await self._gateway_rows(caller) if one["connected"] is False]
        problems = []
        if caller.is_operator and (topic := document["message"]["topic"]):
            with contextlib.suppress(KittiwakeError, TimeoutError):  # the page's header shows that failure
                async with asyncio.timeout(WAIT_LIMIT_S):
                    report = await self._watch.payloads()
                problems = [one for one in (*report["samples"], *report["incomplete"]) if one["topic"] == topic]
        return document | {
            "cut_off": [name for name in cut if name == document["gateway"]],
            "problems": problems,
            "may_retire": _may_retire(caller),
        }

    async def _chart(self, caller: Caller, asked: _Chart) -> Document:
        """Return a chart. By default it ends when the device was last seen, so that a silent device has one too."""
        alarms, _ = await self._alarms_of(caller) if asked.names is None else ({}, "")
        tested = tuple(name for one in alarms.get(asked.device, ()) for name in one.tested)
        directory, past_s = await self._directory(caller), _past_s(caller)
        key = _ChartKey(directory, past_s, asked.device, asked.period or asked.hours, directory.erasures)

        async def ask() -> Document:
            since_s = time.time() - past_s
            device, ends = await directory.read(lambda one: (_visible(one, asked.device, since_s), one.positions()))
            values = self._row(device, directory.keys, Search(since_s, directory.clock_s))["values"]
            first = self._first_lines(device, [one["name"] for one in values if one["charted"]], tested)
            names = first if asked.names is None else asked.names
            period, since_s = _period_of(asked, device.seen_s, since_s)
            chart = self._charts.pop(key, None) or DeviceChart(
                self._config, directory.permitted, directory.keys, asked.device
            )
            self._charts[key] = chart
            if len(self._charts) > CHARTS_MAX:  # the permission with the most charts has to read one again
                ((busiest, _),) = Counter(one.directory for one in self._charts).most_common(1)
                del self._charts[next(one for one in self._charts if one.directory is busiest)]

            def scan() -> Document:
                is_complete = chart.advance(since_s, device.seen_s, ends, period)
                return chart.document(names, since_s) | {"complete": is_complete}

            async with directory.scanning:
                return await asyncio.get_running_loop().run_in_executor(self._scanner, scan)

        return await self._watch.answers.get((key, asked.names, tested), ask, KEPT_S)

    def _first_lines(self, device: Device, names: list[str], tested: Sequence[str]) -> list[str]:
        """Choose the attributes that a chart opens on. Text and minor attributes are a last resort."""
        if in_alarm := [name for name in dict.fromkeys(tested) if name in names]:
            # A second number could flatten the first. States have plots of their own.
            others = [name for name in in_alarm if type(device.values[name][0]) in (int, float)][1:]
            return [name for name in in_alarm if name not in others][:LINES_MAX]
        ranks = (display_rank(name, device.values[name][0], names, self._config) for name in names)
        useful = [rank.name for rank in ranks if not (rank.is_minor or rank.is_text)]
        return useful[:LINES_AT_FIRST] or names[:1]

    async def _csv(self, caller: Caller, asked: _Chart) -> Document:
        if not (chart := await self._chart(caller, asked))["complete"]:
            raise Unavailable("the chart is still being read; try again in a few seconds")
        return {"csv": csv_of(asked.device, chart, ZoneInfo(self._config.web.readings.timezone))}

    async def _readings(self, caller: Caller, asked: _Readings) -> Document:
        """Return some of the readings behind a chart, in any order, and a cursor if there may be more."""
        if not asked.names:
            raise RejectedError("`names` must list the attributes to download")
        directory, since_s = await self._directory(caller), time.time() - _past_s(caller)
        was_filling = directory.is_filling  # it may end during the query, whose positions are then outdated
        device, ends = await directory.read(lambda one: (_visible(one, asked.device, since_s), one.positions()))
        if asked.cursor is None and (was_filling or directory.is_filling or directory.failure):
            raise Unavailable("the list of devices is not up to date, so the newest readings could be missing")
        seen_s, read = asked.cursor or (device.seen_s, {})
        period, since_s = _period_of(asked, seen_s, since_s)
        scan = DeviceReadings(self._config, directory.permitted, directory.keys, asked.device, asked.names)
        scan.read_offsets = {slot: range(*bounds) for slot, bounds in read.items()}
        async with directory.scanning:
            loop = asyncio.get_running_loop()
            is_complete = await loop.run_in_executor(self._scanner, scan.advance, since_s, seen_s, ends, period)
        read = {slot: (one.start, one.stop) for slot, one in scan.read_offsets.items()}
        return {"header": scan.header, "rows": scan.rows, "cursor": None if is_complete else (seen_s, read)}

    async def _next_message(self, caller: Caller, asked: _One) -> Document:
        """Return the retained or next message on the device's topic, for clusters that store no payloads."""
        directory, since_s = await self._directory(caller), time.time() - _past_s(caller)
        device = await directory.read(lambda index: _visible(index, asked.device, since_s))
        # Several devices may share a topic.
        identity = {name: device.last_reading.get(name) for name in ("topic", *directory.keys, "device")}
        if not device.topic:
            raise RejectedError("this device publishes attributes without a topic, and has no payload")
        if self._listeners[caller.name] >= LISTENERS_PER_USER or self._listeners.total() >= LISTENERS_MAX:
            raise Unavailable("too many pages wait for a message; try again in half a minute")
        wanted = all_of([comparison(name, "==", value) for name, value in identity.items() if value is not None])
        self._listeners[caller.name] += 1
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LISTEN_S), caller.connect() as client:
                    stream = await client.subscribe(text_of(wanted), policy="drop_oldest", initial="valid", wakes=False)
                    async for one in stream:
                        size = len(one.content or b"")
                        return {"message": _message(one.publisher, one.time, one.attributes, one.content, size)}
        finally:
            self._listeners -= Counter([caller.name])
        return {"message": None}


def _past_s(caller: Caller) -> float:
    """Return the maximum age of the readings that the caller may see. Operators see all, as on the other screens."""
    return float("inf") if caller.is_operator else caller.permission.past_us / 1e6


def _period_of(asked: _Chart, seen_s: float, since_s: float) -> tuple[tuple[float, float], float]:
    """Return a chart's period, and from when on its readings were accepted. The caller may read from `since_s` on."""
    if asked.period and asked.period[0] >= asked.period[1]:
        raise RejectedError("the chart's period must end after it starts")
    period = asked.period or (seen_s - asked.hours * 3600, math.inf)
    return period, max(since_s, period[0] - (AHEAD_S if asked.period else 0))


def _key_names(per: Per) -> list[str]:
    """Return the attributes by which a rule knows a device. There are none for `device(...)`, which takes any."""
    return [] if per.device else [getattr(one, "name", str(one)) for one in per.parts]


def _may_retire(caller: Caller) -> bool:
    return caller.is_operator and caller.permission.defines == "all"


def _visible(index: DeviceIndex, name: str, since_s: float) -> Device:
    device = index.device(name)
    if device is None or device.seen_s <= since_s:
        raise RejectedError(f"no device named {name!r} is listed")
    return device


def _text(value: Value) -> str:
    return "null" if value is None else literal_text(value)


def _message(
    publisher: str, at_s: float, attributes: Mapping[str, Value], payload: bytes | None, size: int
) -> Document:
    """Describe a message: its payload as text or in hexadecimal, the format that it is in, and its attributes."""
    topic, text, name = attributes.get("topic"), None, None
    topic = topic if isinstance(topic, str) else ""
    if payload is not None:
        payload = payload[:KEPT_BYTES]
        text = payload.decode(errors="replace")
        if "\ufffd" in text[: KEPT_BYTES // 4 - 1] or not "".join(text.split()).isprintable():
            text = payload.hex(" ")
        if 0 < size == len(payload):
            name = format_that_reads(payload)
    return {
        "publisher": publisher,
        "at_s": at_s,
        "topic": topic,
        "payload": text,
        "bytes": size,
        "is_cut": size > KEPT_BYTES,
        "format": name,
        "attributes": sorted((name, _text(value)) for name, value in attributes.items()),
    }
