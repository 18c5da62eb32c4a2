"""Restores the rule state of subscriptions from disk, or from the connection point that a session is migrating from.

During a migration, both connection points receive the matches. The source runs the rules, while the destination buffers
the matches in each subscription's backlog. When the state arrives, the destination skips the readings that the source
has processed, and processes the rest.

If the state is missing or unreadable, the rule starts empty and the client receives a `restarted` result.
"""

from collections.abc import Callable

import msgspec

from cluster.connection_point.journal import Recovered
from cluster.connection_point.queue.marks import SessionMarks
from cluster.connection_point.rules.runner import RuleRunner
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.rule_subscription import MovedRule, RuleSubscription
from cluster.connection_point.state.table import ClientTable
from cluster.errors import FilterError
from cluster.language.limits import WIDEST_LIMITS
from cluster.rules.subscription import read_subscription

type _Action = Callable[[RuleSubscription[Session]], None]
_moved = msgspec.msgpack.Decoder(dict[int, MovedRule]).decode


def moved_rules(session: Session) -> bytes:
    """Serialise the state of all of a session's rules for `RuleResumption.take_over`. Return b"" if it has none."""
    states = {
        number: subscription.moved()
        for number, subscription in session.rule_subscriptions.items()
        if not subscription.awaits_state
    }
    return msgspec.msgpack.encode(states) if states else b""


class RuleResumption:
    """Restores the rules of sessions that were started in another process."""

    def __init__(self, table: ClientTable, rule_runner: RuleRunner) -> None:
        self._table = table
        self._rule_runner = rule_runner

    def restore(self, recovered: Recovered) -> None:
        self._rule_runner.away_since_us = recovered.listening_us
        for saved in recovered.sessions:
            session = self._table.sessions[saved.session]
            # Releases without durable rules do not store `receives` and did not update rule state, so it is stale.
            are_current = session.as_durable.receives is not None
            for subscription in self.open_held(session):
                if subscription.parsed is None:
                    continue
                records = saved.rule_states.get(subscription.number, []) if are_current else []
                try:
                    self._rule_runner.store.read(subscription, records)
                except ValueError, msgspec.DecodeError:
                    self._rule_runner.restart(subscription)
                else:
                    self._rule_runner.schedule(subscription)
        with_rules = [one.as_durable for one in self._table.sessions.values() if one.rule_subscriptions]
        if not with_rules:  # a slot that returns empty must not apply its absence to the rules that then move here
            self._rule_runner.away_since_us = 0
        self._rule_runner.budgets.adjust(has_arrived=any(one.marks is not None for one in with_rules))

    def open_held(self, session: Session) -> list[RuleSubscription[Session]]:
        """Create empty rule state for each subscription of a durable session that is recovered or migrating here."""
        durable = session.as_durable
        for number, held in durable.subscriptions.items():
            try:
                filter, parsed = read_subscription(held.filter, WIDEST_LIMITS)
            except FilterError as error:
                subscription = self._rule_runner.begin(session, number, held.filter, None)
                reason = f"this release cannot read the subscription: {error}"
                subscription.end({"code": "fold", "reason": reason, "limit": None})
            else:
                self._rule_runner.start_lifetime(session, number, held.filter)
                if parsed is not None and not parsed.shared:
                    self._rule_runner.begin(
                        session, number, filter, parsed
                    ).awaits_state = durable.residence.is_arriving
        return list(session.rule_subscriptions.values())

    def take_over(
        self, session: Session, encoded: bytes, marks: SessionMarks, give_retained: _Action | None = None
    ) -> None:
        """Resume a moved session's rules, and process the buffered readings that their state does not include.

        Args:
            encoded: The output of `moved_rules`. A rule without state restarts.
            marks: The readings that the state includes.
            give_retained: Called for a restarted rule that wants the retained messages, before those readings.
        """
        states = _moved(encoded) if encoded else {}
        for subscription in [one for one in session.rule_subscriptions.values() if one.awaits_state]:
            on_restart = give_retained if subscription.awaits_retained else None
            self._resume(subscription, states.get(subscription.number), marks, on_restart)
        self._rule_runner.check_permission(session)

    def _resume(
        self,
        subscription: RuleSubscription[Session],
        state: MovedRule | None,
        marks: SessionMarks,
        on_restart: _Action | None,
    ) -> None:
        session, backlog, number = subscription.session, subscription.backlog, subscription.number
        buffered = [
            one for one in backlog.take() if not marks.covers((number, one.publisher, one.instance, one.sequence))
        ]
        # If the full backlog has dropped a reading that the state does not include, the rule must restart.
        is_whole = all(sequence <= marks.upto(origin) for origin, sequence in backlog.dropped.items())
        subscription.awaits_state = False
        self._rule_runner.store.erase(subscription)
        if subscription.parsed is not None and (state is None or not _load(subscription, state) or not is_whole):
            subscription = self._rule_runner.restart(subscription)
            if on_restart is not None:
                on_restart(subscription)
        self._rule_runner.budgets.adjust(has_arrived=state is not None)
        self._rule_runner.store.changed(subscription)
        self._rule_runner.schedule(subscription)
        initial, guard = session.subscriptions.initials.get(subscription.number), session.guard
        if initial is not None:
            buffered = [one for one in buffered if initial.admits((one.publisher, one.instance), one.sequence)]
        permitted = [one for one in buffered if guard is None or guard.admits(one.time_us, one.payload)]
        self._rule_runner.apply_and_push(subscription, permitted)


def _load(subscription: RuleSubscription[Session], state: MovedRule) -> bool:
    """Load migrated state into a subscription. Return False if it is corrupt or belongs to a different rule."""
    subscription.resume(state.status)
    for arrival in state.backlog:
        subscription.backlog.add(arrival)
    for arrival in state.retained:
        subscription.retained.add(arrival)
    try:
        if subscription.running_rule is not None:
            subscription.running_rule.restore(state.rule_state)
    except ValueError, msgspec.DecodeError:
        return False
    return True
