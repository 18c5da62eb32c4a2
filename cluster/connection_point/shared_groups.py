"""Shared subscriptions at the connection point: which group a subscription is in, and doubles after a recovery.

A subscription joins a group by its policy, `shared(NAME)`, so the group is stored and moved with a durable session. Its
queue is treated as with drop_oldest. The exit point chooses among the members (`exit_point/shared_groups.py`).
"""

from __future__ import annotations

from collections import OrderedDict
from hashlib import blake2b

import numpy as np

from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.records import Session
from cluster.messages import GroupMember
from cluster.wire.columns import UINT32, UINT64, unpack
from cluster.wire.frames import SHARED_POLICY
from cluster.wire.results import NAME_ATTRIBUTE

REMEMBERED = 50_000
"""Notifications of shared subscriptions that are recognised if they come again; about 250 bytes each."""


def split_policy(asked: str, role: str) -> tuple[str, str]:
    """Return the policy of a subscription's queue, and the policy that is stored with the subscription.

    The role is part of a group's name. Otherwise any user could join a group and take its publications away.
    """
    if not asked.startswith(SHARED_POLICY):
        return asked, asked
    return "drop_oldest", f"{SHARED_POLICY}{_digest(f'{role} {asked}'):016x})"


def group_member(session: Session, number: int) -> GroupMember | None:
    """Return what the matchers are told of an open subscription's group; None if it is not shared."""
    held = (session.subscriptions.asked if session.durable is None else session.durable.subscriptions).get(number)
    if held is None or not held.policy.startswith(SHARED_POLICY):
        return None
    session.subscriptions.shared_any = True
    result_filter = held.filter if NAME_ATTRIBUTE in held.filter else ""
    return GroupMember(_digest(held.policy), _digest(session.client_id), session.connection is not None, result_filter)


def _digest(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest())


class GroupDeliveries:
    """The publications that each group has lately been given at this connection point.

    For other subscriptions a publication is a double if it has come to this connection point before. A group may not
    have had it then: it went to a member at another connection point, which has crashed since.
    """

    def __init__(self) -> None:
        self._given: OrderedDict[tuple[int, str, int, int], None] = OrderedDict()

    def without_doubles(self, session: Session, chunk: Chunk, came_before: list[bool]) -> Chunk:
        """Return the notifications that are new. came_before: for each, whether its publication has been here."""
        numbers = iter(unpack(UINT32, chunk.numbers))
        runs, sequences = unpack(UINT32, chunk.run), unpack(UINT64, chunk.sequence)
        kept = []
        for run, sequence, count, again in zip(
            runs, sequences, unpack(UINT32, chunk.matches), came_before, strict=True
        ):
            for _ in range(count):
                held = session.subscriptions.held.get(next(numbers))
                if held is None or held.member is None:
                    kept.append(not again)
                    continue
                key = held.member.group, *chunk.runs[run][:2], sequence
                kept.append(not again or key not in self._given)
                self._given[key] = None
                if len(self._given) > REMEMBERED:
                    self._given.popitem(last=False)
        return chunk if all(kept) else chunk.with_hits(np.array(kept))
