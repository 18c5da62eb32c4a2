"""Persists a rule's state as incremental records, so that a reading causes only a small write.

A record is (key, part, bytes). The first byte of the key is the record type:

    HEAD      the rule's text or its digest, clock and result count
    ROW       part 0 is a snapshot of one key's state; parts 1, 2, ... log the inputs applied since
    CLOCK     one key's event time, for a rule with `at`
    TIMELINE  the timeline of one key with forwarded readings
    WAITING   a reading in a reorder buffer
    ZONES     the packed zones of `in_zone`, written once

A small row is rewritten on every change. For a large row, such as a window of 10,000 values, only the inputs (*steps*:
readings and timers) are appended, and are replayed on load. A new snapshot is written when the log is as large as the
row, so the records take at most twice the size of the state.
"""

from collections.abc import Iterable

import msgspec

from cluster.rules.clocks import KeyClock
from cluster.rules.forwarded import Timeline
from cluster.rules.keys import Key
from cluster.rules.rows import RuleInput
from cluster.rules.running import RunningRule
from cluster.rules.saved_state import FORMAT, SavedRuleState
from cluster.rules.table import AnyRow, RowStep, RuleChanges

HEAD, ROW, CLOCK, TIMELINE, WAITING, ZONES = b"h", b"r", b"t", b"u", b"w", b"z"
SMALL_ROW_BYTES = 512
"""A key's state up to this size is always rewritten as a whole, without a log of inputs."""
MAX_STEPS = 1000
"""Maximum number of readings and timers logged after a snapshot of a key's state. This bounds the replay time."""

RuleRecord = tuple[bytes, int, bytes]

_encode = msgspec.msgpack.Encoder().encode
_decode_head = msgspec.msgpack.Decoder(SavedRuleState).decode
_decode_row = msgspec.msgpack.Decoder(AnyRow).decode
_decode_clock = msgspec.msgpack.Decoder(KeyClock).decode
_decode_timeline = msgspec.msgpack.Decoder(Timeline).decode
_decode_steps = msgspec.msgpack.Decoder(list[RowStep]).decode
_decode_waiting = msgspec.msgpack.Decoder(tuple[int, RuleInput]).decode


class _RowLog(msgspec.Struct, gc=False):
    """The space left in the log that follows a large row's snapshot, and the number of the log's last record."""

    bytes_left: int
    steps_left: int = MAX_STEPS
    part: int = 0


class RuleRecorder:
    """Converts the changes to a rule's state into storage records. Initially the whole state counts as changed."""

    def __init__(self, rule: RunningRule) -> None:
        self._running_rule = rule
        waiting: dict[RuleInput, int | None] = {one: at for at, one in rule.waiting()}
        self._changes = rule.table.changes = RuleChanges(
            dict.fromkeys(rule.rows), waiting, dict.fromkeys(rule.clocks), dict.fromkeys(rule.timelines)
        )
        self._logs: dict[Key, _RowLog] = {}
        self._saved_head = b""
        self._has_saved_zones = False

    def read(self, records: Iterable[RuleRecord]) -> None:
        """Restore the rule's state from records that are sorted by key and part.

        Raises:
            ValueError: The records are corrupt, belong to a different rule, or have an unknown format.
        """
        state = None
        steps: dict[Key, list[RowStep]] = {}
        for key, part, data in records:
            kind, name = key[:1], key[1:]
            if kind == HEAD:
                state = _decode_head(data)
            elif state is None:
                raise ValueError("a fold's rows without its head")
            elif kind == WAITING:
                state.waiting.append(_decode_waiting(data))
            elif kind == ZONES:
                state.zones, self._has_saved_zones = data, True
            elif kind == CLOCK:
                state.clocks[name] = _decode_clock(data)
            elif kind == TIMELINE:
                state.timelines[name] = _decode_timeline(data)
            elif part:  # a log record of a ROW
                steps.setdefault(name, []).extend(_decode_steps(data))
            else:
                state.rows[name] = _decode_row(data)
        if state is None or not steps.keys() <= state.rows.keys():
            raise ValueError("a record of the fold is missing")
        self._running_rule.resume(state, steps)
        self._changes.rows.clear()
        if state.format == FORMAT:  # for an older format, these stay marked as changed, so that they are written
            self._changes.clocks.clear()
            self._changes.timelines.clear()
            self._changes.waiting.clear()
        self._logs = {name: _RowLog(0, part=1) for name in steps}  # a nonzero part makes `take` delete the log
        self.drop_steps()  # the logged inputs depend on the limit in the old HEAD record

    def drop_steps(self) -> None:
        """Force a new snapshot of each key that has a log, because a setting that affects log replay has changed."""
        self._changes.rows.update(dict.fromkeys(self._logs))

    def take(self) -> tuple[list[bytes], list[RuleRecord]]:
        """Return the changes since the last call: the keys whose records to delete first, and the records to write."""
        removed: list[bytes] = []
        records: list[RuleRecord] = []
        head = _encode(self._running_rule.head())
        if head != self._saved_head:
            self._saved_head = head
            records.append((HEAD, 0, head))
        if not self._has_saved_zones and (zones := self._running_rule.zones):
            self._has_saved_zones = True
            records.append((ZONES, 0, zones.packed))
        self._collect_rows(removed, records)
        self._collect_times(removed, records)
        return removed, records

    def _collect_rows(self, removed: list[bytes], records: list[RuleRecord]) -> None:
        rows, changes = self._running_rule.rows, self._changes
        if changes.has_new_outage:
            changes.has_new_outage = False
            self.drop_steps()
        for key, steps in changes.rows.items():
            log = self._logs.pop(key, None)
            if log is not None and steps is not None:
                data = _encode(steps)
                log.bytes_left -= len(data)
                log.steps_left -= len(steps)
                if log.bytes_left > 0 and log.steps_left >= 0:
                    log.part += 1
                    self._logs[key] = log
                    records.append((ROW + key, log.part, data))
                    continue
            # The row is small, deleted or has a full log. A new snapshot makes its log obsolete.
            row = rows.get(key)
            if row is None or (log is not None and log.part):
                removed.append(ROW + key)
            if row is not None:
                data = _encode(row)
                records.append((ROW + key, 0, data))
                if len(data) > SMALL_ROW_BYTES:
                    self._logs[key] = _RowLog(len(data))
        changes.rows.clear()

    def _collect_times(self, removed: list[bytes], records: list[RuleRecord]) -> None:
        """Add the changes to the keys' clocks or timelines, and to the readings that wait for their time."""
        changes = self._changes
        if changes.clocks or changes.timelines:
            kind = CLOCK if changes.clocks else TIMELINE
            times = self._running_rule.clocks if changes.clocks else self._running_rule.timelines
            for key in changes.clocks or changes.timelines:  # only a rule with `at` has clocks, and it has no timelines
                if key in times:
                    records.append((kind + key, 0, _encode(times[key])))
                else:
                    removed.append(kind + key)
        for arrival, own_us in changes.waiting.items():
            key = WAITING + _encode((arrival.time_us, arrival.publisher, arrival.instance, arrival.sequence))
            if own_us is None:
                removed.append(key)
            else:
                records.append((key, 0, _encode((own_us, arrival))))
        changes.waiting.clear()
        changes.clocks.clear()
        changes.timelines.clear()
