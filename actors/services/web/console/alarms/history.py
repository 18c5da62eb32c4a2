"""Records each alarm's start and end, whether or not a console is open.

A durable session collects the results while the web server is down, and a result is acknowledged only after its record
is stored. An alarm gets its record when it starts, because its end replaces the condition's retained start.
"""

import asyncio
import contextlib
import logging
import time
from collections import defaultdict, deque
from collections.abc import Iterable
from itertools import accumulate, chain
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from actors.broker.clients.service_login import internal_client
from actors.broker.storage.store import store_path
from actors.services.web.conditions import result_of, results_filter
from actors.services.web.console.alarms.records import FRESH_S, RecordStore
from actors.services.web.console.watch import ClusterWatch
from actors.services.web.output import erased_devices
from actors.services.web.portal.alarm_log import AlarmResult
from cluster.client import Notification, Subscription
from cluster.conditions.alarms import KEY_CHARACTERS, AlarmId, alarm_effect
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.helpers.files import stamp_of
from cluster.helpers.turns import in_turns
from cluster.payloads.erasures import ErasedDevices
from cluster.wire.results import NOTE_ATTRIBUTE, PUBLISHER_PREFIX, key_of, reserved_names

WHAT: Final = "alarm-history"
ALARMS_MAX = 10_000
"""Maximum number of recorded alarms that have ended, and of those that have not."""
PAYLOAD_BYTES: Final = 2048
ALARM_BYTES: Final = 3072
"""A generous estimate of the retained size of an alarm with its acknowledgement. The largest is about twice that."""
AWAY_S: Final = 3 * 86_400
"""The session's expiry. A longer one would let its queue overflow after the web server was switched off for good."""
PAUSE_S = 1.0
"""The time between two writes, and between two checks for the cluster's first condition."""
RECHECK_S = 30.0
"""The time between those checks while the coordinator's journal in the data directory shows no change."""
RETRY_S = 5.0
ERASE_S = 60.0
"""How long the records of erased devices can stay stored. They are hidden at once."""
STANDBY_S = 60.0
"""How long a web server leaves the recording to another one that has taken it over."""

log = logging.getLogger("kittiwake.web")


class RecordedAlarm(NamedTuple):
    first: AlarmResult
    """The alarm's start, or its end if the start is unknown."""
    is_whole: bool
    """Whether `first` has all its attributes."""
    latest: tuple[float, int]
    """The acceptance time and the sequence number of the last result in this record."""
    ended_s: float | None = None  # None while the alarm is active
    note: str = ""


class AlarmLedger:
    """Pairs results into records, without I/O. The caller stores and clears `changes`."""

    def __init__(self, stored: Iterable[RecordedAlarm], capacity: int) -> None:
        self._capacity = capacity
        self.changes: dict[object, RecordedAlarm | None] = {}  # by `first.identity`; None deletes a record
        self._active: dict[AlarmId, RecordedAlarm] = {}  # oldest first
        self._ended: defaultdict[str, deque[RecordedAlarm]] = defaultdict(deque)  # by condition, oldest first
        self._ended_count = 0
        self._erased = ErasedDevices()  # the last argument of `erase`
        self._stored_upto: dict[AlarmId, tuple[float, int]] = {}  # each alarm's `latest` at loading
        for one in sorted(stored, key=lambda one: (one.latest, one.ended_s is None)):
            self._stored_upto[one.first.alarm] = one.latest
            self._keep_within_capacity(one)

    def alarms(self) -> list[RecordedAlarm]:
        return list(chain(self._active.values(), *self._ended.values()))

    def add(self, result: AlarmResult, position: int, *, may_repeat: bool) -> None:
        """Record a result, which has this position in the durable session."""
        what, attributes, latest = result.what, result.attributes(), (result.accepted_s, result.sequence)
        result = result._replace(key=result.key[:KEY_CHARACTERS])
        alarm, step = result.alarm, alarm_effect(what).step
        active = self._active.get(alarm)
        if self._erased.covers(attributes, PUBLISHER_PREFIX, round(result.accepted_s * 1e6)):
            return  # it has waited in the session since before the erasure
        if may_repeat and latest <= self._stored_upto.get(alarm, (0, 0)):
            return  # it was stored, but not acknowledged, before this ledger was loaded
        if step == "start" and active is not None and active.first.occurrence == result.occurrence:
            return  # an edit of the condition has kept the alarm
        new = RecordedAlarm(_shortened(result), len(result.payload) <= PAYLOAD_BYTES, latest)
        if active is not None or step == "end":  # any other result ends the active alarm, even a new start
            self._active.pop(alarm, None)
            note = "" if step == "end" else "the device was retired" if what == "retired" else "its end is unknown"
            # Pages are requested by this time, so alarms that end together must differ by a few microseconds.
            ended_s = result.at_s + position % 10_000 / 1e6
            note = str(attributes.get(NOTE_ATTRIBUTE, note))
            self._record_change((active or new)._replace(latest=latest, ended_s=ended_s, note=note[:KEY_CHARACTERS]))
        if step == "start":
            self._record_change(new)

    def erase(self, erased: ErasedDevices) -> None:
        """Delete the records whose result has the reading of an erased device."""

        def keeps(record: RecordedAlarm) -> bool:
            first = record.first
            if is_erased := erased.covers(first.attributes(), PUBLISHER_PREFIX, round(first.accepted_s * 1e6)):
                self.changes[first.identity] = None
            return not is_erased

        if erased is self._erased or not erased:
            return
        self._erased = erased
        self._active = {alarm: one for alarm, one in self._active.items() if keeps(one)}
        kept = {condition: deque(filter(keeps, records)) for condition, records in self._ended.items()}
        self._ended = defaultdict(deque, {condition: records for condition, records in kept.items() if records})
        self._ended_count = sum(map(len, self._ended.values()))

    def _record_change(self, record: RecordedAlarm) -> None:
        self.changes[record.first.identity] = record
        self._keep_within_capacity(record)

    def _keep_within_capacity(self, record: RecordedAlarm) -> None:
        if record.ended_s is None:
            self._active[record.first.alarm] = record
            if len(self._active) > self._capacity:
                self.changes[self._active.pop(next(iter(self._active))).first.identity] = None
            return
        self._ended[record.first.condition].append(record)
        self._ended_count += 1
        if self._ended_count > self._capacity:
            largest = max(self._ended.values(), key=len)  # a flapping condition must not erase the others' history
            oldest = largest.popleft()
            self.changes[oldest.first.identity] = None
            self._ended_count -= 1
            if not largest:
                del self._ended[oldest.first.condition]


class AlarmHistory:
    """Records the alarms of all users while `run` is running, and lists them."""

    def __init__(self, config: Config, watch: ClusterWatch, store: RecordStore) -> None:
        self._config = config
        self._watch = watch
        self._store = store
        self._ledger: AlarmLedger | None = None
        self._erased = ErasedDevices()
        self._empty_at: object = None  # the coordinator's journal and the time, when it last had no conditions
        # The records are retained messages, and count as results of shared rules, which may use 1/4 of the limits.
        # The active and the ended alarms each get 1/4 of that. With its acknowledgement, an alarm is two messages.
        messages, size = config.valid.publications // 16, config.valid.bytes // 16
        self.capacity = min(ALARMS_MAX, messages // 2, size // ALARM_BYTES)
        self.failure = ""
        """Why alarms are not being recorded, or ""."""

    async def alarms(self) -> list[RecordedAlarm]:
        """Return the active and the ended alarms. Raises KittiwakeError."""
        ledger = self._ledger or await self._watch.answers.get(WHAT, self._load, FRESH_S)
        ledger.erase(await self._erased_devices())
        return ledger.alarms()

    async def _erased_devices(self) -> ErasedDevices:
        with contextlib.suppress(KittiwakeError, OSError):  # the alarms must not depend on the output
            self._erased = await asyncio.to_thread(erased_devices, self._config, self._config.output.commit_age_s / 2)
        return self._erased

    async def run(self) -> None:
        is_needed = False  # a cluster without conditions should not pay for a durable session
        while True:
            delay_s = PAUSE_S
            try:
                is_needed = is_needed or await self._has_conditions()
                if is_needed:
                    await self._record()
            except (KittiwakeError, OSError) as error:
                is_replaced = getattr(error, "code", "") == "taken_over"
                delay_s = STANDBY_S if is_replaced else RETRY_S
                if is_needed and not is_replaced and self.failure != str(error):
                    self.failure = str(error)
                    log.warning("the history of alarms is not being written: %s", error)
            self._ledger = None
            await asyncio.sleep(delay_s)

    async def _has_conditions(self) -> bool:
        """Ask the coordinator, unless it has saved nothing since a recent answer. A request wakes both processes."""
        journal = Path(f"{store_path(self._config.directory)}-wal")
        stamp = None if self._config.store.url else stamp_of(journal)
        key = stamp, time.monotonic() // RECHECK_S
        if stamp is not None and key == self._empty_at:
            return False
        found = any(one["kind"] != "shared" for one in await self._watch.admin().conditions())
        self._empty_at = key
        return found

    async def _load(self) -> AlarmLedger:
        return AlarmLedger((await self._store.load(WHAT, RecordedAlarm)).values(), self.capacity)

    async def _record(self) -> None:
        """Record until the connection is lost. Results may then be repeated, which only a new ledger can detect."""
        expires_s = min(AWAY_S, self._config.durable.expires_s_max)
        options = {"expires": expires_s, "max_deliver": 1 << 20, "reconnect": "migrate"}
        async with internal_client(self._config, WHAT, durable=True, manual_ack=True, **options) as client:
            if client.held:
                results = await client.take_up(min(client.held))
            else:
                results = await client.subscribe(results_filter(), policy="drop_oldest", initial="valid", wakes=False)
            ledger = self._ledger = await self._load()
            self.failure = ""
            if not client.resumed and ledger.alarms():
                log.warning("the history may lack alarms, because its session ended while no web server was running")
            while (notifications := await _next_batch(results)) is not None:
                ledger.erase(await self._erased_devices())
                async for one in in_turns(notifications):
                    if (result := result_of(one)) is not None:
                        ledger.add(result, one.position, may_repeat=one.redelivered or one.initial)
                # Deletions go first, because each one between two records would split their frame.
                changes, ledger.changes = dict(sorted(ledger.changes.items(), key=lambda one: one[1] is not None)), {}
                await self._store.write(WHAT, changes)
                if notifications:
                    await notifications[-1].ack(upto=True)
                await asyncio.sleep(PAUSE_S)


async def _next_batch(results: Subscription) -> list[Notification] | None:
    """Return the next results, an empty list after ERASE_S without any, or None at the subscription's end."""
    try:
        async with asyncio.timeout(ERASE_S):
            return await results.take(4096) or None
    except TimeoutError:
        return []


def _shortened(result: AlarmResult) -> AlarmResult:
    """Drop attributes until a result has about PAYLOAD_BYTES. Its metadata, its key and numbers are kept first."""
    if len(result.payload) <= PAYLOAD_BYTES:
        return result
    attributes, encode = result.attributes(), msgspec.msgpack.encode
    needed = reserved_names("").union(key_of(attributes))
    ranked = sorted(attributes, key=lambda name: (name not in needed, len(encode(attributes[name]))))
    totals = accumulate(len(encode((name, attributes[name]))) for name in ranked)
    kept = {name: attributes[name] for name, total in zip(ranked, totals, strict=True) if total <= PAYLOAD_BYTES}
    return result._replace(payload=encode(kept))
