"""Keeps out of a client's queue what the client may not receive any more, after its user's permission has changed.

The matchers join the permission to every subscription. When the permission changes, each subscription gets a new normal
form; until the matchers have them all, they find what the client may not receive any more. It may also be in the queue
already, or on its way. So everything is decoded and tested that was taken in before that moment, which costs some
microseconds each; what is taken in later passes untested.

The time of a publication is that of the connection point that took it in, and its clock may be another one: CLOCKS_US
are added. What a client has been sent is not recalled.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from typing import Final

import numpy as np

from cluster.connection_point.delivery.queue.chunk import Chunk
from cluster.messages import ValidPublication
from cluster.users.permission import Permission
from cluster.wire import columns

CLOCKS_US = 60_000_000
"""How far the clocks of connection points may be apart."""
ALWAYS: Final = 1 << 63


@lru_cache(maxsize=1024)
def fingerprint(receives: str) -> bytes:
    """Return a short name for `Permission.receives`, which is the same in every process."""
    return blake2b(receives.encode(), digest_size=8).digest()


@dataclass(slots=True, eq=False)
class Guard:
    """The guard of one session.

    permission: what the client may receive.
    until_us:   what was taken in up to this moment is tested, microseconds since 1970.
    unanswered: how many new normal forms the matchers have not confirmed.
    stays:      everything is tested for as long as the session has this permission, as a subscription and the
                permission together would be too large for the matchers.
    """

    permission: Permission
    until_us: int = ALWAYS
    unanswered: int = 0
    stays: bool = False

    def admits(self, taken_us: int, payload: bytes) -> bool:
        """Tell whether the client may receive a publication. taken_us: when it was taken in."""
        return taken_us > self.until_us or self.permission.admits(payload)

    def admitted(self, chunk: Chunk) -> Chunk:
        """Return the notifications that the client may receive."""
        until_us, runs = self.until_us, chunk.runs
        if min(run[2] for run in runs) > until_us:
            return chunk
        payloads = columns.cut(chunk.payload, columns.unpack(columns.UINT32, chunk.lengths))
        of_run = columns.unpack(columns.UINT32, chunk.run)
        # That a rule has ended says nothing of any publication, and is not said again.
        ends = {place for place, one in enumerate(chunk.facts) if one.what == "ended"}
        kept = [
            place
            for place, (run, payload) in enumerate(zip(of_run, payloads, strict=True))
            if place in ends or self.admits(runs[run][2], payload)
        ]
        return chunk if len(kept) == len(of_run) else chunk.select(np.array(kept, np.int64))

    def admitted_valid(self, publications: Iterable[ValidPublication]) -> list[ValidPublication]:
        """Return the valid publications that the client may receive, whenever they were taken in: the question for them
        may be older than the permission."""
        return [one for one in publications if self.permission.admits(one.payload)]
