"""Instructions: the outputs of a state machine, which the I/O code around it (its shell) executes in order."""

from typing import Any, NamedTuple

from cluster.messages.base import Message
from cluster.messages.ids import Peer
from cluster.messages.matched import Matched
from cluster.messages.membership import Member
from cluster.messages.past import Offsets, Stamp, SyncClock


class Send(NamedTuple):
    peer: Peer
    message: Message


class Broadcast(NamedTuple):
    """Send the message to each peer, encoding it only once."""

    peers: tuple[Peer, ...]
    message: Message


class Connect(NamedTuple):
    """Maintain a link (lane) to this process, and close any link to an earlier process in the same slot."""

    member: Member


class SendClient(NamedTuple):
    connection: int
    data: bytes


class SendClients(NamedTuple):
    """One SendClient for each of many connections."""

    chunks: dict[int, bytes]


class CloseClient(NamedTuple):
    """Close the client's socket after flushing pending writes."""

    connection: int
    has_moved: bool = False
    """The client continues elsewhere, and gets more time to read what was written."""


class PassClient(NamedTuple):
    """Flush a client's socket and pass it to a connection point on this machine. ClientClosed follows here.

    The receiver gets ClientConnected with `state`, and reads `unread` before the socket. Bytes that were already
    read may still arrive here. A further PassClient adds them to `unread`.
    """

    connection: int
    slot: int
    state: bytes
    unread: bytes = b""


class DivertClients(NamedTuple):
    """Pass a new MQTT socket from each IP address to a connection point on this machine, if it comes soon."""

    slot: int
    addresses: list[str]


class CatchUpClient(NamedTuple):
    """Report everything that the client's socket has received so far, and then ClientCaughtUp."""

    connection: int


class PauseClient(NamedTuple):
    """Stop reading from the client's socket until ResumeClient. Bytes already read may still arrive."""

    connection: int


class ResumeClient(NamedTuple):
    connection: int


class ParseFilter(NamedTuple):
    """Run a user's filter-parsing task outside the event loop, and reply with FilterParsed."""

    user: str
    task: Any


class Authenticate(NamedTuple):
    """Verify a client's credentials outside the state machine, and reply with Authenticated.

    `check` is one of the slow or remote checks defined in `cluster/users/gate.py`.
    """

    connection: int
    check: Any


class Log(NamedTuple):
    """Write a line to the operator's log."""

    text: str
    is_routine: bool = False
    """Whether the line is information instead of a warning."""
    is_change: bool = False
    """Whether the line records a change (`coordinator/change_log.py`), and so is never left to a summary."""


class ServeClients(NamedTuple):
    """Open the client port."""


class SuspendClients(NamedTuple):
    """Stop listening on the shared client ports until the next ServeClients. Connected clients stay."""

    reason: str
    """Why the connection point accepts no clients: `leaving` or `cut off`."""


class RestAccepting(NamedTuple):
    """Stop accepting client connections for this long. New connections wait, and successive pauses add up."""

    milliseconds: float


class Again(NamedTuple):
    """Schedule another call of the state machine, which has unfinished work.

    The call is a RoundEnded event, and follows the events that are already pending.
    """

    rest: bool = False
    """Whether to pause before the next call, to limit background work to half a core.

    The pause is as long as the last call took.
    """
    is_urgent: bool = False
    """Whether the pause is only long enough for the events that are pending, so that the work may fill the core."""
    receivers: tuple[Peer, ...] = ()
    """The peers to which the work sends bulk data. The pause continues while a lane to one of them is congested."""


class PutBack(NamedTuple):
    """Receive the rest of the current message later, but before any other message of its sender (`wire/parts.py`)."""

    sender: Peer
    head: Message
    """The part that has been handled, for the metrics."""
    rest: Message


class Disconnect(NamedTuple):
    """Close the link (lane) to this process, discard its buffered messages, and report a LaneDown event."""

    member: Member


class Flush(NamedTuple):
    """Report a Flushed event once every peer process has handled all messages sent to it so far."""


class Spawn(NamedTuple):
    """Start a broker process in this layer and slot. It sends the Join message when it is ready."""

    peer: Peer
    incarnation: int
    client_address: str = ""
    """The client addresses that a restarted connection point should listen on again.

    The format is `host:port`, then a space and the MQTT address if there was one. Empty allows any address.
    """
    node: str = ""
    """The id of the Ray node on which the process must run. Empty leaves the choice to Ray."""
    process: str = ""
    """The name of the process that hosts the slice, or "" for a new one, whose name is `own_process`.

    The first Spawn with a name starts the process, and later ones add slices to it. If that process has ended,
    the start fails, or begins a new process.
    """

    @staticmethod
    def own_process(incarnation: int) -> str:
        return f"own-{incarnation}"


class Stop(NamedTuple):
    """Stop this slice, if it is running. A shared process ends with its last slice."""

    peer: Peer
    incarnation: int


class Kill(NamedTuple):
    """Kill the process of an unresponsive slice, which may already be dead.

    A shared process gets one Kill, followed by a Stop for each of its other slices.
    """

    peer: Peer
    incarnation: int
    host: str
    pid: int


class Persist(NamedTuple):
    """Durably save the coordinator's state before executing any later instruction."""

    memory: bytes
    """The serialised state, which replaces the previous one."""
    entry: tuple[int, bytes] | None
    """(number, JSON document) of a scaling operation to write to the history, or None."""


class Store(NamedTuple):
    """Apply `writes` atomically to the connection point's database, in `number` order, then report a Stored event.

    `connection_point/journal.py` defines the write operations.
    """

    number: int
    writes: tuple[Any, ...]


class AppendOutput(NamedTuple):
    """Append rows to the matched output's log before executing later instructions, so they survive a process crash."""

    number: int
    """The write's serial number. If the disk is full, nothing is written and a NotStored event reports it."""
    matched: Matched
    sync: bool
    """Whether to sync the rows to disk soon, and confirm that with a Stored event."""
    queues: frozenset[int] = frozenset()
    """The ids of the subscriptions whose queue is the output. On a full disk, their rows wait for space."""


class NameOutputClients(NamedTuple):
    """Write the mapping from client keys to client ids to the matched output. See NameClients."""

    names: list[tuple[int, str]]
    ended: list[int]


class SpareOutput(NamedTuple):
    """Keep the rows that sinks have yet to read, even if the disk is short of space."""

    backlogs: tuple[Offsets, ...]
    """The position of each sink that is behind."""


class DiscardOutputMarks(NamedTuple):
    """Delete the matched output's deduplication state for (publisher, instance) pairs that will never retransmit."""

    publishers: list[tuple[str, int]]


class ReadOutput(NamedTuple):
    """Sync this exit point's log and the removed ones, then report each publisher's last written sequence number."""

    epoch: int = 0
    """The epoch of the recovery."""
    slots: tuple[int, ...] = ()
    """The exit points in the recovered view."""


class SealOutput(NamedTuple):
    """Commit all this exit point's output rows to segment files, then report OutputSealed. No writes may follow."""


class AdoptOutput(NamedTuple):
    """Commit the rows that removed exit points left in their output logs.

    `slots` lists the current exit points. Logs that a process still writes to are skipped.
    """

    slots: tuple[int, ...]


class CutOutput(NamedTuple):
    """Commit all rows that were appended so far to segments, then report OutputCut."""

    token: int  # echoed in OutputCut
    slots: tuple[int, ...]
    """The current exit points if the logs of all other slots must be committed too, otherwise empty."""
    epoch: int = 0


class SyncOutputClock(NamedTuple):
    """Stamp the rows that were appended so far, advance the log's clock as requested, and report OutputClock."""

    connection_point: int
    request: SyncClock


class ReadPast(NamedTuple):
    """Read the next matching rows of the matched output outside the event loop, and reply with PastRead."""

    reader: int
    """Identifies the subscription, which has at most one read in flight."""
    normal_form: bytes
    since_us: int
    before_us: int
    """Rows must have been accepted from `since_us` on, and before this time."""
    offsets: Offsets
    """The first offsets to read."""
    end: Offsets
    """The offsets at which to stop, which must be those of a cut (see `past.py`)."""
    created_us: int
    """When the cluster was created, or 0. Older rows come first, because their epochs are those of another cluster."""
    size: int
    """Maximum payload bytes of one batch, unless it has a single row."""
    restarts_us: tuple[int, ...] = ()
    """The restarts of the cluster for which to report `PastRead.stops_us`."""
    until: Stamp | None = None
    """Leave out each log's last rows of this epoch that were released after this time. See `PastRead.end`."""
    buckets: int | None = None
    """For a partition: the hash buckets of the publishers whose rows it receives, with one bit for each."""


Instruction = (
    Send
    | Broadcast
    | Connect
    | SendClient
    | SendClients
    | CloseClient
    | PassClient
    | DivertClients
    | CatchUpClient
    | PauseClient
    | ResumeClient
    | Authenticate
    | ParseFilter
    | Log
    | ServeClients
    | SuspendClients
    | RestAccepting
    | Again
    | PutBack
    | Disconnect
    | Flush
    | Spawn
    | Stop
    | Kill
    | Persist
    | Store
    | AppendOutput
    | NameOutputClients
    | SpareOutput
    | DiscardOutputMarks
    | ReadOutput
    | SealOutput
    | AdoptOutput
    | CutOutput
    | SyncOutputClock
    | ReadPast
)
