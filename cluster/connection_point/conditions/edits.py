"""Applies an edit to a running condition's session, which keeps its rule state (`cluster/rules/carrying.py`).

The coordinator changes the definition but not its generation. Each part of the condition then compares its stored
subscription with the definition. The new subscription, the converted state and the results of the edit are one disk
write, so after a crash the edit has either happened or is found again.

Two things outlast the edit (`LastEdits`). Readings that the old filter has matched may still arrive, and must pass the
new one. Queued results must be published under the permission with which they were computed.

Subscribers can select by severity, so a new severity has another audience too. Each active alarm ends with the former
severity, and starts again with the new one. The session's context, which a condition has no other use for, stores the
latest severities by the number of their first result.

A pause is an edit to the permission PAUSED: the alarms end for their audience, while the rule continues to run. A rule
that was stopped instead would not know afterwards which devices have died or recovered meanwhile.
"""

from collections.abc import Iterable
from functools import lru_cache, partial

from msgspec.structs import replace

from cluster.conditions.asking import accepted_tree
from cluster.conditions.definition import UNRESTRICTED, per_attributes, subscription_text
from cluster.conditions.publication import restricted_attributes
from cluster.conditions.runner import PAUSED, ConditionRunner
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.rules.runner import CLOCKS_US, RuleRunner, is_migrating
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.rule_subscription import LastEdits, RuleSubscription
from cluster.errors import RefusedError
from cluster.language import FilterLimits, encode_normal
from cluster.language.evaluate import evaluate
from cluster.language.expression import is_path
from cluster.language.filter import read_filter
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.replay_clauses import split_past
from cluster.messages import Definition
from cluster.rules.carrying import CarriedState, can_carry, restate_alarms
from cluster.rules.needs import combines_devices
from cluster.rules.parsed import ParsedRule
from cluster.rules.rows import RuleResult
from cluster.rules.subscription import read_subscription
from cluster.rules.windows import NEVER
from cluster.wire.results import SEVERITY_NOTE

KEYS_AT_ONCE = 50_000
"""The most keys that are converted in one round. Twice as many can take longer than `timing.role_lost_ms`."""
PERMISSIONS_KEPT = 8
"""A result that is still queued after this many changes of permission is published like an unrestricted one."""
SEVERITIES_KEPT = 8


def receives_at(session: Session, definition: Definition, number: int) -> str:
    """Return the receive permission under which a condition computed result `number` (NEVER: the latest)."""
    changes = [change for rule in session.rule_subscriptions.values() for change in rule.edits.permissions]
    if not changes:
        return definition.first_receives or definition.receives
    return next((receives for first, receives in reversed(changes) if first <= number), UNRESTRICTED)


def severity_at(session: Session, definition: Definition, number: int) -> str:
    """Return the severity that a condition had when it computed result `number` (NEVER: the latest)."""
    if not (severities := session.as_durable.context):
        return definition.severity
    firsts = sorted(map(int, severities))
    return str(severities[str(max((one for one in firsts if one <= number), default=firsts[0]))])


def record_severity(session: Session, severity: str, first: int) -> None:
    """Store the severity of a condition's results from the number `first` on."""
    durable = session.as_durable
    durable.context[str(first)] = severity
    if len(durable.context) > SEVERITIES_KEPT:
        del durable.context[min(durable.context, key=int)]
    durable.save()


def update_runner(runner: ConditionRunner, session: Session, definition: Definition) -> None:
    """Pass the latest edit to a runner. Before its first result, store the severity with which it has begun."""
    if not session.as_durable.context:
        record_severity(session, runner.definition.severity, 0)
    if definition.first_receives:
        runner.use(definition, partial(receives_at, session, definition), partial(severity_at, session, definition))


def _audience_of(definition: Definition) -> str:
    return PAUSED if definition.is_stopped else definition.receives


@lru_cache(maxsize=4096)
def _subscription_of(definition: Definition) -> tuple[str, ParsedRule | None]:
    assert not definition.zones, "the cache would keep them"
    return read_subscription(subscription_text(definition), WIDEST_LIMITS)


class ConditionEdits:
    """Brings the conditions of one connection point up to date."""

    def __init__(
        self,
        limits: FilterLimits,
        clock: Clock,
        rule_runner: RuleRunner,
        changes: PendingChanges,
    ) -> None:
        self._limits = limits
        self._clock = clock
        self._rule_runner = rule_runner
        self._changes = changes
        self._converted: dict[int, int] = {}
        """The number of keys converted in the latest round, by its time."""

    def use_zones(self, definitions: Iterable[Definition]) -> None:
        """Supply the zones for the rules that begin from now on."""
        self._rule_runner.zones = {one.name: one.zones for one in definitions if one.zones}

    def follow(self, session: Session, definition: Definition, *, may_change: bool) -> bool:
        """Apply the definition if the session runs another one. Return False until it is in force at the matchers.

        Raises:
            FilterError: Together with the definer's permission, the filter is too large or never true.
            RefusedError: The session has too many keys, so the condition must restart.
        """
        subscription = next(iter(session.rule_subscriptions.values()), None)
        if subscription is None or subscription.running_rule is None:
            return True
        subscription.running_rule.use_zones(definition.zones)  # it has none if its stored state was unreadable
        if not definition.first_receives:  # only an edit sets this
            return True
        replay = session.subscriptions.replays.get(subscription.number)
        if replay is not None and not replay.is_live:
            return True  # the edit follows the replay, for which the changes of other conditions must not wait
        filter, parsed = _subscription_of(replace(definition, zones=b""))
        assert parsed is not None, "a condition has a rule"
        rule = subscription.running_rule
        running = subscription.filter, rule.parsed.text, receives_at(session, definition, NEVER)
        converts = running != (filter, parsed.text, _audience_of(definition)) and can_carry(rule.parsed, parsed)
        if converts or severity_at(session, definition, NEVER) != definition.severity:
            if not (may_change and session.may_change) or self._rule_runner.away_since_us or is_migrating(subscription):
                return False
            if converts and len(rule.rows) > KEYS_AT_ONCE:
                raise RefusedError(f"an edit keeps the state of at most {KEYS_AT_ONCE:,} keys in each part")
            keys = self._converted.get(self._clock.now_ms, 0) + min(len(rule.rows), KEYS_AT_ONCE)
            if keys > KEYS_AT_ONCE:
                return False  # this round's budget is used up, so the edit waits for a later round
            self._converted = {self._clock.now_ms: keys}
            if converts:
                subscription = self._apply(subscription, definition, filter, parsed)
            else:
                self._emit(subscription, definition, *restate_alarms(rule, self._clock.time_us))
        # After a change of filter, every reading is rechecked until the matchers have confirmed the new one.
        if subscription.edits.recheck_until_us == NEVER:
            if session.subscriptions.unanswered:
                return False
            subscription.edits = subscription.edits._replace(recheck_until_us=self._clock.time_us + CLOCKS_US)
            self._rule_runner.store.changed(subscription)
        return True

    def _apply(
        self, former: RuleSubscription[Session], definition: Definition, filter: str, parsed: ParsedRule
    ) -> RuleSubscription[Session]:
        assert former.running_rule is not None, "the rule is running"
        session, number, durable = former.session, former.number, former.session.as_durable
        held, (recheck_until_us, permissions) = durable.subscriptions[number], former.edits
        normal_form, admits, keeps_history = held.normal_form, None, True
        if filter != former.filter:
            normal_form = encode_normal(read_filter(filter, self._limits).normal_form)
            admits = partial(evaluate, accepted_tree(filter))
            keeps_history = not combines_devices(former.running_rule.parsed)
            recheck_until_us = NEVER
        receives = receives_at(session, definition, NEVER)
        # Another permission has another audience: the former one needs the alarms' ends, and the new one their starts.
        restates = receives != _audience_of(definition)
        if restates and filter != former.filter:
            restricted = restricted_attributes(definition.receives)
            keeps_history &= restricted <= per_attributes(definition) and not any(map(is_path, restricted))
        state = CarriedState(
            former.running_rule,
            parsed,
            self._clock.time_us,
            admits,
            keeps_history=keeps_history,
            zones=definition.zones,
        )

        past = split_past(held.filter)[1]
        text = f"{filter}then {parsed.text} {'' if past is None else past.text}".rstrip()
        durable.save_subscription(number, held._replace(filter=text))
        self._changes.renew(session, number, normal_form)
        self._rule_runner.close(session, number)
        subscription = self._rule_runner.begin(session, number, filter, parsed)
        assert subscription.running_rule is not None, "it has just begun"
        note = "the condition has stopped" if definition.is_stopped else "the condition was changed"
        severity_note = SEVERITY_NOTE if severity_at(session, definition, NEVER) != definition.severity else ""
        ends, starts = state.load(subscription.running_rule, note=note, restates=note if restates else severity_note)
        if restates:
            change = subscription.running_rule.emitted - len(starts) + 1, _audience_of(definition)
            permissions = (*(permissions or [(0, receives)]), change)[-PERMISSIONS_KEPT:]
        subscription.edits = LastEdits(recheck_until_us, permissions)
        self._rule_runner.schedule(subscription)
        self._emit(subscription, definition, ends, starts)
        return subscription

    def _emit(
        self,
        edited: RuleSubscription[Session],
        definition: Definition,
        ends: list[RuleResult],
        starts: list[RuleResult],
    ) -> None:
        """Queue the results of an edit. The definition's severity applies from the first start."""
        assert edited.running_rule is not None, "the rule is running"
        record_severity(edited.session, definition.severity, edited.running_rule.emitted - len(starts) + 1)
        self._rule_runner.store.changed(edited)
        if ends or starts:
            self._rule_runner.push(edited.session, edited.number, ends + starts)
