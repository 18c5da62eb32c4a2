"""A simulated application built on the SDK's protocol state machine (`client/protocol.py`).

Unlike the client in `client.py`, a program moves on request: it continues at another connection point while in-flight
notifications still arrive from the former one. With a durable session it can crash, restart under the same client id
and resume; each start is a new `Program`.

`checker.py` checks it with the same records as a client. A `Session` lasts as long as delivery must be lossless:

    durable       across connections, connection points and restarts; redeliveries are flagged
    not durable   until a connection is lost, except in a move that the connection point confirms as complete
"""

import random
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Protocol

from cluster.client.core.inbox import UNREAD, Inbox
from cluster.client.core.notification import Notification
from cluster.client.core.outcomes import Ended, Moving, Opened, Outcome, Restored
from cluster.client.core.protocol import ClientProtocol, Durable
from cluster.client.core.publishing import Offer
from cluster.client.core.requests import Request
from cluster.wire.codec import FrameReader, decode_server_frame
from cluster.wire.columns import UINT32, unpack
from cluster.wire.frames import ACKNOWLEDGE_MATCHED, Notify
from tests.sim.client import NEVER, Publication, Received, Session, State, require
from tests.support.clients.inboxes import consume

WINDOW = 4
ALL_HAS_COME = b"all that was underway has come"
"""The text with which a connection point confirms that a move lost nothing."""
FORMER_MS = 60_000
"""How long the SDK waits for in-flight notifications from a former connection point."""


class Surroundings(Protocol):
    """The interface that a `Program` needs from the simulator."""

    rng: random.Random
    now_ms: int

    def note(self, text: str) -> int: ...

    def write(self, line: Line, data: bytes) -> None: ...

    def part(self, line: Line) -> None: ...

    def published(self, publication: Publication) -> None: ...

    def moving(self, line: Line) -> None: ...

    def restart(self, program: Program) -> None: ...

    def resolve(self, publisher: str, packed: bytes) -> Publication: ...

    def permits_of(self, client_id: str) -> list[State]: ...


@dataclass(eq=False)
class Line:
    """One connection of a `Program`; forwards socket events to it."""

    program: Program
    connection_point: int
    heard: bytearray = field(default_factory=bytearray)
    reader: FrameReader = field(default_factory=lambda: FrameReader(1 << 26))

    @property
    def client_id(self) -> str:
        """The program's client id."""
        return self.program.client_id

    @property
    def name(self) -> str:
        """The connection's name in traces."""
        return f"{self.program.name} at {self.connection_point}"

    def receive(self, data: bytes) -> None:
        """Forward received bytes to the program."""
        self.program.receive(self, data)

    def lost(self) -> None:
        """Notify the program that the connection has closed."""
        self.program.lost(self)


@dataclass(eq=False)
class Record:
    """The delivery history of a program with a durable session, kept across restarts.

    numbers, done: The numbers of the publications that were received, and of those also acknowledged.
    again, forgiven: How many acknowledged publications were redelivered after a restart, and how many may be.
    """

    numbers: set[int] = field(default_factory=set)
    done: set[int] = field(default_factory=set)
    last: dict[Any, int] = field(default_factory=dict)
    again: int = 0
    forgiven: int = 0


class Program:
    """One lifetime of an SDK application. After a restart, `former` is the instance whose session it resumes."""

    def __init__(
        self, world: Surroundings, client_id: str, *, durable: bool, restarts: int = 0, former: Program | None = None
    ) -> None:
        self._world = world
        self.client_id = client_id
        self.restarts = restarts
        self.name = f"{client_id}.{self.restarts}"
        self.instance = world.rng.getrandbits(64)
        self.manual = durable and world.rng.random() < 0.5
        wanted = Durable(max_deliver=1 << 20, manual=self.manual) if durable else None
        self.durable = durable
        self.protocol = ClientProtocol(client_id, self.instance, WINDOW, durable=wanted)
        self.line: Line | None = None
        self.former: Line | None = None
        self._former_until_ms = 0
        self.addresses: list[str] = []  # preferred addresses for the next connection
        self.permits = world.permits_of(client_id)
        self.has_default_stall = False
        self.record = Record() if former is None else former.record
        self.sessions: list[Session] = [] if former is None else former.sessions
        if former is None:
            self._begin_session({})
        self.inboxes: dict[Inbox, int] = {}  # inbox -> number of checked entries, still queued or dropped as unread
        self._inbox_of: dict[int, Inbox] = {}
        self.taken: list[Notification] = []  # consumed but not yet acknowledged
        self.publications: list[Publication] = []
        self._offers: dict[Offer, list[Publication]] = {}
        self._asked: dict[Request, State] = {}
        self._restored: list[State] = []  # confirmed together once the new connection has restored them
        self._turned_away = False
        self._was_slow = False  # the broker has disconnected it for not reading
        self._logged_in = False  # has logged in at least once
        self.ended = False

    # Sessions ----------------------------------------------------------------------------------------------------

    @property
    def session(self) -> Session:
        """The current session."""
        return self.sessions[-1]

    def _begin_session(self, histories: dict[int, list[State]]) -> None:
        session = Session(self, 0, len(self.sessions), histories)  # type: ignore[arg-type]
        session.policies = dict.fromkeys(histories, "block")
        self.sessions.append(session)

    def _break(self) -> None:
        """Record that a non-durable program may lose notifications until its subscriptions are restored."""
        if self.durable:
            return
        former = self.session
        former.ended = self._world.note(f"{former.name()} ends")
        histories = {}
        fresh: dict[int, State] = {}
        for number, history in former.histories.items():
            states = [State(state.filter, state.sent) for state in history[1:]]
            histories[number] = [State(None, NEVER), *states]
            fresh |= {id(before): after for before, after in zip(history[1:], states, strict=True)}
        self._begin_session(histories)
        self._asked = {request: fresh[id(state)] for request, state in self._asked.items()}
        waiting = set(map(id, self._asked.values()))
        self._restored = [state for state in fresh.values() if id(state) not in waiting]

    def _see_restored(self) -> None:
        """Confirm the restored subscriptions once all are active again and the former connection has closed."""
        protocol = self.protocol
        if self._restored and protocol.state == "open" and protocol.former is None and not protocol.requests.restoring:
            stamp = self._world.note(f"{self.name} has restored its subscriptions")
            for state in self._restored:
                state.done = stamp
            self._restored = []

    # Connections -------------------------------------------------------------------------------------------------

    def connect(self, line: Line) -> None:
        """Start the protocol on a newly opened connection."""
        assert self.line is None, "connected"
        self.line = line
        self.protocol.connection_made()
        self.write()

    def write(self) -> None:
        """Send the protocol's pending frames on the current and the former connection."""
        for line, frames in (
            (self.line, self.protocol.take_output()),
            (self.former, self.protocol.former.take_output() if self.protocol.former is not None else []),
        ):
            if line is not None:
                for frame in frames:
                    self._world.write(line, frame)

    def receive(self, line: Line, data: bytes) -> None:
        """Handle bytes received on the current or the former connection."""
        if line is self.former:
            former = self.protocol.former
            assert former is not None, "a former connection without its session"
            line.heard += data
            former.receive(data)
            self._arrived()
            self.write()
            return
        self._check_wanted(line, data)
        for outcome in self.protocol.receive(data):
            self._perform(line, outcome)
        self._see_restored()
        self.write()

    def _check_wanted(self, line: Line, data: bytes) -> None:
        """Check in the raw frames that no closed subscription is notified, because the SDK would hide that."""
        for body in line.reader.feed(data):
            frame = decode_server_frame(body)
            if isinstance(frame, Notify):
                for number in set(unpack(UINT32, frame.numbers)):
                    last = self.session.histories.get(number, [State(None, NEVER, 0)])[-1]
                    closed = last.filter is None and last.done != NEVER
                    require(not closed, f"{self.name} is notified for {number}, which is closed")

    def _perform(self, line: Line, outcome: Outcome) -> None:
        match outcome:
            case Opened():
                self._world.note(f"{self.name} is logged in at {line.connection_point}")
                self._take_up()
                self._logged_in = True
            case Moving(addresses):
                self._part(line, addresses)
            case Restored():
                if self.protocol.former is not None:
                    self._world.note(f"{self.name} holds everything at {line.connection_point}")
                    self.protocol.former.confirm()
            case Ended(code, reason, reconnect, address):
                self._world.note(f"{self.name} is told Bye {code}: {reason}")
                self._was_slow |= code == "slow"
                # Around a coordinator restart, session opens and closes may be reported out of order.
                self._turned_away = code == "taken_over" and self.restarts > 0
                # A program whose user is disabled keeps restarting until it can log in.
                self._turned_away = self._turned_away or (code == "login" and len(self.permits) > 0)
                require(reconnect or self._turned_away, f"{self.name}: Bye {code}: {reason}")
                self.addresses = [address] if address else self.addresses
            case Offer():
                self._settled(outcome)
            case Request():
                self._answered(outcome)
            case _:
                self._arrived()

    def _part(self, line: Line, addresses: list[str]) -> None:
        """Start a move to one of `addresses`, keeping the old connection open for in-flight notifications."""
        if self.former is not None or self.protocol.state != "open":
            return
        self._world.note(f"{self.name} is asked to move to {addresses}")
        self.addresses = [*addresses]
        self.former, self.line = line, None
        self._former_until_ms = self._world.now_ms + FORMER_MS
        self.protocol.part()
        self._world.moving(line)

    def lost(self, line: Line) -> None:
        """Handle the loss of the current or the former connection."""
        if self.ended:
            return
        if line is self.former:
            self.former = None
            complete = ALL_HAS_COME in line.heard
            self._world.note(f"{self.name} has left {line.connection_point}{' with everything' * complete}")
            if not complete:
                self._break()
            self.protocol.settle()
            self._arrived()
            if self.protocol.asked and self.line is not None:
                self._part(self.line, self.protocol.asked)
            self._see_restored()
            self.write()
        elif line is self.line:
            self.line = None
            self.protocol.connection_lost()
            if self._turned_away:
                self._world.restart(self)
            else:
                self._break()

    def tick(self) -> None:
        """Close the former connection if the wait for its in-flight notifications has timed out."""
        if self.former is not None and self._world.now_ms >= self._former_until_ms:
            self._world.part(self.former)

    def die(self) -> None:
        """Crash the program without sending Goodbye."""
        stamp = self._world.note(f"{self.name} dies")
        self.ended = True
        if not self.durable:
            self.session.ended = stamp
        for line in (self.line, self.former):
            if line is not None:
                self._world.part(line)
        self.line = self.former = None
        self.record.forgiven += WINDOW

    # Actions

    def publish(self, publications: list[Publication]) -> None:
        """Queue publications. The SDK sends them as credit allows, and retransmits any that may have been lost."""
        stamp = self._world.note(f"{self.name} publishes {[f'#{one.number}' for one in publications]}")
        for one in publications:
            one.sent, one.sent_ms, one.transmissions = stamp, self._world.now_ms, 2  # assume a retransmission
        self.publications += publications
        offer = Offer([one.packed for one in publications], ACKNOWLEDGE_MATCHED)
        self._offers[offer] = publications
        self.protocol.publishing.offer(offer)
        self.write()

    def _settled(self, offer: Offer) -> None:
        if not offer.settled:
            return
        stamp = self._world.note(f"{self.name} has acknowledgement of {len(offer.packed)} from {offer.first_sequence}")
        require(not offer.rejected, f"{self.name}: {offer.rejected} are rejected")
        for one in self._offers.pop(offer):
            one.acknowledged, one.acknowledged_ms = stamp, self._world.now_ms
            self._world.published(one)

    def subscribe(self, text: str) -> None:
        """Open a subscription."""
        request = self.protocol.requests.open(text, "block")
        inbox = self._inbox_of[request.number] = Inbox()
        self.inboxes[inbox] = 0
        self.protocol.delivery.open(request.number, inbox)
        self._ask(request, text)

    def unsubscribe(self, number: int) -> None:
        """Close a subscription, even if it has notifications in flight, queued or unacknowledged."""
        request = self.protocol.requests.close(number)
        inbox = self._inbox_of.pop(number)
        del self.inboxes[inbox]
        self.protocol.delivery.close(inbox)
        self._ask(request, None)

    def _ask(self, request: Request, text: str | None) -> None:
        stamp = self._world.note(f"{self.name} asks for {request.number}: {text!r}")
        state = State(text, stamp)
        self.session.histories.setdefault(request.number, [State(None, NEVER)]).append(state)
        self.session.policies[request.number] = "block"
        self._asked[request] = state
        self.write()

    def _answered(self, request: Request) -> None:
        state = self._asked.pop(request, None)
        if state is None:
            return  # a subscription that was restored
        stamp = self._world.note(f"{self.name} has an answer for {request.number}: {request.error or 'done'}")
        require(request.error is None or request.kind == "close", f"{self.name}: {request.number}: {request.error}")
        state.done = stamp

    def _take_up(self) -> None:
        """Resume the subscriptions from before a restart. Requests pending at the crash may or may not have applied."""
        if not self.durable or self._logged_in:
            return
        stamp = self._world.note(f"{self.name} takes up {sorted(self.protocol.left_behind)}")
        for number, history in self.session.histories.items():
            last, held = history[-1], self.protocol.left_behind.get(number)
            if last.done != NEVER:
                is_held = held is not None
                require(is_held == (last.filter is not None), f"{self.name}: {number} is {held}, it was {last.filter}")
            elif held is None or held[0] != last.filter:
                history.append(State(None if held is None else held[0], stamp, stamp))
            else:
                last.done = stamp
        for number in sorted(self.protocol.left_behind):
            inbox = self._inbox_of[number] = Inbox()
            self.inboxes[inbox] = 0
            self.protocol.take_up([number], inbox)
        self._arrived()

    # Notifications

    def _arrived(self) -> None:
        """Check and record the notifications added to the inboxes since the last call."""
        fresh: dict[int, Notification] = {}
        for inbox, looked_at in self.inboxes.items():
            dropped = inbox.dropped[UNREAD]  # from the front of the queue
            require(not dropped or (self._was_slow and not self.durable), f"{self.name} drops unread notifications")
            fresh |= {id(one): one for one in islice(inbox.queue, looked_at - dropped, None)}
            self.inboxes[inbox] = len(inbox.queue) + dropped
        for one in sorted(fresh.values(), key=lambda one: (one.position, one.publisher, one.sequence)):
            self._note_arrival(one)

    def _note_arrival(self, one: Notification) -> None:
        publication = self._world.resolve(one.publisher, one.payload)
        number, label = publication.number, f"#{publication.number} = {publication.publisher.name} {one.sequence}"
        again = " again" * one.redelivered
        stamp = self._world.note(f"{self.name} has{again} {label} for {one.subscription_ids} at {one.position}")
        require(one.instance == publication.publisher.instance, f"{self.name}: {label} of {one.instance}")
        require(one.sequence == publication.sequence, f"{self.name}: {label} came under {one.sequence}")
        record = self.record
        if number in record.numbers:
            require(one.redelivered, f"{self.name} has {label} again, without the flag")
            record.again += number in record.done
            return
        last = record.last.get(publication.publisher, 0)
        require(last < one.sequence, f"{self.name} has {label} after {last}")
        record.last[publication.publisher] = one.sequence
        record.numbers.add(number)
        self.session.received[number] = Received(stamp, publication, one.subscription_ids)

    def take(self) -> None:
        """Consume a notification from a random inbox, and acknowledge it now or later."""
        filled = [inbox for inbox in self.inboxes if inbox.queue]
        if filled:
            inbox = self._world.rng.choice(filled)
            one = consume(self.protocol.delivery, inbox)
            self.inboxes[inbox] -= 1
            if self.manual:
                self.taken.append(one)
            else:
                self._done(one)
            self.write()

    def acknowledge(self, *, everything: bool = False) -> None:
        """Acknowledge consumed notifications in random order, or request their redelivery."""
        positions, rng = self.protocol.delivery.positions, self._world.rng
        while self.taken and positions is not None:
            one = self.taken.pop(rng.randrange(len(self.taken)))
            wanted = any(number in self._inbox_of for number in one.subscription_ids)
            if (draw := rng.random()) < 0.1 and wanted and not everything:
                positions.refuse(one.position, free_slot=draw < 0.05)
            else:
                positions.acknowledge(one.position, upto=False)
                self._done(one)
            if not everything:
                break
        self.protocol.report_consumed()
        self.write()

    def _done(self, one: Notification) -> None:
        self.record.done.add(self._world.resolve(one.publisher, one.payload).number)

    # Shutdown

    def settle(self) -> bool:
        """Consume and acknowledge all notifications; return whether the program is idle."""
        while any(inbox.queue for inbox in self.inboxes):
            self.take()
        self.acknowledge(everything=True)
        return (
            self.protocol.state == "open"
            and self.protocol.former is None
            and not self._offers
            and not self._asked
            and not self._restored
            and self.protocol.delivery.at_rest
        )

    def leave(self) -> None:
        """Send Goodbye and end the session, even a durable one."""
        self._world.note(f"{self.name} says goodbye")
        self.protocol.leave(end_session=True)
        self.write()
