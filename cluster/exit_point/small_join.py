"""Merges the matchers' results like `join.py`, but in plain Python, which is faster for small batches.

If all hits come from one matcher and go to one connection point, the Result's columns are reused almost unchanged.
Otherwise the results are merged one publication at a time.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from functools import partial
from itertools import accumulate, chain, groupby, repeat
from operator import attrgetter

from cluster.exit_point.join import Joined, NotificationShare
from cluster.exit_point.matched import Found, merge
from cluster.exit_point.shared_groups import keep_one_member, members_of
from cluster.messages import SESSION_BITS, Result, Run, slot_of
from cluster.messages.ids import SESSION_MASK
from cluster.wire.columns import UINT32, UINT64, cut, pack, unpack

# Above this many notifications in a batch, numpy is faster than plain Python.
NOTIFICATIONS_MAX = 256  # if one Result's columns can be reused
MERGED_MAX = 100  # otherwise

_count = attrgetter("count")


def small_join(runs: list[Run], answers: Sequence[Result], skipped: Collection[int]) -> Joined | None:
    """Merge the matchers' results like `join`, or return None if the batch is so large that `join` is faster."""
    size = sum([len(answer.matches) for answer in answers]) // 4
    if size > NOTIFICATIONS_MAX:
        return None
    # Columns can be reused only if nothing must be removed. With `output.all`, they include unmatched publications.
    if len(answers) == 1 and not (skipped or answers[0].members or 0 in unpack(UINT32, answers[0].notifications)):
        clients = unpack(UINT64, answers[0].clients)
        if min(clients) >> SESSION_BITS == max(clients) >> SESSION_BITS:  # all at one connection point
            (hits,) = answers
            matched, run, sequence = _located(runs, unpack(UINT32, hits.matched))
            columns = (run, sequence, hits.lengths, hits.payload, *_by_client(hits, clients))
            return matched, [NotificationShare(clients[0] >> SESSION_BITS, list(matched), columns)]
    if size > MERGED_MAX:
        return None
    merged = merge(answers)  # batch position -> (payload, packed subscription numbers by client)
    if members := members_of(answers):
        keep_one_member(runs, merged, members)
    positions = sorted([position for position, (_, clients) in merged.items() if clients and position not in skipped])
    rows: defaultdict[int, list[int]] = defaultdict(list)
    for position in positions:
        for client in merged[position][1]:
            rows[client].append(position)
    parts = [_part(runs, merged, slot, list(clients), rows) for slot, clients in groupby(sorted(rows), slot_of)]
    return _located(runs, positions)[0], parts


def _part(
    runs: list[Run], merged: Found, slot: int, clients: list[int], rows: dict[int, list[int]]
) -> NotificationShare:
    """Build the notifications for one connection point. `rows` maps each client to its batch positions."""
    notified = [position for client in clients for position in rows[client]]
    numbers = [merged[position][1][client] for client in clients for position in rows[client]]
    positions = sorted(set(notified))
    payloads = [merged[position][0] for position in positions]
    matched, run, sequence = _located(runs, positions)
    columns = (
        run,
        sequence,
        pack(UINT32, map(len, payloads)),
        b"".join(payloads),
        pack(UINT32, [client & SESSION_MASK for client in clients]),
        pack(UINT32, [len(rows[client]) for client in clients]),
        pack(UINT32, map(partial(bisect_left, positions), notified)),
        pack(UINT32, [len(one) // 4 for one in numbers]),
        b"".join(numbers),
    )
    return NotificationShare(slot, list(matched), columns)


def _located(runs: list[Run], positions: list[int]) -> tuple[dict[int, int], bytes, bytes]:
    """Look up the origin of the publications at these positions in a batch.

    Returns (publication count per run, run indexes, sequence numbers).
    """
    if sum(map(_count, runs)) == len(runs):  # each run has one publication, so a position is also a run's index
        sequences = [runs[position].first_sequence for position in positions]
        return dict.fromkeys(positions, 1), pack(UINT32, range(len(positions))), pack(UINT64, sequences)
    if len(runs) == 1:
        sequence = pack(UINT64, map(runs[0].first_sequence.__add__, positions))
        return {0: len(positions)} if positions else {}, bytes(4 * len(positions)), sequence
    firsts = list(accumulate(map(_count, runs), initial=0))
    matched: dict[int, int] = {}
    run: list[int] = []
    sequences = []
    for position in positions:
        at = bisect_right(firsts, position) - 1
        matched[at] = matched.get(at, 0) + 1
        run.append(len(matched) - 1)
        sequences.append(runs[at].first_sequence + position - firsts[at])
    return matched, pack(UINT32, run), pack(UINT64, sequences)


def _by_client(hits: Result, clients: list[int]) -> tuple[bytes, bytes, bytes, bytes, bytes]:
    """Regroup one matcher's matches by client instead of by publication, as packed arrays for a Deliver message."""
    if clients.count(clients[0]) == len(clients):  # only one client
        session, count = pack(UINT32, [clients[0] & SESSION_MASK]), pack(UINT32, [len(clients)])
        return session, count, pack(UINT32, range(len(clients))), hits.matches, hits.numbers
    counts = Counter(sorted(clients))
    per_publication = unpack(UINT32, hits.notifications)
    publication = list(chain.from_iterable(map(repeat, range(len(per_publication)), per_publication)))
    matches = unpack(UINT32, hits.matches)
    numbers = cut(hits.numbers, [4 * count for count in matches])
    order = sorted(range(len(clients)), key=clients.__getitem__)
    return (
        pack(UINT32, [client & SESSION_MASK for client in counts]),
        pack(UINT32, counts.values()),
        pack(UINT32, map(publication.__getitem__, order)),
        pack(UINT32, map(matches.__getitem__, order)),
        b"".join(map(numbers.__getitem__, order)),
    )
