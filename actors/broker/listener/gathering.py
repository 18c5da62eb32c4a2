"""Delays the small messages of many clients by a few milliseconds, so that the cluster handles them as one batch.

A batch has a fixed cost of about 0.5 ms of CPU time on its way through the four layers, whether it holds one
publication or fifty. Devices send one reading at a time, so without this delay almost every reading would be a batch of
its own.

A read is *sporadic* if it is small and its client was idle before it. Only sporadic reads are delayed, and only while
their rate is high. No latency is added in a quiet cluster, for a high-volume client, or for a client that sends its
next message as soon as it gets a reply. One PUBACK after a delayed read waits too, so that its socket stays polled.

The sockets of clients with sporadic reads are read only once per batch, where possible (`polling.py`).

A *turn* is one iteration of the event loop, and a *round* is the time in which one batch collects reads.
A saturated process makes its rounds longer and larger, because their fixed cost then limits its throughput. One with
time to spare only pauses after each batch, in proportion to the batch's work. A read after that pause does not wait.

In an overloaded process, a turn that served every socket could take seconds. So once a turn has enough work, the
publications of busy clients wait in the backlog (`connection_point/endpoints/backlog.py`), and each batch takes only
some of them. They also wait while the other slices of the process are behind: with costly filters, accepting a
publication is cheap, and an alarm would queue at the matcher behind every publisher's full window.

Everything else goes first: acknowledgements, pings, logins, the rest of a packet that has begun, and a short message of
a client that has been silent. A client that was silent only because it waited for its acknowledgement is busy: in a
large fleet, that wait alone takes a second.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping
from enum import Enum, auto
from itertools import accumulate, islice
from time import monotonic_ns, perf_counter_ns, time_ns
from typing import Protocol

import msgspec

from actors.broker.listener import polling
from actors.broker.listener.client_socket import ClientSocket
from cluster.connection_point.endpoints.backlog import CLIENT_BYTES, QUIET_US, Backlog
from cluster.messages import ClientBytes, ClientReads, Event
from cluster.mqtt.plain_reading import MANY_PUBACKS, PUBACK_BYTES
from cluster.wire.frames import Compressed, Consumed, Original, Publish, Settle

CONNECT, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP = 0x10, 0x30, 0x40, 0x50, 0x60, 0x70
TAG_AT = 5
"""The offset of an SDK frame's tag, which follows its length and the header of its array."""
PUBLISHING_TAGS, ACKNOWLEDGING_TAGS = (
    {msgspec.msgpack.encode(kind.__struct_config__.tag) for kind in kinds}
    for kinds in ((Publish, Original, Compressed), (Consumed, Settle))
)
SMALL_BYTES = 2048
SILENT_US = 40_000
"""A client's small message is delayed for batching only if the client had been silent for at least this long."""
MANY_READS = 30
COUNTED_US = 100_000
"""The time window in which small messages from mostly idle clients are counted.

Batching starts once MANY_READS of them arrive within one window, which is 300 per second.
"""
READS_PER_MS = 8
"""Limits the size of a batch: at most this many socket reads for each millisecond of the batching delay.

A larger batch takes too long to process.
"""
SATURATED_FACTOR, SATURATED_MS_MAX = 3, 30
"""A saturated process multiplies the batching delay by this factor, up to this many milliseconds."""
HELD_PUBACKS = 40
"""Up to this many PUBACKs of a subscriber wait for the round of a saturated process, unless it is `awaited`."""
PAUSE_PER_WORK = 3
"""A process with time to spare pauses this many times as long as a batch took, so batches take a quarter of its time.

A smaller factor lowers the latency, but the additional batches cost CPU time.
"""
HURRIED_FACTOR = 0.5
"""That pause is at most this fraction of the batching delay, and at least the timer's resolution of 1 ms."""
TURN_READS = 256
"""Maximum number of socket reads processed per event loop iteration.

The limit keeps a burst from 10,000 devices from stalling other clients or overflowing a subscriber's queue.
"""
SATURATED_READS_MAX = 1024
"""A saturated process raises that limit to the reads that it has lately handled per TURN_US, up to this many."""
RATE_US = 200_000
"""The time over which it measures that rate."""
TURN_READS_MIN = 8
TURN_US = 50_000
"""The time for small reads in one event loop iteration, which limits them where messages are expensive."""
TURN_BYTES = 32 << 10
"""The bytes of small reads in one batch, if more wait than fit a turn. A batch from the backlog starts at this size."""
BACKLOG_US, BACKLOG_BYTES_MAX = 10_000, 1 << 20
"""The time in a turn after which publications go to the backlog. Cheap ones leave it in batches of up to this size."""
COSTLY_BATCH_US = 150_000
"""A batch from the backlog has fewer than TURN_BYTES only if those would take longer than this in the other layers.

An alarm can wait for one batch on each of its two passes through the layers. Smaller batches would spend most of the
time on their fixed costs, and the layers handle a long one in parts anyway.
"""
BACKLOG_PAUSE_US = 60_000
"""How long the backlog waits for deliveries at most, because other processes can keep those coming."""
BEHIND_PAUSE_US = 1_000_000
"""The same while the other slices are behind. With costly filters, a batch takes longer than the usual pause."""
SHARED_PERIOD_US = 2 * BACKLOG_PAUSE_US
"""The period that is divided between a subscriber that is behind and the publishers that it does not receive."""
LIGHT_PACKETS, LIGHT_US_MAX = 4, 1_000_000
"""A small read with this many packets skips the backlog if its client was silent for as long as the others wait."""
REPLY_US = 250_000
"""A client that publishes within this time of a write to it, such as a PUBACK, counts as busy and not as idle."""


class Pace(Enum):
    """How much idle time the process has. `runtime/pacing.py` has the transitions."""

    NORMAL = auto()
    SAMPLING = auto()
    HURRIED = auto()
    SATURATED = auto()


def _batch_bytes(taken_bytes: int, elapsed_us: int, layers_us: int) -> int:
    """Return the size of a batch from the backlog, given what the backlog has just passed on in `elapsed_us`.

    A batch takes half of TURN_US. It takes longer to reach TURN_BYTES, but no longer than COSTLY_BATCH_US in the
    layers, which have needed `layers_us`. The rest of the time does not count for that: a worker that delivers the
    publications of all others would cut its own batches to one frame, and starve its publishers.
    """
    if not taken_bytes:
        return TURN_BYTES
    fewest = min(TURN_BYTES, max(taken_bytes * COSTLY_BATCH_US // max(layers_us, 1), CLIENT_BYTES))
    return min(max(taken_bytes * TURN_US // 2 // elapsed_us, fewest), BACKLOG_BYTES_MAX)


class Layers(Protocol):
    """The other slices of the connection point's process."""

    is_behind: bool
    total_ns: int


class _NoLayers:
    is_behind = False
    total_ns = 0


class Gathering:
    """Passes client reads to the state machine, immediately or in batches, preserving each client's order."""

    def __init__(self, dispatch: Callable[[Event], None], set_paused: Callable[[int, bool], None]) -> None:
        self._dispatch = dispatch
        self.backlog = Backlog(set_paused)
        self.awaited: Mapping[int, object] = {}
        """The connections of the subscribers whose acknowledgements the state machine waits for."""
        self.layers: Layers = _NoLayers()
        self.has_undelivered: Callable[[], bool] = lambda: False
        """Returns whether this process is behind with what it has accepted, or is moving clients. The backlog waits."""
        self.unhindered: Callable[[Collection[int]], Collection[int]] = lambda connections: connections
        """Returns the connections without those whose subscriber is behind. Only the latter wait for it."""
        self.hindered_publishers: Callable[[], int] = lambda: 0
        """Returns how many publishers wait for such a subscriber, in the backlog or for their acknowledgements."""
        self.had_turn: Callable[[Iterable[int]], None] = lambda _: None
        """Receives the connections that have had their turn in the backlog."""
        self._taken_us = 0  # when the backlog was last served without skipping anybody
        self._waiting_bytes = 0  # what has been added to `_waiting` since the last batch
        self._backlog_bytes = TURN_BYTES  # the size of a batch from the backlog
        self._sized_us = self._sized_layers_ns = 0  # the time and `layers.total_ns` when that size was last chosen
        self._light_us = SILENT_US  # the silence after which a short read skips the backlog
        self.wait_ms = 0
        """Maximum time that a client's bytes are delayed for batching. 0 disables batching."""
        self.pace = Pace.NORMAL
        self.reads = 0  # how many have been dispatched in batches
        self._waiting: dict[int, ClientBytes] = {}  # the delayed reads by connection, oldest first
        self._heard_us: dict[int, int] = {}
        """Time of each connection's last read, or of its last turn in the backlog."""
        self._written_us: dict[int, int] = {}  # the time of each connection's last write while the process is saturated
        self._was_sporadic: set[int] = set()
        """The connections whose last read was sporadic and delayed."""
        self._timer: asyncio.Handle | None = None
        self._count = self._counted_from_us = 0  # the sporadic reads in the current window, and its start
        self._is_busy = False  # whether sporadic reads are frequent enough to be batched
        self._is_due = False  # whether the batch is being dispatched, or will be in the next turn
        self.turn_us = self.backlog_us = 1 << 62
        """TURN_US and BACKLOG_US, or by default no limits."""
        self.turn_began_us = 0
        """The time of the first read since the output was last flushed, or 0."""
        self._is_behind = False  # whether the process is overloaded, so that all small reads wait
        self._turn_reads = TURN_READS  # the reads that fit into `turn_us`, as `_fit_turn` estimates
        self._scale = 1.0  # multiplies the limits of a batch while the process is saturated
        self._rated_reads = self._rated_from_us = 0  # `reads` and the time when `_fit_scale` last took the rate
        self._polled: polling.PolledSockets | None = None
        self._round_ms = 0.0
        """How long the current batch collects reads: less than `wait_ms` if polling finds too many."""
        self._batch_us = 0  # how long the latest batch took, including the other layers of this process

    def take(self, read: ClientBytes, *, is_mqtt: bool = True) -> bool:
        """Hold a client's bytes back for the next batch and return True, or dispatch them now and return False."""
        connection, data, now_us = read
        silent_us = now_us - self._heard_us.get(connection, now_us)
        self._heard_us[connection] = now_us
        if not self.turn_began_us:
            self.turn_began_us = now_us
        elif now_us - self.turn_began_us > self.turn_us and self.wait_ms and len(data) <= SMALL_BYTES:
            self._is_behind = True
        if connection in self.backlog.reads:
            self.backlog.add(read, is_mqtt=is_mqtt)
            return True
        if (
            self.backlog.reads
            or self.layers.is_behind
            or len(self._waiting) > SATURATED_READS_MAX // 2
            or self._waiting_bytes > self._scale * TURN_BYTES
            or now_us - self.turn_began_us > self.backlog_us
        ) and (is_mqtt or self.layers.is_behind or self.backlog.has_contention(now_us)):
            if len(data) > SMALL_BYTES and connection not in self._waiting and (rest := self.backlog.rest_in(read)):
                self._dispatch(ClientBytes(connection, data[:rest], now_us))
                if rest == len(data):
                    return False
                read = ClientBytes(connection, data := data[rest:], now_us)
            if self._is_heavy(read, silent_us) if is_mqtt else self._is_heavy_frame(read, silent_us):
                if connection in self._waiting:
                    self.backlog.add(self._waiting.pop(connection), is_mqtt=is_mqtt)
                self.backlog.add(read, is_mqtt=is_mqtt)
                if len(self.backlog.reads) == 1:
                    self._dispatch_soon()
                return True
        if connection in self._waiting:
            earlier = self._waiting[connection]
            if (self._is_behind or len(self._waiting) > TURN_READS) and len(earlier.data) + len(data) <= SMALL_BYTES:
                # The state machine is overloaded. Merge the reads, because dispatching them singly costs more.
                self._waiting[connection] = ClientBytes(connection, earlier.data + data, now_us)
                return True
            self._dispatch(self._waiting.pop(connection))
        if has_many_pubacks := len(data) >= MANY_PUBACKS * PUBACK_BYTES and data[0] == PUBACK:
            silent_us = 0  # this subscriber was not idle, but has waited for a commit
        is_delayable = len(data) <= SMALL_BYTES and connection not in self.awaited
        if is_delayable and silent_us >= SILENT_US and self.wait_ms and self._count_sporadic(now_us):
            self._was_sporadic.add(connection)
        else:
            is_reply = connection in self._was_sporadic and self._is_busy and len(data) == 4 and data[0] == PUBACK
            if has_many_pubacks and self.pace is Pace.SATURATED:  # their commit waits for the round anyway
                is_reply = is_delayable and self._is_busy and len(data) <= HELD_PUBACKS * PUBACK_BYTES
            self._was_sporadic.discard(connection)
            if not (is_reply or (is_delayable and self._is_behind)):
                self._dispatch(read)
                return False
        self._waiting[connection] = read
        self._waiting_bytes += len(data)
        if self._timer is None and self.pace is Pace.HURRIED:  # the pause after the latest batch is over
            self._dispatch_soon()
        elif self._timer is None:
            self._start_round(self._longest_round_ms)
        elif not self._is_due and len(self._waiting) >= min(READS_PER_MS * self._longest_round_ms, TURN_READS):
            self._dispatch_soon()
        return True

    def _is_heavy(self, read: ClientBytes, silent_us: int) -> bool:
        """Return whether an MQTT read is part of a stream of publications. It may begin in the middle of a packet."""
        data = read.data
        kind, first_bytes = data[0] & 0xF0, int.from_bytes(data[1:2]) + 2
        if first_bytes >= 130:  # the packet's length has a second byte
            first_bytes += 128 * (int.from_bytes(data[2:3]) - 1)
        if len(data) <= SMALL_BYTES:
            is_more = len(data) > LIGHT_PACKETS * first_bytes
            return kind in (PUBLISH, PUBREL) and (is_more or self._is_eager(read, silent_us))
        if kind == CONNECT:
            return b"MQ" not in data[:9]
        return not (kind in (PUBACK, PUBREC, PUBCOMP) and first_bytes <= 6)

    def _is_heavy_frame(self, read: ClientBytes, silent_us: int) -> bool:
        """Like `_is_heavy`, for an SDK client's read."""
        tag = read.data[TAG_AT : TAG_AT + 1]
        if len(read.data) <= SMALL_BYTES:
            return tag in PUBLISHING_TAGS and self._is_eager(read, silent_us)
        return tag not in ACKNOWLEDGING_TAGS

    def _is_eager(self, read: ClientBytes, silent_us: int) -> bool:
        """Return whether a short read follows its client's previous one closely, or the reply to that."""
        connection, _, now_us = read
        is_after_reply = now_us - self._written_us.get(connection, 0) < REPLY_US
        return silent_us < self._light_us or is_after_reply or connection in self._waiting

    @property
    def _longest_round_ms(self) -> int:
        return min(SATURATED_FACTOR * self.wait_ms, SATURATED_MS_MAX) if self.pace is Pace.SATURATED else self.wait_ms

    def poll_socket(self, client: ClientSocket) -> None:
        """Switch a client's socket from event-driven reads to being polled once per batch, if it supports that.

        Call this after `take` has held back a read from this socket.
        """
        descriptor = client.pollable_descriptor()
        if descriptor is None or not polling.IS_AVAILABLE:
            return
        if self._polled is None:
            try:
                self._polled = polling.PolledSockets(self.take, SMALL_BYTES + 1)
            except OSError:  # no file descriptor is free, so the event loop keeps the socket
                return
        self._polled.add(client, descriptor)

    def release(self, connection: int) -> None:
        """Stop polling a connection's socket. Call this before pausing, resuming or closing the socket."""
        if self._polled is not None:
            self._polled.release(connection)

    def write_polled(self, out: dict[int, list[bytes]]) -> dict[int, list[bytes]]:
        """Write to those of the connections whose sockets are polled, and return what the event loop must write."""
        if self.pace is Pace.SATURATED or self.backlog.reads:
            self._written_us |= dict.fromkeys(out, time_ns() // 1000)
        return self._polled.write(out) if self._polled else out

    def held_bytes(self, connection: int) -> int:
        read = self._waiting.get(connection) or self.backlog.reads.get(connection)
        return 0 if read is None else len(read.data)

    def hurry(self, connection: int) -> None:
        """Dispatch a connection's delayed bytes now, and let the event loop read its next ones."""
        self.release(connection)
        self._pass_on(connection)

    def pass_on_ended(self) -> None:
        """Pass the remaining bytes of disconnected clients to the state machine.

        Their sockets are only polled, so a new login could otherwise be processed before those bytes.
        """
        for connection in self._polled.read_ended() if self._polled else ():
            self._pass_on(connection)

    def _count_sporadic(self, now_us: int) -> bool:
        """Count a small read from a mostly idle client, and return whether such reads are frequent enough to batch."""
        self._count += 1
        in_time = 0 <= now_us - self._counted_from_us <= COUNTED_US
        if self._count >= MANY_READS or not in_time:
            self._is_busy, self._count, self._counted_from_us = in_time, 0, now_us
        return self._is_busy

    def _start_round(self, round_ms: float) -> None:
        if self._timer is not None:  # a subscriber that was read during the batch has scheduled the next one
            return
        if self.pace is Pace.HURRIED:
            pause_ms = min(PAUSE_PER_WORK * self._batch_us / 1000, HURRIED_FACTOR * self.wait_ms)
            round_ms = min(round_ms, max(pause_ms, 1))
        self._round_ms = round_ms
        # uvloop runs timers before the callback that ends a turn, so a long round would delay that turn's commit.
        dispatch = self._dispatch_soon if self.pace is Pace.SATURATED else self._dispatch_batch
        self._timer = asyncio.get_running_loop().call_later(round_ms / 1000, dispatch)
        if self._polled is not None:
            self._polled.watch(False)

    def _dispatch_soon(self) -> None:
        if not self._is_due:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._is_due = asyncio.get_running_loop().call_soon(self._dispatch_batch), True

    def _dispatch_batch(self) -> None:
        """Dispatch the oldest waiting reads, and schedule the rest for the next loop iterations."""
        self._is_due = True
        scale = self._fit_scale()
        self._fit_backlog_bytes()
        turn_reads = int(scale * self._turn_reads)
        if self._polled:
            self._polled.poll()
        count = len(self._waiting)
        if count > turn_reads:
            sizes = accumulate(len(read.data) for read in islice(self._waiting.values(), turn_reads))
            count = bisect_right(list(sizes), scale * TURN_BYTES)
        reads = list(map(self._waiting.pop, list(islice(self._waiting, count))))
        self._waiting_bytes = 0
        if self.backlog.reads:
            reads += self._take_backlog(max(turn_reads - count, turn_reads // 4))
        self.reads += (count := len(reads))
        self._timer, self._is_due = None, False
        if reads:
            began_ns = perf_counter_ns()
            self._dispatch(ClientReads(reads))
            if self.backlog.reads and (rests := self.backlog.take_rests(time_ns() // 1000)):
                self._dispatch(ClientReads(rests))
            self._batch_us = (perf_counter_ns() - began_ns) // 1000
            self._fit_turn(count, self._batch_us)
        self._is_behind = bool(self._waiting) and self._turn_reads < TURN_READS
        if self._waiting or (reads and self.backlog.reads and self._next_in_backlog()):
            self._dispatch_soon()
        elif self.backlog.reads:  # an event loop that does not sleep keeps the GIL from the thread that commits
            self._start_round(1)
        elif reads and self.pace is Pace.HURRIED:
            self._start_round(self.wait_ms)
        elif self._polled and reads:  # size the next round for a full batch at this rate, but at least 1 ms
            self._start_round(max(min(self._round_ms * scale * READS_PER_MS / count, 1) * self._longest_round_ms, 1))
        elif self._polled is not None:
            self._polled.watch(True)  # no round follows, so the event loop must report the next read

    def _take_backlog(self, count: int) -> list[ClientBytes]:
        """Return the backlog's part of a batch, with the next `count` clients at most."""
        backlog, now_us = self.backlog, time_ns() // 1000
        size = self._backlog_bytes
        # A client that also subscribes has its acknowledgements among its publications, so it does not wait.
        # One of them can fill their part of the batch, so the one that has waited longest comes first.
        awaited = sorted(backlog.reads.keys() & self.awaited.keys(), key=lambda one: backlog.reads[one].now_us)
        reads = backlog.take(awaited, size // 2, now_us) if awaited else []
        if connections := self._next_in_backlog() if self._may_backlog_wait(now_us) else backlog.reads:
            if len(connections) == len(backlog.reads):
                self._taken_us, self._light_us = now_us, min(max(backlog.wait_us(now_us), SILENT_US), LIGHT_US_MAX)
            reads += backlog.take_batch(connections, count, size, now_us)
        served = dict.fromkeys([read[0] for read in reads], now_us)
        self._heard_us |= served
        self.had_turn(served)
        return reads

    def _may_backlog_wait(self, now_us: int) -> bool:
        return 0 <= now_us - self._taken_us < (BEHIND_PAUSE_US if self.layers.is_behind else BACKLOG_PAUSE_US)

    def _next_in_backlog(self) -> Collection[int]:
        """Return the connections that need not wait for deliveries, in the order of their turns."""
        if self.has_undelivered():
            return ()
        others = self.unhindered(self.backlog.reads)
        # A subscriber gets one window per batch of the others, and their batches also keep the GIL from the thread that
        # commits. So it gets the time of the publishers that wait for it, up to half of each period.
        if others and (hindered := self.hindered_publishers()):
            own_us = min(SHARED_PERIOD_US * hindered // (hindered + len(others)), SHARED_PERIOD_US // 2)
            if time_ns() // 1000 % SHARED_PERIOD_US < own_us:
                return ()
        return others

    def _fit_scale(self) -> float:
        """Return the factor for the next batch's limits. Without idle time, the rate shows a read's whole cost."""
        now_us = monotonic_ns() // 1000
        if (elapsed_us := now_us - self._rated_from_us) >= RATE_US:
            fitting = min((self.reads - self._rated_reads) * TURN_US // elapsed_us, SATURATED_READS_MAX)
            self._scale, self._rated_reads, self._rated_from_us = max(fitting / TURN_READS, 1), self.reads, now_us
        return self._scale if self.pace is Pace.SATURATED and self._turn_reads == TURN_READS else 1

    def _fit_backlog_bytes(self) -> None:
        """Size the backlog's batches by the rate at which it has been served."""
        now_us = monotonic_ns() // 1000
        if (elapsed_us := now_us - self._sized_us) < RATE_US:
            return
        # The wait for a batch belongs to its cost. Measured separately, it would look like an empty backlog.
        if self.backlog.reads and self._may_backlog_wait(time_ns() // 1000) and self.has_undelivered():
            return
        taken_bytes = 0 if elapsed_us > QUIET_US else self.backlog.taken_bytes  # an earlier overload gives no rate
        layers_ns, self._sized_layers_ns = self.layers.total_ns - self._sized_layers_ns, self.layers.total_ns
        self._backlog_bytes = _batch_bytes(taken_bytes, elapsed_us, layers_ns // 1000)
        self._sized_us, self.backlog.taken_bytes = now_us, 0

    def _fit_turn(self, count: int, took_us: int) -> None:
        if took_us > self.turn_us:
            self._turn_reads = min(max(count * self.turn_us // took_us, TURN_READS_MIN), TURN_READS)
        elif 2 * took_us < self.turn_us:
            self._turn_reads = min(max(2 * count, self._turn_reads), TURN_READS)

    def closed(self, connection: int) -> None:
        """Pass on any bytes of a closed connection that are still waiting for a batch, and drop its state."""
        if self._polled is not None:
            self._polled.closed(connection)
        self._heard_us.pop(connection, None)
        self._written_us.pop(connection, None)
        self._was_sporadic.discard(connection)
        self._pass_on(connection)
        self.backlog.closed(connection)

    def _pass_on(self, connection: int) -> None:
        if connection in self._waiting:
            self._dispatch(self._waiting.pop(connection))
        elif connection in self.backlog.reads:
            self._dispatch(self.backlog.remove(connection, time_ns() // 1000))

    def close(self) -> None:
        """Stop polling sockets."""
        polled, self._polled = self._polled, None
        if polled is not None:
            polled.close()
