"""Instructions: what a machine asks its shell to do. The shell follows them in order."""

from __future__ import annotations

from typing import Any, NamedTuple

from cluster.messages.base import Message
from cluster.messages.ids import Peer
from cluster.messages.matched import Matched
from cluster.messages.membership import Member


class Send(NamedTuple):
    """Put the message on the lane to `peer`."""

    peer: Peer
    message: Message


class Broadcast(NamedTuple):
    """Put the message on the lane to each peer; it is encoded once."""

    peers: tuple[Peer, ...]
    message: Message


class Connect(NamedTuple):
    """Keep a lane to this member. A lane to an older incarnation of its slot ends."""

    member: Member


class SendClient(NamedTuple):
    """Write the bytes to the client's socket."""

    connection: int
    data: bytes


class CloseClient(NamedTuple):
    """Close the socket after what was written has gone out."""

    connection: int


class PauseClient(NamedTuple):
    """Read no more from the client's socket until ResumeClient; what was read already may still come."""

    connection: int


class ResumeClient(NamedTuple):
    """Read from the client's socket again."""

    connection: int


class ParseFilter(NamedTuple):
    """Run a user's task (`connection_point/filter_task.py`) outside the event loop, and answer with FilterParsed."""

    user: str
    task: Any


class Authenticate(NamedTuple):
    """Check what a client has shown to log in, away from the machine as it takes long or asks another service; answer
    Authenticated. check: one of the kinds in `cluster/users/gate.py`."""

    connection: int
    check: Any


class Log(NamedTuple):
    """Write a line to the log, for operators."""

    text: str


class ServeClients(NamedTuple):
    """Open the client port."""


class RestAccepting(NamedTuple):
    """Accept no connections of clients for so long; those who connect meanwhile wait. Pauses add up."""

    milliseconds: float


class Again(NamedTuple):
    """Send Drained once more, after other events had their turn: the machine has more work than fits into one turn.

    rest: wait before that for as long as this turn has taken, so that long work leaves half of the core to others.
    """

    rest: bool = False


class Disconnect(NamedTuple):
    """End the lane to this member, drop the messages on it, and answer LaneDown. A lane to a newer incarnation
    stays."""

    member: Member


class Flush(NamedTuple):
    """Answer Flushed as soon as every peer has handled all messages sent to it so far."""


class Spawn(NamedTuple):
    """Start a process for this slice; it sends Join when it is up.

    client_address: of a connection point, the `host:port` to listen on for clients, as its former incarnation did,
                    and after a space that for MQTT clients, if it had one; "" for any.
    """

    peer: Peer
    incarnation: int
    client_address: str = ""


class Stop(NamedTuple):
    """End the process of this slice, if there is one."""

    peer: Peer
    incarnation: int


class Kill(NamedTuple):
    """Kill the process of this slice, which does not answer and may be dead already. host, pid: where it runs."""

    peer: Peer
    incarnation: int
    host: str
    pid: int


class Persist(NamedTuple):
    """Write the coordinator's memory to disk, and follow no later instruction before it is there.

    memory: replaces the former one. entry: (number, document) of an operation for the history, None for no change
            there.
    """

    memory: bytes
    entry: tuple[int, bytes] | None


class Store(NamedTuple):
    """Write to the connection point's file, all of this or nothing, in the order of the numbers; then answer Stored.

    writes: those of `connection_point/journal.py`.
    """

    number: int
    writes: tuple[Any, ...]


class AppendOutput(NamedTuple):
    """Write these rows to the slot's log of matched output, before any instruction behind this one is followed: they
    must survive the process.

    number: rises by one. Without room on the disk nothing is written, and the answer is NotStored.
    sync:   have them on the disk itself soon, and then answer Stored.
    """

    number: int
    matched: Matched
    sync: bool


class NameOutputClients(NamedTuple):
    """Write the ids of these clients to the matched output, for the rows that have their numbers; see NameClients."""

    names: list[tuple[int, str]]
    ended: list[int]


class ReadOutput(NamedTuple):
    """Bring this slot's log to disk, then answer OutputMarks: how far publishers are written in the logs of all
    slots."""


class SealOutput(NamedTuple):
    """Commit all rows of this slot in segments, and answer OutputSealed. The machine writes nothing after this."""


class AdoptOutput(NamedTuple):
    """Commit the rows that slots other than these have left in their logs, unless a process still writes there."""

    slots: tuple[int, ...]


Instruction = (
    Send
    | Broadcast
    | Connect
    | SendClient
    | CloseClient
    | PauseClient
    | ResumeClient
    | Authenticate
    | ParseFilter
    | Log
    | ServeClients
    | RestAccepting
    | Again
    | Disconnect
    | Flush
    | Spawn
    | Stop
    | Kill
    | Persist
    | Store
    | AppendOutput
    | NameOutputClients
    | ReadOutput
    | SealOutput
    | AdoptOutput
)
