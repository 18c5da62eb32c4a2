"""Manages one process's acknowledged links (lanes) to its peers: dialling, reconnecting and reading them fairly.

Received messages are dispatched one at a time, for at most `turn_ns` per event loop iteration (a turn). The remaining
messages wait for later turns, and their sockets are paused until then. So do the messages behind one that the state
machine has handled only in part. Its rest has been acknowledged, and so is kept if the connection closes.

A peer on the same event loop gets a direct link instead of a lane (`local_lanes.py`).
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from time import perf_counter_ns
from typing import Protocol

import msgspec

from actors.broker.process.tasks import Tasks
from actors.broker.runtime.lane_sockets import LaneSockets
from actors.broker.runtime.local_lanes import DirectLink, LocalInbox, LocalLanes
from actors.broker.runtime.transport import Identity, LaneProtocol
from cluster.config import LaneSettings
from cluster.messages import (
    COORDINATOR,
    COORDINATOR_PEER,
    DATA_LAYERS,
    OPERATOR,
    Event,
    Flushed,
    LaneDown,
    LaneUp,
    Member,
    Message,
    Peer,
    Received,
)
from cluster.metrics.measures import Backlog
from cluster.wire.codec import decode_message, encode_message
from cluster.wire.lane import WINDOW_BYTES, Lane

TURN_NS = 50_000_000
"""Time budget for messages from peer processes per event loop iteration. The message in progress is always finished.

Without it, one iteration would process a full 2 MB socket buffer, which takes 0.7 s for 100,000 unsubscriptions.
"""
CONGESTED_BYTES = WINDOW_BYTES // 4
"""The unacknowledged bytes of a lane from which bulk data waits. The peer acknowledges after half as many."""
REDIAL_S = 0.1

log = logging.getLogger("kittiwake")


class LaneOwner(Protocol):
    """The interface through which `Lanes` delivers events to the state machine. `Shell` implements it."""

    is_stopped: bool

    def dispatch(self, event: Event) -> None: ...

    def handle(self, event: Event, began_ns: int, decoding_ns: int = 0) -> None: ...

    def input_ended(self, began_ns: int) -> None: ...

    def end_turn(self) -> None: ...

    def tick_now(self) -> None: ...


class PeerLink:
    """The reliable message link (lane) to one peer process. It survives TCP reconnects, but not the peer's restart."""

    def __init__(self, identity: Identity, member: Member | None, ack_every_ms: int) -> None:
        self.identity = identity
        self.peer = identity.peer
        self.member = member
        """The peer process to connect to, or None if that peer connects to this process."""
        self.lane = Lane(ack_every_ms=ack_every_ms)
        self.protocol: LaneProtocol | None = None  # the current TCP connection, after its handshake
        self.dialling: asyncio.Task[None] | None = None
        self.outgoing: DirectLink | None = None
        """With `incoming`, takes the place of `lane` and `protocol` if the peer runs on the same event loop."""
        self.incoming: DirectLink | None = None

    def take_backlog(self) -> tuple[int, int]:
        return self.lane.take_backlog() if self.outgoing is None else (self.outgoing.waiting, 0)

    @property
    def is_flushed(self) -> bool:
        return not (self.lane.held_bytes if self.outgoing is None else self.outgoing.waiting)


class Lanes:
    """All the acknowledged links (lanes) between this process and its peer processes.

    Args:
        turn_ns: Time budget for messages per event loop iteration, or None for no limit.
        ack_every_ms: The interval at which a steady stream of messages is acknowledged.
        handover: The slices that share this event loop.
    """

    def __init__(
        self,
        own: Identity,
        secret: bytes,
        owner: LaneOwner,
        *,
        turn_ns: int | None,
        ack_every_ms: int,
        handover: LocalLanes,
    ) -> None:
        self._handover = handover
        self.inbox = LocalInbox(handover, owner.handle, owner.end_turn, owner.tick_now, self._accept_direct)
        self._port = 0
        self._own = own
        self._secret = secret
        self._owner = owner
        self._dispatch = owner.dispatch
        self._ack_every_ms = ack_every_ms
        self.turn_ns = turn_ns
        self.links: dict[Peer, PeerLink] = {}
        self._sockets = LaneSockets()
        self._loop = asyncio.get_running_loop()
        self._owners: dict[LaneProtocol, PeerLink] = {}  # the link that each established connection carries
        self.dirty: dict[Peer, PeerLink] = {}  # the links that may have something to write at the next `flush`
        self._heard: dict[Peer, PeerLink] = {}  # those that may owe an acknowledgement
        self._gone: dict[Peer, int] = {}
        """The incarnation in which each peer was declared gone. Only a higher one may connect again."""
        self._muted: dict[Peer, int] = {}  # the highest incarnation of each peer whose messages are discarded
        self.on_refused: Callable[[], None] = lambda: None
        """Called when the coordinator refuses this process, because it is no longer a member of the cluster."""
        self.lost = asyncio.Event()
        """Set whenever a lane goes down or is dropped."""
        self._flushing = False  # whether the state machine waits for a Flushed event
        self._tasks = Tasks()
        self.turn_ends_ns: int | None = None
        """None until this turn has processed a message. The shell resets it with each RoundEnded event."""
        self._waiting: dict[LaneProtocol, list[bytes]] = {}  # frames read but not yet processed, in order
        self._rests: dict[PeerLink, Received] = {}  # what `put_back` has postponed, in the order of service
        self._is_continuing = False  # whether a call of `_continue` is scheduled

    async def listen(self, host: str, port: int, settings: LaneSettings | None = None) -> int:
        """Listen for peers on this port (0 for any free port), and return the port number."""
        self._sockets = LaneSockets(settings)
        is_coordinator = self._own.layer == COORDINATOR
        self._port = await self._sockets.listen(lambda: self._protocol(None), host, port, from_end=is_coordinator)
        self._handover.inboxes[self._own, self._port] = self.inbox
        return self._port

    def close(self) -> None:
        """Stop listening for peers, and close the link to each peer once its write buffer is flushed."""
        self._sockets.close()
        self._handover.inboxes.pop((self._own, self._port), None)
        for link in self.links.values():
            self._close_direct(link)
            if link.dialling is not None:
                link.dialling.cancel()
            if link.protocol is not None:
                link.protocol.close()

    def tick(self, now_ms: int) -> None:
        """Send the acknowledgements that are due. Most lanes of a large cluster are silent, and are not visited."""
        for peer, link in list(self._heard.items()):
            link.lane.tick(now_ms)
            if not link.lane.owes_ack:
                self.dirty[peer] = self._heard.pop(peer)

    @property
    def needs_tick(self) -> bool:
        """Whether an acknowledgement is owed, or awaited for a Flushed event."""
        return bool(self._heard) or self._flushing

    @property
    def are_direct(self) -> bool:
        """Whether all the slices that this one has links to share its event loop."""
        return all(link.outgoing is not None for peer, link in self.links.items() if peer.layer in DATA_LAYERS)

    def is_congested(self, peer: Peer) -> bool:
        """Return whether the lane to a peer buffers so much that bulk data should wait."""
        link = self.links.get(peer)
        return link is not None and link.lane.held_bytes >= CONGESTED_BYTES

    def backlogs(self) -> list[Backlog]:
        """Return each peer's backlog of unacknowledged messages, as its minimum since the previous call."""
        return [(*peer, *link.take_backlog()) for peer, link in self.links.items() if peer.layer != OPERATOR]

    def send(self, peer: Peer, message: Message, body: bytes = b"") -> bytes:
        """Queue a message for the next `flush` or hand-over.

        `body` and the result are the encoded message, or empty if it has not been needed yet.
        """
        link = self.links.get(peer)
        if link is None:
            # An admin client may disconnect before its request is answered.
            assert peer in self._gone or peer.layer == OPERATOR, f"{self._own.peer} has no lane to {peer}"
            log.debug("%s: %s to %s, which is gone", self._own.peer, type(message).__name__, peer)
        elif link.outgoing is not None:
            # The NamedTuple constructor takes twice as long as tuple.__new__.
            link.outgoing.post(tuple.__new__(Received, (link.outgoing.sender, message)))
        else:
            body = body or encode_message(message)
            link.lane.send(body)
            self.dirty[peer] = link
        return body

    def broadcast(self, peers: Iterable[Peer], message: Message) -> None:
        """Queue a message for several peers, encoding it at most once."""
        body = b""
        for peer in peers:
            body = self.send(peer, message, body)

    def put_back(self, rest: Received) -> None:
        """Dispatch the rest of the current message later, and its sender's other messages only after that."""
        link = self.links[rest.peer]
        if link.incoming is not None:
            link.incoming.put_back(rest)
        else:
            self._rests[link] = rest
            self._continue_soon()

    def await_flushed(self) -> None:
        """Send the state machine a Flushed event once all peers have acknowledged everything sent to them."""
        self._flushing = True
        self._loop.call_soon(self.see_flushed)

    def see_flushed(self) -> None:
        if self._flushing and all(link.is_flushed for link in self.links.values()):
            self._flushing = False
            self._dispatch(Flushed())

    def flush(self) -> None:
        """Write the queued messages, with one write per peer."""
        dirty, self.dirty = self.dirty, {}
        for link in dirty.values():
            pieces = link.lane.poll()
            if pieces and link.protocol is not None:
                link.protocol.write(pieces)

    def connect(self, member: Member) -> None:
        """Start connecting to a peer, unless it has a link. A link to another incarnation is dropped first."""
        identity = Identity(member.layer, member.slot, member.incarnation)
        link = self.links.get(member.peer)
        if link is not None and link.identity == identity:
            return
        if link is not None:
            self._drop(link, "replaced by another incarnation")
        link = self.links[member.peer] = PeerLink(identity, member, self._ack_every_ms)
        if (inbox := self._handover.inboxes.get((identity, member.port))) is None:
            link.dialling = self._tasks.start(self._dial(link))
            return
        link.outgoing, link.incoming = DirectLink(self._own.peer, inbox), DirectLink(member.peer, self.inbox)
        if inbox.accept(self._own, link.incoming, link.outgoing):
            link.outgoing.post(LaneUp(self._own.peer))
            link.incoming.post(LaneUp(member.peer))
        else:
            link.outgoing.is_read = False  # the peer regards this incarnation as replaced

    def _accept_direct(self, other: Identity, outgoing: DirectLink, incoming: DirectLink) -> bool:
        if self._received(other) is None:
            return False
        if (former := self.links.get(other.peer)) is not None:
            self._drop(former, "replaced by another incarnation")
        link = self.links[other.peer] = PeerLink(other, None, self._ack_every_ms)
        link.outgoing, link.incoming = outgoing, incoming
        return True

    def _close_direct(self, link: PeerLink) -> None:
        """Close a direct link. As with a socket, the peer still gets the messages that were sent before."""
        if link.incoming is not None and link.outgoing is not None and link.incoming.is_read:
            link.incoming.is_read = False
            link.outgoing.post(LaneDown(self._own.peer))
            self._handover.run_soon()

    def disconnect(self, member: Member) -> None:
        """Close the link to a peer process, and refuse its connections until it has restarted."""
        self._gone[member.peer] = max(member.incarnation, self._gone.get(member.peer, 0))
        link = self.links.get(member.peer)
        if link is not None and link.identity.incarnation <= member.incarnation:
            self._drop(link, "it is gone")
            self._dispatch(LaneDown(member.peer))

    def mute(self, member: Member) -> None:
        """Discard a peer process's messages from now on, without closing the link yet."""
        self._muted[member.peer] = max(member.incarnation, self._muted.get(member.peer, 0))

    def follow_coordinator(self, term: int, host: str, port: int) -> None:
        """Connect to the coordinator of this term (incarnation) at this address, and refuse all earlier ones."""
        link = self.links.get(COORDINATOR_PEER)
        if link is None or link.member is None:
            return
        if term < link.identity.incarnation or term <= self._gone.get(COORDINATOR_PEER, 0):
            return
        self._gone[COORDINATOR_PEER] = term - 1
        former, link.member = link.member, msgspec.structs.replace(link.member, host=host, port=port)
        if link.protocol is not None:
            if link.identity.incarnation < term:
                link.protocol.abort("another coordinator has taken over")
        elif link.member != former:
            if link.dialling is not None:
                link.dialling.cancel()  # it may wait seconds for a lost machine
            link.dialling = self._tasks.start(self._dial(link))

    async def announce(self, member: Member, address: tuple[str, int]) -> None:
        """Report this coordinator's term and address to a slice. Raises OSError if the slice is unreachable."""
        closed = asyncio.Event()
        transport = await self._sockets.connect(
            lambda: LaneProtocol(
                self._own,
                self._secret,
                target=Identity(*member.peer, member.incarnation),
                down=lambda *_: closed.set(),
                listens_at=address,
            ),
            member.host,
            member.port,
        )
        try:
            await closed.wait()
        finally:
            transport.abort()

    def _drop(self, link: PeerLink, reason: str) -> None:
        self.lost.set()
        self.links.pop(link.peer, None)
        self.dirty.pop(link.peer, None)
        self._heard.pop(link.peer, None)
        self._rests.pop(link, None)
        self._close_direct(link)
        if link.dialling is not None:
            link.dialling.cancel()
            link.dialling = None  # its traceback would keep the link and the unacknowledged messages in a cycle
        if link.protocol is not None:
            self._owners.pop(link.protocol, None)
            link.protocol.abort(reason)

    async def _dial(self, link: PeerLink) -> None:
        """Connect the link, retrying until it succeeds or the link is dropped."""
        assert link.member is not None, "only known addresses are dialled"
        target = Identity(*link.peer, link.member.incarnation)
        while not self._owner.is_stopped and self.links.get(link.peer) is link and link.protocol is None:
            try:
                await self._sockets.connect(lambda: self._protocol(target), link.member.host, link.member.port)
                return
            except OSError:
                await asyncio.sleep(REDIAL_S)

    def _protocol(self, target: Identity | None) -> LaneProtocol:
        return LaneProtocol(
            self._own,
            self._secret,
            target=target,
            received=self._received,
            up=self._up,
            frames=self._frames,
            down=self._down,
        )

    def _received(self, other: Identity) -> int | None:
        """Return the last sequence number received from a peer, for the handshake, or None to refuse the peer."""
        if other.incarnation <= self._gone.get(other.peer, 0):
            return None
        link = self.links.get(other.peer)
        if link is None or link.identity.incarnation < other.incarnation:
            return 0
        return link.lane.received if link.identity == other else None  # None rejects an older incarnation

    def _up(self, protocol: LaneProtocol, other: Identity, peer_received: int) -> None:
        """Attach a connection that has completed its handshake to the peer's link."""
        if other.layer == COORDINATOR and protocol.listens_at is not None:  # the call comes from `announce`
            protocol.close()
            self.follow_coordinator(other.incarnation, *protocol.listens_at)
            return
        link = self.links.get(other.peer)
        member = None
        if link is not None and link.identity != other:
            if link.member is not None and not link.member.incarnation:  # 0 means any, so the address stays valid
                member = link.member
            self._drop(link, "replaced by another incarnation")
            link = None
        if link is None:
            link = self.links[other.peer] = PeerLink(other, member, self._ack_every_ms)
        if link.protocol is not None:
            self._owners.pop(link.protocol, None)
            link.protocol.abort("replaced by a newer connection")
            link.lane.disconnect()
        link.protocol = protocol
        self._owners[protocol] = link
        link.lane.connect(peer_received)
        self.dirty[other.peer] = link
        self._dispatch(LaneUp(other.peer))

    def _frames(self, protocol: LaneProtocol, bodies: list[bytes]) -> None:
        link = self._owners.get(protocol)
        if link is None:
            return  # a newer connection has replaced this one
        peer = link.peer
        if self._muted and link.identity.incarnation <= self._muted.get(peer, 0):
            return
        self.dirty[peer] = link
        first_ns = 0  # when the first message of this read began to be processed
        try:
            for place, body in enumerate(bodies):
                began_ns = perf_counter_ns()
                if link in self._rests or (self.turn_ends_ns is not None and began_ns > self.turn_ends_ns):
                    self._wait(protocol, bodies[place:])
                    break
                message = link.lane.receive(body)
                if message is None:  # an acknowledgement, or a frame out of sequence
                    continue
                self._heard[peer] = link
                first_ns = first_ns or began_ns
                if self.turn_ends_ns is None and self.turn_ns is not None:
                    self.turn_ends_ns = began_ns + self.turn_ns
                # The NamedTuple constructor takes twice as long as tuple.__new__.
                event = tuple.__new__(Received, (peer, decode_message(message)))
                decoded_ns = perf_counter_ns()
                self._owner.handle(event, decoded_ns, decoded_ns - began_ns)
                if self._owners.get(protocol) is not link:
                    break  # handling the message closed this lane
        finally:
            if first_ns:
                self._owner.input_ended(first_ns)
        if self._flushing:
            self.see_flushed()

    def _wait(self, protocol: LaneProtocol, bodies: list[bytes]) -> None:
        """Postpone these received frames to a later event loop iteration, and pause their socket until then."""
        assert protocol not in self._waiting, "read while it waits"
        protocol.pause()
        self._waiting[protocol] = bodies
        self._continue_soon()

    def _continue_soon(self) -> None:
        if not self._is_continuing:
            self._is_continuing = True
            self._loop.call_soon(self._continue)

    def _continue(self) -> None:
        """Dispatch one rest, then the frames that `_wait` has postponed, and resume each socket that has none left."""
        self._is_continuing = False
        self.turn_ends_ns = None
        if self._rests:
            began_ns = perf_counter_ns()
            self._owner.handle(self._rests.pop(next(iter(self._rests))), began_ns)
            self._owner.input_ended(began_ns)
        if self._rests:
            self._continue_soon()
        while self._waiting:
            protocol = next(iter(self._waiting))
            self._frames(protocol, self._waiting.pop(protocol))
            if protocol in self._waiting:
                return  # this turn's budget is used up too, or the frames are behind a rest
            protocol.resume()

    def _down(self, protocol: LaneProtocol, reason: str) -> None:
        self._waiting.pop(protocol, None)  # unacknowledged, so the peer will retransmit them
        link = self._owners.pop(protocol, None)
        if link is None:
            if protocol.refused_by is not None and protocol.refused_by.layer == COORDINATOR:
                self.on_refused()
            if not self._owner.is_stopped:
                self._redial_unconnected(reason)
            return
        self.lost.set()
        link.protocol = None
        link.lane.disconnect()
        log.debug("%s: lane to %s is down: %s", self._own.peer, link.peer, reason)
        if link.identity.layer == OPERATOR:  # an admin client, whose lane ends with its connection
            self._drop(link, reason)
            return
        self._dispatch(LaneDown(link.peer))
        if link.member is not None and not self._owner.is_stopped:
            link.dialling = self._tasks.start(self._dial_later(link))

    def _redial_unconnected(self, reason: str) -> None:
        """Schedule a new connection attempt to every peer that is not connected.

        This is called after a failed handshake, because it is unknown which peer that handshake was with.
        """
        for link in self.links.values():
            is_dialled = link.member is not None and link.outgoing is None
            if is_dialled and link.protocol is None and (link.dialling is None or link.dialling.done()):
                log.debug("%s: no lane to %s yet: %s", self._own.peer, link.peer, reason)
                link.dialling = self._tasks.start(self._dial_later(link))

    async def _dial_later(self, link: PeerLink) -> None:
        await asyncio.sleep(REDIAL_S)
        await self._dial(link)
