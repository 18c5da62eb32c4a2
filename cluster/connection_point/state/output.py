"""The buffer of I/O instructions that a connection point's state machine returns to the code that runs it."""

from functools import partial
from itertools import accumulate, pairwise

import msgspec

from cluster.connection_point.journal import Journal
from cluster.connection_point.state.output_gate import PASSES, OutputGate
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.state.traces import trace_frame
from cluster.language.empties import EMPTY
from cluster.messages import Instruction
from cluster.wire import columns, frames
from cluster.wire.split import without_attribute

_EMPTY_BYTES = EMPTY.encode()


class Output(list[Instruction]):
    """The instructions that the connection point's components have produced for the current event, in order."""

    __slots__ = ("_connections", "_gate", "_journal")

    def __init__(self, table: ClientTable, journal: Journal) -> None:
        self._connections = table.connections
        self._journal = journal
        self._gate = OutputGate(journal)

    @property
    def held(self) -> int:
        """The number of instructions that wait at the output gate."""
        return sum(map(len, self._gate.held.values()))

    def write(self, session: Session, frame: frames.ServerFrame, *, is_stored: bool = False) -> None:
        """Send a frame to the session's client, if it is connected.

        Args:
            is_stored: Skip the output gate, because everything that the frame depends on is on disk.
        """
        connection = None if session.connection is None else self._connections.get(session.connection)
        if connection is None:
            return
        # The journal batch with this session's unstored change, if any. Frames wait for it (`output_gate.py`).
        batch = session.durable is not None and self._journal.gated.get(session.durable.number)
        if batch and type(frame) not in PASSES and not is_stored:
            self._journal.when(batch, partial(self._release, session, connection.number, frame))
            return
        if session.greeting is not None and isinstance(frame, frames.Ping | frames.Move):
            return  # Welcome must come first. A skipped Ping or Move is repeated later, or is not needed.
        if connection.traces:
            trace_frame(connection, frame)
        connection.endpoint.send(_without_empties(frame) if connection.hides_empties else frame)

    def write_when_stored(self, session: Session, reply: frames.Done | frames.Defined) -> None:
        """Reply to a request that has changed state whose writes do not close the output gate by themselves."""
        if session.durable is not None:
            self._journal.close_gate(session.durable.number)
        self.write(session, reply)

    def _release(self, session: Session, connection: int, frame: frames.ServerFrame) -> None:
        if session.connection == connection:
            self.write(session, frame, is_stored=True)

    def take(self) -> list[Instruction]:
        """Remove all instructions, and return those that pass the output gate now."""
        instructions = self[:]
        self.clear()
        return self._gate.admit(instructions) if self._journal.gate_batch or self._gate.held else instructions


def _without_empties(frame: frames.ServerFrame) -> frames.ServerFrame:
    """Remove the attribute EMPTY from a frame's publications, for receivers that reject unknown attributes."""
    if isinstance(frame, frames.NotifyPast):
        return msgspec.structs.replace(frame, rows=_without_empties(frame.rows))
    if not isinstance(frame, frames.Notify | frames.NotifyValid) or _EMPTY_BYTES not in frame.payload:
        return frame
    ends = accumulate(columns.unpack(columns.UINT32, frame.lengths), initial=0)
    publications = [frame.payload[start:end] for start, end in pairwise(ends)]
    for index, publication in enumerate(publications):
        if _EMPTY_BYTES in publication:
            publications[index] = without_attribute(publication, EMPTY)
    lengths = columns.pack(columns.UINT32, [len(one) for one in publications])
    return msgspec.structs.replace(frame, lengths=lengths, payload=b"".join(publications))
