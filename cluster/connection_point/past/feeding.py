"""Passes the notifications of a subscription with `since` to its rule, its durable queue or its client.

They are passed on only while there is space for them, so they are never dropped and never delay a publisher. In an
ordinary session they bypass the queue, and travel in frames of their own: the client must not mistake them for
duplicates of the later publications that its other subscriptions have received.
"""

from functools import partial

import msgspec
import numpy as np

from cluster.config import Config
from cluster.connection_point.past.originals import with_originals
from cluster.connection_point.queue.chunk import Chunk, joined
from cluster.connection_point.rules import rule_past
from cluster.connection_point.rules.audience import addressed, with_payloads, without_internal
from cluster.connection_point.rules.runner import NOTHING, RuleRunner
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.replay import NEVER_US, Buffer, Replay
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.state.whole_messages import without_forbidden
from cluster.language import decode_normal
from cluster.users.imitations import Imitations, may_imitate
from cluster.wire import columns
from cluster.wire.frames import NotifyPast

DIRECT_COST, QUEUE_COST, RULE_COST = 1, 4, 8
"""The approximate processing time of one notification, in microseconds, for each of the three destinations."""
STORED_COST_MIN = 6
"""The minimum cost of a replayed row, in microseconds, which keeps a replay's frames small.

Decoding a large frame would keep a local client busy on a core that live messages need.
"""


class Feeding:
    """Moves notifications from a subscription's buffers into its session."""

    def __init__(
        self,
        config: Config,
        table: ClientTable,
        out: Output,
        counters: Counters,
        rule_runner: RuleRunner,
        imitations: Imitations,
    ) -> None:
        self._config = config
        self._flow = config.flow
        self._table = table
        self._out = out
        self._counters = counters
        self._rule_runner = rule_runner
        self._imitations = imitations

    @property
    def batch_bytes(self) -> int:
        """The size above which a batch is not extended. A reload can change it."""
        config = self._config
        return min(config.client_limits.frame_bytes, config.durable.queue_bytes, config.flow.queue_bytes) // 8

    def space(self, session: Session, replay: Replay) -> int:
        """Return how many notifications the session accepts now."""
        if session.durable is not None:
            return session.durable.space(replay.number)
        outbox = session.outbox
        if session.residence.is_frozen or session.connection is None:
            return 0
        if replay.number in session.rule_subscriptions:
            is_full = 2 * outbox.queued_bytes >= self._flow.queue_bytes  # the rule's results may fill half the queue
            return 0 if is_full else (self._flow.queue_messages + 1) // 2 - outbox.queued
        is_full = self._table.connections[session.connection].full_ms is not None
        return 0 if is_full or outbox.queued or session.subscriptions.serving else outbox.flight.credit

    def feed(self, session: Session, replay: Replay, buffer: Buffer, space: int, budget_us: int) -> int:
        """Deliver notifications from the front of a buffer, up to its next checkpoint. Return the cost in µs."""
        has_rule = replay.number in session.rule_subscriptions
        plain_cost_us = DIRECT_COST if session.durable is None else QUEUE_COST
        cost_us = RULE_COST if has_rule else plain_cost_us
        cost_us = cost_us if replay.is_live else max(cost_us, STORED_COST_MIN)
        taken = _take(buffer, min(space, budget_us // cost_us + 1), self.batch_bytes)
        if buffer is replay.rows:  # in a live notification, a publisher could have forged the stored message
            taken = with_originals(taken, replay.marks, partial(self._takes_original, session, replay))
        chunk = _new_of(replay, taken)
        replay.save(chunk)
        if may_imitate(chunk.payload):
            chunk = self._without_imitations(session, replay, chunk)
        if session.guard is not None and len(chunk):
            chunk = session.guard.admitted(chunk)
        chunk = without_forbidden(self._table, session, chunk, is_stored=buffer is replay.rows)
        if len(chunk):
            chunk = addressed(session, without_internal(session, chunk))
        if len(chunk):
            self._counters["past_read"] += len(chunk) * (not replay.is_live)
            self._deliver(session, replay, chunk)
        return cost_us * len(taken)

    def _without_imitations(self, session: Session, replay: Replay, chunk: Chunk) -> Chunk:
        """Rename the readings that imitate a condition which was defined after they were stored."""
        held = session.subscriptions.held.get(replay.number)
        if held is None or held.normal_form is None:  # the subscription is being closed
            return chunk
        form, stored = decode_normal(held.normal_form), self._imitations.stored
        return with_payloads(chunk, [stored(one, chunk.runs[run][0], form) for run, _, one in chunk.publications()])

    def _takes_original(self, session: Session, replay: Replay, message: bytes) -> bool:
        is_mqtt = self._table.is_mqtt(session) if session.durable is None else session.durable.mqtt is not None
        return is_mqtt and replay.number not in session.rule_subscriptions and session.permission.admits(message)

    def _deliver(self, session: Session, replay: Replay, chunk: Chunk) -> None:
        if replay.number in session.rule_subscriptions:
            rule_past.take_past(self._rule_runner, session, replay, chunk)
        elif session.durable is not None:
            # `given` marks stored publications, but an MQTT client would see it as the retain flag.
            session.durable.push(chunk, given=not replay.cursor.is_caught_up and session.durable.mqtt is None)
        else:
            self._counters["notifications"] += len(chunk)
            session.outbox.flight.add(len(chunk), chunk.size)
            self._out.write(session, chunk.frame() if self._table.is_mqtt(session) else _frame(replay, chunk, b""))

    def send_cursor(self, session: Session, replay: Replay) -> None:
        """Send the cursor to a client that resumes the subscription itself after a lost connection."""
        if (
            session.durable is None
            and not self._table.is_mqtt(session)
            and replay.number not in session.rule_subscriptions
        ):
            self._out.write(session, _frame(replay, NOTHING, msgspec.msgpack.encode(replay.cursor)))


def _frame(replay: Replay, chunk: Chunk, cursor: bytes) -> NotifyPast:
    return NotifyPast(replay.number, chunk.frame(), not replay.cursor.is_caught_up, cursor)


def _take(buffer: Buffer, count: int, size: int) -> Chunk:
    """Remove up to `count` notifications from a buffer that starts with some."""
    chunks: list[Chunk] = []
    while count and buffer.items and isinstance(chunk := buffer.items[0], Chunk):
        if chunks and chunk.size > size:
            break
        buffer.pop()
        if len(chunk) > count:
            chunk, rest = chunk.split(count)
            buffer.put_back(rest)
        chunks.append(chunk)
        count, size = count - len(chunk), size - chunk.size
    return joined(chunks)


def _new_of(replay: Replay, chunk: Chunk) -> Chunk:
    """Advance the marks, and remove the notifications that were delivered earlier or are after `before`."""
    row_runs = [chunk.runs[run] for run in columns.unpack(columns.UINT32, chunk.run)]
    skipped = replay.marks.take(row_runs, columns.unpack(columns.UINT64, chunk.sequence))
    if replay.is_live and replay.cursor.before_us != NEVER_US:
        skipped.update(
            row for row, (_, _, accepted_us) in enumerate(row_runs) if accepted_us >= replay.cursor.before_us
        )
    if not skipped:
        return chunk
    return chunk.select(np.array([row for row in range(len(chunk)) if row not in skipped], np.int64))
