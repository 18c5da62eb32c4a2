"""The notifications of a batch of single readings, as devices send them, made column by column.

If one matcher has all hits, and one connection point all their clients, the columns of the Result are nearly those of
the Deliver. The message is the one that `deliveries.py` would make, in a third of the time; it also tells whether
the acknowledgements can wait.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import chain, repeat
from operator import attrgetter

from cluster.exit_point.handover import Waiting
from cluster.messages import Deliver, Result, slot_of
from cluster.messages.ids import SESSION_MASK
from cluster.wire.columns import UINT32, UINT64, cut, pack, unpack

_ONE_MATCHED = (1, 0, 0)
_can_wait = attrgetter("can_wait")


def only_connection_point(result: Result) -> int | None:
    """Return the slot of the connection point that has all clients of a result with hits; None if there are several."""
    clients = unpack(UINT64, result.clients)
    slot = slot_of(min(clients))
    return slot if slot == slot_of(max(clients)) else None


def reading_delivery(result: Result, owed: list[Waiting], tokens: Callable[[list[Waiting]], range]) -> Deliver:
    """Return the message for the only connection point.

    result: each of its runs is one publication and no double, and each matched publication has a client.
    owed:   for each run, what will be acknowledged. tokens: returns a new token for each of these runs.
    """
    places = unpack(UINT32, result.matched)
    waiting = list(map(owed.__getitem__, places))
    for _, _, pending in waiting:
        pending.waits += 1
        pending.handed = 1
        pending.outcome = _ONE_MATCHED
    runs = list(map(result.runs.__getitem__, places))
    named = [
        (run.publisher, run.instance, run.time_us, token) for run, token in zip(runs, tokens(waiting), strict=True)
    ]
    sequences = pack(UINT64, [run.first_sequence for run in runs])
    in_order = pack(UINT32, range(len(runs)))
    can_wait = all(map(_can_wait, runs))
    return Deliver(named, in_order, sequences, result.lengths, result.payload, *_by_client(result, in_order), can_wait)


def _by_client(result: Result, in_order: bytes) -> tuple[bytes, bytes, bytes, bytes, bytes]:
    """Return the columns of Deliver from `sessions` on. in_order: the numbers from 0, one a matched publication."""
    clients = unpack(UINT64, result.clients)
    counts = Counter(sorted(clients))
    sessions = pack(UINT32, [client & SESSION_MASK for client in counts]), pack(UINT32, counts.values())
    if len(counts) == 1:
        return *sessions, in_order, result.matches, result.numbers
    per_publication = unpack(UINT32, result.notifications)
    publication = list(chain.from_iterable(map(repeat, range(len(per_publication)), per_publication)))
    matches = unpack(UINT32, result.matches)
    numbers = cut(result.numbers, [4 * count for count in matches])
    order = sorted(range(len(clients)), key=clients.__getitem__)
    return (
        *sessions,
        pack(UINT32, map(publication.__getitem__, order)),
        pack(UINT32, map(matches.__getitem__, order)),
        b"".join(map(numbers.__getitem__, order)),
    )
