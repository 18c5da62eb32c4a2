"""Runs the rule of a subscription with `since` on stored publications, whose times drive the rule's clock."""

from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.rules.runner import RuleRunner
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.replay import Replay
from cluster.connection_point.state.rule_subscription import RuleSubscription
from cluster.rules.rows import RuleInput, RuleResult, decode_attributes


def take_past(rule_runner: RuleRunner, session: Session, replay: Replay, chunk: Chunk) -> None:
    """Feed notifications to the rule of a subscription with `since`. The rule's clock follows their times."""
    subscription = session.rule_subscriptions[replay.number]
    results: list[RuleResult] = []
    for run, sequence, payload in chunk.publications():
        publisher, instance, time_us = chunk.runs[run]
        if replay.outages:
            results += _pass_outages(rule_runner, subscription, replay, time_us)
        results += _advance_past(rule_runner, subscription, replay, time_us - rule_runner.grace_us)
        arrival = RuleInput(publisher, instance, sequence, time_us, payload)
        results += rule_runner.feed(subscription, arrival, decode_attributes(payload), is_retained=True)
    _push_past(rule_runner, subscription, replay, results)


def reach_cut(rule_runner: RuleRunner, session: Session, replay: Replay, time_us: int, *, is_over: bool) -> None:
    """Advance the rule, if any, of a subscription that has received everything up to this time.

    At the end of its past, a rule with `warm` emits its state.
    """
    subscription = session.rule_subscriptions.get(replay.number)
    if subscription is None or subscription.running_rule is None:
        return
    results = _pass_outages(rule_runner, subscription, replay, time_us)
    results += _advance_past(rule_runner, subscription, replay, time_us - rule_runner.grace_us)
    if is_over:
        results += subscription.running_rule.finish(time_us)
    _push_past(rule_runner, subscription, replay, results)
    if replay.past.is_warm and not replay.cursor.is_caught_up and (state := subscription.running_rule.current()):
        rule_runner.push(session, replay.number, state, initial=True)


def _pass_outages(
    rule_runner: RuleRunner, subscription: RuleSubscription[Session], replay: Replay, time_us: int
) -> list[RuleResult]:
    """Discount the cluster's downtime before `time_us`, as a rule did that was running then.

    A crash leaves no record of its time, so an outage begins at the last stored publication before the restart.
    """
    results: list[RuleResult] = []
    previous_end_us = 0
    outages = replay.outages  # maps the end of each outage to its start
    while subscription.running_rule is not None and outages and (end_us := next(iter(outages))) <= time_us:
        begin_us = max(outages.pop(end_us), previous_end_us)  # outages must not overlap
        previous_end_us = end_us
        results += _advance_past(rule_runner, subscription, replay, begin_us)
        subscription.running_rule.pause(begin_us, end_us, min(end_us - begin_us, rule_runner.reconnect_us))
        if subscription.recorder is not None:
            subscription.recorder.drop_steps()  # forces a snapshot, because the logged inputs lack the outage
    return results


def _advance_past(
    rule_runner: RuleRunner, subscription: RuleSubscription[Session], replay: Replay, clock_us: int
) -> list[RuleResult]:
    if replay.cursor.is_caught_up:
        clock_us = min(clock_us, rule_runner.clock_us)  # the rules' clock waits for retransmissions after a recovery
    if subscription.running_rule is None or subscription.running_rule.due_us > clock_us:
        return []
    if subscription.running_rule.gateways is not None:
        subscription.running_rule.gateways.replay_until_us = clock_us + 1  # no gateway can be asked about the past
    return subscription.running_rule.advance(clock_us)


def _push_past(
    rule_runner: RuleRunner, subscription: RuleSubscription[Session], replay: Replay, results: list[RuleResult]
) -> None:
    rule_runner.store.changed(subscription)
    rule_runner.schedule(subscription)
    is_past = not replay.cursor.is_caught_up
    if is_past and replay.past.is_warm and results:  # `warm` only builds state, so the past's results are discarded
        first_number = results[0].number
        results = [one for one in results if one.what == "ended"]
        if subscription.running_rule is not None:
            subscription.running_rule.emitted = first_number - 1  # result numbers have no gaps
        for one in results:
            one.number = first_number
    if results:
        rule_runner.push(subscription.session, subscription.number, results, initial=is_past)
