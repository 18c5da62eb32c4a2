"""Moves some keys of a condition's part (`cluster/conditions/parts.py`) to a new part at another connection point.

A division is a handover (`migration/handover.py`). To its receiver, the new part is a durable session that arrives. The
*donor* is the part that gives up the keys, and it processes them until the cut.

The cut is one disk write. It removes the keys from the rule, narrows the donor's buckets, and stores the keys' state
with the publishers' watermarks. Once the receiver has taken that, the coordinator is asked to list the new part, and
the donor then deletes its copy. If the handover is cancelled, the coordinator proposes the division again.

The hard case is the order of one key's results, which now have two publishers. The new part queues its results, and
publishes none until the coordinator has recorded that the donor's results up to the cut are acknowledged. That may
take long, so it is reported by whichever connection point has the donor by then.

Neither the donor nor the new part migrates between the cut and the coordinator's listing of the new part. Otherwise a
restarted donor would not know whether the new part had migrated or had never arrived, and could create it twice.
"""

from collections.abc import Mapping
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from cluster.conditions.instances import generation_of, part_instance
from cluster.conditions.parts import (
    NUMBERS_APART,
    first_buckets,
    part_id,
    part_of,
    parts_of,
    why_undivided,
)
from cluster.connection_point.durable.reservations import RESERVED
from cluster.connection_point.durable.state import SavedState
from cluster.connection_point.journal import Recovered, SaveRule
from cluster.connection_point.migration.handover import Cargo, Handovers
from cluster.connection_point.queue.residence import Residence
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.rules.runner import RuleRunner
from cluster.connection_point.state.clock import Clock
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
    ConditionReport,
    Definition,
    Send,
)
from cluster.messages.conditions import DividePart, Part, PartReport
from cluster.messages.handover import DurableCut, DurableOffer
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
    handover: int  # unused, because a restarted donor takes a new number
    session: bytes = b""
    """The new session's `SavedState`."""
    marks: list[tuple[str, int, int]] = []  # (publisher, instance, last sequence that `rule_state` includes)
    rule_state: bytes = b""  # the state of the moved keys


def buckets_of(session: Session) -> int:
    """Return the bit mask of the hash buckets whose keys a condition's session processes."""
    buckets = next((held.policy.part_buckets for held in session.subscription_texts.values()), None)
    return ALL_BUCKETS if buckets is None else buckets


class Division(Cargo):
    """The keys of a condition's part that become a new part."""

    is_durable = True
    is_whole_session = False

    def __init__(self, owner: Divisions, subscription: RuleSubscription[Session], stored: DivisionCut) -> None:
        super().__init__(subscription.session)
        self.residence = Residence()  # the donor itself stays
        self.client_id = part_id(part_of(self.session.client_id)[0], stored.part.number)
        self._owner = owner
        self.subscription = subscription
        self.stored = stored
        self.is_taken = False
        self.away_since_us: int | None = None
        """When this connection point went down, if it was restarted after the cut."""

    def offer(self) -> DurableOffer:
        number = self.subscription.number
        held, policy = self.session.as_durable.subscriptions[number], part_policy(self.stored.part.buckets).text
        # The state already includes the past that the condition began with.
        subscription = number, split_past(held.filter)[0].rstrip(), policy, held.normal_form
        return DurableOffer(FIRST_POSITION + RESERVED, [subscription])

    def must_stay(self) -> bool:
        return self.subscription.running_rule is None

    def may_cut(self) -> bool:
        return not _is_replaying(self.subscription, or_behind=True) and self._owner.take_turn()

    def cut(self) -> None:
        subscription, part, session = self.subscription, self.stored.part, self.session
        durable, number = session.as_durable, subscription.number
        marks = (self._owner.watermarks if durable.marks is None else durable.marks).copy()
        for replay in session.subscriptions.replays.values():
            for origin, upto in replay.marks.items():
                marks.raise_to(origin, upto)
        state = SavedState(
            self.client_id,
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
        subscription.is_dividing = True
        self.stored = replace(
            self.stored,
            part=replace(part, position=durable.queue.next - 1),
            session=_encode(state),
            marks=[(*origin, upto) for origin, upto in marks.items() if upto],
            rule_state=self._owner.rule_runner.divide(subscription, part.buckets, _numbers_ahead(part)),
        )
        policy = part_policy(buckets_of(session) & ~part.buckets)
        durable.save_subscription(number, durable.subscriptions[number]._replace(policy=policy))
        self._save()
        self._owner.changes.update_member(session, number)

    def _save(self) -> None:
        durable, record = self.session.as_durable, (RECORD_KEY, 0, _encode(self.stored))
        durable.journal.write(SaveRule(durable.number, self.subscription.number, [], [record]))

    def export(self) -> DurableCut:
        stored, subscription = self.stored, self.subscription
        if self.away_since_us is not None and subscription.running_rule is not None:
            stored.rule_state = self._owner.rule_runner.after_outage(
                subscription, stored.rule_state, self.away_since_us, _numbers_ahead(stored.part)
            )
            self.away_since_us = None
            self._save()
        rule_states = _encode(
            {subscription.number: MovedRule(RuleStatus(edits=subscription.edits), stored.rule_state, [])}
        )
        return DurableCut(stored.session, _encode({}), [], stored.marks, rule_states)

    def end(self, *, has_moved: bool) -> None:
        self.is_taken = has_moved and self.residence.is_cut
        if self.is_taken:
            self._owner.advance()
        else:
            self._owner.pending.pop(self.session.client_id, None)


class Divisions:
    """Divides the conditions of one connection point, and reports on their parts to the coordinator.

    Args:
        threshold: The number of keys from which a condition is divided; None for never.
    """

    def __init__(
        self,
        threshold: int | None,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        handovers: Handovers,
        watermarks: Watermarks,
        resident_sessions: ResidentSessions,
        changes: PendingChanges,
        rule_runner: RuleRunner,
    ) -> None:
        self._threshold = threshold
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._handovers = handovers
        self.watermarks = watermarks
        self._resident_sessions = resident_sessions
        self._journal = resident_sessions.journal
        self.changes = changes
        self.rule_runner = rule_runner
        self.definitions: Mapping[str, Definition] = {}
        self.pending: dict[str, Division] = {}
        """The divisions whose new part is not listed yet, by the client id of their donor."""
        self._cut_ms = -1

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
            division = self.pending[subscription.session.client_id] = Division(self, subscription, cut)
            division.away_since_us = away_since_us
            division.residence.restore_cut(cut.receiver, [])
        self._handovers.resume(list(self.pending.values()))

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

    def may_move(self, session: Session) -> bool:
        """Return whether a condition's session is neither a donor nor a new part that waits for its listing."""
        return session.client_id not in self.pending and self.listed(session) is not None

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

    def _report(self, definition: Definition, event: Literal["large", "given", "published"], part: Part) -> None:
        self._out.append(Send(COORDINATOR_PEER, PartReport(definition.name, definition.generation, event, part)))

    # Dividing ---------------------------------------------------------------------------------------------------------

    def begin(self, proposal: DividePart) -> None:
        """Start the division that the coordinator proposes, unless it is outdated or the donor is busy."""
        client_id = part_id(proposal.name, proposal.donor)
        durable = self._resident_sessions.find(client_id)
        if durable is None or not durable.residence.is_home or client_id in self.pending or self._membership.recovering:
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
        division = self.pending[client_id] = Division(self, subscription, DivisionCut(part, proposal.slot, 0))
        self._handovers.begin(division, proposal.slot)

    def take_turn(self) -> bool:
        """Claim the one cut that a tick allows, and return whether it was free. A cut pauses the process."""
        is_free, self._cut_ms = self._cut_ms != self._clock.now_ms, self._clock.now_ms
        return is_free

    def advance(self) -> None:
        """Report the parts that have arrived, until they are listed. Called periodically, and with each new list."""
        for division in list(self.pending.values()):
            subscription, part = division.subscription, division.stored.part
            if subscription.running_rule is None:  # the condition was removed, or has lost its state
                self._finish(division)
            elif (definition := self._definition(division.session)) is None:
                pass  # the definition is obsolete or not known yet
            elif division.residence.is_cut and any(one.number == part.number for one in definition.parts):
                self._finish(division)
                self._journal.write(SaveRule(division.session.as_durable.number, subscription.number, [RECORD_KEY], []))
            elif not division.is_taken or not self._membership.can_route:
                pass
            elif self._membership.has_slot(division.stored.receiver):
                self._report(definition, "given", part)
            else:  # the receiver has left after the cut, which cannot be undone
                self._out.append(
                    Send(COORDINATOR_PEER, ConditionReport(definition.name, definition.generation, "lost"))
                )

    def _finish(self, division: Division) -> None:
        del self.pending[division.session.client_id]
        division.subscription.is_dividing = False
        self._handovers.cancel(division.residence)


def _numbers_ahead(part: Part) -> int:
    return (part.number - (part.donor or 0)) * NUMBERS_APART


def _is_replaying(subscription: RuleSubscription[Session], *, or_behind: bool) -> bool:
    """Return whether a rule with `since` or `warm` reads stored publications, or has live ones left to process."""
    replay = subscription.session.subscriptions.replays.get(subscription.number)
    return replay is not None and (replay.is_behind if or_behind else not replay.is_live)
