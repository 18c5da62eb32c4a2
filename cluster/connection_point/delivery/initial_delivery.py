"""Delivers the retained messages to new subscriptions that request them.

The session's outbox is paused until all of them are written, so that they precede live notifications. For a durable
session they go into its queue, which preserves that order even while the client is offline. What was matched before the
subscription or the change of context goes first, because it may have older values of the same keys (`older_values.py`).

An `Initial` (`retained/initial.py`) is one subscription's progress. The methods' `number` is the session's number, and
`initial.number` the subscription's.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import chain, islice, takewhile

from cluster.config import Config
from cluster.connection_point.clients.sweep import Sweep
from cluster.connection_point.delivery.older_values import OlderValues
from cluster.connection_point.delivery.split_messages import forwarder_takes, is_forwarder, is_mqtt_subscriber
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.journal import Journal, SaveWatermarks
from cluster.connection_point.queue import deduplication
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.interface import SessionQueue
from cluster.connection_point.queue.marks import matches_of
from cluster.connection_point.retained.initial import Initial, Origin, frame_of
from cluster.connection_point.retained.retransmissions import Retransmissions
from cluster.connection_point.retained.searches import PAGE_MESSAGES
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.retained.uplink_marks import UplinkMarks
from cluster.connection_point.rules.audience import addressed_retained
from cluster.connection_point.rules.runner import RuleRunner
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.state.whole_messages import retained_without_forbidden
from cluster.helpers.empty import NO_DICT
from cluster.messages import Log, RetainedPublication
from cluster.wire.frames import NotifyValid
from cluster.wire.sequences import Key, Watermarks

SERVED_AT_ONCE = 32
"""Maximum subscriptions per session that fetch retained messages at once. Each may buffer a page per peer."""

PRUNING_MS = 20_000
"""The period in which every session's record of delivered retained messages is pruned once."""


class InitialDelivery:
    """Delivers retained messages to the new subscriptions that are waiting for them."""

    def __init__(
        self,
        config: Config,
        table: ClientTable,
        out: Output,
        counters: Counters,
        watermarks: Watermarks,
        journal: Journal,
        retained: RetainedService,
        rule_runner: RuleRunner,
    ) -> None:
        self._limits = config.client_limits
        self._uplink_marks = UplinkMarks(config)
        self._table = table
        self._out = out
        self._counters = counters
        self._watermarks = watermarks
        self._sweep = Sweep(self._table.sessions, PRUNING_MS)
        self._journal = journal
        self._retained = retained
        self._rule_runner = rule_runner

    def find(self) -> None:
        """Advance the searches for retained messages, wake sessions with results, and answer unpublish requests."""
        self._retained.searches.step()
        if self._retained.warning:
            self._out.append(Log(self._retained.warning))
            self._retained.warning = ""
        if self._retained.searches.found:
            found, self._retained.searches.found = self._retained.searches.found, set()
            for number in sorted({number for number, _ in found}):
                session = self._table.sessions.get(number)
                if session is not None:
                    self._table.touched[number] = session
        if self._retained.withdrawn:
            withdrawn, self._retained.withdrawn = self._retained.withdrawn, []
            for number, answer in withdrawn:
                connection = self._table.connections.get(number)
                if connection is not None and connection.session is not None:
                    self._out.write(connection.session, answer)

    def give(
        self,
        number: int,
        session: Session,
        send_ahead: Callable[[Session], None],
        may_send: Callable[[Session, int, int], bool],
    ) -> None:
        """Write retained messages to the client while it has credit, and request further pages.

        Args:
            send_ahead: Sends the notifications that precede them. While any of those remain, no credit is left.
            may_send: Takes the number and the bytes of the next messages, and returns whether it is the client's turn.
        """
        searches, flight, older = self._retained.searches, session.outbox.flight, self._older_values(session)
        send_ahead(session)
        # Each step runs for several subscriptions before the next one. That is much faster than all steps for one
        # subscription after another, because a short loop stays in the processor's caches.
        for initials in _being_served(session):
            if not flight.credit:
                return
            for initial in initials:
                searches.ask_more(number, initial)
            frames: list[NotifyValid] = []
            for initial in initials:
                while not initial.needs_page and (credit := flight.credit):
                    # An older value could not pass this subscription's retained messages without passing those of
                    # the earlier subscriptions, for which it may be a newer one.
                    if session.outbox.queued and initial.number != next(iter(session.subscriptions.serving)):
                        break
                    if _move_older_values(session, initial, older):
                        self._write(session, frames)
                        send_ahead(session)
                        continue
                    if not may_send(session, *initial.buffered()):
                        self._write(session, frames)
                        return
                    if self._frame_some(session, initial, credit, frames):
                        searches.forget(number, initial)
                        del session.subscriptions.serving[initial.number]
                        session.subscriptions.remember_retained(initial.unsettled())
                        if not initial.prune(self._last_live(session)):
                            _end(session, initial.number)
                        break
                    searches.ask_more(number, initial)
            self._write(session, frames)

    def _write(self, session: Session, frames: list[NotifyValid]) -> None:
        for frame in frames:
            self._out.write(session, frame)
        frames.clear()

    def _frame_some(self, session: Session, initial: Initial, credit: int, frames: list[NotifyValid]) -> bool:
        """Add one frame of buffered retained messages; return whether the subscription now has all of them."""
        batch, skipped = self._take(session, initial, min(credit, PAGE_MESSAGES))
        self._mark(session.queue, (*batch, *skipped))
        if session.guard is not None:
            batch = session.guard.admitted_retained(batch)
        batch = retained_without_forbidden(self._table, session, batch)
        batch = addressed_retained(session, initial.number, batch)
        is_last = initial.is_exhausted
        if initial.number in session.rule_subscriptions:
            self._rule_runner.take_retained(session, initial.number, batch, last=is_last)
            batch = []
        if batch or is_last:
            frames.append(frame_of(initial.number, batch, last=is_last))
        if batch:
            self._counters["valid_given"] += len(batch)
            # as `Chunk.size` counts
            session.outbox.flight.add(len(batch), sum([len(one.payload) + 28 for one in batch]))
        return is_last

    def queue(self, number: int, session: Session, durable: DurableSession) -> None:
        """Add retained messages to a durable session's queue while it has capacity, and request further pages."""
        older = self._older_values(session)
        for initial in chain.from_iterable(_being_served(session)):
            is_served = self._queue_some(session, durable, initial, older)
            while (
                not is_served
                and durable.reservations.has_space(initial.number)
                and self._retained.searches.ask_more(number, initial)
            ):
                is_served = self._queue_some(session, durable, initial, older)
            if is_served:
                self._retained.searches.forget(number, initial)
                durable.reservations.close(initial.number)
                if initial.number in session.rule_subscriptions:
                    self._rule_runner.take_retained(session, initial.number, [], last=True)
                if not initial.prune(self._last_live(session)):
                    _end(session, initial.number)

    def _queue_some(self, session: Session, durable: DurableSession, initial: Initial, older: OlderValues) -> bool:
        """Queue the buffered retained messages; return whether the subscription now has all of them."""
        while not initial.is_exhausted and durable.reservations.has_space(initial.number):
            _move_older_values(session, initial, older)
            batch, skipped = self._take(session, initial, PAGE_MESSAGES)
            if not batch and not skipped:
                break
            for key in self._mark(durable, (*batch, *skipped)):
                # Save the watermark, so that duplicates are detected after a restart.
                self._journal.write(SaveWatermarks({key: self._watermarks.upto(key)}))
            batch = retained_without_forbidden(self._table, session, batch)
            batch = addressed_retained(session, initial.number, batch)
            if session.guard is not None:
                batch = session.guard.admitted_retained(batch)
            if initial.number in session.rule_subscriptions:
                self._rule_runner.take_retained(session, initial.number, batch, last=False)
                batch = []
            durable.reservations.fill(initial.number, batch)
            self._counters["valid_given"] += len(batch)
        return initial.is_exhausted

    def end_fetchers(self, session: Session, durable: DurableSession) -> None:
        """Report the end of each fetcher's retained messages, so that the MQTT connection closes the fetcher.

        The client must have acknowledged them, because closing a subscription discards what is queued for it.
        """
        subscriptions, upto = session.subscriptions, durable.upto
        fetchers = subscriptions.fetchers
        if session.may_change:  # otherwise the Unsubscribe would wait for the move, and the move for its reply
            for number in list(takewhile(lambda number: fetchers[number] <= upto, fetchers)):
                del fetchers[number]
                self._out.write(session, frame_of(number, [], last=True))
            subscriptions.fetchers = fetchers or NO_DICT

    def _older_values(self, session: Session) -> OlderValues:
        return OlderValues(session, is_mqtt=is_mqtt_subscriber(self._table, session))

    def _take(
        self, session: Session, initial: Initial, most: int
    ) -> tuple[list[RetainedPublication], list[RetainedPublication]]:
        def takes_original(message: bytes) -> bool:
            if is_forwarder(session):
                return forwarder_takes(message, initial.normal_form) and session.permission.admits(message)
            is_plain = is_mqtt_subscriber(self._table, session) and initial.number not in session.rule_subscriptions
            return is_plain and session.permission.admits(message)

        limits, wanted = self._limits, _wanted(session, initial)
        chosen, skipped = initial.take(most, limits.frame_bytes // 2, wanted, takes_original, limits.string_bytes)
        return self._uplink_marks.for_subscriber(chosen, is_forwarder=is_forwarder(session)), skipped

    def _mark(self, queue: SessionQueue, publications: Collection[RetainedPublication]) -> dict[Key, None]:
        """Advance the deduplication watermarks past the fully delivered publications, and return their publishers.

        Retransmissions of these publications are then dropped.
        """
        origins: dict[Key, None] = {}
        deduplication.received_from(queue, (one.publisher for one in publications if not one.is_final))
        for one in publications:
            if one.settled and not one.is_final:
                self._watermarks.raise_to((one.publisher, one.instance), one.sequence)
                deduplication.mark(queue, (one.publisher, one.instance), one.sequence)
                origins[one.publisher, one.instance] = None
        return origins

    def _last_live(self, session: Session) -> Callable[[tuple[str, int]], int]:
        """Return a lookup from (publisher, instance) to the last sequence number seen live for this session."""
        marks = session.queue.marks
        return self._watermarks.upto if marks is None else marks.upto

    def forget_given(self, elapsed_ms: int) -> None:
        """Prune the next few sessions' records of delivered retained messages.

        A record is needed only while the publication may still arrive as a live duplicate.
        """
        for session in self._sweep.batch(elapsed_ms):
            for number, initial in list(session.subscriptions.initials.items()):
                if number not in session.subscriptions.serving and not initial.prune(self._last_live(session)):
                    _end(session, number)

    def forget(self, session: Session, number: int) -> None:
        """Cancel the searches for retained messages of a session whose connection has closed."""
        for initial in session.subscriptions.serving.values():
            self._retained.searches.forget(number, initial)


def record_retransmissions(session: Session, chunk: Chunk, written: Iterable[tuple[str, int, int]]) -> None:
    """Record a session's live matches for the subscriptions that await retained messages (`Deliver.written`).

    Call this before anything removes matches, because a missing one counts as proof that it was never delivered.
    """
    last_written = {(publisher, instance): sequence for publisher, instance, sequence in written}
    for _, (number, publisher, instance, sequence) in matches_of(chunk):
        origin, records = (publisher, instance), _retransmitted(session, number)
        if records is not None and (origin in last_written or origin in records):
            records.setdefault(origin, Retransmissions()).add(sequence, last_written.get(origin, 0))
            if session.durable is not None:
                session.durable.save()


def _retransmitted(session: Session, number: int) -> dict[Origin, Retransmissions] | None:
    """Return where a subscription's retransmissions are recorded, or None if it awaits no retained messages."""
    if session.durable is not None and session.residence.is_arriving:
        reservations = session.durable.reservations
        reservations.early = reservations.early or {}
        return reservations.early.setdefault(number, {})
    initial = session.subscriptions.serving.get(number)
    return None if initial is None else initial.retransmitted


def _end(session: Session, number: int) -> None:
    """Delete the record of a subscription's retained messages."""
    initials = session.subscriptions.initials
    del initials[number]
    if not initials:
        initials.clear()  # frees the hash table


def _move_older_values(session: Session, initial: Initial, older: OlderValues) -> bool:
    """Move the older values of the newly found retained messages ahead of them. Return whether there were any."""
    if initial.retransmitted:
        older.drop_superseded(initial)
    results = initial.new_keyed_results()
    if not results or not session.queue.queued:
        return False
    if (filters := session.context_filters) is not None and initial.number in filters.by_number:
        results = [one for one in results if filters.is_owed(initial.number, one)]
    return older.move_ahead(initial, results)


def _being_served(session: Session) -> Iterator[list[Initial]]:
    """Yield batches of the subscriptions whose turn it is to fetch retained messages.

    These are the session's first SERVED_AT_ONCE searching subscriptions. When one finishes, the next takes its place.
    None searches before the matchers have confirmed the earlier ones, or the notifications that pass their retained
    messages could be newer than its results.
    """
    visited: set[int] = set()
    while True:
        asking = takewhile(lambda initial: initial.asking, session.subscriptions.serving.values())
        unvisited = [initial for initial in islice(asking, SERVED_AT_ONCE) if initial.number not in visited]
        if not unvisited:
            return
        visited.update(initial.number for initial in unvisited)
        yield unvisited


def _wanted(session: Session, initial: Initial) -> Callable[[RetainedPublication], bool] | None:
    """Return a predicate that rechecks search results against the client's `$name` values; None if not needed."""
    filters = session.context_filters
    if filters is None or initial.number not in filters.by_number:
        return None
    return partial(filters.takes_retained, initial.number)
