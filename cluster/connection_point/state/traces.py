"""Records what one client sends and receives, for `kittiwake trace`.

The command polls every connection point. Each poll starts or renews the trace and collects its entries, so a trace
follows a client to another connection point, survives a replaced process, and ends by itself when the polls stop.
A connection refers to its traces, so other clients cost nothing but the test for an empty tuple.
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.filter_texts import texts_of_subscribe
from cluster.connection_point.state.records import Connection
from cluster.connection_point.state.trace_buffer import Trace
from cluster.errors import CodecError
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.messages import TraceClient
from cluster.users.names import prefix_of
from cluster.wire import columns, frames
from cluster.wire.codec import decode_client_frame

TRACES_MAX = 8
LEASE_MS = 5000

_ROUTINE = (
    *(frames.Ping, frames.Pong, frames.Consumed, frames.EndTurn, frames.KeepIdentifiers, frames.KeptIdentifiers),
    *(frames.Hello, frames.Welcome, frames.Goodbye),  # recorded as login, connected and disconnected
)


class Traces:
    """The running traces of a connection point."""

    def __init__(self, clock: Clock, connections: Mapping[int, Connection]) -> None:
        self._clock = clock
        self._connections = connections
        self._running: dict[str, Trace] = {}

    def poll(self, request: TraceClient) -> dict[str, Any]:
        """Start or renew a trace, and return its new entries. See `Admin.trace`."""
        trace = self._running.get(request.trace)
        if trace is None:
            if len(self._running) >= TRACES_MAX:
                return {"entries": [], "omitted": 0, "refused": f"{TRACES_MAX} traces are running, which is the limit"}
            trace = self._running[request.trace] = Trace(request.client_id, self._clock)
            for connection in self._connections.values():
                if connection.session is not None and trace.follows(connection.client_id):
                    connection.traces += (trace,)
                    held = len(connection.session.subscriptions.held)
                    trace.add(connection.client_id, "online", f"{describe(connection)}, subscriptions: {held}")
        document = {"entries": trace.entries, "omitted": trace.omitted, "refused": ""}
        trace.entries, trace.omitted, trace.polled_ms = [], 0, self._clock.now_ms
        return document

    def attach(self, connection: Connection, user: str = "") -> None:
        """Find the traces of a connection whose client id has changed. `user` is the name claimed before the login."""
        if self._running:
            names = [connection.client_id]
            if user:
                names.append(f"{prefix_of(user)}/{connection.client_id.removeprefix('/')}")
            connection.traces = tuple(one for one in self._running.values() if any(map(one.follows, names)))

    def tick(self) -> None:
        """End the traces that are no longer polled."""
        for key in [key for key, one in self._running.items() if self._clock.now_ms - one.polled_ms > LEASE_MS]:
            ended = self._running.pop(key)
            for connection in self._connections.values():
                if ended in connection.traces:
                    connection.traces = tuple(one for one in connection.traces if one is not ended)

    def deadline_ms(self) -> Deadline:
        return min((one.polled_ms + LEASE_MS + 1 for one in self._running.values()), default=NO_DEADLINE)


def describe(connection: Connection) -> str:
    """Return a connection's protocol and address, such as `MQTT from 192.0.2.7`."""
    return ("MQTT" if connection.is_mqtt else "SDK") + (f" from {connection.address}" if connection.address else "")


def trace_event(connection: Connection, event: str, detail: str, publication: bytes | None = None) -> None:
    """Add an entry to each trace of a connection."""
    for trace in connection.traces:
        trace.add(connection.client_id, event, detail, publication)


def trace_frame(connection: Connection, frame: frames.ClientFrame | frames.ServerFrame | bytes) -> None:
    """Record a frame from or to a traced client. It may be malformed, because it has not been validated yet."""
    try:
        decoded = decode_client_frame(frame) if isinstance(frame, bytes) else frame
        if not isinstance(decoded, _ROUTINE):
            for entry in _entries(decoded, connection):
                trace_event(connection, *entry)
    except CodecError:
        pass  # the connection is about to be closed, with the reason


def _entries(frame: frames.Frame, connection: Connection) -> Iterator[tuple[str, str, bytes | None]]:
    """Describe a frame. Only the listed frames show their fields, because others may contain a secret."""
    match frame:
        case frames.Publish():
            retained = ", retained" if frame.valid_for_ms else ""
            for sequence, publication in enumerate(_publications(frame), frame.first_sequence):
                yield "publish", f"sequence {sequence}{retained}", publication
        case frames.Notify() | frames.NotifyValid():
            retained = ", retained" if isinstance(frame, frames.NotifyValid) else ""
            for run, publication in zip(columns.unpack(columns.UINT32, frame.run), _publications(frame), strict=False):
                yield "notify", f"from {frame.runs[run][0] or 'a rule'}{retained}", publication
        case frames.NotifyPast():
            yield from _entries(frame.rows, connection)
        case frames.Acknowledged():
            for event, failures in (("rejected", frame.rejected), ("not retained", frame.not_kept)):
                yield from ((event, f"sequence {sequence}: {reason}", None) for sequence, reason in failures)
            if frame.upto:
                yield "acknowledge", f"up to sequence {frame.upto}", None
        case frames.Subscribe():
            filter, written = texts_of_subscribe(frame.filter, frame.number, connection)
            yield "subscribe", f"request {frame.request}, subscription {frame.number}: {written or filter}", None
        case frames.Unsubscribe():
            yield "unsubscribe", f"request {frame.request}, subscription {frame.number}", None
        case frames.Done():
            yield "done", f"request {frame.request}{frame.warning and ': '}{frame.warning}", None
        case frames.Refused():
            yield "refused", f"request {frame.request}: {frame.reason}", None
        case frames.Dropped():
            yield "dropped", f"{frame.notifications} notifications: {frame.reason}", None
        case _:
            yield "frame", type(frame).__name__, None


def _publications(frame: frames.Publish | frames.Notify | frames.NotifyValid) -> Iterator[bytes]:
    if len(frame.lengths) % 4 == 0:
        start = 0
        for length in islice(columns.unpack(columns.UINT32, frame.lengths), len(frame.payload)):
            yield frame.payload[start : start + length]
            start += length
