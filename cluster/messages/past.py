"""Messages with which subscriptions read the matched output.

A *cut* is one offset for each exit point's log. Everything that was matched before the cut was requested is in
committed segments below those offsets. See `cluster/connection_point/past/`.

    connection point  --Cut-->         every exit point
                      --CutBarrier-->  every matcher, which returns it behind its earlier results
                      CutOutput        the exit point has released those results, and commits its rows
                      --CutDone-->     connection point

If a device can have rows in several logs, a cut that is read takes three steps: a Cut that does not commit, a sync of
the exit points' clocks (SyncClock), and a Cut that commits. The reader then stops at the sync's stamp.
"""

import msgspec

from cluster.messages.base import Message

Offsets = dict[int, int]
"""An offset in the log of each exit point, by slot. The offset of a missing slot is 0."""

Stamp = tuple[int, int]
"""A row's epoch and release time in Unix microseconds. Stamps order a publisher's rows across all logs."""

StoredRows = tuple[list[tuple[str, int, int]], bytes, bytes, bytes, bytes]
"""Stored publications as the columns (runs, run, sequence, lengths, payload) of a Notify frame."""


class Cut(Message, frozen=True, array_like=True, tag=150, gc=False):
    """Connection point to exit points: commit everything that has been matched so far. Repeated until answered."""

    epoch: int
    number: int  # the request id, echoed in CutDone
    commits: bool = True
    """If false, the rows are only appended, and the answer has no offsets."""


class CutBarrier(Message, frozen=True, array_like=True, tag=151, gc=False):
    """Exit point to matcher, and back on the lane that carries the matcher's results."""

    token: int


class CutDone(Message, frozen=True, array_like=True, tag=152, gc=False):
    """Exit point to connection point: the end of its log. The lowest exit point adds the logs without an owner."""

    epoch: int
    number: int
    offsets: Offsets
    is_partial: bool = False
    """Whether later rows wait for disk space. A subscription may read up to `offsets`, but cannot go live there."""
    sealed_us: int = 0
    """In a partial cut, the release time up to which the log's rows of this epoch are committed."""


class SyncClock(Message, frozen=True, array_like=True, tag=153, gc=False):
    """Connection point to exit points: stamp all later rows above `floor`, if given, and report the latest stamp."""

    number: int
    floor: Stamp | None


class ClockSynced(Message, frozen=True, array_like=True, tag=154, gc=False):
    """Exit point to connection point: the answer to SyncClock."""

    request: SyncClock
    latest: Stamp


class ClockSetBack(Message, frozen=True, array_like=True, tag=155, gc=False):
    """Exit point to coordinator: release times stay ahead of the wall clock until this epoch ends."""

    epoch: int


PastMessage = Cut | CutBarrier | CutDone | SyncClock | ClockSynced | ClockSetBack


class StoredSince(msgspec.Struct, frozen=True, array_like=True):
    """Since when the cluster has written every publication to the matched output."""

    time_us: int
    is_creation: bool
    """Whether the cluster was created at that time, so that it has accepted nothing earlier."""
    path: str
    """The setting `output.path`."""
    restarts_us: tuple[int, ...] = ()
    """When the whole cluster has started again since then, oldest first. Rules on the past discount the downtime."""
