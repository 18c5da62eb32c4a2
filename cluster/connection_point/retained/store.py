"""Stores the retained messages that were published through one connection point.

A publication is stored under (publisher, instance, sequence) until it expires, is withdrawn or replaced, or the
matchers reject it. Searches (`search.py`) return pages in that order. Each request carries its start id, so the store
keeps no cursor between pages.

A withdrawal can overtake a copy of the publication that is being retransmitted or handed over. The store therefore
keeps tombstones for recent withdrawals, and ignores the publications that they name.

A publication is written to the journal before it is forwarded, and again when it is settled. It is acknowledged once
that is on disk. A device's single reading needs only the first write. Handovers and withdrawals are also persisted
before they are acknowledged.

A publication with a replacing key is *undecided* until it has a version (`replacing.py`). A search blocks at an
undecided publication, because that publication may yet be dropped.

An `EntryId` is (publisher, instance, sequence). The *holder* of a replacing key is its decided publication. A
publication is *settled* once it is fully delivered. A *note* is an extra row on disk that stores `RetainedEntry.older`.

A split message (`wire/split.py`) is stored as one publication, and is found by any of its readings.

Expiry uses the Tick clock in memory and wall-clock time on disk. Changing the system clock during downtime shifts the
expiry, but the remaining time never exceeds the original time to live.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import filterfalse, islice, takewhile

import msgspec
from sortedcontainers import SortedDict, SortedList

from cluster.config import ClientLimits, ValidSettings
from cluster.config.ngsi import SERVER_CLIENT_ID
from cluster.connection_point.journal import (
    OfRetained,
    Recovered,
    RemoveRetained,
    RemoveWithdrawal,
    SaveRetained,
    SaveWithdrawal,
    Write,
)
from cluster.connection_point.notes import OlderValues, is_note, remove_note, save_note, stored_notes
from cluster.connection_point.retained.capacity import PROVISIONAL_FACTOR, RESULTS_DIVISOR, Taker, Usage
from cluster.connection_point.retained.index import EntryId as EntryId
from cluster.connection_point.retained.index import RetainedIndex
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.messages import KeyHolder, RetainedPublication
from cluster.users.names import sharer_of
from cluster.wire.reserved import NGSI_USER
from cluster.wire.results import PUBLISHER_PREFIX, SHARED_PREFIX

WITHDRAWALS_REMEMBERED = 10_000
EXPIRED_AT_ONCE = 2_000
"""Maximum expired publications removed per call (about 10 ms). Searches skip those not yet removed."""
KEPT_BYTES = 400  # the approximate memory overhead of one stored publication
OVERHEAD_BYTES = 24  # the estimated size of a publication in a page or frame, besides its payload and publisher
_LOWEST = -1  # sorts before every instance and every sequence

attributes_of = msgspec.msgpack.Decoder(dict[str, bool | int | float | str | None]).decode


@dataclass(slots=True)
class RetainedEntry:
    """A retained message in the store."""

    time_us: int
    until_us: int | None
    """The wall-clock expiry time; None if the publication is retained until withdrawn."""
    expires_ms: int | None
    """The expiry time on the connection point's monotonic clock."""
    settled: bool
    """Whether the publication has been matched and none of its notifications is still in flight."""
    payload: bytes
    saved: bool = False
    """Whether the publication has been submitted to the journal."""
    key: str = ""
    """The key under which a newer publication replaces this one, such as an MQTT topic; "" for none."""
    version: int = 0  # under one replacing key, the highest version wins; 0 for none
    decided: bool = True
    """False while the connection points are still agreeing on the version of a publication that has a key."""
    is_final: bool = False
    """Whether the publisher can no longer retransmit this publication. The flag is not stored on disk."""
    older: Sequence[int] = ()
    """Until it is settled, the sequences of the publisher's values for the key that may still arrive live."""
    is_single_reading: bool = False
    """Whether it came over MQTT with QoS 0 or 1, after all earlier publications of its connection were acknowledged.

    Only this process can then send it or an earlier one again. After a restart it is thus settled, and it is saved so.
    """

    def older_than(self, sequence: int) -> list[int]:
        return [one for one in self.older if one < sequence]

    @property
    def size(self) -> int:
        """The bytes that the publication counts against the store's limit."""
        return len(self.payload) + len(self.key) + KEPT_BYTES


_RESULT_KINDS = {PUBLISHER_PREFIX: "conditions", PUBLISHER_PREFIX + SHARED_PREFIX: "shared rules"}


class RetainedStore:
    """A sorted store of retained messages, persisted through `write`. Adding and removing take O(log n)."""

    def __init__(self, settings: ValidSettings, write: Callable[[OfRetained], None]) -> None:
        self._settings = settings
        self._write = write
        self._entries: SortedDict[EntryId, RetainedEntry] = SortedDict()
        self._expiring: SortedList[tuple[int, EntryId]] = SortedList()
        self._withdrawn: OrderedDict[EntryId, None] = OrderedDict()  # the tombstones, oldest first
        self._holders: dict[str, EntryId] = {}  # by replacing key, the decided publication
        self._undecided: dict[str, dict[EntryId, None]] = {}  # by replacing key, an ordered set of publications
        self._usage = Usage()  # of all entries, including the undecided ones
        self._decided_usage = Usage()
        self.index = RetainedIndex()
        self.unnoted: dict[EntryId, RetainedEntry] = {}
        """The saved publications whose `older` values `gather` has yet to save."""
        self.refused = 0
        """How many publications `valid.publications` or `valid.bytes` has refused. A role's refusals do not count."""
        self.decisions = 0
        """How many publications have stopped being undecided. A blocked search retries when this grows."""
        self.superseded: set[EntryId] = set()
        """The undecided publications that a later one of their publisher has removed. `Replacing` clears the ids."""

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, entry_id: EntryId) -> bool:
        return entry_id in self._entries

    @property
    def bytes(self) -> int:
        return self._usage.bytes

    @property
    def is_full(self) -> bool:
        return max(self._decided_usage.fills(self._settings).values()) >= 1

    def fills(self) -> Iterator[tuple[str, float, str]]:
        """Yield each setting, its used fraction, and who uses it if that is about a part of the limit."""
        usage = self._decided_usage
        yield from ((*one, "") for one in usage.fills(self._settings).items())
        for sharer, kind in _RESULT_KINDS.items():
            for one in usage.result_fills(self._settings, sharer).items():
                yield *one, f"the results of {kind} (which may take a quarter)"

    def count_of(self, user: str) -> int:
        return self._usage.count_by_sharer[user]

    def result_quotas(self) -> Iterator[tuple[str, int, int]]:
        """Yield `SETTING:SUBJECT`, the use and the size of the quarters that the results of rules may take."""
        usage, settings = self._usage, self._settings
        for sharer, kind in _RESULT_KINDS.items():
            yield f"valid.publications:{kind}", self.count_of(sharer), settings.publications // RESULTS_DIVISOR
            yield f"valid.bytes:{kind}", usage.bytes_by_sharer[sharer], settings.bytes // RESULTS_DIVISOR

    def add(self, entry_id: EntryId, entry: RetainedEntry, user_most: int | None = None, login: str = "") -> str | None:
        """Store a publication, or return the reason if a limit prevents it. Ignore duplicates and withdrawn ones.

        A client's publication with a replacing key may exceed the limits provisionally (`capacity.py`).

        Args:
            user_most: The maximum number of retained messages for the publisher's user.
            login: The publisher's user, or "" if it has none and thus no share of its own.
        """
        if entry_id in self._entries or entry_id in self._withdrawn:
            return None
        settings, usage, user = self._settings, self._usage, _sharer(entry_id, entry)
        # `result_kind` is set if the publisher is the cluster itself, which retains the results of its rules.
        result_kind = _RESULT_KINDS.get(user) if entry_id[0].startswith(PUBLISHER_PREFIX) else None
        taker = Taker(user, bool(login or result_kind), entry_id[0])
        # A client's key may be in use at another connection point, which is not known yet. Such a publication is
        # admitted provisionally, and `recheck_limits` checks it again when the peers have replied.
        holder = self._holders.get(entry.key)
        limit_factor = PROVISIONAL_FACTOR if holder is not None or (entry.key and not result_kind) else 1
        # Each limit applies only if the publication can raise what it counts. Replacing one's own publication leaves
        # the user's count unchanged, replacing any leaves the total count unchanged, and only a larger one adds bytes.
        is_own = holder is not None and sharer_of(holder[0]) == user
        if not is_own and (by_role := usage.user_shortage(user, user_most, limit_factor)):
            return by_role
        reason: str | None = None
        if holder is None:
            if result_kind and (setting := usage.result_shortage(settings, taker, entry.size)):
                reason = f"the results of {result_kind} take a quarter of {setting}"
            reason = reason or usage.count_shortage(settings, taker, limit_factor)
        if holder is None or entry.size > self._entries[holder].size:
            reason = reason or usage.byte_shortage(settings, taker, entry.size, limit_factor)
        if reason is None:
            self._put(entry_id, entry)
            self._save(entry_id, entry)
        else:
            self.refused += 1
        return reason

    def recheck_limits(
        self, entry_id: EntryId, replaced: list[KeyHolder], user_most: int | None, login: str
    ) -> str | None:
        """Check a provisionally admitted publication against the limits. Return the reason to refuse it, or None.

        Args:
            replaced: The publications that are retained under its key, at any connection point.
        """
        settings, usage, user = self._settings, self._decided_usage, _sharer(entry_id, self._entries[entry_id])
        is_own = any(sharer_of(one.publisher) == user for one in replaced)
        reason = None if is_own else usage.user_shortage(user, user_most)
        if replaced or reason is not None:
            return reason
        size = self._entries[entry_id].size
        taker = Taker(user, bool(login) or entry_id[0].startswith(PUBLISHER_PREFIX), entry_id[0])
        reason = usage.count_shortage(settings, taker) or usage.byte_shortage(settings, taker, size)
        if reason is not None:
            self.refused += 1
        return reason

    def adopt(self, entry_id: EntryId, entry: RetainedEntry) -> None:
        """Store a departing peer's retained message. Limits do not apply, because it was already acknowledged."""
        existing = self._entries.get(entry_id)
        if existing is not None:
            existing.settled = existing.settled or entry.settled
            self._save(entry_id, existing)
        elif entry_id not in self._withdrawn:
            self._put(entry_id, entry)
            self._save(entry_id, entry)

    def adopt_undecided(self, entry_id: EntryId, entry: RetainedEntry) -> bool:
        """Store a departing peer's keyed publication until its version is checked. Return whether it is new here."""
        if entry_id in self._entries or entry_id in self._withdrawn:
            return False
        entry.decided = False
        self._put(entry_id, entry)
        return True

    def _save(self, entry_id: EntryId, entry: RetainedEntry) -> None:
        if not entry.saved and entry.decided:
            entry.saved = True
            if entry.older:
                self.unnoted[entry_id] = entry
            times = entry.time_us, entry.until_us
            settled = entry.settled or entry.is_single_reading
            self._write(SaveRetained(*entry_id, *times, settled, entry.payload, entry.key, entry.version))

    def gather(self) -> tuple[list[Write], None]:
        """Return the notes for a batch of the journal. Most values of a busy key are replaced before they need one."""
        unnoted, self.unnoted = self.unnoted, {}
        older = {entry_id: entry.older_than(sequence=entry_id[2]) for entry_id, entry in unnoted.items()}
        return [save_note(entry_id, OlderValues(sequences)) for entry_id, sequences in older.items()], None

    def on_disk(self, receipt: None) -> None:
        """Do nothing, because a note is in the same batch as its publication."""

    def _remove_note(self, entry_id: EntryId) -> None:
        self.unnoted.pop(entry_id, None)
        self._write(remove_note(entry_id))

    def restore(self, recovered: Recovered, now_us: int, now_ms: int) -> None:
        """Load the persisted publications and tombstones. `now_us` is wall-clock time, and `now_ms` is Tick time."""
        for publisher, instance, sequence in recovered.withdrawals:
            self._withdrawn[publisher, instance, sequence] = None
        for row in filterfalse(is_note, recovered.retained):
            publisher, instance, sequence, time_us, until_us, settled, payload, key, version = row
            entry_id = (publisher, instance, sequence)
            expires_ms = None
            if until_us is not None:
                left_us = min(until_us - now_us, until_us - time_us)
                if left_us <= 0:
                    self._write(RemoveRetained(*entry_id))
                    continue
                expires_ms = now_ms + -(-left_us // 1000)  # rounded up
            self._put(entry_id, RetainedEntry(time_us, until_us, expires_ms, settled, payload, True, key, version))
        for entry_id, note in stored_notes(recovered, OlderValues).items():
            if entry_id in self._entries:
                self._entries[entry_id].older = note.sequences
            else:
                self._remove_note(entry_id)

    def _put(self, entry_id: EntryId, entry: RetainedEntry) -> None:
        self._entries[entry_id] = entry
        self.index.add(entry_id, attributes_of(entry.payload))
        self._count(entry_id, entry, 1)
        if entry.expires_ms is not None:
            self._expiring.add((entry.expires_ms, entry_id))
        if not entry.decided:
            self._undecided.setdefault(entry.key, {})[entry_id] = None
        elif entry.key:
            self._holders[entry.key] = entry_id

    def _count(self, entry_id: EntryId, entry: RetainedEntry, step: int) -> None:
        user, size = _sharer(entry_id, entry), entry.size
        self._usage.change(user, entry_id[0], size, step)
        if entry.decided:
            self._decided_usage.change(user, entry_id[0], size, step)

    def remove(self, entry_id: EntryId) -> bool:
        """Remove a publication from memory and disk; return whether it existed."""
        entry = self._entries.pop(entry_id, None)
        if entry is None:
            return False
        self.index.remove(entry_id, attributes_of(entry.payload))
        self._count(entry_id, entry, -1)
        if entry.expires_ms is not None:
            self._expiring.remove((entry.expires_ms, entry_id))
        if not entry.decided:
            self._leave_undecided(entry_id, entry)
        elif entry.key and self._holders.get(entry.key) == entry_id:
            del self._holders[entry.key]
        self._unsave(entry_id, entry)
        return True

    # Replacing keys ---------------------------------------------------------------------------------------------------

    def _leave_undecided(self, entry_id: EntryId, entry: RetainedEntry) -> None:
        undecided = self._undecided[entry.key]
        del undecided[entry_id]
        if not undecided:
            del self._undecided[entry.key]
        self.decisions += 1

    def decide(self, entry_id: EntryId, version: int) -> None:
        """Assign a version to a publication, persist it, and remove the local publication that it replaces."""
        entry = self._entries[entry_id]
        if not entry.decided:
            self._leave_undecided(entry_id, entry)
            entry.decided = True
            self._decided_usage.change(_sharer(entry_id, entry), entry_id[0], entry.size, 1)
        self.remove_replaced(entry.key, version, entry_id)
        entry.version, entry.saved = version, False
        self._holders[entry.key] = entry_id
        self._save(entry_id, entry)

    def may_overwrite(self, entry_id: EntryId, entry: RetainedEntry) -> bool:
        """Return whether the key's holder is an earlier publication of this publisher, and no limit is near."""
        holder = self._holders.get(entry.key)
        return holder is not None and precedes(holder, entry_id) and self.bytes + entry.size <= self._settings.bytes

    def overwrite(self, entry_id: EntryId, entry: RetainedEntry, version: int) -> None:
        """Make a new publication the holder of its key, as `add` and `decide` together would."""
        self.remove(self._holders[entry.key])
        entry.version, entry.decided = version, True
        self._put(entry_id, entry)
        self._save(entry_id, entry)

    def remove_replaced(self, key: str, version: int, by: EntryId) -> None:
        """Remove the key's retained messages that are replaced by the publication `by`, which has this version."""
        holder = self._holders.get(key)
        if holder is not None and holder != by and self._entries[holder].version < version:
            self.remove(holder)
        for entry_id in list(self._undecided.get(key, ())):
            if precedes(entry_id, by):
                self.remove(entry_id)
                self.superseded.add(entry_id)
            elif 0 < self._entries[entry_id].version < version:  # only a handover is undecided with a version
                self.remove(entry_id)

    def has_successor(self, key: str, entry_id: EntryId) -> bool:
        """Return whether the store has a later publication from the same publisher under this replacing key."""
        others = (self._holders.get(key), *self._undecided.get(key, ()))
        return any(other is not None and precedes(entry_id, other) for other in others)

    def is_undecided(self, entry_id: EntryId) -> bool:
        entry = self._entries.get(entry_id)
        return entry is not None and not entry.decided

    def version(self, entry_id: EntryId) -> int:
        """Return a publication's version, or 0 if it has none or is not stored."""
        entry = self._entries.get(entry_id)
        return 0 if entry is None else entry.version

    def holder(self, key: str) -> KeyHolder | None:
        """Return the current retained message under this replacing key, ignoring any that await a version."""
        entry_id = self._holders.get(key)
        if entry_id is None:
            return None
        entry = self._entries[entry_id]
        return KeyHolder(entry.version, *entry_id, entry.payload)

    def holders(self) -> list[tuple[str, EntryId, int]]:
        """Return (key, publication id, version) for the current retained message under every key."""
        return [(key, entry_id, self._entries[entry_id].version) for key, entry_id in self._holders.items()]

    def handed_over(self, entry_id: EntryId) -> None:
        """Delete a publication from disk once another connection point has persisted it. It stays in memory."""
        entry = self._entries.get(entry_id)
        if entry is not None:
            self._unsave(entry_id, entry)

    def take_back(self) -> None:
        """Persist the keyed publications that were handed over. A peer that finds one here may delete its own copy."""
        for entry_id in self._holders.values():
            self._save(entry_id, self._entries[entry_id])

    def _unsave(self, entry_id: EntryId, entry: RetainedEntry) -> None:
        if entry.saved:
            entry.saved = False
            self._write(RemoveRetained(*entry_id))
            if entry.older:
                self._remove_note(entry_id)

    def withdraw(
        self,
        publisher: str,
        instances: list[int] | None,
        sequence: int,
        on_removed: Callable[[EntryId, RetainedEntry], None] | None = None,
    ) -> list[int]:
        """Remove a publisher's publications with this sequence and add tombstones; return the affected instances.

        Args:
            instances: The publisher's instances; None for all that have a stored publication with this sequence.
        """
        if instances is None:
            known = takewhile(lambda origin: origin[0] == publisher, self._origins_from(publisher))
            instances = [instance for _, instance in known if (publisher, instance, sequence) in self._entries]
        for instance in instances:
            entry_id = (publisher, instance, sequence)
            if on_removed is not None and entry_id in self._entries:
                on_removed(entry_id, self._entries[entry_id])
            self.remove(entry_id)
            self._withdrawn[entry_id] = None
            self._withdrawn.move_to_end(entry_id)
            self._write(SaveWithdrawal(*entry_id))
            if len(self._withdrawn) > WITHDRAWALS_REMEMBERED:
                oldest, _ = self._withdrawn.popitem(last=False)
                self._write(RemoveWithdrawal(*oldest))
        return instances

    def _origins_from(self, publisher: str) -> Iterator[tuple[str, int]]:
        """Yield each stored (publisher, instance) once, in order, starting at this publisher's name."""
        start = (publisher, _LOWEST, 0)
        while (first := next(self._entries.irange(start), None)) is not None:
            publisher, instance, _ = first
            yield publisher, instance
            start = (publisher, instance + 1, _LOWEST)  # skip the rest of this instance

    def origins(self, prefix: str) -> list[tuple[str, int]]:
        """Return (publisher, instance) for all publishers whose name starts with the prefix."""
        return list(takewhile(lambda origin: origin[0].startswith(prefix), self._origins_from(prefix)))

    def _ids_of(self, publisher: str, instance: int) -> list[EntryId]:
        return list(self._entries.irange((publisher, instance, 0), (publisher, instance + 1, _LOWEST)))

    def of_instance(self, publisher: str, instance: int) -> list[RetainedEntry]:
        """Return the publications of one publisher instance, oldest first."""
        return [self._entries[entry_id] for entry_id in self._ids_of(publisher, instance)]

    def remove_all(self, publisher: str, instance: int) -> None:
        """Remove all publications of one publisher instance."""
        for entry_id in self._ids_of(publisher, instance):
            self.remove(entry_id)

    def settle(self, publisher: str, instance: int, first: int, last: int) -> bool:
        """Mark a range of sequences as fully delivered and persist them; return whether any needs that second write."""
        needs_write = False
        for entry_id in self._entries.irange((publisher, instance, first), (publisher, instance, last)):
            entry = self._entries[entry_id]
            if entry.is_single_reading:
                entry.settled = True
                continue
            needs_write = True
            if entry.older:
                entry.older = ()
                self._remove_note(entry_id)
            if not entry.settled:
                entry.saved = False  # its record must be updated
            entry.settled = True
            self._save(entry_id, entry)
        return needs_write

    def finish(self, publisher: str, instance: int) -> None:
        """Mark the publications of a finished publisher instance, none of which can still be in flight."""
        for entry_id in self._ids_of(publisher, instance):
            entry = self._entries[entry_id]
            # It is unsettled if the acknowledgement arrived after the publisher had disconnected.
            if entry.saved and not entry.settled:  # one that was handed over must not return to the disk
                _, _, sequence = entry_id
                self.settle(publisher, instance, sequence, sequence)
            entry.settled = entry.is_final = True

    def expire(self, now_ms: int) -> int:
        """Remove up to EXPIRED_AT_ONCE expired publications; return how many were removed."""
        count = 0
        while self._expiring and self._expiring[0][0] <= now_ms and count < EXPIRED_AT_ONCE:
            self.remove(self._expiring[0][1])
            count += 1
        return count

    def deadline_ms(self) -> Deadline:
        return self._expiring[0][0] if self._expiring else NO_DEADLINE

    def ids_after(self, after: EntryId | None) -> Iterator[EntryId]:
        """Return the ids of the stored publications after `after`, in order. Do not modify the store meanwhile."""
        ids: Iterator[EntryId] = self._entries.irange(after, inclusive=(False, False))
        return ids

    def entries(self, ids: Iterable[EntryId] | None, now_ms: int) -> Iterator[tuple[EntryId, RetainedEntry]]:
        """Yield the unexpired publications with these ids, or all in order if `ids` is None."""
        for entry_id in self._entries if ids is None else ids:
            entry = self._entries.get(entry_id)
            if entry is not None and (entry.expires_ms is None or entry.expires_ms > now_ms):
                yield entry_id, entry

    def build_index(self, most: int) -> None:
        """Add up to `most` more publications to the attribute index that is being built, if there is one."""
        building = self.index.building
        if building is None:
            return
        ids = list(islice(self.ids_after(building.built_upto), most))
        for entry_id in ids:
            building.add(entry_id, attributes_of(self._entries[entry_id].payload))
            building.built_upto = entry_id
        if len(ids) < most:
            building.is_complete, self.index.building = True, None


def id_of(publication: RetainedPublication | KeyHolder) -> EntryId:
    return publication.publisher, publication.instance, publication.sequence


def precedes(one: EntryId, other: EntryId) -> bool:
    """Return whether both have the same publisher and instance, and `one` has the lower sequence."""
    return one[:2] == other[:2] and one[2] < other[2]


def _sharer(entry_id: EntryId, entry: RetainedEntry) -> str:
    """Return whose share a publication takes. The NGSI server names the user for whom it has stored one."""
    if entry_id[0] == SERVER_CLIENT_ID:
        return f"{SERVER_CLIENT_ID}/{attributes_of(entry.payload).get(NGSI_USER, '')}"
    return sharer_of(entry_id[0])


def outward(entry_id: EntryId, entry: RetainedEntry, now_ms: int) -> RetainedPublication:
    """Convert a stored publication to the form sent between connection points."""
    left_ms = None if entry.expires_ms is None else max(entry.expires_ms - now_ms, 0)
    times = entry.time_us, entry.until_us, left_ms
    older = entry.older_than(entry_id[2]) if entry.older else []
    return RetainedPublication(
        *entry_id, *times, entry.settled, entry.payload, entry.key, entry.version, entry.is_final, older
    )


def inward(publication: RetainedPublication, now_ms: int) -> tuple[EntryId, RetainedEntry]:
    """Convert a publication received from another connection point to its stored form."""
    one = publication
    expires_ms = None if one.left_ms is None else now_ms + one.left_ms
    entry = RetainedEntry(one.time_us, one.until_us, expires_ms, one.settled, one.payload, False, one.key, one.version)
    entry.is_final, entry.older = one.is_final, one.older or ()
    return (one.publisher, one.instance, one.sequence), entry


def well_formed(payload: bytes, limits: ClientLimits) -> bool:
    """Return whether the matchers will accept the payload. This mirrors the validation in `index/batch.py`."""
    try:
        attributes = attributes_of(payload)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError, OverflowError:
        return False
    return _entry_count(payload) <= limits.attributes and _are_within_limits(attributes, limits)


def _entry_count(payload: bytes) -> int:
    """Return the entry count in a MessagePack map's header, which includes duplicate names."""
    first = payload[0]
    if first & 0xF0 == 0x80:  # a fixmap; 0xDE is a map with a 16-bit count, and 0xDF one with a 32-bit count
        return first & 0x0F
    return int.from_bytes(payload[1 : 3 if first == 0xDE else 5], "big")


def _are_within_limits(attributes: Mapping[str, bool | int | float | str | None], limits: ClientLimits) -> bool:
    for name, value in attributes.items():
        if not 1 <= len(name.encode()) <= limits.name_bytes:
            return False
        if type(value) is float and not math.isfinite(value):
            return False
        if type(value) is str and len(value) * 4 > limits.string_bytes and len(value.encode()) > limits.string_bytes:
            return False
    return True
