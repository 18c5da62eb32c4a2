"""Fills the SQLite index of past readings from the log of matched publications, and answers queries from it.

The output files have no permissions, so only readings that the visitor may receive are indexed. Each permission has its
own index file. A narrower permission therefore never shows data indexed under a wider one, and reverting a change
restores hours that the output has since deleted. The other settings are applied to each query, because the index also
has what earlier settings offered.
"""

import asyncio
import contextlib
import hashlib
import logging
import sqlite3
import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final
from zoneinfo import ZoneInfo

import msgspec

from actors.services.web.history.devices import (
    StationPast,
    Track,
    changes_of,
    crossings_of,
    fixes_of,
    past_of,
    track_of,
)
from actors.services.web.history.erasing import apply_erasures, delete_stations, overwrite_free_pages, unapplied
from actors.services.web.history.index import (
    DAY_MS,
    HISTORY_FOLDER,
    HistoryIndex,
    NewReadings,
    OutputPosition,
    prepare,
    transaction,
)
from actors.services.web.history.keeper import Keeper
from actors.services.web.history.names import StoredNames
from actors.services.web.history.owners import Owners
from actors.services.web.history.parts import STATION_CHARACTERS, part_name
from actors.services.web.history.thinning import Chart, chart_of
from actors.services.web.history.timelines import Report, Timeline
from actors.services.web.history.tracks import Offer, Tracks, offer_name, rivals
from actors.services.web.output import ATTRIBUTE_COLUMNS, attributes_in, microseconds_in, open_output, tables_of
from actors.services.web.portal.extraction import Extract, Extractor
from actors.services.web.portal.namesakes import Namesake, Namesakes
from actors.services.web.portal.positions import Scope, Source, shows_position
from actors.services.web.portal.quantities import Quantities
from actors.services.web.portal.series import Bounds, Crossing, Measurement
from actors.services.web.users import Visitor
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.helpers.files import exists, stamp_of
from cluster.helpers.log_once import warn_once
from cluster.helpers.turns import in_turns
from cluster.output.erasures import NO_ERASURES
from cluster.payloads.device_messages import listed_name
from cluster.payloads.reading_time import EDGE_TIME
from cluster.readings.limits import Limits
from cluster.readings.reading import ReadingColumns
from cluster.users.permission import Permission
from cluster.wire.results import PUBLISHER_PREFIX

if TYPE_CHECKING:
    import pyarrow as pa

    from cluster.output.reader import Log

log = logging.getLogger("kittiwake")

POLL_S = 1.0
IDLE_AFTER_S, IDLE_POLLS = 10.0, 4
"""Once the output has had no new rows for IDLE_AFTER_S, it is polled only every IDLE_POLLS times POLL_S."""
REST_S = 0.05
"""Minimum pause between two polls, however many requests ask for one."""
STEP_ROWS = 50_000
"""Rows read from one exit point's log before moving on to the next one's."""
RECENT_MAX: Final = 300
"""Maximum raw readings loaded per station, enough for a day of 5-minute readings. Above it, hourly means are loaded."""
VALUE_MAX: Final = 1e300
"""Readings with larger values are not indexed, because their sums could overflow."""
EARLIEST_S: Final = -5_364_662_400
"""Readings before the year 1800 are skipped."""
ALL_FOUND: Final = ""
"""The name by which an index records that it covers the quantities found in the readings."""
HIDES_POSITIONS: Final = (
    "the map hides some positions from visitors without a login, because their readings have no offered quantity or "
    "their coordinates are text; set web.positions to `all` to show them, or to `%s` to end this warning"
)

_COLUMNS: Final = ["publisher", "time_accepted", "time_published", *ATTRIBUTE_COLUMNS]
DAMAGED: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_writing: weakref.WeakValueDictionary[Path, asyncio.Lock] = weakref.WeakValueDictionary()
"""A lock for each index file, because users with the same permission share a file."""
_namesakes: weakref.WeakValueDictionary[tuple[Path, tuple[str, ...]], Namesakes] = weakref.WeakValueDictionary()
"""They also share its names, by the attributes that name a customer."""


@dataclass(slots=True)
class _Additions:
    """What some rows add to an index. Besides the stations, it has the part of each of their owners (`owners.py`)."""

    readings: defaultdict[tuple[str, str], NewReadings] = field(default_factory=lambda: defaultdict(NewReadings))
    """The numbers, by station and quantity."""
    reports: defaultdict[Timeline, dict[int, object]] = field(default_factory=lambda: defaultdict(dict))
    """The states, positions and groups."""
    owners: defaultdict[str, dict[str, str]] = field(default_factory=lambda: defaultdict(dict))
    """The names of the parts, by station and device."""
    namesakes: dict[str, int] = field(default_factory=dict)
    """For each station with namesakes, when the first of their readings was accepted."""

    def part_of(self, station: str, device: str) -> str:
        parts = self.owners[station]
        if device not in parts:
            parts[device] = part_name(station, device)
        return parts[device]

    def save(self, index: HistoryIndex, owner_keys: tuple[str, ...], raw_days: int) -> int:
        """Add them to an index, and return how many values were skipped because it is full."""
        names, owners = StoredNames(index), Owners(index)
        mixed_until_us = names.mixed_until_us
        names.mark_mixed([station for station, first_us in self.namesakes.items() if first_us <= mixed_until_us])
        owners.use_keys(owner_keys)
        needless = owners.record(self.owners)
        readings = {key: new for key, new in self.readings.items() if key[0] not in needless}
        reports = {key: values for key, values in self.reports.items() if key.station not in needless}
        size = sum(len(new.values) for new in readings.values()) + sum(map(len, reports.values()))
        if not index.journal.has_capacity(size):
            index.merge()
        for key, values in reports.items():
            for rival in rivals(key):
                index.timelines.remove(rival, values)
        return index.add(readings, raw_days) + index.timelines.add(reports, raw_days * DAY_MS)


class History:
    """The past readings that a visitor may see.

    Args:
        quantities: What the visitor is offered.
        indexed: What is indexed, if that can be more. The public shares its index with the users of the same
            permission, so it must also index the quantities that only they are offered.
    """

    def __init__(
        self,
        config: Config,
        quantities: Quantities,
        visitor: Visitor,
        limits: Limits,
        indexed: Quantities | None = None,
    ) -> None:
        self.quantities = quantities
        self.zone = ZoneInfo(config.web.readings.timezone)
        self.filling = True
        """Whether the index of past readings is still catching up with the cluster's output log."""
        self.filled: Callable[[], None] = lambda: None
        """Called when the index has caught up after it was filling, or has a new quantity."""
        self._poll_wanted = asyncio.Event()
        self._next_poll: asyncio.Future[bool] | None = None  # whether it succeeds, if a request waits for it
        self.erasure_steps = 0
        """Grows whenever readings have been deleted from the index or the cluster, so that copies must be discarded."""
        self._noticed: tuple[str, list[str]] | None = None
        """The digest of the erasures and the names of the delivered ones, as of the last poll."""
        self._applied: tuple[Path, str] | None = None  # an index, and the digest of the erasures that it has applied
        self.config = config
        self._columns = ReadingColumns(**msgspec.structs.asdict(config.web.readings))
        keys = config.erasure_keys or config.device_keys
        self._owner_keys = keys if len(keys) > 1 and self._columns.station in keys else ()
        """The attributes that distinguish the devices of one station, or none if each station is one device."""
        self.extractor = Extractor(self._columns, self.quantities, limits)
        self._indexed = indexed or quantities
        self._indexer = self.extractor if indexed is None else Extractor(self._columns, indexed, limits)
        self.visitor = visitor
        self._prepared: tuple[Path, list[str]] | None = None
        self._named_by: tuple[Path, tuple[str, ...]] | None = None  # the key of the extractors' entry in `_namesakes`
        self._positions: tuple[object, dict[int, OutputPosition]] = None, {}
        """The state of the index file when its positions were last read, and those positions."""
        self._reader = ThreadPoolExecutor(1, "history")
        self._warning = ""
        self._added_s = time.monotonic()
        self._max_age_s = config.output.commit_age_s / 2
        """How often object storage is asked for new rows. A local output is read at every poll."""
        self.extra_lag_s = config.output.commit_age_s + self._max_age_s if config.output.is_remote else 0.0
        """How much later a reading may be indexed because the output is on object storage."""

    @property
    def position_scope(self) -> Scope:
        """Which positions the visitor sees.

        Without the setting, an upgrade shows the public nothing new. A new cluster is no exception, because an
        upgraded container without a volume looks the same.
        """
        return self.config.web.positions or ("all" if self.visitor.is_logged_in else "with_quantity")

    @property
    def offer(self) -> Offer:
        quantities, states = self.quantities, self.extractor.states
        name = offer_name(quantities, states)
        return Offer(name, self.position_scope, quantities.configured | quantities.seen, states, self.extractor.groups)

    def notice_position(self, source: Source) -> bool:
        """Record that a position has come from this kind of reading, and return whether it moves a marker."""
        scope = self.position_scope
        # Only a station with an offered quantity has a marker to move, unless the map offers POSITION.
        is_shown = shows_position(scope, with_quantity=source == "with_quantity", is_known=True)
        if scope == "all" and source == "alone":
            self.quantities.add_positions()
        elif not is_shown and self.config.web.positions is None:
            warn_once(HIDES_POSITIONS % scope)
        return is_shown

    async def load_names(self) -> None:
        """Make `extractor` name the stations as the history does, under today's roles."""
        if (permission := await self.visitor.permission(POLL_S)) is not None:
            await self._load_names(permission)

    async def _load_names(self, permission: Permission) -> None:
        *customers, _ = self.visitor.users.device_keys(permission)
        path, keys = self._path(permission), tuple(one for one in customers if one != self._columns.station)
        if (path, keys) == self._named_by:
            return
        stored: list[Namesake] = []
        if keys and exists(path):
            with contextlib.suppress(sqlite3.Error):  # `catch_up` reports it, or rebuilds the index
                stored = await asyncio.to_thread(_run, path, lambda index: StoredNames(index).load())
        namesakes = _namesakes.setdefault((path, keys), Namesakes(keys, stored))
        self.extractor.namesakes = self._indexer.namesakes = namesakes
        self._named_by = path, keys

    def customer_of(self, station: str) -> str:
        """Return a station's customer, or "" if the visitor has no need or no right to know it."""
        return self.extractor.namesakes.customer_of(station) if self.visitor.is_logged_in else ""

    # Queries -----------------------------------------------------------------------------------------------------

    async def chart(self, station: str, quantity: str, days: int, until_ms: int | None = None) -> Chart:
        """Return a chart of a station's readings over `days` days; see `chart_of`. Raises sqlite3.Error."""
        chart = await self._read(lambda index: chart_of(index, station, quantity, days, until_ms, self.zone))
        return chart or Chart(0, [])

    async def past(self, quantity: str, seconds: int) -> dict[str, StationPast]:
        """Return what the live map needs of each station's last `seconds`, or nothing if the index is unreadable."""
        offer = self.offer
        return await self._try_read(lambda index: past_of(index, quantity, seconds * 1000, RECENT_MAX, offer)) or {}

    async def is_known(self, station: str) -> bool:
        """Return whether a station has sent an offered quantity, or False if the index is unreadable."""
        offer = self.offer
        return bool(await self._try_read(lambda index: Tracks(index, offer).is_known(station)))

    async def fixes(self, station: str) -> list[Measurement]:
        """Return the newest visible position of a station, or nothing if there is none or the index is unreadable."""
        offer = self.offer
        return await self._try_read(lambda index: fixes_of(index, Tracks(index, offer).visible(station))) or []

    async def changes(self, station: str, quantity: str, days: int, until_ms: int | None = None) -> list[Report]:
        """Return the changes of a boolean or text state; see `changes_of`. Raises sqlite3.Error."""
        if quantity not in self.extractor.states:
            return []
        return await self._read(lambda index: changes_of(index, station, quantity, days, until_ms)) or []

    async def track(self, station: str, days: int, until_ms: int | None = None) -> Track:
        """Return a station's positions and states; see `track_of`. Raises sqlite3.Error."""
        offer = self.offer
        return await self._read(lambda index: track_of(index, station, days, until_ms, offer)) or Track([], {})

    async def crossings(
        self, quantity: str, stations: Mapping[str, Bounds], until_s: float, most: int
    ) -> list[Crossing] | None:
        """Return the times at which readings crossed their station's limit, or None if the visitor has no history.

        Raises sqlite3.Error.
        """
        if await self.permission() is None:
            return None
        until_ms = round(until_s * 1000)
        return await self._read(lambda index: crossings_of(index, quantity, stations, until_ms, most)) or []

    async def exists(self) -> bool:
        """Return whether an index for the visitor's permission has been started."""
        permission = await self.permission()
        return permission is not None and exists(self._path(permission))

    async def _try_read[T](self, query: Callable[[HistoryIndex], T]) -> T | None:
        try:
            return await self._read(query)
        except sqlite3.Error as error:
            self._warn(f"cannot be read: {error}")
            return None

    async def _read[T](self, query: Callable[[HistoryIndex], T]) -> T | None:
        permission = await self.permission()
        if permission is None or not exists(path := self._path(permission)):
            return None
        if self._applied is None or self._applied[0] != path:  # `follow` may not have got to this index yet
            with contextlib.suppress(KittiwakeError, OSError):  # the history must outlast a failure of the output
                await self._erase_before_first_query(path, permission)
        is_limited = self.visitor.is_logged_in and permission.past != "all"
        after_ms = round(time.time() * 1000 - permission.past_us / 1000) if is_limited else None
        return await asyncio.get_running_loop().run_in_executor(self._reader, _run, path, query, after_ms)

    async def _erase_before_first_query(self, path: Path, permission: Permission) -> None:
        output = await asyncio.to_thread(open_output, self.config, self._max_age_s)
        if output is None or not output.erasures.requests:
            self._applied = path, NO_ERASURES.digest
        elif await asyncio.to_thread(_run, path, lambda index: unapplied(index.database, output)):
            async with _writing.setdefault(path, asyncio.Lock()):
                await self._prepare(path, permission)
                await self._erase(output, path, permission)

    async def permission(self) -> Permission | None:
        """Return the permission that determines which readings the visitor may see.

        Returns None if the cluster has no output log, or if the user is missing, disabled or may read no past.
        """
        permission = None if self.config.output.path is None else await self.visitor.permission()
        # A role's `past` limits only logged-in users, so that the public map has charts.
        return None if permission and self.visitor.is_logged_in and not permission.past_us else permission

    def _path(self, permission: Permission) -> Path:
        names = self._columns
        terms = [permission.receives, names.station, names.quantity, names.time, names.latitude, names.longitude]
        terms += ["time_published"] if names.time_published else []
        digest = hashlib.sha256(msgspec.json.encode(terms)).hexdigest()
        return self.config.directory / HISTORY_FOLDER / f"{digest[:16]}.sqlite"

    # Filling -----------------------------------------------------------------------------------------------------

    async def follow(self) -> None:
        """Keep the index up to date until cancelled."""
        with contextlib.closing(Keeper()) as keeper:
            while True:
                self._poll_wanted.clear()
                awaited, self._next_poll = self._next_poll, None
                has_succeeded = await self.update()
                if self._prepared is not None:
                    keeper.keep(self._prepared[0])
                if awaited is not None:
                    awaited.set_result(has_succeeded)
                await asyncio.sleep(REST_S)
                is_idle = time.monotonic() - self._added_s >= IDLE_AFTER_S
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._poll_wanted.wait(), POLL_S * (IDLE_POLLS if is_idle else 1))

    async def becomes_current(self, wait_limit_s: float) -> bool:
        """Have `follow` index what the output has now, and return whether it has done so in time."""
        polled = self._next_poll = self._next_poll or asyncio.get_running_loop().create_future()
        self._poll_wanted.set()
        await asyncio.wait([polled], timeout=wait_limit_s)
        return polled.done() and polled.result()

    async def update(self) -> bool:
        """Like `catch_up`, but use a recent listing of object storage. After a failure, log it and return False."""
        try:
            await self.catch_up(self._max_age_s)
        except (KittiwakeError, OSError, sqlite3.Error) as error:
            self._warn(f"is not up to date: {error}")
            return False
        return True

    async def catch_up(self, max_age_s: float = 0.0) -> None:
        """Index all readings committed to the output log. Raises OutputError, OSError or sqlite3.Error."""
        known = len(self.quantities.seen) + self.quantities.has_positions
        while (permission := await self.permission()) is not None:
            path = self._path(permission)
            try:
                async with _writing.setdefault(path, asyncio.Lock()):
                    output = await asyncio.to_thread(open_output, self.config, max_age_s)
                    if output is None or not await self._index_next_rows(output, path, permission):
                        break
            except sqlite3.DatabaseError as error:
                if error.sqlite_errorcode & 0xFF not in DAMAGED:  # the low byte is the primary result code
                    raise
                self._warn(f"is damaged and is being rebuilt; its file is kept as {path.replace(f'{path}.damaged')}")
            self.filling = True
        if permission is None and (output := await asyncio.to_thread(open_output, self.config, max_age_s)):
            self._notice_erasures(output)  # the live map has readings without a history too
        if self.filling or len(self.quantities.seen) + self.quantities.has_positions > known:
            self.filling = False
            self.filled()

    def clear_quantities(self) -> None:
        """Discard the quantities found under an earlier permission. The next catch-up loads those of the index."""
        self.quantities.clear()
        self._indexed.clear()
        self._positions = None, {}

    def close(self) -> None:
        self._reader.shutdown(cancel_futures=True)

    async def _erase(self, output: Log, path: Path, permission: Permission) -> None:
        def erase() -> None:
            with transaction(path, writes=True) as index:
                delete = partial(delete_stations, index, self._columns.station, permission, self._indexer.namesakes)
                if apply_erasures(index.database, output, delete):
                    overwrite_free_pages(index.database)

        if (wanted := (path, output.erasures.digest)) != self._applied and output.erasures.requests:
            await asyncio.to_thread(erase)
            self._positions = None, {}
        self._applied = wanted

    def _notice_erasures(self, output: Log) -> None:
        progress = output.erasures.digest, output.delivered_erasures
        if self._noticed is not None and progress != self._noticed:
            self.erasure_steps += 1
        self._noticed = progress

    async def _prepare(self, path: Path, permission: Permission) -> None:
        await self._load_names(permission)
        namesakes = self._indexer.namesakes
        if (wanted := (path, self._indexed_names())) != self._prepared or not exists(path):
            # Run on the query thread, so that no query sees a file without tables.
            await asyncio.get_running_loop().run_in_executor(self._reader, prepare, *wanted)
            await asyncio.to_thread(_write, path, lambda index: StoredNames(index).use_keys(namesakes.keys))
            namesakes.unsaved.update(namesakes.by_name)  # the file may be a new one
            self._prepared, self._positions = wanted, (None, {})
            self._applied = None

    async def _index_next_rows(self, output: Log, path: Path, permission: Permission) -> bool:
        """Index the next rows of each exit point's log, and return whether more remain."""
        await self._prepare(path, permission)
        await self._erase(output, path, permission)
        self._notice_erasures(output)
        # Most polls find no news, and need not open the index.
        stamp, positions = self._positions
        if stamp != (stamp := (path, stamp_of(path))) or _unread(output, positions):
            positions = await asyncio.to_thread(_run, path, HistoryIndex.positions)
            self._positions = stamp, positions
            # They may have been indexed before a restart, or for another user with the same permission.
            for name in await asyncio.to_thread(_run, path, HistoryIndex.quantities) if self._indexed.finds else ():
                self._indexed.add(name)
                self.quantities.add(name)
            if await asyncio.to_thread(_run, path, lambda index: index.timelines.stations("position", "alone", 1)):
                self.notice_position("alone")
        unread = _unread(output, positions)
        for slot, offsets in unread.items():
            self._added_s = time.monotonic()
            await self._index_rows(output, slot, offsets[:STEP_ROWS], path, permission)
        if any(len(offsets) > STEP_ROWS for offsets in unread.values()):
            return True
        return bool(unread) and await self._set_mixed_aside(path)

    async def _set_mixed_aside(self, path: Path) -> bool:
        """See `StoredNames.set_mixed_aside`. It waits for the end of the output, so that one more pass serves all."""
        if not self._indexer.namesakes.keys:
            return False
        if had_any := await asyncio.to_thread(_write, path, lambda index: StoredNames(index).set_mixed_aside()):
            self._positions = None, {}
            self.erasure_steps += 1
        return had_any

    def _indexed_names(self) -> list[str]:
        """Return the quantities, and names for the offer, the groups and the customers, so that a change is indexed."""
        groups = [msgspec.json.encode(self.extractor.groups, order="sorted").decode()] if self.extractor.groups else []
        customers = [f"by {keys}"] if (keys := self._indexer.namesakes.keys) else []
        # A quantity is found at its first reading, so it needs no second pass.
        return [*self._indexed.configured, self._indexed_offer, *groups, *customers, *[ALL_FOUND] * self._indexed.finds]

    @property
    def _indexed_offer(self) -> str:
        return offer_name(self._indexed, self._indexer.states)

    @property
    def _needed(self) -> frozenset[str]:
        """A row without any of these attributes has nothing to index."""
        if self._indexed.finds:
            return frozenset([self._columns.station])
        return self.quantities.configured | {self._columns.latitude}

    async def _index_rows(self, output: Log, slot: int, offsets: range, path: Path, permission: Permission) -> None:
        segments = output.segments(slot, offsets.start, offsets.stop)
        position = OutputPosition(offsets.stop, max((one.time_last_us for one in segments), default=0))
        additions = _Additions()
        async for table in tables_of(output, slot, offsets, _COLUMNS):
            if _has_attribute(table, self._needed):
                await self._gather(table, permission, additions)

        namesakes = self._indexer.namesakes
        new_names = [namesakes.by_name[name] for name in namesakes.unsaved]

        def save(index: HistoryIndex) -> int:
            StoredNames(index).add(new_names)
            index.advance(slot, position)
            return additions.save(index, self._owner_keys, self.config.web.history.raw_days)

        left_out = await asyncio.to_thread(_write, path, save)
        namesakes.unsaved.difference_update(one.name for one in new_names)
        if left_out:
            self._warn("has as many stations as it can hold; further ones have no charts")

    async def _gather(self, table: pa.Table, permission: Permission, additions: _Additions) -> None:
        """Add the rows that the visitor may see."""
        times = microseconds_in(table, "time_accepted"), microseconds_in(table, "time_published")
        rows = zip(attributes_in(table, with_content=True), table["publisher"].to_pylist(), *times, strict=True)
        needed, offer = self._needed, self._indexed_offer
        async for attributes, publisher, accepted_us, published_us in in_turns(rows):
            if needed.isdisjoint(attributes):
                continue
            if publisher.startswith(PUBLISHER_PREFIX):
                continue  # a condition's result, which repeats or aggregates other readings
            if not (permission.unrestricted_receive or permission.admits(msgspec.msgpack.encode(attributes))):
                continue
            if self._columns.time_published:  # it counts like a gateway's stamp, so an unset clock is ignored
                attributes.setdefault(EDGE_TIME, published_us / 1e6)
            extract = self._indexer.extract(attributes, accepted_us / 1e6)
            if extract is None or len(station := extract.station) > STATION_CHARACTERS:
                continue
            self._add(extract, station, offer, additions)
            if (named := self._indexer.namesakes.by_name.get(station)) and named.station != station:
                additions.namesakes.setdefault(named.station, accepted_us)
            if self._owner_keys:
                device = listed_name(attributes, self._owner_keys, publisher)
                self._add(extract, additions.part_of(station, device), offer, additions)

    def _add(self, extract: Extract, station: str, offer: str, additions: _Additions) -> None:
        reports = additions.reports
        if (fix := extract.fix) and fix.time_s >= EARLIEST_S:
            self.notice_position(extract.source)
            way = Timeline("position", offer if extract.source == "with_quantity" else extract.source, station)
            reports[way][time_ms := round(fix.time_s * 1000)] = fix.latitude, fix.longitude
            for rival in rivals(way):
                if rival in reports and reports[rival].pop(time_ms, None) and not reports[rival]:
                    del reports[rival]
        for quantity, one in extract.measurements.items():
            if quantity in self._indexed.seen:
                self.quantities.add(quantity)
            if abs(one.value) > VALUE_MAX or one.time_s < EARLIEST_S:
                continue
            time_ms = round(one.time_s * 1000)
            if one.state is not None:
                reports[Timeline("state", quantity, station)][time_ms] = one.state
                continue
            if quantity in self.extractor.groups:
                reports[Timeline("groups", quantity, station)][time_ms] = one.groups
            new = additions.readings[station, quantity]
            new.values[time_ms] = one.value
            if one.latitude is not None:
                new.place = one.latitude, one.longitude

    def _warn(self, text: str) -> None:
        if text != self._warning:
            self._warning = text
            log.warning("the web page's history %s", text)


def _run[T](path: Path, query: Callable[[HistoryIndex], T], after_ms: int | None = None) -> T:
    with transaction(path, after_ms=after_ms) as index:
        return query(index)


def _write[T](path: Path, change: Callable[[HistoryIndex], T]) -> T:
    with transaction(path, writes=True) as index:
        return change(index)


def _unread(output: Log, positions: Mapping[int, OutputPosition]) -> dict[int, range]:
    """Return the offsets that are not indexed yet, for each exit point that has any."""
    return {
        slot: offsets
        for slot, stored in output.slots().items()
        if (offsets := range(max(resume_at(output, slot, positions.get(slot)), stored.first), stored.next))
    }


def resume_at(output: Log, slot: int, position: OutputPosition | None) -> int:
    """Return the offset at which to resume reading an exit point's log, or 0 if it was deleted and recreated."""
    if position is None or position.next > output.manifest(slot).next:
        return 0
    read_last = output.segments(slot, position.next - 1, position.next)
    return 0 if read_last and all(one.time_first_us > position.accepted_us for one in read_last) else position.next


def _has_attribute(table: pa.Table, names: frozenset[str]) -> bool:
    """Return whether any row may have an attribute with one of these names, without scanning the rows."""
    chunks = [chunk for kind in ("numbers", "integers", "strings", "flags") for chunk in table[kind].chunks]
    return any(not names.isdisjoint(chunk.keys.unique().to_pylist()) for chunk in chunks)
