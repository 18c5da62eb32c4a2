"""Runs the rules of all subscriptions: matches go into a rule (`cluster/rules/`), and only its results are queued.

Rules run after deduplication, so a reading that is retransmitted in a recovery is not counted twice. Results are queued
like other notifications, with flow control and a queue policy; a full queue applies backpressure to the publisher of
the triggering reading.

All rules share a clock that lags wall-clock time by `folding.grace_ms`, so that in-flight readings still count. The
clock stops during a recovery, and for one grace period after it. Timers do not fire while a client's queue is full;
those results are delivered later with their original times. When the wall clock is set, every rule is compensated.
The clock lags further while readings wait inside the broker, and for `silent` a while longer (`wait_allowance.py`).

In the code, `_clock.time_us` is the wall clock, and `clock_us` the rules' clock. The monotonic `_clock.now_ms` reveals
when the wall clock is set. An *outage* lasts from the last heartbeat on disk until readings can arrive after a restart.

A reading passes three steps. `take` unpacks it, `_apply` drops it as a duplicate or buffers it while the rule is not
ready, and `feed` runs the rule on it.

The rule state of a durable session is persisted (`rule_store.py`), and survives crashes and migrations
(`rule_resumption.py`). For other sessions it moves with the client (`migration/memory_cargo.py`), but is lost with the
connection: a client that resubscribes first receives a "restarted" result. Rules also restart when the user's
permission changes, because their state may hold readings that the user may no longer receive.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from heapq import heapify, heappop, heappush
from typing import Any

import numpy as np

from cluster.conditions.asking import accepted_tree
from cluster.conditions.parts import part_of
from cluster.config import Config
from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.journal import Journal
from cluster.connection_point.queue.chunk import Chunk, joined
from cluster.connection_point.rules.forwarders import Forwarders
from cluster.connection_point.rules.lifetimes import Lifetime, Lifetimes
from cluster.connection_point.rules.result_chunks import result_chunk
from cluster.connection_point.rules.rule_budgets import RuleBudgets
from cluster.connection_point.rules.rule_store import RuleStore
from cluster.connection_point.rules.skip_notices import SkipNotices
from cluster.connection_point.rules.wait_allowance import WaitAllowance
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.replay import Replay
from cluster.connection_point.state.rule_subscription import Backlog, RuleSubscription, Taken
from cluster.connection_point.state.table import ClientTable
from cluster.errors import RefusedError
from cluster.helpers import fast_paths
from cluster.helpers.deadlines import Deadline
from cluster.language.evaluate import evaluate
from cluster.messages import RetainedPublication
from cluster.messages.ids import SESSION_MASK
from cluster.messages.relay import FoundProgress
from cluster.payloads.reader import PayloadReader
from cluster.rules.clocks import StepDetector
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import RuleInput, RuleResult, decode_attributes
from cluster.rules.running import RunningRule
from cluster.rules.skips import REASONS
from cluster.rules.table import SUMMARY_FILL
from cluster.uplink.privacy.never import Never
from cluster.wire import columns
from cluster.wire.columns import UINT32, UINT64
from cluster.wire.frames import Done, EmitState, Refused
from cluster.wire.results import EXPIRED, PUBLISHER_PREFIX, publisher_of

NOTHING = Chunk([], b"", b"", b"", b"", b"", b"")
CLOCKS_US = 1_000_000
"""The tolerated clock skew between connection points. Timestamps further in the future are clamped."""
HEAP_SLACK = 64
"""The heap of rule timers is compacted when it has more than four entries per rule, plus this many."""
TIMERS_PER_TICK = 10_000
"""Maximum timers that one rule fires at once. Those of a whole fleet would take longer than `timing.role_lost_ms`."""
STEPS_PER_TICK = 2 * TIMERS_PER_TICK
"""The timers of all rules after which a tick turns to no further rule. The others fire on the next tick."""
RULE_STEPS = 3
"""Turning to a rule counts as this many timers."""
LOGGED_READINGS = 50_000
"""The number of recently processed readings logged for `kittiwake why`, across all clients; about 150 bytes each."""
ROW_US = 5
"""Estimated CPU time to resend a rule's current state for one key, in microseconds."""


def is_migrating(subscription: RuleSubscription[Session]) -> bool:
    """Return whether a rule's state is on its way to or from another connection point."""
    return subscription.awaits_state or subscription.is_dividing or subscription.session.residence.is_frozen


def _may_emit(subscription: RuleSubscription[Session]) -> bool:
    """Return whether a rule has processed all readings that have arrived, and its client's queue has space."""
    session = subscription.session
    is_waiting = subscription.awaits_retained or subscription.awaits_state or session.residence.is_frozen
    return not is_waiting and session.is_within_limit


def _replay_of(subscription: RuleSubscription[Session]) -> Replay | None:
    return subscription.session.subscriptions.replays.get(subscription.number)


def _is_in_past(subscription: RuleSubscription[Session]) -> bool:
    """Return whether a rule runs on stored publications for the first time, so that the wall clock is irrelevant."""
    return (replay := _replay_of(subscription)) is not None and not replay.cursor.is_caught_up


def _is_behind(subscription: RuleSubscription[Session]) -> bool:
    """Return whether a rule's clock follows the publications that its subscription has yet to deliver."""
    return (replay := _replay_of(subscription)) is not None and replay.is_behind


class RuleRunner:
    """Runs the rules of all subscriptions of one connection point."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        counters: Counters,
        config: Config,
        journal: Journal,
        channel: PeerChannel,
        payloads: PayloadReader,
    ) -> None:
        self.store = RuleStore(journal)
        self.lifetimes = Lifetimes()
        self.allowance = WaitAllowance(clock)
        self.notices = SkipNotices(clock, membership, table, out, counters, channel.send)
        self.forwarders = Forwarders(clock, membership, table, out, channel, self._confirm)
        self.away_since_us = 0
        """The wall-clock start of the outage before a restart; 0 once readings can arrive again."""
        self.may_have_erased_readings = True
        """Whether timers wait for the coordinator's first `Serve`, which has the erasures from before the start."""
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._counters = counters
        settings = config.folding
        # The rules' clock lags by this much, so that a lost slice is detected before missing readings fire a timer.
        self.grace_us = 1000 * (settings.grace_ms or max(2000, config.slice_lost_ms + 500))
        self.reconnect_us = 1_000_000 * settings.reconnect_grace_s  # the most time for devices to return
        self.budgets = RuleBudgets(settings)
        self._limits = self.budgets.limits
        self.retained_fills: Callable[[], Iterable[tuple[str, float, str]]] = tuple
        """Returns the use of the limits on retained messages, whose store is created after this object."""
        self._private = {PUBLISHER_PREFIX + name: Never(text, payloads) for name, text in settings.private.items()}
        """The readings that the conditions whose results leave the site must skip, by client id."""
        self.zones: dict[str, bytes] = {}
        """The packed zones in the latest definitions, by the condition's name."""
        self.clock_us = 0
        """The clock that all rules share."""
        self._steps = StepDetector()  # detects jumps of the wall clock
        self._stopped_until_us = 0
        """Rule timers are paused until this wall-clock time."""
        self._due: list[tuple[int, int, RuleSubscription[Session]]] = []
        """The timer heap: (due time, tie-breaker, subscription)."""
        self._taken: Taken = deque(maxlen=LOGGED_READINGS)
        self.active: dict[RuleSubscription[Session], None] | None = None
        """The rules that have run since their limits were last checked; None until the first check."""
        self._tie_breaker = 0  # the last tie-breaker used in `_due`
        self._count = 0  # the number of subscriptions with a rule

    # Subscriptions ---------------------------------------------------------------------------------------------------

    def open(
        self, session: Session, number: int, rule: ParsedRule | None, *, filter: str, again: bool, wants_retained: bool
    ) -> None:
        """Start, replace or remove a subscription's rule. An update that keeps the same rule keeps its state.

        Args:
            filter: The subscription's text before `then`.
            again: The subscription was open on an earlier connection. It restarts, unless its state is migrating here.
            wants_retained: Retained messages are processed first, through `take_retained`.
        """
        former = session.rule_subscriptions.get(number)
        if former is not None and former.running_rule is not None and former.parsed == rule:
            former.filter = filter
            former.running_rule.side_messages.set_filter(filter)
            self.context_changed(session)  # the logged inputs would replay differently with this filter too
            return
        self.close(session, number)
        if rule is not None:
            subscription = self.begin(session, number, filter, rule)
            subscription.awaits_retained = wants_retained
            if again and session.arrival is not None and number not in session.subscriptions.replays:
                subscription.awaits_state = True
            elif again or former is not None:
                self._send_restarted(subscription)

    def begin(self, session: Session, number: int, filter: str, parsed: ParsedRule | None) -> RuleSubscription[Session]:
        """Register a subscription with empty rule state. If `parsed` is None, no rule runs."""
        self._follow_wall_clock()
        if session.connection is not None:
            if self.away_since_us:
                self._end_outage()  # do this first, because the outage must not affect the new rule
            self.store.heartbeat(self._clock.time_us)
        if session.rules_permission is None:
            self._record_permission(session)
        for_rows, for_backlog = self.budgets.of(session)
        replay = session.subscriptions.replays.get(number)
        start_us = self._clock.time_us if replay is None or replay.is_live else replay.cursor.time_us
        running_rule = None
        if parsed is not None:
            running_rule = RunningRule(parsed, start_us, self._limits, for_rows, session.context)
            running_rule.side_messages.set_filter(filter)
            running_rule.is_space_short = partial(self._is_space_short, is_retained=session.is_condition)
            if session.is_condition:  # a part of a divided condition owns only some hash buckets of the keys
                running_rule.buckets = session.subscription_texts[number].policy.part_buckets
                running_rule.use_zones(self.zones.get(part_of(session.client_id)[0], b""))
        backlog, retained = Backlog(for_backlog), Backlog(for_backlog)
        subscription = RuleSubscription(session, number, filter, parsed, running_rule, backlog, retained, self._taken)
        session.rule_subscriptions[number] = subscription
        session.subscriptions.held.set_rule(number, parsed)
        self._count += 1
        self.store.count += session.durable is not None
        self.store.changed(subscription)
        self.schedule(subscription)
        return subscription

    def restart(self, former: RuleSubscription[Session]) -> RuleSubscription[Session]:
        """Discard a subscription's rule state, notify the client, and return the replacement subscription object."""
        session = former.session
        waiting, retained = former.backlog.take(), former.retained.take()
        self.close(session, former.number)
        subscription = self.begin(session, former.number, former.filter, former.parsed)
        subscription.awaits_retained = former.awaits_retained
        subscription.awaits_state = former.awaits_state
        subscription.edits = former.edits
        for one in retained:
            if session.permission.admits(one.payload):
                subscription.retained.add(one)
        if subscription.awaits_state:
            subscription.backlog.dropped["", 0] = 1  # fake a dropped reading, so that the migrated state is rejected
        else:
            self._send_restarted(subscription)
        self.apply_and_push(subscription, [one for one in waiting if session.permission.admits(one.payload)])
        return subscription

    def _send_restarted(self, subscription: RuleSubscription[Session]) -> None:
        assert subscription.running_rule is not None, "it has just begun"
        subscription.running_rule.emitted = 1
        self._counters["fold_restarts"] += 1
        self.push(subscription.session, subscription.number, [RuleResult("restarted", self._clock.time_us, number=1)])

    def send_failures(self, session: Session, numbers: Iterable[int]) -> None:
        """Repeat the "ended" results of these resumed subscriptions, which the client may have missed or discarded."""
        for number in numbers:
            subscription = session.rule_subscriptions.get(number)
            if subscription is not None and subscription.failure is not None:
                self.push(session, number, [RuleResult("ended", self._clock.time_us, values=subscription.failure)])

    def emit_state(self, session: Session, frame: EmitState) -> int:
        """Resend a rule's current state, such as its active alarms. Return the estimated CPU time in microseconds."""
        subscription = session.rule_subscriptions.get(frame.number)
        if subscription is None or subscription.running_rule is None:
            reason = f"subscription {frame.number} has no rule of its own"
            self._out.write(session, Refused(frame.request, "no_rule", reason, None, None))
            return ROW_US
        if not session.is_within_limit:
            reason = "the client's queue is full: read the earlier results first"
            self._out.write(session, Refused(frame.request, "too_many", reason, None, None))
            return ROW_US
        self.store.changed(subscription)
        results = subscription.running_rule.current()
        if results:
            self.push(session, frame.number, results, initial=True)
        self._out.write(session, Done(frame.request))
        return ROW_US * (1 + len(subscription.running_rule.rows))

    def close(self, session: Session, number: int) -> None:
        """Stop a subscription's rule, and delete its state in memory and on disk."""
        subscription = session.rule_subscriptions.pop(number, None)
        if subscription is not None:
            session.subscriptions.held.set_rule(number, None)
            self._count -= 1
            self.store.count -= session.durable is not None
            self.store.erase(subscription)
            subscription.end()

    def forget(self, session: Session) -> None:
        """Delete all rule state and budgets of a session that has ended."""
        for number in list(session.rule_subscriptions):
            self.close(session, number)
        self.budgets.forget(session)
        self.lifetimes.forget(session)

    def check_permission(self, session: Session) -> None:
        """Restart the session's rules if the user's receive permission has changed since their state was built."""
        if session.residence.is_frozen or (session.durable is not None and session.residence.is_arriving):
            return  # the migration's destination checks once it has the state
        if session.subscriptions.permission is None or session.rules_permission in (None, session.permission.receives):
            return
        self._record_permission(session)
        for subscription in list(session.rule_subscriptions.values()):
            if subscription.running_rule is not None:
                self.restart(subscription)

    def _record_permission(self, session: Session) -> None:
        """Record the receive permission under which the session's rule state is built."""
        if session.durable is None:
            session.receives = session.permission.receives
        else:
            session.durable.receives = session.permission.receives
            session.durable.save()

    def context_changed(self, session: Session) -> None:
        """Snapshot the session's durable rules after the client has changed its `$name` variables.

        A rule's log of inputs would replay differently with the new values.
        """
        for subscription in session.rule_subscriptions.values():
            if subscription.recorder is not None:
                subscription.recorder.drop_steps()
                self.store.changed(subscription)

    def divide(self, subscription: RuleSubscription[Session], buckets: int, numbers_ahead: int) -> bytes:
        """Take the keys in these buckets out of a condition, and return their state for a new part.

        The new part's result numbers start `numbers_ahead` above those of this one.
        """
        assert subscription.running_rule is not None, "the rule is running"
        self.store.changed(subscription)
        return subscription.running_rule.divide(buckets, subscription.running_rule.emitted + numbers_ahead)

    def after_outage(
        self, subscription: RuleSubscription[Session], state: bytes, begin_us: int, numbers_ahead: int
    ) -> bytes:
        """Postpone the timers in a state from `divide` by the outage since `begin_us`, and return that state."""
        assert subscription.running_rule is not None, "the rule is running"
        now_us = self._clock.time_us
        running_rule = RunningRule(subscription.running_rule.parsed, now_us, self._limits)
        running_rule.restore(state)
        running_rule.pause(begin_us or now_us, now_us, min(now_us - begin_us, self.reconnect_us))
        # Set the result number again, because restoring a backup raises the numbers.
        running_rule.emitted = subscription.running_rule.emitted + numbers_ahead
        return running_rule.encoded()

    # Lifetimes -------------------------------------------------------------------------------------------------------

    def start_lifetime(self, session: Session, number: int, text: str) -> str:
        """Apply the `lifetime` in a subscription's text, if any. Return the text that a durable session must store."""
        return self.lifetimes.open(session, number, text, self._clock.time_us)

    def expire(self) -> list[Lifetime]:
        """End the subscriptions whose lifetime has expired, and return those lifetimes.

        Each subscription receives its last results, followed by an "ended" result.
        """
        if self.lifetimes.next_expiry_us() > self._clock.time_us or not self._membership.can_route:
            return []
        due = self.lifetimes.take_due(self._clock.time_us)
        for lifetime in due:
            self.end(lifetime.session, lifetime.number, EXPIRED, lifetime.end_us)
        return due

    def end(self, session: Session, number: int, failure: dict[str, Any], at_us: int | None = None) -> None:
        """Send an "ended" result with this payload, unless the subscription has ended. Timers fire up to `at_us`."""
        subscription = session.rule_subscriptions.get(number)
        if subscription is not None and subscription.running_rule is None:
            return
        # A subscription without a rule gets one that has ended, which discards the matches that are in flight.
        subscription = subscription or self.begin(session, number, session.spelling(number), None)
        results, ended = [], RuleResult("ended", at_us or self._clock.time_us, values=failure)
        if subscription.running_rule is not None:
            results = [] if at_us is None or _is_behind(subscription) else subscription.running_rule.advance(at_us)
            ended.number = subscription.running_rule.emitted + 1
        subscription.end(failure)
        self.store.erase(subscription)
        self.store.changed(subscription)  # stores the failure in place of the state
        self.push(session, number, [*results, ended])

    # Input -----------------------------------------------------------------------------------------------------------

    def take(self, session: Session, chunk: Chunk) -> tuple[Chunk, Chunk | None]:
        """Feed a batch of notifications to their subscriptions' rules.

        Return the notifications of the subscriptions that have no rule, and the rules' results.
        """
        rule_subscriptions = session.rule_subscriptions
        self._follow_wall_clock()
        if fast_paths.ENABLED and chunk.numbers == chunk.numbers[:4] * len(chunk):  # all match the same subscription
            subscription = rule_subscriptions.get(int.from_bytes(chunk.numbers[:4], "little"))
            if subscription is not None and self._may_batch(subscription, chunk):
                emitted = self._apply_batch(subscription, chunk)
                return NOTHING, result_chunk(self._counters, subscription.number, emitted) if emitted else None
        numbers = columns.unpack(UINT32, chunk.numbers)
        has_no_rule = [number not in rule_subscriptions for number in numbers]
        if all(has_no_rule):
            return chunk, None
        results: list[Chunk] = []
        first_match = offset = 0
        for run, sequence, length, matches in zip(
            columns.unpack(UINT32, chunk.run),
            columns.unpack(UINT64, chunk.sequence),
            columns.unpack(UINT32, chunk.lengths),
            columns.unpack(UINT32, chunk.matches),
            strict=True,
        ):
            end_match, end = first_match + matches, offset + length
            payload = chunk.payload[offset:end]
            arrival: RuleInput | None = None
            for number in numbers[first_match:end_match]:
                subscription = rule_subscriptions.get(number)
                if subscription is None:
                    continue
                if arrival is None:
                    publisher, instance, time_us = chunk.runs[run]
                    arrival = RuleInput(publisher, instance, sequence, time_us, payload)
                    attributes = decode_attributes(payload)
                emitted = self._apply(subscription, arrival, attributes)
                if emitted:
                    results.append(result_chunk(self._counters, number, emitted))
            first_match, offset = end_match, end
        rest = chunk.with_hits(np.array(has_no_rule)) if any(has_no_rule) else NOTHING
        return rest, joined(results) if results else None

    def _may_batch(self, subscription: RuleSubscription[Session], chunk: Chunk) -> bool:
        """Return whether `_apply` and `feed` would pass each reading straight to a rule that can take quiet ones."""
        rule = subscription.running_rule
        if rule is None or self.away_since_us:
            return False
        if subscription.awaits_retained or subscription.awaits_state:
            return False
        if self._private and publisher_of(subscription.session.client_id) in self._private:
            return False
        recheck_until_us = subscription.edits.recheck_until_us
        if recheck_until_us and any(time_us < recheck_until_us for _, _, time_us in chunk.runs):
            return False
        return rule.allows_quiet(len(chunk.payload))

    def _apply_batch(self, subscription: RuleSubscription[Session], chunk: Chunk) -> list[RuleResult]:
        runs, payloads = chunk.runs, chunk.payloads()
        arrivals = [
            RuleInput(runs[run][0], runs[run][1], sequence, runs[run][2], payload)
            for run, sequence, payload in zip(
                columns.unpack(UINT32, chunk.run), columns.unpack(UINT64, chunk.sequence), payloads, strict=True
            )
        ]
        readings = zip(arrivals, map(decode_attributes, payloads), strict=True)
        self.store.changed(subscription)
        results: list[RuleResult] = []
        done = 0
        while done < len(arrivals):  # each pass takes quiet readings from `readings`, and then one other
            rule = subscription.running_rule
            if rule is None or (done and not rule.allows_quiet(len(chunk.payload))):  # the other one has changed that
                return results + self._apply_all(subscription, arrivals[done:])
            keys, other = rule.take_quiet(readings, self._clock.time_us + CLOCKS_US)
            if keys:
                subscription.note_all(arrivals[done : done + len(keys)], keys)
                self._count_readings(subscription, len(keys))
            if other is not None:
                results += self._apply(subscription, *other)
            done += len(keys) + 1
        self.schedule(subscription)
        return results

    def _count_readings(self, subscription: RuleSubscription[Session], count: int) -> None:
        self._counters["folded"] += count
        subscription.session.traffic.rule_inputs += count
        if subscription.is_part:
            self._counters["folded_divided"] += count

    def take_retained(
        self, session: Session, number: int, publications: list[RetainedPublication], *, last: bool
    ) -> None:
        """Collect the retained messages for a new subscription's rule, which arrive sorted by publisher.

        After the last batch, or when they exceed the client's memory limit, the rule processes them in time order.
        The buffered live readings follow.
        """
        subscription = session.rule_subscriptions[number]
        self.store.changed(subscription)
        for one in publications:
            subscription.retained.add(RuleInput(one.publisher, one.instance, one.sequence, one.time_us, one.payload))
        if last or not subscription.awaits_retained or not subscription.retained.has_capacity:
            self._feed_retained(subscription)
        if last:
            subscription.awaits_retained = False
            initial = session.subscriptions.initials[number]
            live = [
                one
                for one in subscription.backlog.take()
                if not initial.drops((one.publisher, one.instance), one.sequence)
            ]
            self.apply_and_push(subscription, live)

    def _feed_retained(self, subscription: RuleSubscription[Session]) -> None:
        arrivals = subscription.retained.take()
        if subscription.running_rule is None:
            return
        results: list[RuleResult] = []
        for arrival in sorted(arrivals, key=subscription.running_rule.time_of):
            results += self.feed(subscription, arrival, decode_attributes(arrival.payload), is_retained=True)
        if results:
            for result in results:
                result.late = False  # retained messages predate the rule's clock, so they are not late
            self.push(subscription.session, subscription.number, results, initial=True)

    def apply_and_push(self, subscription: RuleSubscription[Session], arrivals: list[RuleInput]) -> None:
        """Feed buffered readings to a rule, and queue its results for the client."""
        results = self._apply_all(subscription, arrivals)
        if results:
            self.push(subscription.session, subscription.number, results)

    def _apply_all(self, subscription: RuleSubscription[Session], arrivals: list[RuleInput]) -> list[RuleResult]:
        return [result for one in arrivals for result in self._apply(subscription, one, decode_attributes(one.payload))]

    def _apply(
        self, subscription: RuleSubscription[Session], arrival: RuleInput, attributes: dict[str, Any]
    ) -> list[RuleResult]:
        """Feed a live reading to a rule, or buffer it if the rule is waiting for state or retained messages.

        A batch bypasses this method and `feed`, so `_may_batch` must exclude every case that they treat specially.
        """
        if subscription.running_rule is None:
            return []
        self.store.changed(subscription)
        if not (subscription.awaits_retained or subscription.awaits_state):
            return self.feed(subscription, arrival, attributes)
        backlog = subscription.backlog
        backlog.add(arrival)
        if subscription.awaits_state:
            backlog.trim()  # the oldest readings are the most likely to be in the migrated state already
        elif len(backlog.readings) >= self._limits.parts or not backlog.has_capacity:  # `parts` bounds any buffer
            # Retained messages are arriving too slowly because the client is not reading. Give up ordering instead
            # of dropping readings.
            subscription.awaits_retained = False
            self._feed_retained(subscription)
            return self._apply_all(subscription, backlog.take())
        return []

    def feed(
        self,
        subscription: RuleSubscription[Session],
        arrival: RuleInput,
        attributes: dict[str, Any],
        *,
        is_retained: bool = False,
    ) -> list[RuleResult]:
        """Pass one reading to a rule, and return the results. The rule is ended if it exceeds a limit."""
        running_rule = subscription.running_rule
        if running_rule is None:
            return []
        if arrival.time_us < subscription.edits.recheck_until_us and not evaluate(
            accepted_tree(subscription.filter), attributes
        ):
            return []  # it was matched before the condition's filter was edited
        if self.away_since_us:
            self._end_outage()
        self._count_readings(subscription, 1)
        now_us = self._clock.time_us
        if running_rule.parsed.at is None:  # the rule uses acceptance times, not event time
            now_us += CLOCKS_US
        elif is_retained:
            now_us = min(arrival.time_us, now_us)  # the key has been idle since the publication was accepted
        try:
            privacy = self._private.get(publisher_of(subscription.session.client_id)) if self._private else None
            if privacy is not None and privacy.withholds(attributes):
                running_rule.skips.add("private", REASONS["private"])
                results = []
            else:
                waited_us = self.allowance.excused_us(running_rule.parsed.silent or 0)
                results = running_rule.take(arrival, attributes, now_us, waited_us)
        except RefusedError as error:
            subscription.end({"code": error.code, "reason": error.reason, "limit": error.limit})
            self.store.erase(subscription)
            self.store.changed(subscription)  # stores the failure in place of the state
            number = running_rule.emitted + 1
            return [RuleResult("ended", self._clock.time_us, number=number, values=subscription.failure)]
        subscription.note(arrival, running_rule.skips.latest or running_rule.last_key)
        self.schedule(subscription)
        return results

    # Time ------------------------------------------------------------------------------------------------------------

    def _follow_wall_clock(self) -> None:
        """Adjust all rule timers if the system clock has jumped since the last call."""
        step_us = self._steps.step_us(self._clock.time_us, self._clock.now_ms)
        if not step_us:
            return
        self.clock_us = min(self.clock_us, self._clock.time_us - self.grace_us)
        self._stopped_until_us = min(self._stopped_until_us + step_us, self._clock.time_us + self.grace_us)
        self._shift_timers(step_us)

    def stalled(self, length_us: int) -> None:
        """Postpone all rule timers after this process has stalled for `length_us`.

        Call this before the tick. The rules' clock also stops briefly, so that the readings which queued up in the
        sockets meanwhile still count in their period.
        """
        until_us = self._clock.time_us + length_us + min(self.grace_us, length_us // 2)
        self._stopped_until_us = max(self._stopped_until_us, until_us)
        self._shift_timers(length_us, self._clock.time_us)

    def _shift_timers(self, step_us: int, stalled_at_us: int | None = None) -> None:
        if self.away_since_us:
            return  # the step counts as part of the outage
        for subscription in self.running():
            assert subscription.running_rule is not None, "it is running"
            if _is_in_past(subscription):
                continue
            subscription.running_rule.step(step_us, stalled_at_us)
            self.store.changed(subscription)
            self.schedule(subscription)

    def running(self) -> Iterator[RuleSubscription[Session]]:
        for session in self._table.sessions.values():
            for subscription in session.rule_subscriptions.values():
                if subscription.running_rule is not None:
                    yield subscription

    def tick(self) -> None:
        self.notices.tick()
        self.allowance.tick(is_recovering=self._membership.recovering)
        self._follow_wall_clock()
        if self._membership.recovering or self._membership.view is None:
            self._stopped_until_us = self._clock.time_us + self.grace_us
        elif self.away_since_us:
            self._end_outage()
        if not self.away_since_us:
            self.store.heartbeat(self._clock.time_us)
        if self._clock.time_us < self._stopped_until_us or self.may_have_erased_readings:
            return
        self.clock_us = max(self.clock_us, self._clock.time_us - max(self.grace_us, self.allowance.length_us()))
        self._fire_timers()
        self.forwarders.tick()

    def deadline_ms(self) -> Deadline:
        due_us = min(self.lifetimes.next_expiry_us(), self.store.next_heartbeat_us())
        if self._due:
            due_us = min(due_us, max(self._due[0][0] + self.grace_us, self._stopped_until_us))
        return min(
            self._clock.deadline_at(due_us),
            self.notices.deadline_ms(),
            self.allowance.deadline_ms(),
            self.forwarders.deadline_ms(),
        )

    def _clock_of(self, rule: RunningRule) -> int:
        """Return `clock_us`, or an earlier time while a rule with `silent` waits for devices that were held back."""
        lag_us = self.allowance.length_us(rule.parsed.silent or 0)
        return min(self.clock_us, self._clock.time_us - lag_us) if lag_us else self.clock_us

    def _fire_timers(self) -> None:
        to_reschedule = []  # only after the loop, which would otherwise pop a timer that is still due for ever
        steps = 0
        while self._due and self._due[0][0] <= self.clock_us and steps < STEPS_PER_TICK:
            due_us, _, subscription = heappop(self._due)
            rule = subscription.running_rule
            if rule is None or subscription.due_us != due_us:
                continue  # a stale heap entry
            subscription.due_us = None
            to_reschedule.append(subscription)
            if _is_behind(subscription):
                continue  # `rule_past.py` fires its timers
            if due_us > (clock_us := self._clock_of(rule)):
                continue
            if _may_emit(subscription):
                self.store.changed(subscription)
                steps_before = rule.timed_steps
                results = rule.advance(clock_us, TIMERS_PER_TICK)
                steps += RULE_STEPS + rule.timed_steps - steps_before
                if results:
                    self.push(subscription.session, subscription.number, results, has_more=rule.due_us <= clock_us)
            else:
                rule.pause_idle_keys(self._clock.time_us)
        for subscription in to_reschedule:
            self.schedule(subscription)

    def _is_space_short(self, *, is_retained: bool) -> bool:
        """Return whether the limit on keys, or on retained messages if the results are retained, is filling up."""
        fills = [fill for _, fill, _ in self.retained_fills()] if is_retained else []
        return max([self.budgets.rows.key_fill, *fills]) >= SUMMARY_FILL

    def _confirm(self, subscription: RuleSubscription[Session], progress: FoundProgress) -> None:
        """Fire the timers that wait for a gateway or link. Its readings in flight get the usual grace period."""
        rule = subscription.running_rule
        if rule is None or _is_behind(subscription) or is_migrating(subscription) or not _may_emit(subscription):
            return
        self.store.changed(subscription)
        until_us = min(progress.until_us - self.grace_us, self._clock_of(rule))
        if results := rule.confirm(progress.publisher, until_us, is_assumed=progress.is_assumed):
            self.push(subscription.session, subscription.number, results)
        self.schedule(subscription)

    def _end_outage(self) -> None:
        """End the outage after a restart, and postpone the durable rules' timers by its length.

        Devices that retry with exponential backoff can take as long again to reconnect, so `silent` waits for that too.
        """
        begin_us, self.away_since_us = self.away_since_us, 0
        grace_us = min(self._clock.time_us - begin_us, self.reconnect_us)
        self.store.heartbeat(self._clock.time_us)
        self._stopped_until_us = self._clock.time_us + self.grace_us
        for subscription in self.running():
            rule = subscription.running_rule
            if rule is not None and subscription.recorder is not None and not _is_in_past(subscription):
                rule.pause(begin_us, self._clock.time_us, grace_us)
                self.store.changed(subscription)
                self.schedule(subscription)

    def schedule(self, subscription: RuleSubscription[Session]) -> None:
        """After a rule has run, schedule its next timer and the notices about the readings that it skipped."""
        rule = subscription.running_rule
        if rule is None:
            return
        if self.active is not None:
            self.active[subscription] = None
        if rule.skips.counts:
            self.notices.collect(subscription)
        if (rule.timelines or rule.gateways) and rule.awaited:
            self.forwarders.waiting[subscription] = None
        due_us = rule.due_us
        if subscription.due_us is None or due_us < subscription.due_us:
            subscription.due_us = due_us
            self._tie_breaker += 1
            heappush(self._due, (due_us, self._tie_breaker, subscription))
            if len(self._due) > 4 * self._count + HEAP_SLACK:
                # Most heap entries are stale. Drop them, so that they do not keep closed sessions in memory.
                current = ((at_us, order, one) for at_us, order, one in self._due if one.due_us == at_us)
                self._due = [(at_us, order, one) for at_us, order, one in current if one.running_rule is not None]
                heapify(self._due)

    # Results ---------------------------------------------------------------------------------------------------------

    def push(
        self, session: Session, number: int, results: list[RuleResult], *, initial: bool = False, has_more: bool = False
    ) -> None:
        """Queue a rule's results. With `has_more`, the same burst continues on the next tick."""
        chunk = result_chunk(self._counters, number, results, initial=initial)
        if session.durable is None and has_more:
            session.outbox.allow_published_burst(chunk, self._limits.keys)
        elif session.durable is None and len(results) > 1:
            session.outbox.allow_burst(number, chunk)
        (session.durable or session.outbox).push(chunk)
        self._table.touched[session.key & SESSION_MASK] = session

    def gauges(self) -> dict[str, int]:
        """Return the rule metrics: the number of rules and keys, their estimated bytes, and the lag of their clock."""
        behind_us = max(self._clock.time_us - self.clock_us, 0) if self._count and self.clock_us else 0
        return {
            "folds": self._count,
            "fold_rows": self.budgets.rows.keys,
            "fold_bytes": self.budgets.rows.size + self.budgets.backlogs.size,
            "fold_behind_ms": behind_us // 1000,
        }
