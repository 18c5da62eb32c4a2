"""Groups the sessions of a Deliver message that get the same notifications, so that those are cut out only once.

A message to a whole fleet usually arrives together with a few others, so that the sessions' shares are not all equal.
Each *group* is a set of sessions with an equal share. A large publication is a share of its own, because a chunk
with two publications would have to copy it.
"""

from array import array
from bisect import bisect
from collections import defaultdict
from collections.abc import Iterator
from itertools import accumulate, groupby, pairwise
from typing import NamedTuple

from msgspec.structs import replace

from cluster.messages import Deliver
from cluster.wire.columns import UINT32, cut, pack

LARGE_BYTES = 16 << 10
SESSIONS_MIN = 32
"""With fewer sessions and no large publication, grouping would cost more than it saves."""


class _Share(NamedTuple):
    """A session's parts of the Deliver message's columns of the same names."""

    publication: bytes
    matches: bytes
    numbers: bytes


def grouped(message: Deliver) -> tuple[Deliver, list[list[int]]] | None:
    """Return the message with groups in place of its sessions, and the sessions of each. None if that gains little.

    A session can be in several groups. They are numbered in the order of their publications.
    """
    count = len(message.sessions) // 4
    borders = _borders(message) if count > 1 and len(message.payload) >= LARGE_BYTES else []
    if count < SESSIONS_MIN and not borders:
        return None
    sizes = [4 * one for one in array(UINT32, message.notifications)]
    publications = cut(message.publication, sizes)
    if not borders and 2 * len(set(publications)) > count:
        return None
    matches = cut(message.matches, sizes)
    if len(message.numbers) > len(message.matches):  # some notification matches several subscriptions
        sizes = [4 * sum(array(UINT32, one)) for one in matches]
    shares = map(_Share, publications, matches, cut(message.numbers, sizes), strict=True)
    sessions_of: defaultdict[_Share, list[int]] = defaultdict(list)
    for share, session in zip(shares, array(UINT32, message.sessions), strict=True):
        sessions_of[share].append(session)
    if borders:
        sessions_of = _divided(sessions_of, borders)
    by_group = replace(
        message,
        sessions=pack(UINT32, range(len(sessions_of))),
        notifications=pack(UINT32, [len(share.publication) // 4 for share in sessions_of]),
        publication=b"".join([share.publication for share in sessions_of]),
        matches=b"".join([share.matches for share in sessions_of]),
        numbers=b"".join([share.numbers for share in sessions_of]),
    )
    return by_group, list(sessions_of.values())


def _borders(message: Deliver) -> list[int]:
    """Return the indexes of the publications at which shares are divided: each large one, and the one after it."""
    lengths = array(UINT32, message.lengths)
    if len(lengths) == 1 or max(lengths) < LARGE_BYTES:
        return []
    split = {(run.publisher, run.instance) for run in message.splits}  # an original replaces the readings of one chunk
    return [
        border
        for index, (length, run) in enumerate(zip(lengths, array(UINT32, message.run), strict=True))
        if length >= LARGE_BYTES and message.runs[run][:2] not in split
        for border in (index, index + 1)
    ]


def _divided(sessions_of: dict[_Share, list[int]], borders: list[int]) -> defaultdict[_Share, list[int]]:
    parts: defaultdict[_Share, list[int]] = defaultdict(list)
    for share, sessions in sessions_of.items():
        for part in _parts(share, borders):
            parts[part] += sessions
    in_order = sorted(parts, key=lambda part: int.from_bytes(part.publication[:4], "little"))
    return defaultdict(list, {part: parts[part] for part in in_order})


def _parts(share: _Share, borders: list[int]) -> Iterator[_Share]:
    stretches = groupby(array(UINT32, share.publication), lambda index: bisect(borders, index))
    ends = accumulate((len(list(indexes)) for _, indexes in stretches), initial=0)
    hits = list(accumulate(array(UINT32, share.matches), initial=0))
    for begin, end in pairwise(ends):
        rows = slice(4 * begin, 4 * end)
        yield _Share(share.publication[rows], share.matches[rows], share.numbers[4 * hits[begin] : 4 * hits[end]])
