"""Puts the notifications that an exit point sends (in a Deliver message) into the sessions' queues.

Each session's share passes through four stages: deduplication, filtering, the session's rules, and the queue.

A recovery can deliver a publication twice. Each publisher's publications arrive in order, so a watermark per publisher
and instance identifies duplicates. Notifications of a closed subscription are removed here or from the queue, so that
none reaches the client after Done.
"""

from collections.abc import Collection, Sequence
from operator import itemgetter

import numpy as np

from cluster.connection_point.delivery.deliver_cost import RULE_NS, affordable
from cluster.connection_point.delivery.initial_delivery import record_retransmissions
from cluster.connection_point.delivery.notification_shares import can_merge, merged, shares
from cluster.connection_point.delivery.notification_writer import NotificationWriter
from cluster.connection_point.delivery.prompt_subscribers import PromptSubscribers
from cluster.connection_point.delivery.run_tokens import RunTokens, Token, tokens_of
from cluster.connection_point.delivery.split_messages import SplitMessages, is_forwarder, is_mqtt_subscriber
from cluster.connection_point.hand_back.leavers import FormerMember, LeavingMembers
from cluster.connection_point.journal import Journal, RemovePublisher, SaveWatermarks
from cluster.connection_point.past.replays import Replays
from cluster.connection_point.queue import deduplication
from cluster.connection_point.queue.marks import matches_of
from cluster.connection_point.queue.outbox import Chunk
from cluster.connection_point.queue.recent_publishers import digest_of
from cluster.connection_point.queue.silent_publishers import PointWatermarks
from cluster.connection_point.retained.initial import admitted
from cluster.connection_point.routing.shared_groups import GroupDeliveries, shared_numbers
from cluster.connection_point.rules.audience import (
    SummaryAudience,
    addressed,
    has_results,
    needs_addressing,
    takes_results_only,
    without_internal,
)
from cluster.connection_point.rules.runner import RuleRunner
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.state.whole_messages import MARK, without_forbidden
from cluster.helpers import fast_paths
from cluster.helpers.part_budget import PartBudget
from cluster.messages import Deliver
from cluster.messages.ids import SESSION_MASK
from cluster.wire.parts import divide_deliver
from cluster.wire.sequences import Key

LONG_RUN = 32
"""The average batch size from which deduplication works on whole batches of publications."""
GATHERED_MAX = 32
"""The most small messages that are handled as one, which bounds the time of that step."""
GATHERED_MATCHES = 512
"""The most matches in such a message, because each of them can go into a rule."""
PACED_READINGS = 192
"""A saturated connection point gathers this many readings from the exit points, unless a tick comes first."""

_publisher = itemgetter(0)
_without_token = itemgetter(0, 1, 2)


class NotificationIntake:
    """Distributes incoming notifications to the sessions' queues."""

    def __init__(
        self,
        table: ClientTable,
        counters: Counters,
        watermarks: PointWatermarks,
        journal: Journal,
        tokens: RunTokens,
        rule_runner: RuleRunner,
        replays: Replays,
        writer: NotificationWriter,
        prompt: PromptSubscribers,
        leavers: LeavingMembers,
        rule_keys: int,
    ) -> None:
        self.rule_keys = rule_keys  # the most keys in one rule, which bounds a burst of its results
        self._table = table
        self._counters = counters
        self._watermarks = watermarks
        self._journal = journal
        self._tokens = tokens
        self._rule_runner = rule_runner
        self._replays = replays
        self._writer = writer
        self._prompt = prompt
        self._leavers = leavers
        self._groups = GroupDeliveries()
        self._exit_points: set[int] = set()  # those that have ever sent a message
        self.budget = PartBudget()
        self.gathered: list[Deliver] = []
        self._gathered_tokens: list[Token] = []  # one for each run in `gathered`

    def deliver(self, exit_point: int, message: Deliver) -> tuple[Deliver, Deliver] | None:
        """Add the notifications from an exit point to the sessions' queues.

        They are acknowledged to the exit point, except those that must wait for queue space or for the disk.

        With several exit points, each message has only a few notifications for a session. Such messages are gathered,
        and `deliver_gathered` handles them as one. As in any batch, a queue that blocks then withholds the
        acknowledgements of all that it has taken from them.

        Returns:
            None, or the head and the rest of a message that costs too much. Only the head has been handled.
        """
        self._exit_points.add(exit_point)
        matches = len(message.numbers) // 4
        self.budget.estimated_ns = RULE_NS * matches  # the worst case, which needs no look at the sessions
        may_be_costly = self.budget.estimated_ns > self.budget.limit_ns
        if may_be_costly and (count := affordable(message, self._table, self.budget)) < len(message.run) // 4:
            self.deliver_gathered()
            return self._deliver_head(exit_point, message, count)
        if fast_paths.ENABLED and len(self._exit_points) > 1 and matches <= GATHERED_MATCHES and can_merge(message):
            self.gathered.append(message)
            self._gathered_tokens += tokens_of(exit_point, message)
            if len(self.gathered) >= GATHERED_MAX:
                self.deliver_gathered()
        else:
            self.deliver_gathered()
            self._deliver(message, tokens_of(exit_point, message))
        return None

    def _deliver_head(self, exit_point: int, message: Deliver, count: int) -> tuple[Deliver, Deliver]:
        head, rest = divide_deliver(message, count)
        tokens = tokens_of(exit_point, head)
        if is_run_divided := head.runs[-1] == rest.runs[0]:
            self._tokens.unfinished.add(tokens[-1])
        self._deliver(head, tokens, is_continued=is_run_divided)
        return head, rest

    @property
    def awaits_readings(self) -> bool:
        """Whether the gathered messages are a few readings of different publishers, and so worth adding to."""
        count = len(self._gathered_tokens)
        return len(self.gathered) < count < PACED_READINGS and 4 * count == sum([len(one.run) for one in self.gathered])

    def deliver_gathered(self) -> None:
        """Handle the gathered messages. Call this before any event that must not overtake them."""
        if self.gathered:
            messages, tokens, self.gathered, self._gathered_tokens = self.gathered, self._gathered_tokens, [], []
            self._deliver(merged(messages), tokens)

    def _deliver(self, message: Deliver, tokens: list[Token], *, is_continued: bool = False) -> None:
        """Queue a message's notifications. With `is_continued`, the rest of its last run has yet to come."""
        run_of, sequence_of = memoryview(message.run).cast("I"), memoryview(message.sequence).cast("Q")
        names = list(map(_without_token, message.runs))  # (publisher, instance, time) of each run
        is_addressed = needs_addressing(names)  # whether some runs are only for certain subscribers (`audience.py`)
        if fast_paths.ENABLED and len(run_of) >= LONG_RUN * len(names):
            duplicates = self._watermarks.take_runs(names, run_of, sequence_of)
        else:
            duplicates = self._watermarks.take(map(names.__getitem__, run_of), sequence_of)
        if late := self._watermarks.late(names, run_of, sequence_of):
            late, duplicates = late - duplicates, late | duplicates
        if duplicates:
            self._counters["duplicates"] += len(duplicates)
        sessions, splits = self._table.sessions, SplitMessages(message.splits) if message.splits else None
        # Rules consume most readings without a result. If no publisher waits either, one sync per tick is enough.
        can_wait = message.can_wait and not self._journal.is_due
        unstored: list[int] = []  # the runs whose acknowledgement waits for the disk
        taken: list[int] = []  # those whose watermarks are saved, to detect duplicates after a restart
        summaries = SummaryAudience(message, self._table.placed) if message.summaries else None
        # These two are computed once for all subscribers.
        has_whole_messages = MARK in message.payload
        sole_digest = digest_of(names[0][0]) if len(set(map(_publisher, names))) == 1 else None
        former_members = self._leavers.former
        for number, chunk, runs, chosen in shares(message, names):
            session = sessions.get(number)
            if number in former_members and (former := former_members[number]).is_matched_in(chunk):
                left = former.without_repeats(chunk, session)
                self._hand_back(former, left, [index in duplicates for index in chosen], splits, summaries)
                unstored += runs if former.is_durable else []
            if session is None:
                # A crash would restore the ended session, without these. They wait for no later batch than its end,
                # because a departing connection point may exit after that one.
                if batch := self._journal.gated.get(number):
                    self._tokens.hold_until_batch(batch, [tokens[run] for run in runs])
                continue
            if session.durable is not None:
                # This includes runs of duplicates, whose first copies may not be on disk yet.
                unstored += runs
            if session.subscriptions.replays:
                for_replays = chunk if summaries is None else summaries.addressed(session, chunk)
                parts = [for_replays]
                if splits is not None and is_mqtt_subscriber(self._table, session):
                    parts = splits.restored_for_replays(session, for_replays)
                for part in parts:
                    self._replays.collect(session, part, message.written)
            if message.written or session.subscriptions.serving:
                record_retransmissions(session, chunk, message.written)
            repeated_splits: Collection[int | None] = ()
            if duplicates or session.subscriptions.shared_any or session.queue.marks is not None:
                # A duplicate is not queued, but its first copy may still be beyond the queue's limit. Acknowledging the
                # duplicate at once would unblock the publisher too early.
                known = duplicates - late if late and session.queue.had_marks else duplicates
                new, duplicate_runs = self._deduplicate(session, chunk, runs, chosen, run_of, known)
                if splits is not None:
                    repeated_splits = splits.repeated(chunk, new)
                chunk = new
                if duplicate_runs and not session.is_within_limit:
                    self._tokens.hold_until_admitted(
                        session, session.queue.last, [tokens[one] for one in duplicate_runs]
                    )
                if duplicate_runs:
                    self._prompt.hold(session, None, tokens, duplicate_runs)
            if summaries is not None:
                chunk = summaries.addressed(session, chunk)
            chunk = self._permitted(session, chunk, has_whole_messages)
            if session.durable is not None and chunk.run:
                taken += runs  # even if nothing is queued: a rule often consumes a reading silently
            listed = session.queue.publishers.current
            if chunk.run and listed is not None and (sole_digest is None or sole_digest not in listed):
                publishers = map(_publisher, chunk.runs) if sole_digest is None else [names[0][0]]
                deduplication.received_from(session.queue, publishers)
            chunk = self._filter(session, chunk, is_addressed)
            if session.rule_subscriptions and len(chunk):
                chunk, results = self._rule_runner.take(session, chunk)
                if results is not None:
                    # A durable session gets only what is on disk, so its subscriber now waits for this batch.
                    can_wait &= session.durable is None
                    self._enqueue(session, results, tokens, runs)
            if splits is not None and chunk.run and (is_forwarder(session) or is_mqtt_subscriber(self._table, session)):
                chunk = splits.restored(session, chunk, repeated_splits)
            if (arrival := session.arrival) is not None and chunk.run and arrival.keeps(chunk):
                if self._table.is_mqtt(session) or session.outbox.half_fits(arrival.count, arrival.size):
                    continue
                # The SDK buffers them from now on, within its window. It discards them if the move restarts.
                for chunk in arrival.release(session.guard):
                    self._enqueue(session, chunk, tokens, runs)
                continue
            if chunk.run and (session.durable is not None or not self._writer.send_directly(session, chunk)):
                if is_addressed and session.durable is None and has_results(chunk.runs):
                    session.outbox.allow_published_burst(chunk, self.rule_keys)
                can_wait &= session.durable is None
                self._enqueue(session, chunk, tokens, runs)
        if taken:
            self._journal.write(SaveWatermarks(self._watermarks.of(map(names.__getitem__, sorted(set(taken))))))
        if unstored:
            self._tokens.hold_until_stored(list(map(tokens.__getitem__, sorted(set(unstored)))))
        if can_wait:
            self._journal.postpone()
        self._tokens.received(tokens[:-1] if is_continued else tokens, can_wait=message.can_wait)

    def _hand_back(
        self,
        former: FormerMember,
        chunk: Chunk,
        came_before: list[bool],
        splits: SplitMessages | None,
        summaries: SummaryAudience | None,
    ) -> None:
        """Pass on the notifications for shared subscriptions that their session has left since they were matched."""
        session = former.as_session()
        # What a copy has received is not always passed on, so it must not make a retransmission count as a duplicate.
        new = chunk if former.is_copy else self._groups.deduplicate(session, chunk, came_before)
        repeated_splits = () if splits is None else splits.repeated(chunk, new)
        if summaries is not None:
            new = summaries.addressed(session, new)
        if new.run:
            new = new.only(session.subscriptions.live)
        if splits is not None and new.run:
            new = splits.restored(session, new, repeated_splits)
        self._leavers.arrived(former, new)

    def discard_publishers(self, finished: list[Key]) -> None:
        """Delete the watermarks of publisher instances that will never retransmit."""
        for key in finished:
            self._watermarks.retired.discard(key)
            if self._watermarks.discard(key):
                self._journal.write(RemovePublisher(*key))
        self._replays.publishers_finished(finished)

    def _deduplicate(
        self,
        session: Session,
        chunk: Chunk,
        runs: list[int],
        chosen: Sequence[int],
        run_of: Sequence[int],
        duplicates: set[int],
    ) -> tuple[Chunk, list[int]]:
        """Remove duplicate notifications from a chunk.

        Also returns the runs that contained duplicates, because their originals may still be queued.

        Args:
            runs: The indexes in the message of the chunk's runs.
            chosen: The indexes in the message of the chunk's publications.
            run_of: The run of each publication in the message.
            duplicates: The indexes of the publications that this connection point has received before.
        """
        if session.queue.marks is not None:  # it is moving or has moved, so the watermarks may be ahead or behind
            if session.residence.is_frozen:  # the receiver gets them too
                if session.durable is not None:
                    return chunk.select(np.arange(0)), []
                # An SDK client can still lose its new connection, so only its rules have stopped.
                rules = session.rule_subscriptions
                chunk = chunk.with_hits(np.array([match[0] not in rules for _, match in matches_of(chunk)]))
            new = deduplication.deduplicate(session.queue, chunk, shared_numbers(session))
            if session.subscriptions.shared_any:
                new = self._groups.deduplicate(session, new, None)
            return new, runs if len(new) < len(chunk) else []
        if session.subscriptions.shared_any:
            return self._groups.deduplicate(session, chunk, [index in duplicates for index in chosen]), []
        repeated = sorted({run_of[index] for index in chosen if index in duplicates}) if duplicates else []
        if repeated:
            chunk = chunk.select(np.array([at for at, index in enumerate(chosen) if index not in duplicates], np.int64))
        return chunk, repeated

    def _permitted(self, session: Session, chunk: Chunk, has_whole_messages: bool) -> Chunk:
        """Return the notifications of the session's live subscriptions that its user may receive."""
        subscriptions = session.subscriptions
        if subscriptions.replays and chunk.run:
            chunk = self._replays.others(session, chunk)
        if subscriptions.closed_any and chunk.run:
            chunk = chunk.only(subscriptions.live)
        if session.guard is not None and len(chunk):
            chunk = session.guard.admitted(chunk)
        return without_forbidden(self._table, session, chunk) if has_whole_messages and MARK in chunk.payload else chunk

    def _filter(self, session: Session, chunk: Chunk, is_addressed: bool) -> Chunk:
        """Return the notifications that the session still wants."""
        subscriptions = session.subscriptions
        if is_addressed and len(chunk):
            chunk = without_internal(session, chunk)  # before any test that could probe those attributes
        if session.context_filters is not None and len(chunk):
            chunk = session.context_filters.admitted(chunk)  # this can add matches, so it runs before `addressed`
        if (is_addressed or (session.rule_subscriptions and takes_results_only(session))) and len(chunk):
            chunk = addressed(session, chunk)
        # This comes last, because it records what has arrived live, which must include only what the client receives.
        if subscriptions.initials and len(chunk):
            chunk = admitted(chunk, subscriptions.initials)
        return chunk

    def _enqueue(self, session: Session, chunk: Chunk, tokens: list[Token], runs: list[int]) -> None:
        position = session.queue.push(chunk)
        if session.durable is None:  # a durable session is flushed once the notifications are on disk
            self._table.touched[session.key & SESSION_MASK] = session
        if position and not session.queue.admits(position):
            self._tokens.hold_until_admitted(session, position, [tokens[run] for run in runs])
        self._prompt.hold(session, chunk, tokens, runs)
