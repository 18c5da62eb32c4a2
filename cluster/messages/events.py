"""Events: the inputs that the I/O code of a broker process (its shell) passes to the process's state machine."""

from typing import Any, NamedTuple

from cluster.messages.ids import Peer
from cluster.messages.membership import Node
from cluster.messages.past import ClockSynced, Offsets, StoredRows
from cluster.messages.users import ClientCertificate


class Received(NamedTuple):
    peer: Peer
    message: Any


class LaneUp(NamedTuple):
    """The link (lane) to the process `peer` is connected. Messages sent while it was down were buffered."""

    peer: Peer


class LaneDown(NamedTuple):
    """The link (lane) to the process `peer` is disconnected. Outgoing messages are buffered until it reconnects."""

    peer: Peer


SDK_LISTENER, MAIN_LISTENER = "sdk", "mqtt"
"""The listener names of `client_port` and `mqtt.port`."""
HTTP_LISTENER = "http"
"""The listener name of the HTTP API and of NGSI-v2. Their callers also need `sdk`, through which they are connected."""


class TrustChanged(NamedTuple):
    """A port has revocation lists, or has reloaded its TLS files. The ids are those of `ClientCertificate`."""

    setting: str
    authorities: frozenset[bytes]
    revoked: frozenset[bytes]


class ClientConnected(NamedTuple):
    connection: int
    """The I/O layer's id for the client connection, which is never reused."""
    address: str = ""
    certificate_name: str = ""
    protocol: str = ""
    """Empty for the native protocol, or "mqtt" for MQTT 3.1.1 and 5."""
    listener: str = ""
    """The name of the entry in `mqtt.listeners` that accepted the client, or "" for the protocol's main port."""
    is_pinned: bool = False
    """Whether only this connection point listens on the port."""
    state: bytes = b""
    """`PassClient.state`, if a connection point has passed the socket. It may be this one, if passing failed."""
    certificate: ClientCertificate | None = None


class ClientPassable(NamedTuple):
    """The client's socket can be passed to another process, because it has neither TLS nor WebSocket."""

    connection: int


class ClientWaited(NamedTuple):
    """The client's first bytes, which follow, have waited in the kernel."""

    connection: int
    now_us: int
    waited_us: int
    has_left: bool  # whether the client has closed its socket after exactly these bytes


class ClientCaughtUp(NamedTuple):
    """Answers CatchUpClient, unless ClientClosed does."""

    connection: int


class HandshakeFailed(NamedTuple):
    """A client's TLS handshake failed, so there is no ClientConnected event for this connection."""

    address: str
    reason: str
    was_queued: bool = False
    """The socket was never read. It has cost little, so it does not count towards `failures_per_second`."""


class FilterParsed(NamedTuple):
    """A filter-parsing task (see ParseFilter) has ended. `result` is its return value, or None if it could not run."""

    user: str
    result: Any


class Authenticated(NamedTuple):
    """A check of a client's credentials has finished. `cluster/users/gate.py` defines each check's result type."""

    connection: int
    result: Any


class ClientBytes(NamedTuple):
    """Raw bytes read from a client's socket. `now_us` (Unix microseconds) is used only as a timestamp."""

    connection: int
    data: bytes
    now_us: int


class ClientReads(NamedTuple):
    """A batch of ClientBytes events, which is cheaper to handle than the same events one by one."""

    reads: list[ClientBytes]


class ClientClosed(NamedTuple):
    connection: int
    fault: str = ""
    """The error for which the listener closed the socket, such as a damaged TLS record. Empty for other closes."""


class ClientFull(NamedTuple):
    """A client's write buffer is full. The state machine should stop writing to it until the ClientFree event.

    The event is repeated, about once a second, while the client reads but has not emptied the buffer.
    """

    connection: int


class ClientFree(NamedTuple):
    """A client's write buffer has drained, so the state machine may write to it again."""

    connection: int


class Tick(NamedTuple):
    """A timer event with the time on a monotonic clock. `helpers/deadlines.py` says when it comes.

    A process knows the time before its first event, because `SliceMember` and `Coordinator` cannot be created without
    it. The clock's origin is arbitrary and differs between processes, so 0 means neither "never" nor "long ago".
    """

    now_ms: int
    stalled_ms: int = 0
    """How long the process was stalled just before this tick, or 0 if there was no unusual delay.

    A tick that reports a stall precedes the input that arrived during the stall.
    """
    time_us: int = 0
    """The wall-clock time in microseconds since 1970, or 0 if the sender has no such clock."""
    unread_clients: int = 0
    """The number of clients whose bytes wait for their turn, because the process is overloaded."""
    unread_us: int = 0  # the longest of these waits
    is_busy: bool = False  # whether a connection point's process has lately worked for more than half of the time
    is_first: bool = False  # whether this tick starts the clock, so that no time has passed
    slept_ms: int = 0
    """How much of the time since the previous tick the process has slept, because no deadline was near."""


class RoundEnded(NamedTuple):
    """No more input is pending, so the state machine should flush its batches."""

    rested: bool = True
    """Whether background work may continue.

    False during a pause that the state machine requested with `Again.rest`.
    """
    is_saturated: bool = False
    """Whether the process has lately had no idle time, so that larger batches are worth some latency."""
    now_us: int = 0
    """The time on the clock of `Tick.now_ms`, or 0 to use that of the latest Tick."""
    turn_us: int = 0
    """An upper bound on how long a client's bytes have waited for this process, in microseconds."""
    unwritten_bytes: int = 0
    """What the write buffers of all clients hold together. A piece that several of them share counts once."""
    step_ns: int = 0
    """How long the round took that asked for the latest pause with `Again.rest`, or 0 if that is unknown."""


class Timed(NamedTuple):
    """How long the preceding Batch or Deliver message has taken. Reported only for a part, or a slow message."""

    spent_ns: int


class Flushed(NamedTuple):
    """Confirms the Flush instruction: every peer process has handled all messages sent before it."""


class Died(NamedTuple):
    """The supervisor saw a slice's process exit. It reports this for each slice of a shared process."""

    peer: Peer
    incarnation: int
    reason: str


class JournalRestored(NamedTuple):
    """A connection point's first event, with the state that the previous process in its slot left on disk."""

    memory: Any
    """The restored state: a `Recovered` from `connection_point/journal.py`."""
    now_us: int


class Stored(NamedTuple):
    """All requested writes (Store or AppendOutput) numbered up to `upto` are on disk. `upto` only increases."""

    upto: int


DISK_FULL, DISK_HUNG, STORE_UNAVAILABLE = "disk_full", "disk_hung", "store_unavailable"
"""The reasons why a write can wait. Each is also the name of a gauge."""
DISK_SLOW = "disk_slow"
"""A further reason, which only stops the coordinator's clock, and is no fault."""


class WritesWait(NamedTuple):
    """A database write has started to wait, or the waiting write has completed."""

    cause: str
    """One of the reasons above, or "" once the write has completed."""

    def gauges(self) -> dict[str, int]:
        return {cause: int(self.cause == cause) for cause in (DISK_FULL, DISK_HUNG, STORE_UNAVAILABLE)}


class NotStored(NamedTuple):
    """A write to the output log failed because the disk is full.

    `number` is that of the AppendOutput instruction. Later writes may succeed.
    """

    number: int
    rows: int
    """The number of rows that were dropped."""
    reason: str
    owed: tuple[tuple[str, int, int], ...] = ()
    """(publisher, instance, last sequence) of the runs whose rows wait for space. Stored follows for `number`."""


class OutputMarks(NamedTuple):
    """Each publisher's last sequence number in the matched output, across all exit points.

    This is the first event of an exit point that writes output, and the reply to ReadOutput.
    """

    marks: Any
    """Each publisher's last written sequence number, as a `WrittenMarks` that the exit point may modify."""
    epoch: int | None = None
    """The epoch of the ReadOutput instruction that this event answers, if the answer was not immediate."""


class OutputState(NamedTuple):
    """The matched output writer's metrics since this process started. Rows, segments and bytes count committed data."""

    rows: int
    segments: int
    bytes: int
    errors: int
    """Writes that failed because the disk was full or object storage was unavailable."""
    full: bool
    pending: int
    """Rows of the matched output that are not yet committed to a segment file."""
    is_unreachable: bool = False
    """Whether object storage is unavailable, so that rows wait in the store."""
    pending_bytes: int = 0
    """The size of the write-ahead files."""
    stale_epoch: int = 0  # see `ReleaseClock.stale_epoch`
    held_bytes: int = 0
    """The size of the expired segments that another cluster's retention keeps."""
    stored_bytes: int = 0
    """The size of the log's segments and write-ahead files."""
    space_bytes: int = -1
    """How much the log can grow before its disk is short of space, or -1 if it is not on a local disk."""


class OutputSealed(NamedTuple):
    """Confirms the SealOutput instruction: all of this exit point's output rows are in committed segment files."""


class SpawnFailed(NamedTuple):
    """A broker process could not be started. `reason` is human-readable."""

    peer: Peer
    incarnation: int
    reason: str


class Loads(NamedTuple):
    """A starting process has made progress loading, which extends its deadline to join."""

    peer: Peer
    incarnation: int
    waits_for: str = ""
    """Why the process cannot load its saved data yet (see `WritesWait`). Such a wait also extends the deadline."""


class Nodes(NamedTuple):
    """All live nodes of an existing Ray cluster. Reported to the coordinator several times a second."""

    nodes: list[Node]


class PathChecked(NamedTuple):
    """The result of one of `Evictions.checks`."""

    node: str
    target: str
    error: str  # empty if the machine has reached the target
    has_run: bool = True  # False if no process on the machine has answered, which says nothing about the path


class OutputCut(NamedTuple):
    """The result of CutOutput."""

    token: int  # `CutOutput.token`
    offsets: Offsets | None
    """Where the committed logs end, or None if the log of a removed exit point is not committed yet."""
    is_partial: bool = False  # whether some appended rows could not be committed, and lie beyond `offsets`
    sealed_us: int = 0  # see `CutDone.sealed_us`


class OutputClock(NamedTuple):
    """The result of SyncOutputClock."""

    connection_point: int
    answer: ClockSynced


class PastRead(NamedTuple):
    """The result of ReadPast. Each publisher's rows are in order."""

    reader: int  # `ReadPast.reader`
    batches: tuple[StoredRows, ...] = ()
    offsets: Offsets | None = None
    """Where to continue, or None if the read has failed."""
    time_us: int = 0
    """When the last row that was examined was released."""
    gone_us: int = 0
    """The latest acceptance time of the requested rows that have expired or cannot be decoded, or 0."""
    lost_us: int = 0
    """The latest time at which an exit point has lost rows, or 0."""
    oldest_us: int = 0
    """The earliest acceptance time that the output has a record of, or 0."""
    error: str = ""
    """Why the read has failed. It may be retried."""
    stops_us: tuple[tuple[int, int], ...] = ()
    """Each of `ReadPast.restarts_us`, with the acceptance time of the last row seen before it, matching or not."""
    end: Offsets | None = None
    """`ReadPast.end` without the rows beyond `ReadPast.until`, or None if the read has failed."""
    without_payload: tuple[tuple[int, ...], ...] = ()
    """For each batch, the indexes of the rows whose message had a payload that is not stored."""


Event = (
    Received
    | LaneUp
    | LaneDown
    | Flushed
    | Died
    | JournalRestored
    | Stored
    | WritesWait
    | NotStored
    | OutputMarks
    | OutputSealed
    | OutputCut
    | OutputClock
    | PastRead
    | OutputState
    | SpawnFailed
    | Loads
    | Nodes
    | PathChecked
    | ClientConnected
    | ClientPassable
    | ClientWaited
    | ClientCaughtUp
    | HandshakeFailed
    | TrustChanged
    | Authenticated
    | FilterParsed
    | ClientBytes
    | ClientClosed
    | ClientReads
    | ClientFull
    | ClientFree
    | Tick
    | RoundEnded
    | Timed
)
