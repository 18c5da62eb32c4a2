"""Assign sequence numbers to a client's publications, apply flow control, and buffer them until acknowledged.

    offered    waiting for window space; has no sequence number yet and can be withdrawn
    admitted   has its final sequence numbers, and is queued for sending
    sent       in flight on the current connection
    settled    acknowledged and removed from the buffer

Sequence numbers are assigned in order, without gaps, and only while there is a connection and window space. The buffer
therefore holds at most one window, or one offer that is larger than the window. Only offers that need no
acknowledgement are also admitted without a connection, up to `offline_buffer`. After a lost connection, sent
publications are retransmitted under the same numbers and the broker drops duplicates.

Other threads can number such offers themselves, in a reservation (`reservation.py`). While one is open, no offer waits
and nothing else is numbered.

Consecutive offers with the same acknowledgement level and validity, and nearly the same time, are merged into a chunk,
which becomes one Publish frame. A chunk is split if the credit or the frame size limit requires it.
"""

import struct
from collections import deque
from collections.abc import Callable, Sequence

from cluster.client.core.reservation import Reservation
from cluster.errors import CodecError
from cluster.wire.codec import encode_frame
from cluster.wire.frames import ACKNOWLEDGE_NONE, Acknowledged, Original, Publish

CHUNK_COUNT_MAX = 1024
CHUNK_BYTES_MAX = 64 * 1024
CHUNK_SPAN_US = 100_000
"""The most by which the time of an offer differs from that of its chunk, because a frame has only one time."""
OFFLINE_BYTES_MAX = 64 * 1024 * 1024
# An upper bound on the bytes of a Publish frame other than its lengths and payload.
FRAME_OVERHEAD = 64


class Offer:
    """The encoded publications of one publish call or batch, which enter the flow control window together."""

    __slots__ = (
        "acknowledge",
        "changed",
        "first_sequence",
        "key",
        "lost",
        "original",
        "packed",
        "rejected",
        "settled",
        "size",
        "time_us",
        "valid_for_ms",
        "withdrawn",
    )

    def __init__(
        self,
        packed: Sequence[bytes],
        acknowledge: int,
        changed: Callable[[Offer], None] | None = None,
        valid_for_ms: int = 0,
        time_us: int = 0,
        key: str = "",
        original: bytes = b"",
    ) -> None:
        self.original = original  # the message that these readings were split from, or no bytes
        self.packed: Sequence[bytes] = packed
        self.key = key  # the replacing key of a retained message, or ""
        self.time_us = time_us
        self.valid_for_ms = valid_for_ms  # how long they are retained; 0 for not at all
        self.acknowledge = acknowledge  # the acknowledgement level, such as ACKNOWLEDGE_NONE
        self.changed = changed
        self.first_sequence = 0  # 0 until the offer is admitted
        self.size = sum(map(len, packed))
        self.rejected: list[tuple[int, str]] = []  # (sequence number, reason)
        self.settled = False
        self.lost = False  # whether the client ended before the offer was settled
        self.withdrawn = False

    def notify(self) -> None:
        """Tell the waiting publish call that its state has changed, through the `changed` callback if one is set."""
        if self.changed is not None:
            self.changed(self)


class _Chunk:
    """Consecutive publications, `packed[start:]`, with the same acknowledgement level and retention period.

    `keys` is parallel to `packed`, or empty if no publication has a replacing key.
    """

    __slots__ = (
        "acknowledge",
        "first_sequence",
        "keys",
        "original",
        "packed",
        "size",
        "start",
        "time_us",
        "valid_for_ms",
    )

    def __init__(self, first_sequence: int, acknowledge: int, valid_for_ms: int, time_us: int) -> None:
        self.time_us = time_us
        self.first_sequence = first_sequence
        self.acknowledge = acknowledge
        self.valid_for_ms = valid_for_ms
        self.packed: list[bytes] = []
        self.keys: list[str] = []
        self.original = b""
        """The message whose readings are exactly this chunk, or no bytes."""
        self.start = 0
        self.size = 0
        """The total bytes of `packed[start:]`."""

    @property
    def count(self) -> int:
        return len(self.packed) - self.start

    @property
    def end(self) -> int:
        """The sequence number after the chunk's last publication."""
        return self.first_sequence + len(self.packed) - self.start

    def skip(self, count: int) -> int:
        """Drop the first `count` publications, and return their size in bytes."""
        size = sum(map(len, self.packed[self.start : self.start + count]))
        self.original = b""
        self.start += count
        self.first_sequence += count
        self.size -= size
        return size

    def cut(self, count: int) -> _Chunk:
        """Split off the first `count` publications as a new chunk."""
        head = _Chunk(self.first_sequence, self.acknowledge, self.valid_for_ms, self.time_us)
        head.packed = self.packed[self.start : self.start + count]
        head.keys = self.keys[self.start : self.start + count]
        head.size = self.skip(count)
        return head


class Publishing:
    """The state machine for a client's outgoing publications. Costs amortised O(1) per publication and per frame."""

    def __init__(self, first_sequence: int = 1) -> None:
        self.window = 0
        self.window_bytes = 0
        self.frame_bytes = CHUNK_BYTES_MAX  # until the broker announces its limit
        self.offline_buffer = 0  # the window while there is no connection, for ACKNOWLEDGE_NONE only
        self.next_sequence = first_sequence
        self.acknowledged = first_sequence - 1
        """All publications up to this sequence number are acknowledged. Always below `next_sequence`."""
        self.rejected_count = 0
        self.not_kept_count = 0
        """The total number of publications that the cluster matched but did not retain."""
        self._connected = False
        self._in_flight_upto = self.acknowledged
        """The last sequence number sent on this connection, or `acknowledged` if that is higher."""
        self._admitted_bytes = 0
        """The bytes of all publications that have a sequence number and are not acknowledged yet."""
        self._in_flight_bytes = 0
        self._offers: deque[Offer] = deque()  # offered, but not admitted
        self._unsent: deque[_Chunk] = deque()  # admitted, but not sent
        self._sent: deque[_Chunk] = deque()  # sent, but not acknowledged
        self._unsettled: deque[Offer] = deque()
        """The publish calls (offers) that have sequence numbers and await an acknowledgement, in sequence order."""
        self.reservation: Reservation[Offer] | None = None
        """The open reservation, whose offers have the sequence numbers from `next_sequence` on."""

    @property
    def unacknowledged(self) -> int:
        """The number of publications that have a sequence number and no acknowledgement. Any thread may read it."""
        acknowledged, reservation = self.acknowledged, self.reservation
        return (self.next_sequence - 1 if reservation is None else reservation.last_sequence) - acknowledged

    @property
    def unawaited(self) -> int:
        """The number of unacknowledged publications for which no call has asked for an acknowledgement."""
        return sum(chunk.count for chunk in (*self._sent, *self._unsent) if chunk.acknowledge == ACKNOWLEDGE_NONE)

    @property
    def waiting_bytes(self) -> int:
        """The bytes of publications that have a sequence number but have not been sent."""
        return self._admitted_bytes - self._in_flight_bytes

    @property
    def drained(self) -> bool:
        """Whether everything is sent, and every acknowledgement that a caller requested has arrived."""
        return not self._offers and not self._unsent and not self._unsettled

    # Calls from the application

    def offer(self, offer: Offer) -> bool:
        """Return True if the offer is admitted at once. Otherwise it waits for space in the window."""
        if self.reservation is not None:
            self.close_reservation()
        if not self._offers and self._fits_window(offer):
            self._admit(offer)
            return True
        self._offers.append(offer)
        return False

    def renew_reservation(self) -> None:
        """Admit the reserved offers, and reserve the rest of the window unless another offer is waiting for it."""
        self.close_reservation()
        if not self._offers:
            self.reservation = Reservation(self.next_sequence, *self._free_space())

    def close_reservation(self) -> None:
        """Admit the offers that other threads have numbered."""
        if self.reservation is not None:
            for offer in self.reservation.close():
                self._admit(offer)
            self.reservation = None

    def withdraw(self, offer: Offer) -> list[Offer]:
        """Cancel a publish call that is still waiting for space in the publish window.

        A call that already has sequence numbers is not cancelled. Returns the other waiting calls that now fit.
        """
        if offer.first_sequence == 0:
            offer.withdrawn = True
            offer.packed = ()
        offer.changed = None
        return self._admit_all()

    # Connection events

    def connected(self, window: int, window_bytes: int, frame_bytes: int) -> list[Offer]:
        """Apply a new connection's limits, and return the waiting publish calls (offers) that now fit the window."""
        assert not self._sent, "the last connection was not ended"
        self.window, self.window_bytes, self.frame_bytes = window, window_bytes, frame_bytes
        self._connected = True
        return self._admit_all()

    def disconnected(self) -> None:
        """Requeue the in-flight publications for retransmission under the same sequence numbers."""
        self.close_reservation()
        self._connected = False
        self._unsent.extendleft(reversed(self._sent))
        self._sent.clear()
        self._in_flight_upto = self.acknowledged
        self._in_flight_bytes = 0

    def acknowledge(self, frame: Acknowledged) -> list[Offer]:
        """Apply a cumulative acknowledgement. Return the publish calls (offers) that it completes or unblocks.

        Raises:
            CodecError: The frame acknowledges a sequence number that was never used.
        """
        upto = frame.upto
        if not 0 <= upto < self.next_sequence:
            raise CodecError(f"{upto} was acknowledged, the last publication is {self.next_sequence - 1}")
        self.window, self.window_bytes = frame.window, frame.window_bytes
        changed: list[Offer] = []
        if frame.rejected:
            self.rejected_count += self._record_rejections(frame.rejected, upto)
        if frame.not_kept:
            self.not_kept_count += self._record_rejections(frame.not_kept, upto)
        if upto > self.acknowledged:
            self._in_flight_bytes -= self._drop_acknowledged(self._sent, upto)
            self._drop_acknowledged(self._unsent, upto)
            self.acknowledged = upto
            self._in_flight_upto = max(self._in_flight_upto, upto)
            unsettled = self._unsettled
            while unsettled and unsettled[0].first_sequence + len(unsettled[0].packed) - 1 <= upto:
                offer = unsettled.popleft()
                offer.settled = True
                changed.append(offer)
        changed += self._admit_all()
        return changed

    def take(self) -> list[bytes]:
        """Return as many encoded Publish frames as the credit allows, and mark them as sent."""
        frames: list[bytes] = []
        while self._unsent and self._connected:
            chunk = self._unsent[0]
            if chunk.original and not (
                self._fits_frame(chunk.count, chunk.size) and self._fits_frame(0, len(chunk.original))
            ):
                chunk.original = b""  # too large for a frame, so the readings are sent without it
            count = self._sendable_count(chunk)
            if count == 0:
                break
            if count == chunk.count:
                self._unsent.popleft()
            else:
                chunk = chunk.cut(count)
            packed = chunk.packed[chunk.start :] if chunk.start else chunk.packed
            if chunk.original:
                frames.append(encode_frame(Original(chunk.original)))
            frames.append(
                encode_frame(
                    Publish(
                        chunk.first_sequence,
                        chunk.acknowledge,
                        struct.pack(f"<{len(packed)}I", *map(len, packed)),
                        b"".join(packed),
                        chunk.valid_for_ms,
                        chunk.time_us,
                        chunk.keys[chunk.start :],
                    )
                )
            )
            self._sent.append(chunk)
            self._in_flight_upto = chunk.end - 1
            self._in_flight_bytes += chunk.size
        return frames

    def abandon(self) -> list[Offer]:
        """Discard all publications when the client ends. Return the unfinished publish calls, marked as lost."""
        lost = [*self._unsettled, *(offer for offer in self._offers if not offer.withdrawn)]
        for offer in lost:
            offer.lost = True
        self._connected = False
        for queue in (self._unsettled, self._offers, self._unsent, self._sent):
            queue.clear()
        return lost

    # Helpers

    def _free_space(self) -> tuple[int, int]:
        """Return how many more publications and bytes the window, or else the offline buffer, can hold."""
        unacknowledged = self.next_sequence - 1 - self.acknowledged
        if self._connected:
            return self.window - unacknowledged, self.window_bytes - self._admitted_bytes
        return self.offline_buffer - unacknowledged, OFFLINE_BYTES_MAX - self._admitted_bytes

    def _fits_window(self, offer: Offer) -> bool:
        count, size = self._free_space()
        has_space = len(offer.packed) <= count and offer.size <= size
        if not self._connected:
            return has_space and offer.acknowledge == ACKNOWLEDGE_NONE
        # An offer larger than the whole window is admitted alone, and sent in parts.
        return has_space or self.unacknowledged == 0

    def _admit(self, offer: Offer) -> None:
        offer.first_sequence = sequence = self.next_sequence
        acknowledge = offer.acknowledge
        limit = self.frame_bytes if offer.original else min(CHUNK_BYTES_MAX, self.frame_bytes)
        chunk = self._unsent[-1] if self._unsent else None
        can_merge = (
            chunk is not None
            and (chunk.acknowledge, chunk.valid_for_ms) == (acknowledge, offer.valid_for_ms)
            and abs(offer.time_us - chunk.time_us) <= CHUNK_SPAN_US
            and bool(chunk.keys) == bool(offer.key)
            and not (chunk.original or offer.original)
        )
        if chunk is not None and (not can_merge or chunk.size >= limit):
            chunk = None
        for packed in offer.packed:
            size = len(packed)
            if chunk is None or chunk.size + size > limit or len(chunk.packed) - chunk.start >= CHUNK_COUNT_MAX:
                chunk = _Chunk(sequence, acknowledge, offer.valid_for_ms, offer.time_us)
                self._unsent.append(chunk)
            chunk.packed.append(packed)
            if offer.key:
                chunk.keys.append(offer.key)
            chunk.size += size
            sequence += 1
        if offer.original and chunk is not None and chunk.first_sequence == offer.first_sequence:  # one chunk has all
            chunk.original = offer.original
        self.next_sequence = sequence
        self._admitted_bytes += offer.size
        if acknowledge == ACKNOWLEDGE_NONE:
            offer.settled = True
        else:
            self._unsettled.append(offer)

    def _admit_all(self) -> list[Offer]:
        admitted: list[Offer] = []
        offers = self._offers
        while offers and (offers[0].withdrawn or self._fits_window(offers[0])):
            offer = offers.popleft()
            if not offer.withdrawn:
                self._admit(offer)
                admitted.append(offer)
        return admitted

    def _sendable_count(self, chunk: _Chunk) -> int:
        """Return how many of the chunk's publications may be sent now."""
        capacity = min(self.window - (self._in_flight_upto - self.acknowledged), chunk.count)
        free_bytes = self.window_bytes - self._in_flight_bytes
        if capacity == chunk.count and chunk.size <= free_bytes and self._fits_frame(chunk.count, chunk.size):
            return capacity
        if chunk.original:  # it is never cut: like a split MQTT message, it may overshoot the window if it is alone
            return chunk.count if capacity > 0 and self._in_flight_upto == self.acknowledged else 0
        size = 0
        for count in range(max(capacity, 0)):
            size += len(chunk.packed[chunk.start + count])
            # With nothing in flight, always send one publication. The broker accepts it even above the byte credit,
            # which could otherwise never grow. If it exceeds a reduced frame limit, the broker reports an error.
            alone = count == 0 and self._in_flight_upto == self.acknowledged
            if not alone and (size > free_bytes or not self._fits_frame(count + 1, size)):
                return count
        return max(capacity, 0)

    def _fits_frame(self, count: int, size: int) -> bool:
        return size + 4 * count + FRAME_OVERHEAD <= self.frame_bytes  # each length is a uint32

    def _drop_acknowledged(self, chunks: deque[_Chunk], upto: int) -> int:
        """Drop the publications up to sequence number `upto` from the queue, and return their size in bytes."""
        size = 0
        while chunks and chunks[0].first_sequence <= upto:
            chunk = chunks[0]
            if chunk.end - 1 <= upto:
                size += chunk.size
                chunks.popleft()
            else:
                size += chunk.skip(upto + 1 - chunk.first_sequence)
        self._admitted_bytes -= size
        return size

    def _record_rejections(self, rejected: list[tuple[int, str]], upto: int) -> int:
        """Record each rejected publication in its publish call (offer), and return how many rejections were new."""
        count = 0
        for sequence, reason in rejected:
            if not self.acknowledged < sequence <= upto:
                continue
            count += 1
            for offer in self._unsettled:
                if offer.first_sequence <= sequence < offer.first_sequence + len(offer.packed):
                    offer.rejected.append((sequence, reason))
                    break
        return count
