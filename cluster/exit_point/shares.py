"""Combines the small parts of batches that several access points have sent to one exit point, and divides large ones.

Each release sends a message to every connection point with a match. With n slices in each layer, releasing the parts
one by one would turn a round of readings into n * n messages.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate

from msgspec.structs import replace

from cluster.exit_point.shared_groups import members_of
from cluster.messages import GroupMember, Result, Run
from cluster.wire.columns import u32
from cluster.wire.parts import divide_result, divide_runs

COMBINED_BYTES = 256 << 10
"""The most payloads and matches in a combined share. A larger one would save little, and delay its first part."""
MATCH_NS, RUN_NS = 100, 5000
"""The estimated work of releasing a match and a run. It does not depend on the filters."""


@dataclass(slots=True)
class BatchShare:
    """An exit point's part of a batch, with the results received so far from the matchers in `expect`."""

    expect: Collection[int]
    runs: list[Run]
    count: int  # of publications
    results: dict[int, Result] = field(default_factory=dict)  # by matcher
    work_ns: int = 0
    """The estimated work of releasing these results."""

    def add(self, matcher: int, result: Result) -> None:
        self.work_ns += MATCH_NS * len(result.numbers) // 4 + (0 if self.results else RUN_NS * len(self.runs))
        self.results[matcher] = result

    def divided(self, count: int) -> tuple[BatchShare, BatchShare]:
        """Return the share of the first `count` publications, and that of the others."""
        head_runs, rest_runs = divide_runs(self.runs, count)
        head, rest = BatchShare(self.expect, head_runs, count), BatchShare(self.expect, rest_runs, self.count - count)
        for matcher, result in self.results.items():
            for share, part in zip((head, rest), divide_result(result, count), strict=True):
                share.add(matcher, part)
        return head, rest


def combined(shares: list[BatchShare]) -> Iterator[BatchShare]:
    """Yield complete shares of one epoch in the same order, with adjacent ones concatenated."""
    group: list[BatchShare] = []
    members: dict[int, GroupMember] = {}
    total = 0
    for share in shares:
        size = sum([len(result.payload) + len(result.numbers) for result in share.results.values()])
        share_members = members_of(share.results.values())
        # A combined result has only one state for each member of a shared group, so a change starts a new one.
        has_changed = any(members.get(number, member) != member for number, member in share_members.items())
        if group and (has_changed or total + size > COMBINED_BYTES or len(share.expect) != len(group[0].expect)):
            yield _concatenated(group)
            group, total, members = [], 0, {}
        members |= share_members
        group.append(share)
        total += size
    if group:
        yield _concatenated(group)


def _concatenated(shares: list[BatchShare]) -> BatchShare:
    if len(shares) == 1:
        return shares[0]
    *firsts, count = accumulate([share.count for share in shares], initial=0)
    runs = [run for share in shares for run in share.runs]
    by_partition = zip(*[[share.results[slot] for slot in sorted(share.results)] for share in shares], strict=True)
    results = dict(enumerate(_result(some, firsts, runs) for some in by_partition))
    return BatchShare(results.keys(), runs, count, results)


def _result(results: Sequence[Result], firsts: list[int], runs: list[Run]) -> Result:
    """Concatenate results. `firsts` holds the new position of each one's first publication."""
    shifted = list(zip(results, firsts, strict=True))
    columns = ("notifications", "clients", "matches", "numbers", "lengths", "payload")
    return replace(
        results[0],
        runs=runs,
        members=members_of(results) or None,
        rejected=[(first + at, reason) for one, first in shifted for at, reason in one.rejected],
        matched=b"".join([(u32(one.matched) + first).tobytes() for one, first in shifted]),
        **{name: b"".join([getattr(one, name) for one in results]) for name in columns},
    )
