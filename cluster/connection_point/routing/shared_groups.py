"""Group membership of shared subscriptions, and their deduplication after a recovery.

A subscription joins a group through its policy, `shared(NAME)`, so the membership is stored and migrated with a durable
session. Its queue uses the drop_oldest policy. The exit point chooses which member receives a publication
(`exit_point/shared_groups.py`). If the group's name ends in `per KEY`, it chooses by that key. The messages of a member
that leaves pass to the others (`hand_back/`).
"""

from collections import OrderedDict
from collections.abc import Collection

import numpy as np

from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.queue.marks import matches_of
from cluster.connection_point.state.records import Session, last_login_of
from cluster.connection_point.stored_policy import digest, shared_policy
from cluster.language.limits import WIDEST_LIMITS
from cluster.messages import GroupMember
from cluster.mqtt.subscribing import carried_text
from cluster.rules.subscription import read_subscription
from cluster.wire.frames import SHARED_POLICY
from cluster.wire.results import NAME_ATTRIBUTE

REMEMBERED = 50_000
"""How many recent notifications of shared subscriptions are tracked for deduplication, at about 250 bytes each."""


def follow_role(session: Session, number: int) -> None:
    """Update a shared subscription's group after its user's role or attributes have changed.

    The matchers are not notified. The stored policy lacks the group name if the name is too long or an earlier release
    stored it. A persistent MQTT session then still has the name in its filter text.
    """
    asked, held = session.subscriptions.asked, session.subscription_texts[number]
    group = held.policy.group
    if group is None or not (name := group.name or carried_text(held.filter)):
        return
    policy = shared_policy(f"{SHARED_POLICY}{name})", session.permission.group_scope)
    if policy.group and policy.group.id == group.id:
        return
    if number in asked:
        asked[number] = asked[number]._replace(policy=policy)
    if isinstance(held, HeldSubscription):  # the session is durable
        session.queue.save_subscription(number, held._replace(policy=policy))


def group_member(session: Session, number: int) -> GroupMember | None:
    """Return a subscription's group membership for the matchers, or None if the subscription is not shared."""
    held = session.subscription_texts.get(number)
    if held is None:
        return None
    if (buckets := held.policy.part_buckets) is not None:  # one part of a divided condition
        rule = read_subscription(held.filter, WIDEST_LIMITS)[1]
        assert rule is not None, "a condition has a rule"
        return GroupMember(group=0, name=0, is_connected=True, per=str(rule.per), buckets=buckets)
    if (partition := held.policy.partition) is not None:
        return GroupMember(group=0, name=0, is_connected=True, per=partition.per, buckets=partition.buckets)
    if (group := held.policy.group) is None:
        return None
    session.subscriptions.shared_any = True
    result_filter = held.filter if NAME_ATTRIBUTE in held.filter else ""
    grant = session.permission.result_grant() if result_filter else None
    return GroupMember(
        group=group.id,
        name=digest(session.client_id),
        is_connected=session.connection is not None,
        result_filter=result_filter,
        result_grant=grant,
        per=group.per,
        session=_identity_of(session),
        login_us=last_login_of(session),
    )


def _identity_of(session: Session) -> int:
    """Return the value of `GroupMember.session`. A durable copy learns its session's name only from the cut."""
    if session.durable is None:
        return session.instance
    return 0 if session.residence.is_arriving else session.durable.name


def shared_numbers(session: Session) -> Collection[int]:
    """Return the numbers of a session's shared subscriptions."""
    own = session.subscriptions
    return {number for number, held in own.held.items() if held.member is not None} if own.shared_any else ()


class GroupDeliveries:
    """The publications that each shared subscription group has recently received at this connection point.

    For an ordinary subscription, a publication is a duplicate if this connection point has seen it before. That test is
    not enough for a group: the first copy may have gone to a member at another connection point that has since crashed.
    """

    def __init__(self) -> None:
        self._given: OrderedDict[tuple[int, str, int, int], None] = OrderedDict()
        """The recent deliveries as (group, publisher, instance, sequence), oldest first."""

    def deduplicate(self, session: Session, chunk: Chunk, came_before: list[bool] | None) -> Chunk:
        """Remove duplicate notifications, tracking each shared subscription group separately.

        `came_before` flags the publications that this connection point has already received. It is None if the
        session's own marks have removed the duplicates of its other subscriptions.
        """
        keep = []
        residence, marks = session.residence, session.queue.marks
        for row, match in matches_of(chunk):  # a match is (subscription number, publisher, instance, sequence)
            held = session.subscriptions.held.get(match[0])
            if held is None or held.member is None:  # not a shared subscription
                keep.append(came_before is None or not came_before[row])
                continue
            key = held.member.group, *match[1:]
            is_first_arrival = came_before is not None and not came_before[row]
            keep.append(is_first_arrival or key not in self._given)
            if residence.shared_matches is not None:  # it is moving away, and its receiver must skip these
                residence.shared_matches.append(match)
            if marks is not None and residence.is_arriving:
                marks.matches.add(match)  # the group cannot count on a copy, which a cancelled move drops
            else:
                self._given[key] = None
            if len(self._given) > REMEMBERED:
                self._given.popitem(last=False)
        return chunk if all(keep) else chunk.with_hits(np.array(keep))
