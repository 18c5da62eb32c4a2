"""Merges the matchers' results like `join.py`, but in plain Python, which is faster for small batches.

A Result lists matches by publication, and a Deliver message lists them by client; those classes describe the packed
*columns*. A *position* is a publication's index in the batch, across all *runs* (consecutive publications of one
publisher). If position 3 matches clients A and B, and position 5 matches A, Deliver has the two payloads and
`sessions` [A, B], `notifications` [2, 1] and `publication` [0, 1, 0].
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from functools import partial
from itertools import accumulate, chain, groupby, repeat
from operator import attrgetter

from cluster.exit_point.join import Joined, NotificationShare
from cluster.exit_point.matched import Found, merge
from cluster.exit_point.shared_groups import keep_one_member, members_of
from cluster.helpers import fast_paths
from cluster.messages import SESSION_BITS, Result, Run, slot_of
from cluster.messages.ids import SESSION_MASK
from cluster.wire.columns import UINT32, UINT64, cut, pack, unpack

# Above this many notifications in a batch, numpy is faster than plain Python.
NOTIFICATIONS_MAX = 256  # if one Result's columns can be reused
MERGED_MAX = 100  # otherwise

_count = attrgetter("count")


def small_join(runs: list[Run], answers: Sequence[Result], skipped: Collection[int]) -> Joined | None:
    """Merge the matchers' results like `join`, or return None if the batch is so large that `join` is faster."""
    size = sum([len(answer.matches) for answer in answers]) // 4  # a uint32 per notification
    if size > NOTIFICATIONS_MAX or not fast_paths.ENABLED:
        return None
    # Columns can be reused only if nothing must be removed. With `output.all`, they include unmatched publications.
    if len(answers) == 1 and not (skipped or answers[0].members or 0 in unpack(UINT32, answers[0].notifications)):
        clients = unpack(UINT64, answers[0].clients)
        if min(clients) >> SESSION_BITS == max(clients) >> SESSION_BITS:  # all at one connection point
            (result,) = answers
            count_by_run, run, sequence = _origins(runs, unpack(UINT32, result.matched))
            columns = (run, sequence, result.lengths, result.payload, *_client_columns(result, clients))
            return count_by_run, [NotificationShare(clients[0] >> SESSION_BITS, list(count_by_run), columns)]
    if size > MERGED_MAX:
        return None
    merged = merge(answers)  # batch position -> (payload, packed subscription numbers by client)
    if members := members_of(answers):
        keep_one_member(runs, merged, members)
    positions = sorted([position for position, (_, clients) in merged.items() if clients and position not in skipped])
    by_client: defaultdict[int, dict[int, bytes]] = defaultdict(dict)  # client -> position -> subscription numbers
    for position in positions:
        _, numbers_by_client = merged[position]
        for client in numbers_by_client:
            by_client[client][position] = numbers_by_client[client]
    shares = [_share(runs, merged, slot, list(group), by_client) for slot, group in groupby(sorted(by_client), slot_of)]
    count_by_run, _, _ = _origins(runs, positions)
    return count_by_run, shares


def _share(
    runs: list[Run], merged: Found, slot: int, clients: list[int], by_client: dict[int, dict[int, bytes]]
) -> NotificationShare:
    """Build the notifications for `clients`, which belong to the connection point with the number `slot`."""
    notified_positions = [position for client in clients for position in by_client[client]]
    numbers = [packed for client in clients for packed in by_client[client].values()]
    positions = sorted(set(notified_positions))  # each payload is sent once
    payloads = [merged[position][0] for position in positions]
    count_by_run, run, sequence = _origins(runs, positions)
    lengths, payload = pack(UINT32, map(len, payloads)), b"".join(payloads)
    sessions = pack(UINT32, [client & SESSION_MASK for client in clients])
    notifications = pack(UINT32, [len(by_client[client]) for client in clients])
    publication = pack(UINT32, map(partial(bisect_left, positions), notified_positions))  # indexes into `positions`
    matches = pack(UINT32, [len(packed) // 4 for packed in numbers])
    columns = (run, sequence, lengths, payload, sessions, notifications, publication, matches, b"".join(numbers))
    return NotificationShare(slot, list(count_by_run), columns)


def _origins(runs: list[Run], positions: list[int]) -> tuple[dict[int, int], bytes, bytes]:
    """Return how many of the ascending positions lie in each run, and Deliver's columns `run` and `sequence`.

    Deliver omits unused runs. With three runs of two, the positions [0, 4, 5] give {0: 1, 2: 2} and `run` [0, 1, 1].
    """
    if sum(map(_count, runs)) == len(runs):  # each run has one publication, so a position is also a run's index
        sequences = [runs[position].first_sequence for position in positions]
        return dict.fromkeys(positions, 1), pack(UINT32, range(len(positions))), pack(UINT64, sequences)
    if len(runs) == 1:
        sequence = pack(UINT64, map(runs[0].first_sequence.__add__, positions))
        return {0: len(positions)} if positions else {}, bytes(4 * len(positions)), sequence
    run_starts = list(accumulate(map(_count, runs), initial=0))
    count_by_run: dict[int, int] = {}
    run_column, sequences = [], []
    for position in positions:
        run = bisect_right(run_starts, position) - 1
        count_by_run[run] = count_by_run.get(run, 0) + 1
        run_column.append(len(count_by_run) - 1)
        sequences.append(runs[run].first_sequence + position - run_starts[run])
    return count_by_run, pack(UINT32, run_column), pack(UINT64, sequences)


def _client_columns(result: Result, clients: list[int]) -> tuple[bytes, bytes, bytes, bytes, bytes]:
    """Sort a Result's notifications by client, and return Deliver's columns from `sessions` to `numbers`."""
    if clients.count(clients[0]) == len(clients):  # only one client
        sessions, notifications = pack(UINT32, [clients[0] & SESSION_MASK]), pack(UINT32, [len(clients)])
        return sessions, notifications, pack(UINT32, range(len(clients))), result.matches, result.numbers
    count_by_client = Counter(sorted(clients))
    sessions = pack(UINT32, [client & SESSION_MASK for client in count_by_client])
    notifications = pack(UINT32, count_by_client.values())
    fan_out = unpack(UINT32, result.notifications)  # the number of clients of each publication
    # Like `clients`, these three lists have an item per notification.
    publication_of = list(
        chain.from_iterable(map(repeat, range(len(fan_out)), fan_out, strict=True))
    )  # [2, 1] gives [0, 0, 1]
    matches_of = unpack(UINT32, result.matches)
    numbers_of = cut(result.numbers, [4 * count for count in matches_of])
    order = sorted(range(len(clients)), key=clients.__getitem__)  # stable, so each client keeps the batch's order
    publication = pack(UINT32, map(publication_of.__getitem__, order))
    matches = pack(UINT32, map(matches_of.__getitem__, order))
    return sessions, notifications, publication, matches, b"".join(map(numbers_of.__getitem__, order))
