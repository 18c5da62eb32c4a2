"""The pure half of a client: bytes in, outcomes and bytes out; no socket, no clock, no task.

    no connection --connection_made--> greeting --Welcome--> open --leave--> leaving
         ^                                |                    |                |
         +---------- connection_lost -----+--------------------+----------------+

    greeting   Hello is written; anything but Welcome or Bye ends the attempt. For a durable session that another
               program has left, Welcome is followed by the subscriptions that it holds
    open       the last connection's subscriptions are restored first, then publications without an
               acknowledgement go out again, so that a client that listens to itself misses nothing of its own.
               While the client moves, publications do not wait, as its former session still receives them
    leaving    Goodbye is written; nothing more is
    ended      after Bye, malformed bytes or `abandon`; what still arrives is ignored

Three machines do the work and know nothing of each other: `Publishing` (numbers, window, resend), `Requests`
(subscriptions, restore) and `Delivery` (streams, credit). This one cuts the stream, hands each frame to its machine,
and keeps the heartbeat. A connection ends at any byte; what that means is the machines' `disconnected`.

The caller writes what `take_output` returns after every call that may have produced something.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Literal

import msgspec

from cluster.client.attributes import Limits
from cluster.client.delivery import Delivery
from cluster.client.durable import DurableInboxes
from cluster.client.inbox import Inbox
from cluster.client.move import FormerSession
from cluster.client.outcomes import Arrived, Ended, Moving, Opened, Outcome, Restored, Warned
from cluster.client.positions import Positions
from cluster.client.publishing import FRAME_OVERHEAD, Offer, Publishing
from cluster.client.requests import Request, Requests
from cluster.client.unread import Unread
from cluster.errors import CodecError, ConnectionLostError, RefusedError, SessionError
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from cluster.wire.frames import (
    RECONNECT_CODES,
    VERSION,
    Acknowledged,
    Bye,
    Consumed,
    Defined,
    Done,
    Dropped,
    Goodbye,
    Held,
    Hello,
    Judged,
    Move,
    MoveOver,
    Notify,
    NotifyValid,
    Ping,
    Pong,
    Refused,
    RenewToken,
    ServerFrame,
    TokenRenewed,
    Welcome,
)

SERVER_FRAME_BYTES_MAX = 64 * 1024 * 1024
"""A longer frame from the broker is taken for damage, or for somebody who speaks another protocol: four letters of
ASCII read as a length are more than this. Far above what a connection point puts into one."""
SILENT_TICKS_MAX = 3
LOGIN_RETRIES = 20
"""How often in a row a client that was logged in before tries again after a refused login: the broker may not have the
issuer's new key yet, or may have locked the name for a while. With the default delays that takes about 75 s."""

State = Literal["no connection", "greeting", "open", "leaving", "ended"]
_PONG = encode_frame(Pong())
_MOVE_OVER = {is_whole: encode_frame(MoveOver(is_whole)) for is_whole in (False, True)}


@dataclass(frozen=True, slots=True)
class Durable:
    """The settings that a client asks for in a durable session.

    expires_s, max_deliver: 0 leaves them to the broker. manual: the application acknowledges each notification.
    """

    expires_s: int = 0
    max_deliver: int = 0
    manual: bool = False


class ClientProtocol:
    """One client over all its connections.

    instance: a number drawn for this client; (client_id, instance, sequence) names a publication for good. A program
              that goes on with the work of one that died has the same instance, and numbers its publications from
              first_sequence on.
    renews_password: the password may be another one at the next connection, so the end of a token is not the client's.
    """

    def __init__(
        self,
        client_id: str,
        instance: int,
        receive_window: int,
        first_sequence: int = 1,
        durable: Durable | None = None,
        *,
        renews_password: bool = False,
    ) -> None:
        self.client_id = client_id
        """The one that counts: the broker may put the user's name in front of the one in Hello."""
        self._asked_id = client_id
        self._renews_password = renews_password
        self.instance = instance
        self.state: State = "no connection"
        self.publishing = Publishing(first_sequence)
        self.requests = Requests()
        self.delivery = Delivery(receive_window)
        self.durable_inboxes = DurableInboxes(self.delivery)
        self._unread = Unread(self.delivery)
        self.welcome: Welcome | None = None
        """Of the present connection, or the last one."""
        self.durable = durable
        self.sessions = 0
        """Durable sessions that this client has begun or resumed; more than one: an earlier one was lost."""
        self.left_behind: dict[int, tuple[str, str]] = {}
        """Subscriptions that an earlier program has left, and this one has not taken up: number -> (filter, policy)."""
        self._session: int | None = None
        self._greeted: Welcome | None = None  # and its Held frames are still coming
        self._listed: list[tuple[int, str, str]] = []
        self._reader = FrameReader(SERVER_FRAME_BYTES_MAX)
        self._output: list[bytes] = []
        self._silent_ticks = 0
        self._refused_logins = 0
        self._told_restored = False
        self._told_aside = False
        """The broker may hold some subscriptions as set aside."""
        self._read_since = False
        """Some of these subscriptions are read again; `take_output` will tell the broker."""
        self.positions_changed: Callable[[], None] = lambda: None
        """Called when the application has acknowledged or refused something."""
        self.former: FormerSession | None = None
        """The session at the connection point that the client is leaving; None when it does not move."""
        self.byes: Counter[str] = Counter()
        """How often a connection ended with Bye, by code."""
        self.asked: list[str] = []
        """Where to move next: the new connection point has asked for it while the client was still moving there."""

    # The connection ----------------------------------------------------------------------------------------------

    def connection_made(self, user: str = "", password: str = "") -> None:
        """Begin a connection with Hello."""
        assert self.state == "no connection", f"a connection was made while {self.state}"
        self.state = "greeting"
        self._reader = FrameReader(SERVER_FRAME_BYTES_MAX)
        self._silent_ticks = 0
        window = self.delivery.connecting()
        self._greeted = None
        hello = Hello(
            VERSION, self._asked_id, self.instance, window, user=user, password=password, folds=True, shared_rules=True
        )
        if self.durable is not None:
            hello = msgspec.structs.replace(
                hello,
                durable=True,
                durable_folds=True,
                reports_handed=True,
                expires_s=self.durable.expires_s,
                max_deliver=self.durable.max_deliver,
                session=self._session or 0,
            )
        elif self.former is not None:
            hello = msgspec.structs.replace(hello, moving=True)
        self._output = [encode_frame(hello)]

    def connection_lost(self) -> None:
        """Note that the connection has ended; publications and requests without an answer go on the next one."""
        if self.state == "no connection":
            return
        self.state = "no connection"
        self._output.clear()
        self.asked = []
        self.publishing.disconnected()
        self.requests.disconnected()
        if self.former is not None:
            self.former.disconnected()

    def renew(self, token: str) -> None:
        """Send a new token for the open connection."""
        if self.state == "open":
            self._output.append(encode_frame(RenewToken(token)))

    def leave(self, *, end_session: bool = False) -> None:
        """Say goodbye, after reporting what was read. end_session: a durable session ends too."""
        if self.state == "open":
            self._report(self._output)
            self._output = [*self.take_output(), encode_frame(Goodbye(end_session))]
            self.state = "leaving"

    def abandon(self) -> tuple[list[Offer], list[Request]]:
        """End the client for good; return the offers and requests that nobody will settle."""
        self.state = "ended"
        self._output.clear()
        lost = self.publishing.abandon(), self.requests.abandon()
        self.delivery.abandon()
        if self.delivery.positions is not None:
            self.delivery.positions.over = ConnectionLostError("the client is closed", reason_code="closed")
        return lost

    def tick(self) -> bool:
        """Count one heartbeat; return False when the broker has been silent for three whole ones.

        Counted in ticks and not in time: an application that blocks its own loop for long gets one late tick, not
        three, and what came meanwhile is read before the next.
        """
        self._silent_ticks += 1
        return self._silent_ticks <= SILENT_TICKS_MAX

    # Bytes -------------------------------------------------------------------------------------------------------

    def take_output(self) -> list[bytes]:
        """Return the frames to write now, in order."""
        output, self._output = self._output, []
        if self.state == "open":
            delivery = self.delivery
            if delivery.taken >= delivery.report_at:
                self._report(output)
            if self._read_since and self.sets_aside:
                self._say_aside()
            output += self.requests.take()
            if self.former is not None or not self.requests.restoring:
                output += self.publishing.take()
        return output

    def report_consumed(self) -> None:
        """Report what has been taken, if anything, though it is less than a quarter of the window."""
        if self.state == "open":
            self._report(self._output)

    def _has_ended(self) -> bool:
        return self.state == "ended"

    def receive(self, data: bytes) -> list[Outcome]:
        """Take what the socket gave, in any cut; return what happened, in order."""
        if self.state in ("no connection", "ended"):
            return []
        self._silent_ticks = 0
        outcomes: list[Outcome] = []
        greeting = self.state == "greeting"
        try:
            for body in self._reader.feed(data):
                self._handle(decode_server_frame(body), outcomes)
                if self._has_ended():
                    break
        except CodecError as error:
            self.state = "ended"
            if greeting:
                reason = f"what answers there is not a connection point of version {VERSION}: {error}"
            else:
                reason = f"the broker sent what is not valid: {error}"
            # Damage on the way is worth another try; somebody who never spoke the protocol is not.
            outcomes.append(Ended(CodecError.code, reason, reconnect=not greeting))
        return outcomes

    # Frames ------------------------------------------------------------------------------------------------------

    def _handle(self, frame: ServerFrame, outcomes: list[Outcome]) -> None:
        if isinstance(frame, Bye):
            outcomes.append(self._bye(frame))
            return
        if self.state == "greeting":
            self._greet(frame, outcomes)
            return
        if isinstance(frame, Notify):
            if self.former is not None:
                self.delivery.hold(len(frame.run) // 4)
                self.former.hold(frame)
                return
            touched = self.delivery.notify(frame)
            if touched:
                outcomes.append(Arrived(touched))
        elif isinstance(frame, NotifyValid):
            self.delivery.hold(len(frame.run) // 4)
            if self.former is not None:
                self.former.hold_valid(frame)
                return
            touched = self.delivery.notify_valid(frame, counted=True)
            if touched:
                outcomes.append(Arrived(touched))
        elif isinstance(frame, Acknowledged):
            outcomes.extend(self.publishing.acknowledge(frame))
        elif isinstance(frame, Ping):
            if self.state == "open":
                self._output.append(_PONG)
        elif isinstance(frame, Done | Refused | Judged | Defined):
            request = self.requests.answer(frame)
            if not self.requests.knows(request.number):
                self.delivery.forget(request.number)
            if isinstance(frame, Done) and frame.warning:
                outcomes.append(Warned(request.number, frame.warning))
            outcomes.append(request)
            self._tell_restored(outcomes)
        elif isinstance(frame, Move):
            if self.former is not None:
                self.asked = frame.addresses  # one move at a time
            elif self.state == "open" and self.durable is None:  # a durable session stays where it lives
                outcomes.append(Moving(frame.addresses))
        elif isinstance(frame, Dropped):
            self.delivery.drop(frame)
        elif isinstance(frame, TokenRenewed):
            outcomes.append(frame)
        else:
            raise CodecError(f"{type(frame).__name__} came where it is not due")

    def _bye(self, bye: Bye) -> Ended:
        """End the connection as the broker says, with what helps against it."""
        reason, again = bye.reason, bye.code in RECONNECT_CODES
        if bye.code == "expired":
            again = self._renews_password
            if not again:
                reason += "; a client renews it by itself if `password` is a function"
        elif bye.code == "login" and self.state == "greeting" and self.welcome is not None:
            self._refused_logins += 1
            again = self._refused_logins <= LOGIN_RETRIES
        elif bye.code == "too_large" and self.state == "greeting":
            reason += "; for a long password or token client_limits.first_frame_bytes may be up to 8192"
        self.state = "ended"
        self.byes[bye.code] += 1
        return Ended(bye.code, reason, again, bye.address)

    def _greet(self, frame: ServerFrame, outcomes: list[Outcome]) -> None:
        """Take Welcome, and the Held frames behind it, which list the subscriptions of an earlier program."""
        if self._greeted is None:
            if not isinstance(frame, Welcome):
                raise CodecError(f"{type(frame).__name__} came in place of Welcome")
            self._greeted = frame
            self._listed = []
        elif isinstance(frame, Held):
            self._listed += frame.subscriptions
        else:
            raise CodecError(f"{type(frame).__name__} came in place of Held")
        if len(self._listed) >= self._greeted.listed:
            self._open(self._greeted, outcomes)

    def _resume(self, welcome: Welcome) -> Collection[int]:
        """Go on with the durable session, or begin one; return the numbers of the subscriptions that it holds."""
        assert self.durable is not None, "not durable"
        positions = self.delivery.positions
        if positions is None or not welcome.resumed or welcome.session != self._session:
            if positions is not None:
                positions.over = SessionError("the durable session has ended, and what it was owed with it")
            changed = positions.changed if positions is not None else self.positions_changed
            self.durable_inboxes.session_began(Positions(manual=self.durable.manual, changed=changed))
            self._session = welcome.session
            self.sessions += 1
        else:
            self.requests.resumed()
        for number, filter, policy in self._listed:
            if not self.requests.knows(number):
                self.requests.adopt(number, filter, policy)
                self.left_behind[number] = (filter, policy)
        self.durable_inboxes.leave_behind(self.left_behind)
        return set(struct.unpack(f"<{len(welcome.held) // 4}I", welcome.held))

    def check_room(self, count: int) -> None:
        """Raise RefusedError if so many more subscriptions are over the broker's limit; never without a connection.

        Checked here first, since the broker would open most of them before it refused one.
        """
        if self.state != "open" or self.welcome is None:
            return
        limit, held = self.welcome.subscriptions, self.requests.count
        if held + count > limit:
            reason = f"{count} subscriptions are too many: {limit} may be open, and {held} are"
            raise RefusedError(reason, code="too_many", limit=limit)

    def take_up(self, numbers: Collection[int], inbox: Inbox) -> None:
        """Give subscriptions that an earlier program has left to an inbox, with the notifications that have come."""
        for number in numbers:
            del self.left_behind[number]
        self.durable_inboxes.take_up(numbers, inbox)
        if self.delivery.left_behind is not None and self.delivery.left_behind.aside:
            self._read_since = True

    # Streams that nobody reads -----------------------------------------------------------------------------------

    def look_about(self, waiting: Collection[Inbox]) -> list[Inbox]:
        """Set the streams aside that nobody reads, and return them (`unread.py`).

        For a durable session only if its broker can do that. waiting: the streams that somebody waits for.
        """
        unread = self._unread.look(waiting)
        if self.delivery.positions is not None and self.sets_aside:
            for inbox in unread:
                self._say_aside([inbox])
        return unread

    @property
    def sets_aside(self) -> bool:
        """Whether the connected broker can keep what a durable session's streams do not read."""
        return self.state == "open" and self.welcome is not None and self.welcome.sets_aside

    def read_again(self, inbox: Inbox) -> None:
        """Undo setting a stream aside, as somebody reads it again."""
        self.delivery.share_again(inbox)
        self._read_since = self.delivery.positions is not None

    def open_wide(self, wide: Inbox) -> None:
        """Route all notifications to the client-wide inbox, and resume every stream that was set aside."""
        for inbox in self.delivery.inboxes:
            if inbox.aside:
                self.read_again(inbox)
        self.delivery.open_wide(wide)
        if self.delivery.positions is not None:
            self.durable_inboxes.collect(wide)

    def _say_aside_again(self) -> None:
        """Repeat on a new connection which streams are set aside: the last one may have ended before the answer."""
        delivery = self.delivery
        if not self.sets_aside or delivery.positions is None:
            self.durable_inboxes.keep_returned(delivery.inboxes)
            return
        # What somebody has begun to read since is given back first: only so is it known to be there.
        read = [inbox for inbox in delivery.inboxes if inbox.returned is not None and not inbox.aside]
        for inbox in read:
            inbox.aside = True
        self._say_aside([inbox for inbox in delivery.inboxes if inbox.aside])
        for inbox in read:
            delivery.share_again(inbox)
        self._read_since = bool(read)

    def _say_aside(self, given_back: Collection[Inbox] = ()) -> None:
        """Tell the broker which subscriptions nobody reads.

        given_back: inboxes whose notifications go back to the broker, also those that come until it has answered.
        """
        delivery = self.delivery
        kept = self.durable_inboxes.give_back(given_back) if given_back else ()
        numbers = sorted(number for one in delivery.inboxes if one.aside for number in one.numbers)

        def answered(request: Request) -> None:
            if request.error is None:
                for inbox in given_back:
                    self.durable_inboxes.given_back(inbox)
            elif given_back:
                self.durable_inboxes.keep_returned(given_back)
                self._read_since = True  # some of them may have been set aside before

        self.requests.set_aside(
            struct.pack(f"<{len(numbers)}I", *numbers), struct.pack(f"<{len(kept)}Q", *kept), answered
        )
        self._told_aside = True
        self._read_since = False

    def _open(self, welcome: Welcome, outcomes: list[Outcome]) -> None:
        if welcome.version != VERSION:
            self.state = "ended"
            reason = f"the broker speaks version {welcome.version} of the protocol, this client {VERSION}"
            outcomes.append(Ended("version", reason, reconnect=False))
            return
        if len(welcome.held) % 4:
            raise CodecError("Welcome.held is not a column of uint32")
        self.state = "open"
        self._refused_logins = 0
        if self.welcome is None and welcome.context:
            self.requests.context = welcome.context  # an earlier program has left it in the durable session
        self.welcome = welcome
        self.client_id = welcome.client_id or self._asked_id
        outcomes.append(Opened(welcome))
        if self.former is not None:
            self.former.successor = welcome.successor
        elif welcome.successor is not None:
            self._output.append(_MOVE_OVER[False])  # the former connection has ended since Hello
        self._told_restored = False
        returned = [inbox for inbox in self.delivery.inboxes if inbox.returned]
        held = self._resume(welcome) if self.durable is not None else ()
        self.requests.connected(waiting=self.former is not None, held=held, context=welcome.context)
        if self._told_aside:
            self._say_aside_again()
        if kept := {inbox for inbox in returned if inbox.queue}:
            outcomes.append(Arrived(kept))
        outcomes.extend(
            self.publishing.connected(welcome.publish_window, welcome.publish_window_bytes, welcome.frame_bytes)
        )
        self._tell_restored(outcomes)

    def _tell_restored(self, outcomes: list[Outcome]) -> None:
        if self.former is not None and not self._told_restored and not self.requests.restoring:
            self._told_restored = True
            outcomes.append(Restored())

    def part(self) -> FormerSession:
        """Begin to move: end the connection here, and return the machine that takes what still comes on it."""
        assert self.former is None, "a client has one former session"
        unwritten = [frame for frame in self._output if frame in _MOVE_OVER.values()]  # of a move that has just ended
        self.former = FormerSession(self._reader, self.delivery, unwritten)
        self.connection_lost()
        return self.former

    def settle(self) -> set[Inbox]:
        """End the move: deliver what the new connection has brought meanwhile; return the inboxes that got some."""
        former, self.former = self.former, None
        assert former is not None, "no move is under way"
        touched = former.end()
        if self.state == "open" and former.successor is not None:
            self._output.append(_MOVE_OVER[former.is_whole])
        self.requests.go_on()
        return touched

    def _report(self, output: list[bytes]) -> None:
        if self.delivery.positions is not None:
            output += self.delivery.positions.report()
            self.delivery.told()
            return
        count = self.delivery.report()
        if count is not None:
            output.append(encode_frame(Consumed(count)))


def publication_limits(welcome: Welcome) -> Limits:
    """Return what a publication may be on this connection: it has to fit a frame alone."""
    return Limits(welcome.attributes, welcome.string_bytes, welcome.frame_bytes - FRAME_OVERHEAD - 4)
