"""The lanes of one process to its peers: dialled, taken up again after a cut, and read in turns.

What peers send is told to the shell one message at a time. A turn of the event loop takes messages for `turn_ns`; what
is left waits for the next turns, and its sockets are not read until then.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from time import perf_counter_ns
from typing import Any, Protocol

from actors.runtime.transport import Identity, LaneProtocol
from cluster.messages import (
    OPERATOR,
    Event,
    Flushed,
    LaneDown,
    LaneUp,
    Member,
    Peer,
    Received,
)
from cluster.metrics.measures import Backlog
from cluster.wire.codec import decode_message
from cluster.wire.lane import Lane

TURN_NS = 50_000_000
"""How long one turn takes messages from lanes; the message under way is finished. Without this limit a turn would take
all that lies in a socket, up to 2 MB: the removal of 100,000 subscriptions, 0.7 s of one core, longer on a busy one."""
REDIAL_S = 0.1

log = logging.getLogger("kittiwake")


class Dispatch(Protocol):
    """Hands an event to the machine. decoding_ns: how long it took to decode the event."""

    def __call__(self, event: Event, decoding_ns: int = 0) -> None:
        """Take the event."""
        ...


class PeerLink:
    """The lane to one incarnation of a peer, and the connection that carries it now.

    member: the address to dial; its incarnation 0 takes any that answers there. None where the peer dials us.
    """

    def __init__(self, identity: Identity, member: Member | None) -> None:
        self.identity = identity
        self.peer = identity.peer
        self.member = member
        self.lane = Lane()
        self.protocol: LaneProtocol | None = None
        self.dialling: asyncio.Task[None] | None = None


class Lanes:
    """All lanes of one process.

    dispatch: hands an event to the machine. runs: whether the shell has neither stopped nor failed.
    turn_ns:  how long one turn takes messages; None for no limit.
    links:    the lane to each peer. _gone: the newest incarnation of each peer that the machine has disconnected.
    """

    def __init__(
        self, own: Identity, secret: bytes, *, dispatch: Dispatch, runs: Callable[[], bool], turn_ns: int | None
    ) -> None:
        self._own = own
        self._secret = secret
        self._dispatch = dispatch
        self._runs = runs
        self.turn_ns = turn_ns
        self.links: dict[Peer, PeerLink] = {}
        self.server: asyncio.Server | None = None
        self._loop = asyncio.get_running_loop()
        self._owners: dict[LaneProtocol, PeerLink] = {}
        self._dirty: dict[Peer, PeerLink] = {}
        self._gone: dict[Peer, int] = {}
        self._flushing = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self._turn_ends_ns: int | None = None  # None until something is taken from a lane
        self._waiting: dict[LaneProtocol, list[bytes]] = {}  # frames that were read and not handled, in order

    async def listen(self, host: str, port: int) -> int:
        """Open the lane port on `host`, any free one for 0; return its number."""
        self.server = await self._loop.create_server(lambda: self._protocol(None), host, port)
        bound: int = self.server.sockets[0].getsockname()[1]
        return bound

    def close(self) -> None:
        """Close the port and every lane, after what was written has gone out."""
        if self.server is not None:
            self.server.close()
        for link in self.links.values():
            if link.dialling is not None:
                link.dialling.cancel()
            if link.protocol is not None:
                link.protocol.close()

    def _run(self, work: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = self._loop.create_task(work)
        self._tasks.add(task)  # the loop itself holds tasks weakly
        task.add_done_callback(self._tasks.discard)
        return task

    def tick(self, now_ms: int) -> None:
        """Tell every lane the time."""
        for peer, link in self.links.items():
            link.lane.tick(now_ms)
            self._dirty[peer] = link

    def backlogs(self) -> list[Backlog]:
        """Return what each peer has yet to confirm: the least since the last call."""
        return [(*peer, *link.lane.take_backlog()) for peer, link in self.links.items() if peer.layer != OPERATOR]

    def send(self, peer: Peer, body: bytes) -> None:
        """Have an encoded message sent with the next `flush`."""
        link = self.links.get(peer)
        if link is None:
            # An operator may have left before its question was answered.
            assert peer in self._gone or peer.layer == OPERATOR, f"{self._own.peer} has no lane to {peer}"
            log.debug("%s: %d bytes to %s, which is gone", self._own.peer, len(body), peer)
            return
        link.lane.send(body)
        self._dirty[peer] = link

    def held_bytes(self) -> int:
        """Return how many bytes connected peers have not confirmed yet."""
        return sum(link.lane.held_bytes for link in self.links.values() if link.protocol is not None)

    def await_flushed(self) -> None:
        """Tell the machine Flushed once all peers have confirmed everything."""
        self._flushing = True
        self._loop.call_soon(self.see_flushed)

    def see_flushed(self) -> None:
        """Tell the machine Flushed if it waits for that and nothing is unconfirmed."""
        if self._flushing and not any(link.lane.held_bytes for link in self.links.values()):
            self._flushing = False
            self._dispatch(Flushed())

    def flush(self) -> None:
        """Write what is to be sent, one write a peer."""
        if self._dirty:
            dirty, self._dirty = self._dirty, {}
            for link in dirty.values():
                pieces = link.lane.poll()
                if pieces and link.protocol is not None:
                    link.protocol.write(pieces)

    def connect(self, member: Member) -> None:
        """Dial a peer until there is a lane; nothing if there is one to this incarnation."""
        identity = Identity(member.layer, member.slot, member.incarnation)
        link = self.links.get(member.peer)
        if link is not None and link.identity == identity:
            return
        if link is not None:
            self._drop(link, "replaced by another incarnation")
        link = self.links[member.peer] = PeerLink(identity, member)
        link.dialling = self._run(self._dial(link))

    def disconnect(self, member: Member) -> None:
        """End the lane to a peer, and let neither this incarnation nor older ones connect again."""
        self._gone[member.peer] = max(member.incarnation, self._gone.get(member.peer, 0))
        link = self.links.get(member.peer)
        if link is not None and link.identity.incarnation <= member.incarnation:
            self._drop(link, "it is gone")
            self._dispatch(LaneDown(member.peer))

    def _drop(self, link: PeerLink, reason: str) -> None:
        self.links.pop(link.peer, None)
        self._dirty.pop(link.peer, None)
        if link.dialling is not None:
            link.dialling.cancel()
        if link.protocol is not None:
            self._owners.pop(link.protocol, None)
            link.protocol.abort(reason)

    async def _dial(self, link: PeerLink) -> None:
        """Open a connection for the link; on failure try again until the link is dropped."""
        assert link.member is not None, "only known addresses are dialled"
        target = Identity(*link.peer, link.member.incarnation)
        while self._runs() and self.links.get(link.peer) is link and link.protocol is None:
            try:
                await self._loop.create_connection(lambda: self._protocol(target), link.member.host, link.member.port)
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
        if other.incarnation <= self._gone.get(other.peer, 0):
            return None
        link = self.links.get(other.peer)
        if link is None or link.identity.incarnation < other.incarnation:
            return 0
        return link.lane.received if link.identity == other else None  # None refuses an older incarnation

    def _up(self, protocol: LaneProtocol, other: Identity, peer_received: int) -> None:
        link = self.links.get(other.peer)
        member = None
        if link is not None and link.identity != other:
            if link.member is not None and not link.member.incarnation:
                member = link.member
            self._drop(link, "replaced by another incarnation")
            link = None
        if link is None:
            link = self.links[other.peer] = PeerLink(other, member)
        if link.protocol is not None:
            self._owners.pop(link.protocol, None)
            link.protocol.abort("replaced by a newer connection")
            link.lane.disconnect()
        link.protocol = protocol
        self._owners[protocol] = link
        link.lane.connect(peer_received)
        self._dirty[other.peer] = link
        self._dispatch(LaneUp(other.peer))

    def _frames(self, protocol: LaneProtocol, bodies: list[bytes]) -> None:
        link = self._owners.get(protocol)
        if link is None:
            return  # replaced
        peer = link.peer
        self._dirty[peer] = link
        for place, body in enumerate(bodies):
            began_ns = perf_counter_ns()
            if self.turn_ns is not None:
                if self._turn_ends_ns is None:
                    self._turn_ends_ns = began_ns + self.turn_ns
                    self._loop.call_soon(self._end_turn)
                elif began_ns > self._turn_ends_ns:
                    self._wait(protocol, bodies[place:])
                    return
            message = link.lane.receive(body)
            if message is not None:
                event = Received(peer, decode_message(message))
                self._dispatch(event, perf_counter_ns() - began_ns)
                if self._owners.get(protocol) is not link:
                    return  # that was its last word
        self.see_flushed()

    def _wait(self, protocol: LaneProtocol, bodies: list[bytes]) -> None:
        """Keep these frames for a later turn, behind other lanes that wait, and do not read this lane until then."""
        assert protocol not in self._waiting, "read while it waits"
        protocol.pause()
        self._waiting[protocol] = bodies

    def _end_turn(self) -> None:
        """Take the frames that wait from the last turn; a lane of which none is left is read again."""
        self._turn_ends_ns = None
        while self._waiting:
            protocol = next(iter(self._waiting))
            self._frames(protocol, self._waiting.pop(protocol))
            if protocol in self._waiting:
                return  # this turn is over as well
            protocol.resume()

    def _down(self, protocol: LaneProtocol, reason: str) -> None:
        self._waiting.pop(protocol, None)  # not acknowledged, so the peer sends them again
        link = self._owners.pop(protocol, None)
        if link is None:
            if self._runs():
                self._redial_unborn(reason)
            return
        link.protocol = None
        link.lane.disconnect()
        log.info("%s: lane to %s is down: %s", self._own.peer, link.peer, reason)
        if link.identity.layer == OPERATOR:
            self.links.pop(link.peer, None)
            return
        self._dispatch(LaneDown(link.peer))
        if link.member is not None and self._runs():
            link.dialling = self._run(self._dial_later(link))

    def _redial_unborn(self, reason: str) -> None:
        """Dial again for every link without a connection: the one that has ended had not said whose it was."""
        for link in self.links.values():
            if link.member is not None and link.protocol is None and (link.dialling is None or link.dialling.done()):
                log.info("%s: no lane to %s yet: %s", self._own.peer, link.peer, reason)
                link.dialling = self._run(self._dial_later(link))

    async def _dial_later(self, link: PeerLink) -> None:
        await asyncio.sleep(REDIAL_S)
        await self._dial(link)
