"""Estimates the work of a Deliver message, and chooses how many of its publications to handle at once.

Each session has a fixed cost per message, which every part would repeat. Only the work for single matches, as in a
rule, is saved by a division. A message for plain subscriptions is therefore never divided here; the exit point bounds
its size.

Each part also copies the rest. Unless the estimate includes that, a large rest looks like slow work, and the measured
time shrinks the parts until they do little but copy.
"""

import numpy as np

from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.helpers.part_budget import PART_NS, PartBudget
from cluster.messages import Deliver
from cluster.wire.columns import UINT32, u32, unpack
from cluster.wire.parts import deliver_boundary

SESSION_NS = 20_000
"""The estimated work for each session that a message has notifications for."""
COPY_NS = 80
"""The estimated work for each notification of a message that is weighed and divided."""
RULE_NS, CHECK_NS = 3000, 1000
"""The estimated work for a match that goes into a rule, and for one that is checked singly before it is queued."""
FIXED_FACTOR = 5
"""A part has this many times its fixed cost in other work, so that dividing costs little throughput."""
PARTS_MOST = 5
"""For that, a part may take at most this many times its usual budget."""


def affordable(message: Deliver, table: ClientTable, budget: PartBudget) -> int:
    """Return how many of the message's first publications fit the budget, at least one. Record their work in it."""
    count = len(message.run) // 4
    weights = [_match_ns(table.sessions.get(number)) for number in unpack(UINT32, message.sessions)]
    budget.estimated_ns = SESSION_NS * len(weights)
    if not any(weights):
        return count
    fixed_ns = budget.estimated_ns + COPY_NS * len(message.publication) // 4
    each_ns = np.repeat(weights, u32(message.notifications)) * u32(message.matches)
    totals_ns = np.bincount(u32(message.publication), each_ns, count).cumsum()
    limit_ns = budget.limit_ns * min(max(FIXED_FACTOR * fixed_ns / PART_NS, 1), PARTS_MOST)
    count = deliver_boundary(message, max(int(totals_ns.searchsorted(limit_ns, "right")), 1))
    budget.estimated_ns = fixed_ns + int(totals_ns[count - 1])
    return count


def _match_ns(session: Session | None) -> int:
    if session is None:
        return 0
    if session.rule_subscriptions:
        return RULE_NS
    subscriptions = session.subscriptions
    is_filtered = session.guard is not None or session.context_filters is not None
    is_deduplicated = subscriptions.shared_any or subscriptions.replays or session.queue.marks is not None
    return CHECK_NS if is_filtered or is_deduplicated or subscriptions.initials else 0
