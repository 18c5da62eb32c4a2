"""Splits an exit point's Deliver message into one batch of notifications (chunk) per session.

A Deliver message contains each publication once, but each distinct share needs its own copy (`equal_shares.py`). Large
messages are split with numpy, for all sessions at once. Most messages are small and are split in plain Python.

The columns are packed integers of 4 bytes, or 8 in `sequence`. `run`, `sequence` and `lengths` have an item for each
publication. In this example, session 7 gets publications 0 and 2, and session 9 gets publication 2:

    sessions       7        9
    notifications  2        1    how many each session gets
    publication    0  2     2    for each notification; `begin:end` in the loops selects one session's
    matches        1  2     1    for each notification, how many subscriptions match (its *hits*)
    numbers        5  5 6   3    those subscriptions; `first:last` selects the bytes of one session's
"""

from array import array
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import accumulate, chain, repeat

import numpy as np

from cluster.connection_point.delivery.equal_shares import grouped
from cluster.connection_point.queue.chunk import Chunk
from cluster.helpers import fast_paths
from cluster.messages import Deliver
from cluster.wire.columns import U32, UINT32, UINT64, cut, pack, pick, u32, u64, unpack

MANY = 128  # numpy is used from this many notifications in a message,
MANY_EACH = 4  # if the average session also has this many
MERGED_BYTES = 64 << 10
_FIRST_RUN = bytes(4)  # the `run` column of a single notification

Names = list[tuple[str, int, int]]
type SessionShare = tuple[int, Chunk, list[int], Sequence[int]]
"""(session number, its notifications, the indexes in the Deliver message of their runs, and of their publications)."""


def shares(message: Deliver, names: Names) -> Iterator[SessionShare]:
    """Split a Deliver message by session, and yield each session's notifications in order.

    Sessions with equal shares usually follow each other, and get the same chunk. A session can get several chunks.
    `names` holds (publisher, instance, time) for each run in the message.
    """
    sessions = memoryview(message.sessions).cast("I")
    if fast_paths.ENABLED and (chunk := _chunk_for_all(message, names)) is not None:
        return zip(sessions, repeat(chunk), repeat(list(range(len(names)))), repeat(range(len(chunk))), strict=False)
    if (groups := grouped(message)) is None:
        return _split(message, names)
    by_group, members = groups
    return (
        (number, chunk, runs, chosen)
        for group, chunk, runs, chosen in _split(by_group, names)
        for number in members[group]
    )


def _split(message: Deliver, names: Names) -> Iterator[SessionShare]:
    sessions, notifications = len(message.sessions) // 4, len(message.publication) // 4
    if fast_paths.ENABLED and sessions and notifications == sessions * (len(message.run) // 4):
        return _split_broadcast(message, names)
    if fast_paths.ENABLED and notifications >= max(MANY, MANY_EACH * sessions):
        return _split_with_numpy(message, names)
    return _split_in_python(message, names)


def can_merge(message: Deliver) -> bool:
    """Return whether a message is small, and has nothing but notifications."""
    is_small = len(message.publication) < 4 * MANY and len(message.payload) < MERGED_BYTES
    return is_small and not (message.written or message.splits or message.summaries)


def merged(messages: list[Deliver]) -> Deliver:
    """Concatenate messages for which `can_merge` is true. Each session keeps the order of its notifications."""
    if len(messages) == 1:
        return messages[0]
    runs: list[tuple[str, int, int, int]] = []
    run_of: list[int] = []
    publications: defaultdict[int, list[int]] = defaultdict(list)  # these three are by session
    all_matches: defaultdict[int, bytes] = defaultdict(bytes)
    all_numbers: defaultdict[int, bytes] = defaultdict(bytes)
    for one in messages:
        publication = list(map(len(run_of).__add__, array(UINT32, one.publication)))
        run_of += map(len(runs).__add__, array(UINT32, one.run))
        runs += one.runs
        matches, begin, first = array(UINT32, one.matches), 0, 0
        for session, count in zip(array(UINT32, one.sessions), array(UINT32, one.notifications), strict=True):
            end = begin + count
            last = first + 4 * sum(matches[begin:end])
            publications[session] += publication[begin:end]
            all_matches[session] += one.matches[4 * begin : 4 * end]
            all_numbers[session] += one.numbers[first:last]
            begin, first = end, last
    return Deliver(
        runs,
        pack(UINT32, run_of),
        b"".join([one.sequence for one in messages]),
        b"".join([one.lengths for one in messages]),
        b"".join([one.payload for one in messages]),
        pack(UINT32, publications),
        pack(UINT32, map(len, publications.values())),
        pack(UINT32, chain.from_iterable(publications.values())),
        b"".join(all_matches.values()),
        b"".join(all_numbers.values()),
        all(one.can_wait for one in messages),
    )


def _chunk_for_all(message: Deliver, names: Names) -> Chunk | None:
    """Return the one chunk of a message in which all sessions match everything, under equal subscription numbers."""
    count, size = len(message.sessions) // 4, len(message.run)
    if not count or len(message.publication) != count * size:
        return None
    matches, numbers = message.matches[:size], message.numbers[: len(message.numbers) // count]
    if matches * count != message.matches or numbers * count != message.numbers:
        return None
    return Chunk(names, message.run, message.sequence, message.lengths, matches, numbers, message.payload)


def _split_broadcast(message: Deliver, names: Names) -> Iterator[SessionShare]:
    """Split a message in which every session matches every publication, reusing the message's columns."""
    size, has_single_hits = len(message.run), len(message.numbers) == len(message.matches)
    runs, chosen = list(range(len(names))), range(size // 4)
    begin = first = 0
    for number in unpack(UINT32, message.sessions):
        matches = message.matches[begin : begin + size]
        last = first + (size if has_single_hits else 4 * sum(unpack(UINT32, matches)))
        numbers = message.numbers[first:last]
        chunk = Chunk(names, message.run, message.sequence, message.lengths, matches, numbers, message.payload)
        yield number, chunk, runs, chosen
        begin, first = begin + size, last


def _split_in_python(message: Deliver, names: Names) -> Iterator[SessionShare]:
    run_of, sequence_of = unpack(UINT32, message.run), unpack(UINT64, message.sequence)
    lengths, matches = unpack(UINT32, message.lengths), unpack(UINT32, message.matches)
    publication = unpack(UINT32, message.publication)
    payloads = cut(message.payload, lengths)
    begin = first = 0
    for number, count in zip(unpack(UINT32, message.sessions), unpack(UINT32, message.notifications), strict=True):
        end = begin + count
        last = first + 4 * sum(matches[begin:end])
        chosen = publication[begin:end]
        hits = message.matches[4 * begin : 4 * end], message.numbers[first:last]
        if fast_paths.ENABLED and count == 1:
            # Most shares have one notification. This is the general case below without building lists.
            index = chosen[0]
            used_runs = [run_of[index]]
            sequence, length = message.sequence[8 * index : 8 * index + 8], message.lengths[4 * index : 4 * index + 4]
            chunk = Chunk([names[used_runs[0]]], _FIRST_RUN, sequence, length, *hits, payloads[index])
        else:
            runs = [run_of[index] for index in chosen]
            used_runs = [0]
            if len(names) > 1:
                # A chunk lists only its own runs, renumbered from 0 in their original order.
                used_runs = sorted(set(runs))
                renumbered = {run: index for index, run in enumerate(used_runs)}
                runs = [renumbered[run] for run in runs]
            chunk = Chunk(
                [names[run] for run in used_runs],
                pack(UINT32, runs),
                pack(UINT64, [sequence_of[index] for index in chosen]),
                pack(UINT32, [lengths[index] for index in chosen]),
                *hits,
                b"".join([payloads[index] for index in chosen]),
            )
        yield number, chunk, used_runs, chosen
        begin, first = end, last


def _split_with_numpy(message: Deliver, names: Names) -> Iterator[SessionShare]:
    publication = u32(message.publication).astype(np.intp)
    # Every connection point pays this for every batch, however few its sessions, so small columns avoid numpy.
    bounds = [0, *accumulate(unpack(UINT32, message.notifications))]
    begins = np.array(bounds[:-1], np.intp)
    hits = np.add.reduceat(u32(message.matches), begins, dtype=U32).tolist()  # the total of each session
    sequence = u64(message.sequence).take(publication).tobytes()
    lengths = u32(message.lengths).take(publication).tobytes()
    payloads = pick(message.payload, message.lengths, publication)
    if len(names) == 1:  # every session uses only run 0
        run, used_runs, run_bounds = bytes(len(lengths)), [0] * len(hits), list(range(len(bounds)))
    else:
        # A chunk lists only its own runs, renumbered from 0 in their original order. For two sessions, `run_of`
        # 0 0 2 | 2 3 gives `ranks` 1 1 2 | 3 4, `used_runs` 0 2 | 2 3, `run` 0 0 1 | 0 1, and `run_bounds` 0 2 4.
        run_of = u32(message.run).take(publication)
        starts_run = np.empty(len(run_of), np.bool_)
        starts_run[1:] = run_of[1:] != run_of[:-1]
        starts_run[begins] = True
        ranks = starts_run.cumsum(dtype=U32)  # each notification's position in `used_runs`, from 1
        firsts = ranks[begins]
        run = (ranks - firsts.repeat(u32(message.notifications))).tobytes()
        used_runs = run_of[starts_run].tolist()
        run_bounds = [*(firsts - 1).tolist(), len(used_runs)]
    indexes = memoryview(message.publication).cast("I")
    begin = first = 0
    for at, (number, end) in enumerate(zip(unpack(UINT32, message.sessions), bounds[1:], strict=True)):
        last = first + 4 * hits[at]
        session_runs = used_runs[run_bounds[at] : run_bounds[at + 1]]
        chunk = Chunk(
            names if len(names) == 1 else [names[one] for one in session_runs],
            run[4 * begin : 4 * end],
            sequence[8 * begin : 8 * end],
            lengths[4 * begin : 4 * end],
            message.matches[4 * begin : 4 * end],
            message.numbers[first:last],
            b"".join(payloads[begin:end]),
        )
        yield number, chunk, session_runs, indexes[begin:end]
        begin, first = end, last
