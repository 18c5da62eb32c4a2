"""Reliable, ordered delivery of messages between connection points.

Connection points have no lanes to each other. An access point relays their messages, and loses or reorders them when it
dies, is replaced, or has no lane to the receiver yet. The channel splits each message into numbered segments,
retransmits a segment until it is acknowledged, and reassembles the messages in order.

A timeout or a recovery retransmits only the last segment, because the access point may just be slow, and a whole window
would add to its backlog. If the receiver then reports a gap, the sender retransmits the missing segments.

A message is delivered exactly once as long as both processes live. When a peer is restarted, the messages queued for it
are discarded, and the parts that wait for a reply are notified so that they can start over. During a recovery the
channel neither transmits nor delivers.

Each pair of connection points has two streams, so that a large session migration does not delay small requests.
Sessions move in batches, so the migration stream packs the messages of one round into lists, which share segments.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import msgspec

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import CONNECTION_POINT, AboutSession, Relay, Relayed, Send, client_key

SEGMENT_BYTES = 32 << 10
WINDOW_BYTES = 512 << 10
"""Maximum unacknowledged bytes in one stream."""
RETRANSMIT_MS = 1_000
ARRAY_BYTES = 3  # the header of an encoded list

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Relayed).decode
_decode_bulk = msgspec.msgpack.Decoder(list[AboutSession]).decode

Segment = tuple[bytes, bool]
"""Part of an encoded message, and whether it is the last part."""


@dataclass(slots=True)
class _Stream:
    """The send and receive state of one ordered byte stream to a peer. Its segments are numbered from 0."""

    slot: int
    is_bulk: bool  # whether this is the stream for session migrations
    gathered: list[msgspec.Raw] = field(default_factory=list)
    """The bulk messages of this round that are not in a segment yet."""
    gathered_bytes: int = 0
    unsent: deque[Segment] = field(default_factory=deque)
    unsent_bytes: int = 0
    in_flight: deque[Segment] = field(default_factory=deque)
    in_flight_bytes: int = 0
    acknowledged: int = 0
    """The number of the first segment in `in_flight`."""
    retransmit_ms: int = 0
    """When to retransmit the last segment."""
    resent_below: int = 0
    """Reported gaps below this segment number have already been retransmitted. A timeout resets it to 0."""
    received: int = 0
    """The number of the next segment to deliver."""
    early: dict[int, Segment] = field(default_factory=dict)
    """Segments that arrived out of order or during a recovery, by number."""
    partial: list[bytes] = field(default_factory=list)
    """The segments of the message that is being reassembled."""
    bytes_to_acknowledge: int = 0


class PeerChannel:
    """One connection point's end of the reliable message streams to all connection points, including itself."""

    def __init__(self, incarnation: int, clock: Clock, membership: Membership, out: Output) -> None:
        self._incarnation = incarnation
        self._clock = clock
        self._membership = membership
        self._out = out
        self._incarnations: dict[int, int] = {}
        """The latest known incarnation (process generation) of each connection point, by slot."""
        self._streams: dict[tuple[int, bool], _Stream] = {}
        self.needs_flush = False
        self.on_restart: list[Callable[[int], None]] = []
        """Callbacks that take the slot of a connection point whose process has been replaced."""

    def send(self, slot: int, message: Relayed) -> None:
        """Queue a message for the connection point with this slot number. One about a move waits for `flush`."""
        stream, data = self._stream(slot, isinstance(message, AboutSession)), _encode(message)
        if not stream.is_bulk:
            self._split(stream, data)
            return
        if stream.gathered_bytes + len(data) > SEGMENT_BYTES - ARRAY_BYTES:
            self._pack(stream)
        stream.gathered.append(msgspec.Raw(data))
        stream.gathered_bytes += len(data)
        self.needs_flush = True

    def is_backlogged(self, slot: int) -> bool:
        """Return whether a whole window of messages about moves waits for its turn to be sent to this slot."""
        return self._stream(slot, is_bulk=True).unsent_bytes >= WINDOW_BYTES

    def is_congested(self, slot: int) -> bool:
        """Return whether a message for this connection point, unless it is about a move, would wait for the window."""
        stream = self._streams.get((slot, False))
        return stream is not None and bool(stream.unsent)

    def flush(self) -> None:
        """Send the gathered messages. Call this at the end of a round."""
        self.needs_flush = False
        for stream in self._streams.values():
            self._pack(stream)

    def _pack(self, stream: _Stream) -> None:
        if stream.gathered:
            self._split(stream, _encode(stream.gathered))
            stream.gathered, stream.gathered_bytes = [], 0

    def _split(self, stream: _Stream, data: bytes) -> None:
        for start in range(0, len(data), SEGMENT_BYTES):
            stream.unsent.append((data[start : start + SEGMENT_BYTES], start + SEGMENT_BYTES >= len(data)))
        stream.unsent_bytes += len(data)
        self._fill_window(stream)

    def receive(self, relay: Relay) -> Iterator[tuple[int, Relayed]]:
        """Process a segment, and yield each completed message with its sender's slot."""
        self._note_incarnation(relay.sender, relay.sender_incarnation)
        pair = relay.sender_incarnation, relay.receiver_incarnation
        if pair != (self._incarnations[relay.sender], self._incarnation):
            return  # from or to a process that has died
        stream = self._stream(relay.sender, relay.is_bulk)
        while stream.acknowledged < relay.acknowledged:
            stream.acknowledged += 1
            data, _ = stream.in_flight.popleft()
            stream.in_flight_bytes -= len(data)
            stream.retransmit_ms = self._clock.now_ms + RETRANSMIT_MS
        # The peer lacks `missing` segments from `acknowledged` on. Send each once, however often it is reported.
        self._retransmit(stream, max(stream.acknowledged, stream.resent_below), relay.acknowledged + relay.missing)
        stream.resent_below = max(stream.resent_below, relay.acknowledged + relay.missing)
        if relay.data and relay.number >= stream.received:
            stream.early[relay.number] = relay.data, relay.is_last
        stream.bytes_to_acknowledge += len(relay.data)  # also for a duplicate, whose acknowledgement may have been lost
        yield from self._deliver(stream)
        self._fill_window(stream)
        if stream.bytes_to_acknowledge >= WINDOW_BYTES // 4 and self._is_open(stream):
            self._transmit(stream)  # acknowledge before the next tick, so that the peer's window stays open

    def view_changed(self) -> None:
        """Check the current and the next cluster view for connection points that have been restarted."""
        for view in filter(None, (self._membership.view, self._membership.next)):
            for member in view.members:
                if member.layer == CONNECTION_POINT:
                    self._note_incarnation(member.slot, member.incarnation)

    def resume(self) -> Iterator[tuple[int, Relayed]]:
        """Retransmit after a recovery, and yield the messages that arrived during it."""
        for stream in list(self._streams.values()):
            self._probe(stream)
            self._fill_window(stream)
            yield from self._deliver(stream)

    def tick(self) -> None:
        """Retransmit overdue segments, and send the acknowledgements that were not piggybacked on data."""
        for stream in self._streams.values():
            if not (stream.in_flight or stream.unsent or stream.bytes_to_acknowledge):
                continue
            if self._clock.now_ms >= stream.retransmit_ms:
                self._probe(stream)
            self._fill_window(stream)
            if stream.bytes_to_acknowledge and self._is_open(stream):
                self._transmit(stream)

    def deadline_ms(self) -> Deadline:
        return soon_if(any(one.in_flight or one.unsent or one.bytes_to_acknowledge for one in self._streams.values()))

    def _stream(self, slot: int, is_bulk: bool) -> _Stream:
        stream = self._streams.get((slot, is_bulk))
        if stream is None:
            stream = self._streams[slot, is_bulk] = _Stream(slot, is_bulk)
        return stream

    def _note_incarnation(self, slot: int, incarnation: int) -> None:
        known = self._incarnations.setdefault(slot, incarnation)
        if incarnation > known:
            self._incarnations[slot] = incarnation
            self._streams = {key: stream for key, stream in self._streams.items() if stream.slot != slot}
            for callback in self.on_restart:
                callback(slot)

    def _is_open(self, stream: _Stream) -> bool:
        return self._membership.can_route and stream.slot in self._incarnations

    def _deliver(self, stream: _Stream) -> Iterator[tuple[int, Relayed]]:
        while stream.received in stream.early and self._is_open(stream):
            data, is_last = stream.early.pop(stream.received)
            stream.received += 1
            stream.partial.append(data)
            if is_last:
                whole, stream.partial = b"".join(stream.partial), []
                for message in _decode_bulk(whole) if stream.is_bulk else (_decode(whole),):
                    yield stream.slot, message

    def _fill_window(self, stream: _Stream) -> None:
        while stream.unsent and stream.in_flight_bytes < WINDOW_BYTES and self._is_open(stream):
            if not stream.in_flight:
                stream.retransmit_ms = self._clock.now_ms + RETRANSMIT_MS
            segment = stream.unsent.popleft()
            stream.unsent_bytes -= len(segment[0])
            self._transmit(stream, stream.acknowledged + len(stream.in_flight), segment)
            stream.in_flight.append(segment)
            stream.in_flight_bytes += len(segment[0])

    def _probe(self, stream: _Stream) -> None:
        """Retransmit only the last segment, so that the receiver's acknowledgement reveals any gap."""
        if stream.in_flight and stream.slot in self._membership.known_slots:
            stream.retransmit_ms, stream.resent_below = self._clock.now_ms + RETRANSMIT_MS, 0
            end = stream.acknowledged + len(stream.in_flight)
            self._retransmit(stream, end - 1, end)

    def _retransmit(self, stream: _Stream, start: int, end: int) -> None:
        for number in range(start, end) if self._is_open(stream) else ():
            self._transmit(stream, number, stream.in_flight[number - stream.acknowledged])

    def _transmit(self, stream: _Stream, number: int = 0, segment: Segment = (b"", False)) -> None:
        """Send a segment, or by default just an acknowledgement."""
        own = self._membership.slot
        stream.bytes_to_acknowledge = 0
        ends = own, self._incarnation, stream.slot, self._incarnations[stream.slot]
        missing = min(stream.early) - stream.received if stream.early else 0
        relay = Relay(*ends, stream.is_bulk, stream.received, number, *segment, missing)
        self._out.append(Send(self._membership.access_point(client_key(own, 0)), relay))
