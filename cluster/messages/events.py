"""Events: what the shell tells its machine."""

from __future__ import annotations

from typing import Any, NamedTuple

from cluster.messages.ids import Peer


class Received(NamedTuple):
    """A message came on the lane from `peer`."""

    peer: Peer
    message: Any


class LaneUp(NamedTuple):
    """The lane to `peer` is connected; messages sent before were kept."""

    peer: Peer


class LaneDown(NamedTuple):
    """The lane to `peer` has no connection at the moment; what is sent is kept until it has."""

    peer: Peer


class ClientConnected(NamedTuple):
    """A socket was accepted. `connection` is the shell's number for it, never reused.

    address:          the client's, without the port; "" if it is not known.
    certificate_name: the name in the certificate that the client has shown; "" without one.
    protocol:         what it speaks: "" our own frames, "mqtt" MQTT 3.1.1 or 5.
    """

    connection: int
    address: str = ""
    certificate_name: str = ""
    protocol: str = ""


class HandshakeFailed(NamedTuple):
    """A connection has ended before it could be told as ClientConnected: no TLS was agreed on. address: as there."""

    address: str
    reason: str


class FilterParsed(NamedTuple):
    """The answer to ParseFilter. result: what the task has returned; None if it could not be run."""

    user: str
    result: Any


class Authenticated(NamedTuple):
    """The answer to Authenticate. result: as `cluster/users/gate.py` describes it for this kind of check."""

    connection: int
    result: Any


class ClientBytes(NamedTuple):
    """Bytes from a client's socket, as they came. `now_us`: microseconds since 1970, a label only."""

    connection: int
    data: bytes
    now_us: int


class ClientReads(NamedTuple):
    """Bytes from the sockets of several clients; the same as each of these events in turn, at less cost."""

    reads: list[ClientBytes]


class ClientClosed(NamedTuple):
    """The socket is gone, whoever closed it."""

    connection: int


class ClientFull(NamedTuple):
    """Bytes for the client pile up, as it does not read. The machine should write nothing more until ClientFree."""

    connection: int


class ClientFree(NamedTuple):
    """The client has read most of what had piled up: the machine may write again."""

    connection: int


class Tick(NamedTuple):
    """Time passes: milliseconds on a monotonic clock, about every 50 ms."""

    now_ms: int


class Drained(NamedTuple):
    """The machine has got everything that had arrived: it should send what it has gathered, so batches end here.

    rested: whether the pause that an `Again(rest=True)` asked for is over.
    """

    rested: bool = True


class Flushed(NamedTuple):
    """The answer to Flush: every peer has handled all messages that were sent to it before."""


class Died(NamedTuple):
    """The process of a slice has ended; its supervisor has seen it. reason: for people."""

    peer: Peer
    incarnation: int
    reason: str


class JournalRestored(NamedTuple):
    """The first event of a connection point whose slot has a file: what an earlier incarnation has stored in it.

    memory: `Recovered` of `connection_point/journal.py`. now_us: the present time, microseconds since 1970.
    """

    memory: Any
    now_us: int


class Stored(NamedTuple):
    """The writes of every Store (or AppendOutput) up to this number are on disk. The numbers of these events rise."""

    upto: int


class DiskFull(NamedTuple):
    """A Store or Persist has begun to wait for disk space (True), or has been written after that (False)."""

    is_full: bool


class NotStored(NamedTuple):
    """The AppendOutput of this number was not written, as the disk has no room for its rows. A later one may fit."""

    number: int
    rows: int
    reason: str


class OutputMarks(NamedTuple):
    """How far each publisher is written in the logs of all slots: the first event of an exit point that writes a
    matched output, and the answer to ReadOutput.

    marks: `WrittenMarks` of the exit point's room; the exit point owns and changes them from here on.
    """

    marks: Any


class OutputState(NamedTuple):
    """What the writer of the matched output has done since this incarnation began, for the metrics.

    rows, segments, bytes: committed. pending: rows that wait to be committed.
    errors: writes that failed as the disk was full. full: whether it is full at the moment.
    """

    rows: int
    segments: int
    bytes: int
    errors: int
    full: bool
    pending: int


class OutputSealed(NamedTuple):
    """The answer to SealOutput: every row of this slot is in a committed segment."""


class SpawnFailed(NamedTuple):
    """The process of a slice could not be started. reason: for people."""

    peer: Peer
    incarnation: int
    reason: str


class Loads(NamedTuple):
    """The process of a slice is still loading and has made progress, so it gets more time to join."""

    peer: Peer
    incarnation: int


Event = (
    Received
    | LaneUp
    | LaneDown
    | Flushed
    | Died
    | JournalRestored
    | Stored
    | DiskFull
    | NotStored
    | OutputMarks
    | OutputSealed
    | OutputState
    | SpawnFailed
    | Loads
    | ClientConnected
    | HandshakeFailed
    | Authenticated
    | FilterParsed
    | ClientBytes
    | ClientClosed
    | ClientReads
    | ClientFull
    | ClientFree
    | Tick
    | Drained
)
