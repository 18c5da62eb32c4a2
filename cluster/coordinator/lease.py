"""Decides when a standby coordinator may take the lease, the row in the external store that names the active one.

The holder raises the lease's counter every RENEW_MS. A standby reads the lease every READ_MS, and takes it by
compare-and-set on (term, counter), with the term raised by one, in any of these cases:

    expired     the lease was unchanged for `expiry_ms` of successful reads
    released    the holder gave it up; a standby waits HANDOVER_MS, so that one which sees the holder exit comes first
    exited      the holder's machine reported that the process is gone

Each process measures time only on its own clock. Safety does not depend on timing at all: the store refuses the writes
of a lower term, and so do the slices. A wrong guess costs one needless takeover.
"""

from typing import NamedTuple

RENEW_MS = 1000
READ_MS = 250
EXPIRY_MS = 5000
"""The expiry time with the default `timing.machine_lost_ms`, and the least."""
HANDOVER_MS = 1000
"""A standby that is cut off from the holder is the worst successor, because it may be cut off from all machines."""
GAP_MS = 1000
"""The most that the time between two reads counts towards expiry.

A longer gap means that the store or the reader stalled, and the holder may have been unable to renew as well.
"""


def expiry_ms(machine_lost_ms: int) -> int:
    """Return the expiry time. Whoever allows machines a longer silence expects the same of the coordinator's."""
    return max(EXPIRY_MS, machine_lost_ms + EXPIRY_MS // 2)


class Lease(NamedTuple):
    """The lease as read from the store. The defaults describe a store on which no cluster has run."""

    term: int = 0
    """The holder's incarnation. It never decreases, not even when the cluster starts fresh."""
    counter: int = 0
    run: str = ""
    """Identifies one launch of the cluster. Empty once that cluster has begun to shut down."""
    released: bool = True
    holder: str = ""
    """A random id of the holder's process, by which it recognises a takeover whose commit was not confirmed."""
    actor: str = ""
    """The name of the holder's Ray actor."""
    host: str = ""
    port: int = 0
    """The port on which the holder accepts slices and commands, or 0 until it listens."""
    node: str = ""
    """The id of the holder's Ray node."""


class LeaseWatch:
    """Follows one process's reads of the lease, and decides when that process may try to take it."""

    def __init__(self, expiry_ms: int = EXPIRY_MS, handover_ms: int = 0) -> None:
        self._expiry_ms = expiry_ms
        self._handover_ms = handover_ms
        self._seen: tuple[int, int] | None = None
        self._read_ms = 0
        self._unchanged_ms = 0
        self._exited_term: int | None = None

    @property
    def has_expired(self) -> bool:
        """Whether the holder has stopped renewing without a sign from its machine, which may therefore be lost."""
        return self._unchanged_ms >= self._expiry_ms

    def read(self, lease: Lease, now_ms: int) -> bool:
        """Record a successful read, and return whether to take the lease now."""
        if self._seen == (lease.term, lease.counter):
            self._unchanged_ms += min(now_ms - self._read_ms, GAP_MS)
        else:
            self._seen, self._unchanged_ms = (lease.term, lease.counter), 0
        self._read_ms = now_ms
        is_free = lease.released and self._unchanged_ms >= self._handover_ms
        return is_free or lease.term == self._exited_term or self.has_expired

    def failed(self) -> None:
        """Record that the store refused a request. The holder then gets the full expiry time again."""
        self._seen, self._unchanged_ms = None, 0

    def exited(self, term: int) -> None:
        """Record that the process which held the lease in this term has exited."""
        self._exited_term = term
