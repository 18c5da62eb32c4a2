"""Keeps the index of the devices up to date from the matched output.

The output has no permissions, and two customers may use the same device name. Each distinct `receive` filter therefore
has an index of its own, as in `history/`, which holds only the readings that match the filter. If the filter admits
several customers, the customer is a part of each name.
"""

import asyncio
import contextlib
import hashlib
import logging
import math
import sqlite3
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from actors.broker.process.priority import give_way
from actors.broker.storage.stored_users import stored_device_keys
from actors.services.web.console.access import Unavailable
from actors.services.web.console.devices.index import DeviceIndex, transaction
from actors.services.web.console.devices.lookup import DeviceLookup, Groupings
from actors.services.web.console.devices.record import NAME_CHARACTERS, Sighting, Stamp
from actors.services.web.history import follower
from actors.services.web.history.erasing import apply_erasures
from actors.services.web.history.index import HISTORY_FOLDER, OutputPosition
from actors.services.web.output import open_output
from actors.services.web.users import KnownUsers
from cluster.config import Config
from cluster.connection_point.mqtt.payload_rules import topic_reader
from cluster.errors import KittiwakeError
from cluster.helpers.files import exists, replace_file
from cluster.language.mixed import certain_form
from cluster.language.normal import Value
from cluster.messages.conditions import RetiredDevice
from cluster.payloads.device_messages import READING, device_name
from cluster.payloads.presets import HOST_STATE, LOCATION_OR_WILL
from cluster.readings.reading import ReadingColumns
from cluster.users.permission import EVERYTHING_ALLOWED, Permission

if TYPE_CHECKING:
    from cluster.output.reader import Log

log = logging.getLogger("kittiwake.web")

FORMAT: Final = 2
"""Part of the file's name, so that a release with other tables builds its own index."""
RETIRED_TIMEOUT_S: Final = 2.0
FRESH_S = 2.0
"""Minimum time between two updates of an index."""
WAIT_LIMIT_S = 0.3
"""How long the first requests after a pause wait for the update, before they are answered from the index as it is."""
IDLE_S = 60.0
"""Interval for updating the operators' index while nobody looks, and for closing what is no longer used."""
DIRECTORIES_MAX = 200


def folder_of(config: Config) -> Path:
    return config.directory / HISTORY_FOLDER / "devices"


def _path_of(config: Config, *terms: object) -> Path:
    return folder_of(config) / f"{hashlib.sha256(msgspec.json.encode(terms)).hexdigest()[:16]}.sqlite"


def is_listed(config: Config, device: Mapping[str, Value]) -> bool:
    """Return whether the operators' index, if it is on this machine, has a device with these attribute values."""
    with contextlib.suppress(sqlite3.Error, OSError, KittiwakeError):
        if exists(path := _path_of(config, FORMAT, EVERYTHING_ALLOWED.receives, stored_device_keys(config))):
            with transaction(path) as index:
                return tuple(device.values()) in index.by_values(tuple(device))
    return False


def kept_since_s(config: Config) -> float:
    """Return the time before which devices, gateways and unused indexes are deleted."""
    return time.time() - config.web.history.raw_days * 86_400


class Directories:
    """The directories that are in use. `retired` returns the cluster's retired devices."""

    def __init__(self, config: Config, retired: Callable[[], Awaitable[list[RetiredDevice]]]) -> None:
        self._config, self._retired = config, retired
        self.users = KnownUsers(config)
        self._writer = ThreadPoolExecutor(1, "devices", initializer=give_way)
        self.open: dict[tuple[str, tuple[str, ...]], Directory] = {}  # by `receive` filter and keys

    async def of(self, permission: Permission) -> Directory:
        """Return a user's directory, and start its update if one is due. Raises Unavailable."""
        await self.users.gate()
        permission = EVERYTHING_ALLOWED if permission.unrestricted_receive else permission
        terms = permission.receives, (keys := self.users.device_keys(permission))
        if terms not in self.open:
            if len(self.open) >= DIRECTORIES_MAX and not permission.unrestricted_receive:
                raise Unavailable("too many users have the list of devices open; try again in a minute")
            self.open[terms] = Directory(self._config, permission, keys, self._writer, self._retired)
        self.open[terms].start_update()
        return self.open[terms]

    async def tidy(self) -> None:
        """Update the operators' directory, close the unused ones, and delete the indexes that have expired."""
        await self.users.gate()
        if self._config.output.path is not None and not self.users.are_unknown:  # its keys depend on the roles
            await self.of(EVERYTHING_ALLOWED)
        for terms, directory in list(self.open.items()):
            if time.monotonic() - directory.used_s > IDLE_S:
                self.open.pop(terms).close()
        with contextlib.suppress(OSError):  # the next update reports a fault of the folder
            for path in folder_of(self._config).glob(f"{'[0-9a-f]' * 16}.sqlite"):
                if path.stat().st_mtime < kept_since_s(self._config):
                    path.unlink()

    async def close(self) -> None:
        for directory in self.open.values():
            directory.close()
        await asyncio.to_thread(self._writer.shutdown, cancel_futures=True)


class Directory:
    """The devices that one `receive` filter admits, named by `keys`. The one thread `writer` updates all of them."""

    def __init__(
        self,
        config: Config,
        permission: Permission,
        keys: tuple[str, ...],
        writer: Executor,
        retired: Callable[[], Awaitable[list[RetiredDevice]]],
    ) -> None:
        self.permitted, self.keys = certain_form(permission.receive_form), keys
        self.clock_s = 0.0
        """The time up to which the index has every reading. A late index must not make devices look silent."""
        self.is_filling = True
        self.failure = ""
        self.version = 0
        """Grows when rows have been added, so that a cached answer can be kept until then."""
        self.erasures = ""
        """Identifies the erasures that the index has applied. A chart that was begun before them is outdated."""
        self.used_s = time.monotonic()
        self.groupings: Groupings = {}
        self._config, self._writer = config, writer
        self._path = _path_of(config, FORMAT, permission.receives, keys)
        self._receives = permission.receives
        self._has_inherited = False
        self._has_own_positions = False  # whether those under earlier settings are known to be gone
        self._format_1_path = _path_of(config, 1, permission.receives, config.web.readings.station)
        self._retired = retired
        self._final_retirements: set[str] = set()
        """The retirements that were applied after the index had all earlier readings."""
        self._updating: asyncio.Task[None] | None = None
        self._updated_s = self._wait_until_s = -math.inf
        self._reading, self.scanning = asyncio.Lock(), asyncio.Lock()
        """One query and one scan for a chart run at a time, so that a customer's requests cannot crowd out others'."""

    def start_update(self) -> None:
        self.used_s = time.monotonic()
        idle_s = self.used_s - self._updated_s
        if self._updating is None or (self._updating.done() and idle_s >= FRESH_S):
            self._updating = asyncio.create_task(self._update())
            self._wait_until_s = self.used_s + (WAIT_LIMIT_S if idle_s > 3 * FRESH_S else 0)

    async def refresh(self) -> None:
        """Start an update if one is due. After a pause, wait up to WAIT_LIMIT_S for it."""
        self.start_update()
        if self._updating is not None and self._wait_until_s > self.used_s:
            await asyncio.wait([self._updating], timeout=self._wait_until_s - self.used_s)

    async def catch_up(self, limit_s: float) -> bool:
        """Wait for the update that has started, and return whether the index is up to date."""
        if self._updating is not None:
            await asyncio.wait([self._updating], timeout=limit_s)
        return self._updating is not None and self._updating.done() and not (self.is_filling or self.failure)

    def lookup(self, index: DeviceIndex) -> DeviceLookup:
        return DeviceLookup(index, self.keys, self.groupings)

    def close(self) -> None:
        if self._updating is not None:
            self._updating.cancel()

    async def read[T](self, query: Callable[[DeviceIndex], T]) -> T:
        """Run a query on the index. Raises OSError."""
        async with self._reading:
            if not self._has_own_positions:  # the first update may take long, and must not be waited for
                await self.write(self._use_coordinates)
                self._has_own_positions = True
            return await asyncio.to_thread(self._run, query)

    async def write[T](self, change: Callable[[DeviceIndex], T]) -> T:
        """Change the index. Raises OSError."""
        return await asyncio.get_running_loop().run_in_executor(self._writer, lambda: self._run(change, writes=True))

    def _use_coordinates(self, index: DeviceIndex) -> None:
        index.use_coordinates(self._config.web.readings.latitude, self._config.web.readings.longitude)

    def _run[T](self, work: Callable[[DeviceIndex], T], *, writes: bool = False) -> T:
        try:
            with transaction(self._path, writes=writes) as index:
                return work(index)
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorcode", 0) & 0xFF in follower.DAMAGED:
                kept = self._path.replace(f"{self._path}.damaged")
                log.warning("the index of devices is damaged and is being rebuilt; its file is kept as %s", kept)
            raise OSError(f"the index of devices cannot be used: {error}") from error

    async def apply_retirements(self) -> None:
        """Delete the retired devices. Raises OSError."""
        clock_s = self.clock_s
        with contextlib.suppress(KittiwakeError, TimeoutError):  # the list must work while the coordinator does not
            async with asyncio.timeout(RETIRED_TIMEOUT_S):
                retired = await self._retired()
            if new := [one for one in retired if repr(one) not in self._final_retirements]:
                deleted = await self.write(lambda index: index.retire(new))
                self.version += deleted
            self._final_retirements = {repr(one) for one in retired if one.at_s < clock_s}

    async def _update(self) -> None:
        try:
            has_more = True
            while has_more:
                opened_s = time.time()
                output = await asyncio.to_thread(open_output, self._config, self._config.output.commit_age_s / 2)
                await self._apply_erasures(output)
                self.clock_s, has_added, has_more = await self.write(partial(self._index_next_rows, output, opened_s))
                if not has_more and not self._has_inherited:
                    has_added |= await asyncio.get_running_loop().run_in_executor(self._writer, self._inherit, output)
                    self._has_inherited = True
                self.version += has_added
                self.is_filling, self.failure = has_more, ""
            await self.apply_retirements()
        except (KittiwakeError, OSError) as error:
            if self.failure != str(error):
                log.warning("the list of devices is not up to date: %s", error)
            self.failure = str(error)
        self._updated_s = time.monotonic()

    async def _apply_erasures(self, output: Log | None) -> None:
        if output is None or not output.erasures.requests or output.erasures.digest == self.erasures:
            return
        if await self.write(lambda index: apply_erasures(index.database, output, partial(index.erase, self.keys))):
            self.groupings.clear()
            self.version += 1
        self.erasures = output.erasures.digest

    def _inherit(self, output: Log | None) -> bool:
        """Take over the index from before the roles named other customers, and return whether there was one."""
        config = self._config
        record = _path_of(config, FORMAT, self._receives, config.device_keys).with_suffix(".keys")
        former_keys = config.device_keys
        with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
            former_keys = msgspec.json.decode(record.read_bytes(), type=tuple[str, ...])
        if former_keys == self.keys:
            return False
        if has_former := exists(path := _path_of(config, FORMAT, self._receives, former_keys)):
            # A damaged file has nothing to give. A fault of the new one is an OSError.
            with contextlib.suppress(sqlite3.DatabaseError), transaction(path, writes=True) as former:
                if output is not None:
                    apply_erasures(former.database, output, partial(former.erase, former_keys))
                self._run(lambda index: index.inherit(former, former_keys, self.keys), writes=True)
            path.unlink()  # later erasures would not reach it
        replace_file(record, msgspec.json.encode(self.keys))
        return has_former

    def _index_next_rows(self, output: Log | None, opened_s: float, index: DeviceIndex) -> tuple[float, bool, bool]:
        """Index the next rows of each exit point's log. Return the new clock, and whether any were added or remain."""
        config, oldest_s = self._config, kept_since_s(self._config)
        self._use_coordinates(index)
        lag_s = config.output.commit_age_s
        clock_s, has_more, positions = opened_s - 2 * lag_s, False, index.positions()
        if not positions and exists(self._format_1_path) and not any(index.devices(1)):  # a new index inherits
            with contextlib.suppress(sqlite3.DatabaseError), transaction(self._format_1_path) as former:
                index.add(_sightings_from_format_1(former, config, self.keys))
                index.add_gateways(former.gateways().items())
        if output is None:
            return clock_s, False, False
        from actors.services.web.console.devices import scanning

        for slot, span in output.slots().items():
            first = max(follower.resume_at(output, slot, positions.get(slot)), span.first)
            unread = [one for one in output.segments(slot, first) if one.time_last_us > oldest_s * 1e6]
            if not unread:
                continue
            first = max(first, unread[0].first)
            offsets = range(first, min(first + scanning.step_rows(output, slot, first, span.next), span.next))
            batches = list(scanning.readings_in(output, slot, offsets, self.permitted, self.keys))
            accepted_us = max((one.time_last_us for one in unread if one.first < offsets.stop), default=0)
            index.add(scanning.sightings_in(batches, ReadingColumns(**msgspec.structs.asdict(config.web.readings))))
            index.advance(slot, OutputPosition(offsets.stop, accepted_us))
            if rest := output.segments(slot, offsets.stop):
                clock_s, has_more = min(clock_s, *(one.time_first_us / 1e6 for one in rest)), True
        if has_added := index.positions() != positions:
            # A will may be read before its device's first reading, so keep devices without readings until the end.
            index.trim(0 if has_more else oldest_s)
        return clock_s, has_added, has_more


def _sightings_from_format_1(former: DeviceIndex, config: Config, keys: tuple[str, ...]) -> Iterator[Sighting]:
    """Yield the devices of an index of format 1, whose readings may have expired. It listed side topics too."""
    # A side topic carries a device's other messages, such as its availability. It is no device of its own.
    reader = topic_reader(config)
    for device in former.devices():
        side = reader.meaning(device.topic).side if device.topic else None
        is_side = side and side.kind not in (READING, LOCATION_OR_WILL, HOST_STATE)
        # If the last message was no reading, the device was last seen with its newest other value.
        earlier = [at_s for name, (_, at_s) in device.values.items() if name not in device.names]
        if is_side and (device.name == device.topic or not earlier):
            continue
        values = {name: value for name, (value, _) in device.values.items()}
        name = (device_name(values, keys) or device.name)[:NAME_CHARACTERS]
        seen_s = max(earlier) if is_side else device.seen_s
        for at_s in {min(at_s, seen_s) for _, at_s in device.values.values()}:  # one sighting for each arrival time
            then = {name: value for name, (value, own_s) in device.values.items() if min(own_s, seen_s) == at_s}
            yield Sighting(name, device.publisher, 0, Stamp(at_s, at_s), then, None, device.beats, at_s)
