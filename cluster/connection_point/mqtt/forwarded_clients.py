"""Clients that are connected to one connection point, while their durable session lives at another, its home.

Between the two travel the frames that such a client and its home say to each other (`messages/forwarded.py`). To its
home the client is one like any other, with a number below 0 for its connection.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from cluster.config import Config
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.messages import (
    CONNECTION_POINT,
    AboutClient,
    ClientBytes,
    ClientConnected,
    ClientSaid,
    ClientTold,
    CloseClient,
    PauseClient,
    Peer,
    Relay,
    ResumeClient,
    SendClient,
)
from cluster.wire.codec import FrameReader

SILENT_HEARTBEATS = 3
"""After so many of them without a word, the home is taken for gone."""


@dataclass(slots=True)
class Way:
    """One client's way, at either end.

    said, heard: how many pieces went out and have come. heard_ms: when the last one came, on the clock of Tick.
    incarnation: of its home, where it began.
    """

    said: int = 0
    heard: int = 0
    heard_ms: int = 0
    incarnation: int = 0


class ForwardedClients:
    """The clients that this connection point forwards to their homes, and those of others for which it is the home.

    connect, take, closed: as for MqttClients.
    guests:   clients of others whose sessions live here, by the number of the connection that they have here: slot,
              number there, and way. _numbers: the other way round.
    _ways:    of our clients whose sessions live elsewhere.
    _waiting: messages that wait for the end of a recovery, in which nothing else may be sent.
    """

    def __init__(
        self,
        config: Config,
        clock: Clock,
        membership: Membership,
        out: Output,
        connect: Callable[[int, str, str], None],
        take: Callable[[ClientBytes], None],
        closed: Callable[[int], None],
    ) -> None:
        self._timing = config.timing
        self._clock = clock
        self._membership = membership
        self._out = out
        self._connect = connect
        self._take = take
        self._closed = closed
        self.guests: dict[int, tuple[int, int, Way]] = {}
        self._numbers: dict[tuple[int, int], int] = {}
        self._last = 0
        self._ways: dict[int, Way] = {}
        self._readers: dict[int, FrameReader] = {}
        self._waiting: list[tuple[int, AboutClient]] = []

    def send(self) -> None:
        """Send what waits, unless there is a recovery."""
        if self._waiting and not self._membership.recovering and self._membership.view is not None:
            waiting, self._waiting = self._waiting, []
            for slot, content in waiting:
                self._out.relay(Relay(self._membership.slot, [slot], content))

    # Where the client is connected --------------------------------------------------------------------------------

    def begin(self, event: ClientConnected, home: int, hello: bytes) -> None:
        """Open the way to a client's home."""
        self._ways[event.connection] = Way(1, 0, self._clock.now_ms, self._incarnation(home))
        self._readers[event.connection] = FrameReader(1 << 30)
        said = ClientSaid(event.connection, 0, hello, False, event.address, event.certificate_name)
        self._waiting.append((home, said))

    def say(self, number: int, home: int, data: bytes, *, ended: bool) -> None:
        """Pass a client's frames on to its home."""
        way = self._ways.get(number)
        if way is not None:
            self._waiting.append((home, ClientSaid(number, way.said, data, ended)))
            way.said += 1

    def told(self, content: ClientTold) -> list[bytes] | None:
        """Return the frames that a client's home tells it; None if something was lost before."""
        way = self._ways.get(content.client)
        if way is None or content.place != way.heard:
            return None
        way.heard += 1
        way.heard_ms = self._clock.now_ms
        return self._readers[content.client].feed(content.data)

    def is_lost(self, number: int, home: int, now_ms: int) -> bool:
        """Tell whether a client's home has died, or has not been heard for too long."""
        way = self._ways.get(number)
        if way is None:
            return False
        way.heard_ms = way.heard_ms or now_ms  # there is no clock before the first Tick
        silent_ms = SILENT_HEARTBEATS * self._timing.client_heartbeat_ms
        return way.incarnation != self._incarnation(home) or now_ms - way.heard_ms > silent_ms

    def _incarnation(self, slot: int) -> int:
        """Return the incarnation of a connection point; 0 for one that is not in the view."""
        member = None if self._membership.view is None else self._membership.view.member(Peer(CONNECTION_POINT, slot))
        return 0 if member is None else member.incarnation

    def forget(self, number: int) -> None:
        """Take note that a client of ours has gone."""
        self._ways.pop(number, None)
        self._readers.pop(number, None)

    # Where its session lives --------------------------------------------------------------------------------------

    def said(self, sender: int, content: ClientSaid) -> None:
        """Take what a client says that is connected to another connection point."""
        number = self._numbers.get((sender, content.client))
        if number is None:
            if content.place:
                return  # it has ended here
            self._last -= 1
            number = self._numbers[sender, content.client] = self._last
            self.guests[number] = sender, content.client, Way()
            self._connect(number, content.address, content.certificate_name)
        way = self.guests[number][2]
        if content.place != way.heard:
            self._end(number)
            self._closed(number)
            return
        way.heard += 1
        if content.data:
            self._take(ClientBytes(number, content.data, self._clock.time_us))
        if content.ended:
            self._forget_guest(number)
            self._closed(number)

    def instructed(self, instruction: SendClient | CloseClient | PauseClient | ResumeClient) -> bool:
        """Pass on what the machine sends to such a client; return False if it is none. Its socket can't be paused from
        here: what it may send is limited by its credit."""
        number = instruction.connection
        if number >= 0:
            return False
        if number in self.guests:
            if isinstance(instruction, SendClient):
                self._tell(number, instruction.data)
            elif isinstance(instruction, CloseClient):
                self._end(number)
        return True

    def _tell(self, number: int, data: bytes, *, ended: bool = False) -> None:
        slot, client, way = self.guests[number]
        self._waiting.append((slot, ClientTold(client, way.said, data, ended)))
        way.said += 1

    def _end(self, number: int) -> None:
        self._tell(number, b"", ended=True)
        self._forget_guest(number)

    def _forget_guest(self, number: int) -> None:
        slot, client, _ = self.guests.pop(number)
        del self._numbers[slot, client]
