"""The buffer of I/O instructions that a connection point's state machine returns to the code that runs it."""

from __future__ import annotations

from cluster.connection_point.clients.traces import trace_frame
from cluster.connection_point.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages import Instruction
from cluster.wire import frames


class Output(list[Instruction]):
    """The instructions that the connection point's components have produced for the current event, in order."""

    __slots__ = ("_connections",)

    def __init__(self, table: ClientTable) -> None:
        self._connections = table.connections

    def write(self, session: Session, frame: frames.ServerFrame) -> None:
        """Send a frame to the session's client, if it is connected."""
        connection = None if session.connection is None else self._connections.get(session.connection)
        if connection is None:
            return
        if session.greeting is not None and isinstance(frame, frames.Ping | frames.Move):
            return  # Welcome must come first. A skipped Ping or Move is repeated later, or is not needed.
        if connection.traces:
            trace_frame(connection, frame)
        connection.endpoint.send(frame)

    def take(self) -> list[Instruction]:
        """Remove and return all instructions."""
        instructions = self[:]
        self.clear()
        return instructions
