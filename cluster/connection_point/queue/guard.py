"""Enforces a user's changed receive permission on notifications that were matched under the old one.

The permission is part of every subscription's normal form. After a change, the matchers keep matching forbidden
publications until they have all the new normal forms, and more such notifications may be queued or in flight. The guard
therefore decodes and tests every publication that was accepted before the matchers confirmed the change, at a few
microseconds each. Later publications pass untested.

A publication's timestamp comes from the connection point that accepted it, so the cutoff includes CLOCKS_US for clock
skew. Notifications that were already sent to the client are not recalled.

A split message of which the new permission admits only some readings is reduced to those.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from typing import Final

import numpy as np
from msgspec.structs import replace

from cluster.connection_point.queue.chunk import Chunk
from cluster.messages import RetainedPublication
from cluster.users.permission import Permission
from cluster.wire import columns
from cluster.wire.split import is_split, narrowed

CLOCKS_US = 60_000_000
"""The maximum clock skew assumed between connection points, in microseconds."""
ALWAYS: Final = 1 << 63


@lru_cache(maxsize=1024)
def fingerprint(receives: str) -> bytes:
    """Return a short hash of `Permission.receives` that is the same in every process."""
    return blake2b(receives.encode(), digest_size=8).digest()


@dataclass(slots=True, eq=False)
class Guard:
    """Filters one session's notifications by its current receive permission."""

    permission: Permission
    until_us: int = ALWAYS
    """Publications accepted after this time, in microseconds since 1970, are not checked."""
    unanswered: int = 0
    """The number of subscription updates that the matchers have yet to confirm after a permission change."""
    stays: bool = False
    """Whether the guard is permanent, because a filter combined with the permission is too large for the matchers."""

    def admits(self, taken_us: int, payload: bytes) -> bool:
        """Return whether the client may receive a publication that was accepted at `taken_us`."""
        return taken_us > self.until_us or self.permission.admits(payload)

    def permitted_part(self, payload: bytes) -> bytes:
        """Return what the client may receive of a publication that `admits` rejects; usually no bytes."""
        return narrowed(payload, self.permission.admits) if is_split(payload) else b""

    def admitted(self, chunk: Chunk) -> Chunk:
        """Return the notifications that the client may receive."""
        until_us, runs = self.until_us, chunk.runs
        if min(accepted_us for _, _, accepted_us in runs) > until_us:
            return chunk
        payloads = chunk.payloads()
        of_run = columns.unpack(columns.UINT32, chunk.run)
        # The notice that a rule has ended reveals no publication and is sent only once, so it always passes.
        ends = {place for place, one in enumerate(chunk.facts) if one.what == "ended"}
        kept = []
        for place, (run, payload) in enumerate(zip(of_run, payloads, strict=True)):
            if place in ends or self.admits(runs[run][2], payload):
                kept.append(place)
            elif part := self.permitted_part(payload):
                kept.append(place)
                payloads[place] = part
        if (payload := b"".join(payloads)) != chunk.payload:
            chunk = replace(chunk, lengths=columns.pack(columns.UINT32, map(len, payloads)), payload=payload)
        return chunk if len(kept) == len(of_run) else chunk.select(np.array(kept, np.int64))

    def admitted_retained(self, publications: Iterable[RetainedPublication]) -> list[RetainedPublication]:
        """Return the retained messages that the client may receive.

        All are tested regardless of their timestamp, because the query that found them may predate the permission.
        """
        return [one for one in publications if self.permission.admits(one.payload)]
