"""Runs the rule of a subscription with `since` on stored publications, whose times drive the rule's clock."""

from __future__ import annotations

from typing import Any

import msgspec

from cluster.connection_point.delivery.queue.chunk import Chunk
from cluster.connection_point.past.replay import Replay
from cluster.connection_point.records import Session
from cluster.connection_point.rules.rule_subscription import RuleSubscription
from cluster.connection_point.rules.runner import RuleRunner
from cluster.rules.rows import RuleInput, RuleResult
from cluster.wire import columns
from cluster.wire.columns import UINT32, UINT64

_attributes = msgspec.msgpack.Decoder(dict[str, Any])


def take_past(folds: RuleRunner, session: Session, replay: Replay, chunk: Chunk) -> None:
    """Feed notifications to the rule of a subscription with `since`. The rule's clock follows their times."""
    folded = session.folds[replay.number]
    results: list[RuleResult] = []
    for run, sequence, payload in zip(
        columns.unpack(UINT32, chunk.run),
        columns.unpack(UINT64, chunk.sequence),
        columns.cut(chunk.payload, columns.unpack(UINT32, chunk.lengths)),
        strict=True,
    ):
        publisher, instance, time_us = chunk.runs[run]
        if replay.outages:
            results += _pass_outages(folds, folded, replay, time_us)
        results += _advance_past(folds, folded, replay, time_us - folds.grace_us)
        arrival = RuleInput(publisher, instance, sequence, time_us, payload)
        results += folds.feed(folded, arrival, _attributes.decode(payload), is_retained=True)
    _push_past(folds, folded, replay, results)


def reach_cut(folds: RuleRunner, session: Session, replay: Replay, time_us: int, *, is_over: bool) -> None:
    """Advance the rule, if any, of a subscription that has received everything up to this time.

    At the end of its past, a rule with `warm` emits its state.
    """
    folded = session.folds.get(replay.number)
    if folded is None or folded.fold is None:
        return
    results = _pass_outages(folds, folded, replay, time_us)
    results += _advance_past(folds, folded, replay, time_us - folds.grace_us)
    if is_over:
        results += folded.fold.finish(time_us)
    _push_past(folds, folded, replay, results)
    if replay.past.is_warm and not replay.cursor.is_caught_up and (state := folded.fold.current()):
        folds.push(session, replay.number, state, initial=True)


def _pass_outages(
    folds: RuleRunner, folded: RuleSubscription[Session], replay: Replay, time_us: int
) -> list[RuleResult]:
    """Discount the cluster's downtime before `time_us`, as a rule did that was running then.

    A crash leaves no record of its time, so an outage begins at the last stored publication before the restart.
    """
    results: list[RuleResult] = []
    passed_us = 0
    while folded.fold is not None and replay.outages and (end_us := next(iter(replay.outages))) <= time_us:
        begin_us, passed_us = max(replay.outages.pop(end_us), passed_us), end_us
        results += _advance_past(folds, folded, replay, begin_us)
        folded.fold.pause(begin_us, end_us, min(end_us - begin_us, folds.reconnect_us))
        if folded.recorder is not None:
            folded.recorder.drop_steps()
    return results


def _advance_past(
    folds: RuleRunner, folded: RuleSubscription[Session], replay: Replay, clock_us: int
) -> list[RuleResult]:
    if replay.cursor.is_caught_up:
        clock_us = min(clock_us, folds.clock_us)  # the rules' clock waits for retransmissions after a recovery
    if folded.fold is None or folded.fold.due_us > clock_us:
        return []
    if folded.fold.gateways is not None:
        folded.fold.gateways.live_us = clock_us + 1
    return folded.fold.advance(clock_us)


def _push_past(folds: RuleRunner, folded: RuleSubscription[Session], replay: Replay, results: list[RuleResult]) -> None:
    folds.store.changed(folded)
    folds.schedule(folded)
    is_past = not replay.cursor.is_caught_up
    if is_past and replay.past.is_warm and results:
        first, results = results[0].number, [one for one in results if one.what == "ended"]
        if folded.fold is not None:
            folded.fold.emitted = first - 1  # result numbers have no gaps
        for one in results:
            one.number = first
    if results:
        folds.push(folded.session, folded.number, results, initial=is_past)
