"""The helpers that `test_notify.py` shares with other test modules."""

import struct

from cluster.messages import Delivered
from cluster.wire import frames
from tests.support.cluster.connection_point import Edge


def tokens_of(edge: Edge) -> list[int]:
    """Return the tokens that were reported as delivered since the last call."""
    return [token for _, message in edge.to_peers() if isinstance(message, Delivered) for token in message.tokens]


def sequences_of(edge: Edge, connection: int) -> list[int]:
    """Return the sequences that a client was notified of since the last call."""
    out: list[int] = []
    for frame in edge.heard(connection):
        if isinstance(frame, frames.Notify):
            out += struct.unpack(f"<{len(frame.sequence) // 8}Q", frame.sequence)
    return out


def listening(edge: Edge, name: str = "lab", policy: str = "block", **changed: int) -> tuple[int, int]:
    """Log in and subscribe number 0; return connection and session number."""
    connection = edge.login(name, **changed)
    edge.subscribe(connection, 0, policy=policy)
    return connection, edge.session_number(connection)
