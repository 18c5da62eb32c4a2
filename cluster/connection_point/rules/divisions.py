"""Moves some keys of a condition's part (`cluster/conditions/parts.py`) to a new part at another connection point.

To its receiver, the new part is a migrating durable session (`migration/session_receiver.py`). The *donor*, the part
that gives up the keys and their state, goes through these stages:

    bringing   The receiver subscribes for the keys, and buffers their readings. The donor still processes them.
    held       The receiver has confirmed. The coordinator is asked for a view change, which serves as a barrier.
    flushing   That view change has begun.
    flushed    It has ended, so the receiver has every reading that is not here yet.
    handing    One disk write, the *cut*, removes the keys from the rule, narrows the donor's buckets, and stores the
               keys' state with the publishers' watermarks. Behind the output gate, the donor then stops the moved
               keys' readings, and offers their state to the receiver until the receiver has stored it. The receiver
               skips the buffered readings up to the watermarks.
    taken      The coordinator is asked to list the new part. The donor deletes its copy once the part is listed.

Before the cut, a recovery or a departure cancels the division, and the coordinator proposes it again. A new attempt
starts with an empty buffer, because the old one may lack readings that will be retransmitted. After the cut, the
division completes despite any crash.

The hard case is the order of one key's results, which now have two publishers. The new part queues its results, and
publishes none until the coordinator has recorded that the donor's results up to the cut are acknowledged. That may
take long, so it is reported by whichever connection point has the donor by then.

Neither the donor nor the new part migrates between the cut and the coordinator's listing of the new part. Otherwise a
restarted donor would not know whether the new part had migrated or had never arrived, and could create it twice.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from cluster.conditions.parts import (
    NUMBERS_APART,
    first_buckets,
    part_id,
    part_of,
    parts_of,
    why_undivided,
)
from cluster.conditions.runner import generation_of, part_instance
from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.durable.reservations import RESERVED
from cluster.connection_point.durable.state import SavedState
from cluster.connection_point.journal import Recovered, SaveRule
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.rules.runner import RuleRunner
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.connection_point.state.rule_subscription import MovedRule, RuleStatus, RuleSubscription
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.stored_policy import part_policy
from cluster.language.replay_clauses import split_past
from cluster.messages import (
    COORDINATOR_PEER,
    AboutHandover,
    Again,
    CancelMove,
    ConditionReport,
    Definition,
    PrepareMove,
    Send,
    TransferSession,
)
from cluster.messages.conditions import DividePart, Part, PartReport
from cluster.rules.keys import ALL_BUCKETS
from cluster.wire.sequences import Watermarks

RECORD_KEY: Final = b"g"
"""The key of the donor's rule record that holds a `DivisionCut`."""
KEYS_AT_ONCE = 50_000
"""The approximate maximum of keys per division, which limits how long both connection points pause.

A division always moves at least one bucket, even if that bucket has more keys.
"""
FIRST_POSITION: Final = 2
"""Where a new part's queue starts. The runner takes a `restarted` result at position 1 for an intended one."""

_encode = msgspec.msgpack.encode


class DivisionCut(msgspec.Struct, array_like=True):
    """What a donor stores until the new part is listed."""

    part: Part
    receiver: int  # the slot of the new part's connection point
    handover: int  # identifies this attempt in the messages to and from the receiver
    session: bytes = b""
    """The new session's `SavedState`."""
    marks: list[tuple[str, int, int]] = []  # (publisher, instance, last sequence that `rule_state` includes)
    rule_state: bytes = b""  # the state of the moved keys


@dataclass(slots=True)
class _Division:
    subscription: RuleSubscription[Session]
    cut: DivisionCut
    stage: Literal["bringing", "held", "flushing", "flushed", "handing", "taken"] = "bringing"
    offer: Literal["due", "sent", "accepted"] = "due"
    """The state of the latest PrepareMove."""
    away_since_us: int | None = None
    """When this connection point went down, if it was restarted after the cut."""

    @property
    def is_cut(self) -> bool:
        return self.stage in ("handing", "taken")

    @property
    def client_id(self) -> str:
        return part_id(part_of(self.subscription.session.client_id)[0], self.cut.part.number)


def buckets_of(session: Session) -> int:
    """Return the bit mask of the hash buckets whose keys a condition's session processes."""
    buckets = next((held.policy.part_buckets for held in session.subscription_texts.values()), None)
    return ALL_BUCKETS if buckets is None else buckets


class Divisions:
    """Divides the conditions of one connection point, and reports on their parts to the coordinator.

    Args:
        threshold: The number of keys from which a condition is divided; None for never.
    """

    def __init__(
        self,
        threshold: int | None,
        membership: Membership,
        table: ClientTable,
        out: Output,
        channel: PeerChannel,
        watermarks: Watermarks,
        resident_sessions: ResidentSessions,
        changes: PendingChanges,
        rule_runner: RuleRunner,
    ) -> None:
        self._threshold = threshold
        self._membership = membership
        self._table = table
        self._out = out
        self._channel = channel
        self._watermarks = watermarks
        self._resident_sessions = resident_sessions
        self._journal = resident_sessions.journal
        self._changes = changes
        self._rule_runner = rule_runner
        self.definitions: Mapping[str, Definition] = {}
        self.pending: dict[str, _Division] = {}
        """The divisions, by the client id of their donor."""
        channel.on_restart.append(self._offer_again)

    def restore(self, recovered: Recovered) -> list[tuple[int, int, DivisionCut]]:
        """Remove the cuts from the rules' stored records, and return them for `resume`."""
        cuts = []
        for saved in recovered.sessions:
            for number, records in saved.rule_states.items():
                for index in [index for index, record in enumerate(records) if record[0] == RECORD_KEY]:
                    _, _, encoded = records.pop(index)
                    cuts.append((saved.session, number, msgspec.msgpack.decode(encoded, type=DivisionCut)))
        return cuts

    def resume(self, cuts: list[tuple[int, int, DivisionCut]], away_since_us: int) -> None:
        """Continue the divisions that were cut before a restart. The rules must have been restored."""
        for session, number, cut in cuts:
            subscription = self._table.sessions[session].rule_subscriptions[number]
            subscription.is_dividing = True
            division = _Division(subscription, cut, "handing", away_since_us=away_since_us)
            self.pending[subscription.session.client_id] = division

    # The list of parts ------------------------------------------------------------------------------------------------

    def _definition(self, session: Session) -> Definition | None:
        """Return the definition that a condition's session runs, or None if it is obsolete or not known yet."""
        definition = self.definitions.get(part_of(session.client_id)[0])
        if definition is None or definition.generation != generation_of(session.as_durable.instance):
            return None
        return definition

    def listed(self, session: Session) -> Part | None:
        """Return the coordinator's entry for a condition's session. A part that is new or used up has none."""
        definition, number = self._definition(session), part_of(session.client_id)[1]
        parts = () if definition is None else parts_of(definition)
        return next((one for one in parts if one.number == number), None)

    @property
    def holds_sessions(self) -> bool:
        """Whether a session is between a cut and its listing, so that no session may migrate."""
        sessions = (self._table.sessions[one.number] for one in self._resident_sessions.conditions.values())
        return bool(self.pending) or any(one.is_condition and self.listed(one) is None for one in sessions)

    def look_at(self, session: Session) -> None:
        """Report what the coordinator must know about a running condition's session. Called periodically."""
        definition, view = self._definition(session), self._membership.view
        if definition is None or view is None:
            return
        if not definition.parts and len(view.connection_points) == 1:
            for subscription in session.rule_subscriptions.values():
                subscription.seen = None
            return
        number = part_of(session.client_id)[1]
        for part in definition.parts:
            if part.donor == number and session.as_durable.upto >= part.position:
                self._journal.close_gate()  # or a crash would repeat the donor's results after the new part's
                self._report(definition, "published", part)
        for subscription in session.rule_subscriptions.values():
            subscription.is_part = bool(definition.parts)
            rule = subscription.running_rule
            if definition.parts or self._threshold is None or why_undivided(definition) or rule is None:
                subscription.seen = None
                continue
            # An alarm has no state for a quiet key, so the keys of the readings are counted too.
            seen = subscription.seen = subscription.seen or set()
            if max(len(seen), len(rule.rows), len(rule.clocks)) >= self._threshold:
                self._report(definition, "large", Part(0, ALL_BUCKETS))

    def _report(
        self, definition: Definition, event: Literal["large", "held", "given", "published"], part: Part
    ) -> None:
        self._out.append(Send(COORDINATOR_PEER, PartReport(definition.name, definition.generation, event, part)))

    # Before the cut ---------------------------------------------------------------------------------------------------

    def begin(self, proposal: DividePart) -> None:
        """Start the division that the coordinator proposes, unless it is outdated or the donor is busy."""
        client_id = part_id(proposal.name, proposal.donor)
        durable = self._resident_sessions.find(client_id)
        if durable is None or client_id in self.pending or self._membership.recovering:
            return
        session = self._table.sessions[durable.number]
        owned, subscription = buckets_of(session), next(iter(session.rule_subscriptions.values()), None)
        if generation_of(durable.instance) != proposal.generation or proposal.buckets & ~owned:
            return
        if subscription is None or subscription.running_rule is None or _is_replaying(subscription, or_behind=False):
            return
        keys = max(1, len(subscription.running_rule.rows), len(subscription.running_rule.clocks))
        count = max(1, owned.bit_count() * KEYS_AT_ONCE // keys)  # about this many buckets hold KEYS_AT_ONCE keys
        part = Part(proposal.number, first_buckets(proposal.buckets, min(count, owned.bit_count())), proposal.donor)
        cut = DivisionCut(part, proposal.slot, self._changes.number())
        division = self.pending[client_id] = _Division(subscription, cut)
        self._advance(division)

    def cancel(self) -> None:
        """Cancel the divisions that are not cut yet."""
        for division in [one for one in self.pending.values() if not one.is_cut]:
            self._drop(division)

    def _drop(self, division: _Division) -> None:
        del self.pending[division.subscription.session.client_id]
        self._channel.send(division.cut.receiver, CancelMove(division.cut.handover, division.client_id))

    def view_change(self) -> None:
        """Handle the start of a view change."""
        self._move_on("held", "flushing")

    def flushed(self) -> None:
        """Handle the end of a view change."""
        self._move_on("flushing", "flushed")

    def _move_on(self, stage: str, following: Literal["flushing", "flushed"]) -> None:
        for division in self.pending.values():
            if division.stage == stage:
                division.stage = following

    # The cut ----------------------------------------------------------------------------------------------------------

    def step(self) -> None:
        """Cut at most one division in a round."""
        for division in self.pending.values():
            subscription = division.subscription
            is_ready = division.stage == "flushed" and subscription.running_rule is not None
            if is_ready and not _is_replaying(subscription, or_behind=True):
                self._cut(division)
                self._out.append(Again())
                return

    def _cut(self, division: _Division) -> None:
        subscription, part = division.subscription, division.cut.part
        session, durable, number = subscription.session, subscription.session.as_durable, subscription.number
        marks = (self._watermarks if durable.marks is None else durable.marks).copy()
        for replay in session.subscriptions.replays.values():
            for origin, upto in replay.marks.items():
                marks.raise_to(origin, upto)
        state = SavedState(
            division.client_id,
            part_instance(durable.instance, part.number - (part.donor or 0)),
            durable.expires_s,
            max_deliver=0,  # the runner sets it
            next_position=FIRST_POSITION,
            upto=FIRST_POSITION - 1,
            settled=[],
            window=0,
            unreported={},
            name=durable.name,
            receives=durable.receives,
            context=durable.context,  # the severities (`conditions/edits.py`)
        )
        division.stage, subscription.is_dividing = "handing", True
        division.cut = replace(
            division.cut,
            part=replace(part, position=durable.queue.next - 1),
            session=_encode(state),
            marks=[(*origin, upto) for origin, upto in marks.items() if upto],
            rule_state=self._rule_runner.divide(subscription, part.buckets, _numbers_ahead(part)),
        )
        policy = part_policy(buckets_of(session) & ~part.buckets)
        durable.save_subscription(number, durable.subscriptions[number]._replace(policy=policy))
        self._save(division)
        self._changes.update_member(session, number)
        if division.offer == "accepted":
            self._hand(division)

    def _save(self, division: _Division) -> None:
        subscription, record = division.subscription, (RECORD_KEY, 0, _encode(division.cut))
        self._journal.write(SaveRule(subscription.session.as_durable.number, subscription.number, [], [record]))

    # The receiver and the coordinator ---------------------------------------------------------------------------------

    def _bring(self, division: _Division) -> None:
        cut, number = division.cut, division.subscription.number
        held = division.subscription.session.as_durable.subscriptions[number]
        # The state already includes the past that the condition began with.
        subscription = number, split_past(held.filter)[0].rstrip(), part_policy(cut.part.buckets).text, held.normal_form
        division.offer = "sent"
        message = PrepareMove(
            cut.handover, division.client_id, division.is_cut, FIRST_POSITION + RESERVED, [subscription]
        )
        self._channel.send(cut.receiver, message)

    def _hand(self, division: _Division) -> None:
        cut, subscription = division.cut, division.subscription
        if division.away_since_us is not None and subscription.running_rule is not None:
            cut.rule_state = self._rule_runner.after_outage(
                subscription, cut.rule_state, division.away_since_us, _numbers_ahead(cut.part)
            )
            division.away_since_us = None
            self._save(division)
        moved = MovedRule(RuleStatus(edits=subscription.edits), cut.rule_state, [])
        rule_states = _encode({subscription.number: moved})
        message = TransferSession(
            cut.handover, division.client_id, cut.session, _encode({}), _encode([]), cut.marks, rule_states
        )
        self._channel.send(cut.receiver, message)

    def _offer_again(self, slot: int) -> None:
        for division in self.pending.values():
            if division.cut.receiver == slot:
                division.offer = "due"

    def received(self, answer: AboutHandover) -> bool:
        """Handle a receiver's reply, and return whether it belongs to a division."""
        sought = answer.handover, answer.client_id
        division = next((one for one in self.pending.values() if (one.cut.handover, one.client_id) == sought), None)
        if division is None:
            return False
        if answer.word == "held" and division.offer == "sent":
            division.offer = "accepted"
            if division.stage == "handing":
                self._hand(division)
            elif division.stage == "bringing":
                division.stage = "held"
                self._advance(division)
        elif answer.word == "taken":
            division.stage = "taken"
            self._advance(division)
        elif answer.word == "refused" and not division.is_cut:
            self._drop(division)
        elif answer.word in ("busy", "unknown"):
            division.offer = "due"
        return True

    def advance(self) -> None:
        """Repeat unanswered requests, and finish divisions. Called periodically, and with each list of definitions."""
        for division in list(self.pending.values()):
            self._advance(division)

    def _advance(self, division: _Division) -> None:
        subscription, cut, view = division.subscription, division.cut, self._membership.view
        if subscription.running_rule is None:  # the condition was removed, or has lost its state
            self._drop(division)
        elif (definition := self._definition(subscription.session)) is None:
            pass  # the definition is obsolete or not known yet
        elif division.is_cut and any(one.number == cut.part.number for one in definition.parts):
            del self.pending[subscription.session.client_id]
            subscription.is_dividing = False  # the new part is listed, which completes the division
            self._journal.write(SaveRule(subscription.session.as_durable.number, subscription.number, [RECORD_KEY], []))
        elif view is None or self._membership.recovering:
            pass
        elif cut.receiver not in view.connection_points and not division.is_cut:
            self._drop(division)
        elif cut.receiver not in view.connection_points:  # the receiver has left after the cut, which cannot be undone
            self._out.append(Send(COORDINATOR_PEER, ConditionReport(definition.name, definition.generation, "lost")))
        elif division.stage == "taken":
            self._report(definition, "given", cut.part)
        elif division.offer == "due":
            self._bring(division)
        elif division.stage in ("held", "flushing"):  # a view change can be aborted
            self._report(definition, "held", cut.part)


def _numbers_ahead(part: Part) -> int:
    return (part.number - (part.donor or 0)) * NUMBERS_APART


def _is_replaying(subscription: RuleSubscription[Session], *, or_behind: bool) -> bool:
    """Return whether a rule with `since` or `warm` reads stored publications, or has live ones left to process."""
    replay = subscription.session.subscriptions.replays.get(subscription.number)
    return replay is not None and (replay.is_behind if or_behind else not replay.is_live)
