"""Admits large packets: the announced size is reserved from the publish pool before the body is read.

An *upload* is an MQTT packet or SDK frame above `flow.publish_floor_bytes`, from its header until the pool counts it
among the unacknowledged publications. So the pool bounds both, however many clients send at once.

    stage      the socket    until
    BLOCKED    is paused     the client has credit, and its earlier packets are handled. A client that its rate limit
                             or a subscriber slows thus reserves nothing
    SPOOLING   is read       the packet is whole in the spool, or the spool is full. Then it is BLOCKED again
    QUEUED     is paused     the pool has space (`cluster/reservations.py`)
    READING    is read       the packet is whole. While others are queued, a sender that stalls is disconnected
    WHOLE      is read       the packet has been handled, which a recovery can delay

A reservation lasts as long as the sender's line needs, and the pool has space for few. Slow lines would then be read
one after the other, and keep everybody else waiting. So once half of the pool is in use, an MQTT upload goes to the
*spool*, which is a temporary file, and reserves its size only when it is whole. An SDK frame must arrive within
`partial_frame_ms` anyway. Without a spool, or without space in it, an upload waits unread.

Two kinds of upload do not wait for space. One within the client's equal share of the pool must not depend on the
subscribers of other clients. And a subscriber that is behind must be read, because its acknowledgements follow its
upload in the connection, and the pool may be waiting for them.

A paused client cannot be heard, so its timeouts do not run.
"""

from abc import abstractmethod
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, Protocol

from cluster.config import Config
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.clients.sweep import Sweep
from cluster.connection_point.publishing.publisher_credit import PublisherCredit
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.endpoint import SocketEndpoint
from cluster.connection_point.state.records import Connection
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.reservations import Reservations

PARTS: Final = 64
"""While others are queued, a sender must deliver one of this many parts of its packet in each `partial_frame_ms`.

By default, that bounds a reservation to 11 minutes, and a packet of 3 MB needs 5 kB/s.
"""


class Spool(Protocol):
    """Keeps bytes outside the memory, by connection number."""

    def add(self, number: int) -> bool:
        """Begin to keep a connection's bytes. Return False if there is no space."""

    def append(self, number: int, data: bytes) -> int:
        """Keep as many of these bytes as fit, and return their number."""

    def read(self, number: int) -> bytes | None:
        """Return a connection's bytes, or None if they cannot be read."""

    def discard(self, number: int) -> None: ...


class Sender(SocketEndpoint):
    """The endpoint of a socket whose large packets need admission."""

    __slots__ = ()

    connection: Connection

    @property
    @abstractmethod
    def announced_bytes(self) -> int:
        """The size of the incomplete packet, or 0 if there is none."""

    @property
    @abstractmethod
    def is_ready(self) -> bool:
        """Whether the socket would be read, and the incomplete packet could then be handled."""

    @abstractmethod
    def has_unhandled(self, size: int) -> bool:
        """Return whether a whole packet of this size may still be outside every publish window."""

    @abstractmethod
    def set_awaiting(self, awaits_admission: bool) -> None:
        """Set `awaits_admission`, which pauses the socket."""

    @abstractmethod
    def time_out(self, reason: str) -> None:
        """Disconnect the client, which may then return."""


class SpoolingSender(Sender):
    """A sender that passes its reads to `Uploads.divert` while its connection is in `Uploads.spooled`."""

    __slots__ = ()

    @property
    @abstractmethod
    def can_spool(self) -> bool:
        """Whether the incomplete packet may go to the spool."""

    @abstractmethod
    def unspooled(self, data: bytes) -> None:
        """Handle the bytes that were diverted. The frames that result must wait for the next flush."""


class Stage(Enum):
    BLOCKED = auto()
    SPOOLING = auto()
    QUEUED = auto()
    READING = auto()
    WHOLE = auto()


_WAITING: Final = Stage.BLOCKED, Stage.QUEUED


@dataclass(slots=True, eq=False)
class Upload:
    sender: Sender
    size: int
    missing: int
    """The bytes that the sender has not handled."""
    cost: int
    """The bytes to reserve, which is what the pool will count for the publication."""
    stage: Stage = Stage.BLOCKED
    part_began_ms: int = 0
    """While READING, when the time for the next part began."""
    missing_before_part: int = 0


@dataclass(slots=True)
class Spooled:
    """The diverted bytes of an upload. They can go on beyond its end."""

    sender: SpoolingSender
    spool: Spool
    size: int = 0
    overflow: bytes = b""
    """The last of them, for which the spool had no space."""


class Uploads:
    """The uploads of one connection point."""

    def __init__(self, config: Config, clock: Clock, connections: Connections, credit: PublisherCredit) -> None:
        self._config = config
        self._clock = clock
        self._sockets = connections.sockets
        self._credit = credit
        self._floor_bytes = config.flow.publish_floor_bytes
        self.incomplete: dict[int, Upload] = {}
        """The uploads that are not WHOLE, by connection number."""
        self.whole: list[Upload] = []
        self.spool: Spool | None = None
        self.spooled: dict[int, Spooled] = {}
        """The incomplete uploads that are or were SPOOLING, and have no reservation yet, by connection number."""
        self._reservations = Reservations[Upload](config.flow.publish_pool_bytes)
        self._sweep = Sweep(self.incomplete)

    @property
    def reserved_bytes(self) -> int:
        return self._reservations.reserved

    @property
    def queued(self) -> int:
        """The number of uploads that wait for space in the pool."""
        return sum(map(len, self._reservations.waiting.values()))

    def received(self, sender: Sender, count: int) -> None:
        """Account for `count` bytes that a sender has just handled. They may end an upload, and begin the next."""
        number = sender.connection.number
        if (upload := self.incomplete.get(number)) is not None:
            upload.missing -= count
            if upload.missing > 0:
                return
            self._complete(upload)
        if (size := sender.announced_bytes) > self._floor_bytes and self._is_open(sender):
            cost = size * 4 // 3 if sender.connection.is_mqtt else size  # a binary payload is carried in base64
            self.incomplete[number] = Upload(sender, size, sender.missing_bytes, cost)
            self.request(number)
        elif upload is not None:
            sender.set_awaiting(False)  # bytes that had been read before the pause can complete a packet

    def _complete(self, upload: Upload) -> None:
        del self.incomplete[upload.sender.connection.number]
        if upload.stage is Stage.READING:
            upload.stage = Stage.WHOLE
            self.whole.append(upload)
        else:
            self._reservations.release(upload)

    def request(self, number: int) -> None:
        """Request the reservation for a connection's BLOCKED upload, if it has one and has become ready."""
        upload = self.incomplete.get(number)
        if upload is None or upload.stage is not Stage.BLOCKED:
            return
        if upload.sender.is_ready and not self._begin_spooling(upload):
            self._queue(upload)
            clients = self._credit.publishers + len(self.incomplete)
            if upload.cost <= self._reservations.limit // clients:
                self.admit_now(number)
            else:
                self._admit_next()
        latest = self.incomplete.get(number)  # the spooled bytes may have begun the next packet
        upload.sender.set_awaiting(latest is not None and latest.stage in _WAITING)

    def _begin_spooling(self, upload: Upload) -> bool:
        """Send an upload to the spool if it would take the pool beyond half. Return whether it goes there."""
        sender, number, pool = upload.sender, upload.sender.connection.number, self._reservations
        if self.spool is None or number in self.spooled:
            return False
        if not isinstance(sender, SpoolingSender) or not sender.can_spool:
            return False
        fits = not pool.waiting and 2 * (pool.reserved + self._credit.pool_bytes + upload.cost) <= pool.limit
        if fits or not self.spool.add(number):
            return False
        upload.stage, self.spooled[number] = Stage.SPOOLING, Spooled(sender, self.spool)
        return True

    def divert(self, number: int, data: bytes) -> None:
        """Keep a read of a connection that is in `spooled`."""
        upload, spooled = self.incomplete[number], self.spooled[number]
        kept = 0 if spooled.overflow else spooled.spool.append(number, data)
        spooled.overflow += data[kept:]
        spooled.size += len(data)
        if upload.stage is Stage.SPOOLING and (spooled.overflow or spooled.size >= upload.missing):
            upload.stage = Stage.BLOCKED
            self.request(number)

    def spooled_bytes(self, number: int) -> int:
        return self.spooled[number].size if number in self.spooled else 0

    def _queue(self, upload: Upload) -> None:
        upload.stage = Stage.QUEUED
        self._reservations.request(upload, upload.sender.connection.permission.user, upload.cost)

    def admit_now(self, number: int) -> None:
        """Admit a connection's waiting upload, if it has one, even if the pool is full."""
        upload = self.incomplete.get(number)
        if upload is not None and upload.stage is not Stage.READING:
            if upload.stage is not Stage.QUEUED:
                self._queue(upload)
            self._reservations.grant(upload)
            self._begin_reading(upload)

    def _admit_next(self) -> None:
        for upload in self._reservations.grant_next(self._credit.pool_bytes):
            self._begin_reading(upload)

    def _begin_reading(self, upload: Upload) -> None:
        upload.stage = Stage.READING
        self._begin_part(upload)
        upload.sender.set_awaiting(False)
        if (number := upload.sender.connection.number) in self.spooled:
            self._unspool(number)

    def _unspool(self, number: int) -> None:
        spooled = self.spooled.pop(number)
        data = spooled.spool.read(number)
        spooled.spool.discard(number)
        if data is None:
            self.remove(number)
            spooled.sender.time_out("its packet could not be read back from the temporary file")
        else:
            spooled.sender.unspooled(data + spooled.overflow)

    def _begin_part(self, upload: Upload) -> None:
        upload.part_began_ms, upload.missing_before_part = self._clock.now_ms, upload.missing

    def remove(self, number: int) -> None:
        """End the upload of a connection that has closed or moved."""
        if (upload := self.incomplete.pop(number, None)) is not None:
            self._reservations.release(upload)
        if (spooled := self.spooled.pop(number, None)) is not None:
            spooled.spool.discard(number)

    def socket_closed(self, number: int) -> None:
        """End a connection's upload, unless it has arrived whole and only waits for the pool."""
        if number in self.incomplete and self.spooled_bytes(number) < self.incomplete[number].missing:
            self.remove(number)

    def _is_open(self, sender: Sender) -> bool:
        return self._sockets.get(sender.connection.number) is sender

    def step(self) -> None:
        """Release the reservations of the packets that have been handled, and admit the uploads that fit now."""
        whole, self.whole = self.whole, []
        for upload in whole:
            if self._is_open(upload.sender) and upload.sender.has_unhandled(upload.size):
                self.whole.append(upload)
            else:
                self._reservations.release(upload)
        self._admit_next()

    def is_awaited(self, connection: Connection) -> bool:
        """Return whether publishers wait for a client's acknowledgements, or its queue may overflow without them."""
        if (session := connection.session) is None:
            return False
        limits = self._config.durable if session.queue.is_durable else self._config.flow
        count, size = session.queue.unsent()
        return bool(session.holds) or 2 * count >= limits.queue_messages or 2 * size >= limits.queue_bytes

    def tick(self, elapsed_ms: int) -> None:
        """Check the next batch of uploads."""
        for upload in self._sweep.batch(elapsed_ms):
            if upload.stage is Stage.READING:
                self._check_progress(upload)
            elif upload.stage in _WAITING and self.is_awaited(upload.sender.connection):
                self.admit_now(upload.sender.connection.number)
        self.step()

    def deadline_ms(self) -> Deadline:
        return soon_if(self.incomplete)

    def _check_progress(self, upload: Upload) -> None:
        clock, limit_ms = self._clock, self._config.client_limits.partial_frame_ms
        arrived = upload.missing_before_part - upload.missing
        if PARTS * arrived >= upload.size or not upload.sender.is_ready or not self._reservations.waiting:
            self._begin_part(upload)
        elif clock.now_ms - clock.unread_us // 1000 - upload.part_began_ms > limit_ms:
            self.remove(upload.sender.connection.number)
            upload.sender.time_out(
                f"a packet of {upload.size} bytes stalled after {upload.size - upload.missing}: {arrived} arrived in "
                f"{clock.now_ms - upload.part_began_ms} ms while other clients waited for flow.publish_pool_bytes"
            )

    def stalled(self, stalled_ms: int) -> None:
        """Extend the senders' deadlines by the time for which this process did not run."""
        for upload in self.incomplete.values():
            upload.part_began_ms += stalled_ms
