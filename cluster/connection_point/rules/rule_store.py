"""Persists the rule state of durable sessions in the slot's database, and reads it back.

A rule's state changes go into the same atomic journal batch as the results it queued and the publishers' watermarks.
Delivery is acknowledged to the exit point only after that batch is on disk. So after a crash, a reading is either
included in the state and dropped as a duplicate, or not included and retransmitted.

Besides the rule's own records (`cluster/rules/records.py`), a subscription has a status record, and one record per
reading in its backlog and per retained message that the rule has yet to process.
"""

import math
from itertools import islice

import msgspec

from cluster.connection_point.journal import Journal, RemoveRule, SaveListening, SaveRule, Write
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.rule_subscription import Backlog, RuleStatus, RuleSubscription
from cluster.messages.ids import SESSION_MASK
from cluster.rules.records import RuleRecord, RuleRecorder
from cluster.rules.rows import RuleInput

STATUS, BACKLOG, RETAINED = b"s", b"b", b"v"  # record keys; the last two are followed by an 8-byte index
LISTENING_US = 5_000_000
"""How often the connection point records on disk that it is alive, while it has durable rules or wills.

After a crash the outage is counted from the last heartbeat, so an alarm can be delayed by up to this long.
"""

_encode = msgspec.msgpack.Encoder().encode
_status = msgspec.msgpack.Decoder(RuleStatus).decode
_arrival = msgspec.msgpack.Decoder(RuleInput).decode


class RuleStore:
    """Tracks which durable rules have changed, and supplies their writes to the journal."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._changed: dict[RuleSubscription[Session], None] = {}
        self.count = 0  # the number of durable rules
        self._heartbeat_us = self._saved_us = 0  # the latest heartbeat, and the latest one written

    def changed(self, subscription: RuleSubscription[Session]) -> None:
        """Mark a subscription's rule state to be written in the current journal batch, if its session is durable."""
        if subscription.session.durable is not None and subscription not in self._changed:
            self._changed[subscription] = None
            self._journal.changed(self)

    def erase(self, subscription: RuleSubscription[Session]) -> None:
        """Delete a subscription's stored rule state. Its next change writes the whole state again."""
        if subscription.session.durable is not None:
            self._changed.pop(subscription, None)
            subscription.recorder, subscription.saved_status = None, b""
            subscription.backlog.saved = subscription.retained.saved = range(0)
            self._journal.write(RemoveRule(subscription.session.durable.number, subscription.number))
            if (replay := subscription.session.subscriptions.replays.get(subscription.number)) is not None:
                replay.save_again()  # its position is among the deleted records

    def heartbeat(self, now_us: int) -> None:
        """Record a heartbeat: this connection point could receive readings at `now_us`."""
        self._heartbeat_us = now_us
        if self.count:
            self.save_heartbeat()

    def save_heartbeat(self) -> None:
        """Store the latest heartbeat if it is due. Durable rules and wills use it to date a crash."""
        if self._heartbeat_us - self._saved_us >= LISTENING_US:
            self._journal.changed(self)

    def next_heartbeat_us(self) -> float:
        """Return the wall-clock time at which `heartbeat` stores the next one."""
        return self._saved_us + LISTENING_US if self.count else math.inf

    def read(self, subscription: RuleSubscription[Session], records: list[RuleRecord]) -> None:
        """Restore a new subscription's rule state from its stored records. Raises ValueError if they are unreadable."""
        rule_records: list[RuleRecord] = []
        backlogs = _backlogs(subscription)
        for key, part, data in records:
            if key == STATUS:
                subscription.resume(_status(data))
            elif (backlog := backlogs.get(key[:1])) is not None:
                backlog.first = int.from_bytes(key[1:]) - len(backlog.readings)  # the indexes are consecutive
                backlog.add(_arrival(data))
            else:
                rule_records.append((key, part, data))
        for one in backlogs.values():
            one.saved = range(one.first, one.first + len(one.readings))
        if subscription.running_rule is not None:
            subscription.recorder = RuleRecorder(subscription.running_rule)
            subscription.recorder.read(rule_records)

    def gather(self) -> tuple[list[Write], None]:
        changed, self._changed = self._changed, {}
        writes: list[Write] = [write for write in map(_changes, changed) if write.removed or write.records]
        if self._heartbeat_us != self._saved_us:
            self._saved_us = self._heartbeat_us
            writes.append(SaveListening(self._saved_us))
        return writes, None

    def on_disk(self, receipt: None) -> None:
        """Do nothing, because the session's queue holds rule results back until they are on disk."""


def _changes(subscription: RuleSubscription[Session]) -> SaveRule:
    """Return the write that saves a subscription's changes since it was last persisted."""
    if subscription.recorder is None and subscription.running_rule is not None:
        subscription.recorder = RuleRecorder(subscription.running_rule)
    removed, records = ([], []) if subscription.recorder is None else subscription.recorder.take()
    status = _encode(subscription.status())
    if status != subscription.saved_status:
        subscription.saved_status = status
        records.append((STATUS, 0, status))
    for kind, backlog in _backlogs(subscription).items():
        saved = backlog.saved
        if saved or backlog.readings:
            # The buffer is a FIFO queue: delete the records that have left its front, and write those new at its end.
            indexes = backlog.saved = range(backlog.first, backlog.first + len(backlog.readings))
            removed += [kind + index.to_bytes(8) for index in range(saved.start, min(saved.stop, indexes.start))]
            newest_first = zip(reversed(indexes), reversed(backlog.readings), strict=True)
            new = islice(newest_first, indexes.stop - saved.stop)
            records += [(kind + index.to_bytes(8), 0, _encode(arrival)) for index, arrival in new]
    return SaveRule(subscription.session.key & SESSION_MASK, subscription.number, removed, records)


def _backlogs(subscription: RuleSubscription[Session]) -> dict[bytes, Backlog]:
    """Return a subscription's buffers by the first byte of their record keys."""
    return {BACKLOG: subscription.backlog, RETAINED: subscription.retained}
