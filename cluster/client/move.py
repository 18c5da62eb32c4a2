"""The former session of a client that moves, for as long as notifications still come from there.

A connection point that is to leave says Move. The client goes on at another one as after a lost connection: it
restores its subscriptions there and sends again what is not acknowledged. But the former connection stays for a while
and is this machine's: its notifications are delivered as they come, and those of the new connection are held until the
former one is at its end. Every publication is matched for the former session, for the new one, or for both; one that
came by both is delivered once. What the new session is given as valid is held too, and of that what the former one
has brought is left out. When the new session holds everything, the former connection point is told (Moved), and
it says Bye when all that was matched before has come. Until then no subscription is opened, changed or closed, so that
both sessions have the same ones.

    former     delivered at once; where the new connection has brought it already, that copy goes
    new        held; thrown away where the former connection has brought it already, or a later one of its publisher:
               only a change that was under way when the move began makes the two differ, and what is matched while a
               change is under way may come or not, but not out of order

The rules of subscriptions run in the former session until its end, and then hand their state to the new one
(`connection_point/fold_moves.py`). If either connection is lost meanwhile, they begin anew with `restarted`.

A notification is the same if publisher, instance and sequence are. What is held is within the new connection's credit.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.client.columns import Key, ReceivedNotification, split
from cluster.client.delivery import Delivery
from cluster.client.inbox import Inbox
from cluster.errors import CodecError
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from cluster.wire.frames import (
    Bye,
    Consumed,
    Dropped,
    Goodbye,
    Moved,
    Notify,
    NotifyValid,
    Ping,
    Pong,
)


class FormerSession:
    """Takes what comes on the former connection. reader: holds the part of a frame that has come already.

    unwritten: frames that are still to be written there.
    """

    def __init__(self, reader: FrameReader, delivery: Delivery, unwritten: Iterable[bytes] = ()) -> None:
        self._reader = reader
        self._delivery = delivery
        self._held: dict[Key, ReceivedNotification] = {}
        self._held_valid: list[NotifyValid] = []
        self._held_told: list[Notify] = []
        self._arrived = delivery.received
        self.over = False
        self.is_whole = False
        """Whether everything up to the broker's Bye has come."""
        self.successor: int | None = None
        """From the Welcome of the new session."""
        self._output = list(unwritten)

    def take_output(self) -> list[bytes]:
        """Return the frames to write on the former connection."""
        output, self._output = self._output, []
        return output

    def confirm(self) -> None:
        """Tell the former connection point that the new session holds every subscription."""
        if not self.over:
            self._output.append(encode_frame(Moved(self.successor)))

    def leave(self) -> None:
        """Say goodbye on the former connection, as the client closes."""
        if not self.over:
            self._output.append(encode_frame(Goodbye()))

    # The former connection ---------------------------------------------------------------------------------------

    def receive(self, data: bytes) -> set[Inbox]:
        """Take bytes of the former connection; return the inboxes that got something. After Bye it is `over`."""
        touched: set[Inbox] = set()
        try:
            for body in self._reader.feed(data):
                frame = decode_server_frame(body)
                match frame:
                    case Notify():
                        touched |= self._notify(frame)
                    case NotifyValid():
                        touched |= self._delivery.notify_valid(frame, counted=False)
                        self._count_arrived(len(frame.run) // 4)
                    case Dropped():
                        self._delivery.drop(frame)
                    case Ping():
                        self._output.append(encode_frame(Pong()))
                    case Bye():
                        self.over = self.is_whole = True
                    case _:
                        pass  # answers and acknowledgements: all of that is asked for again on the new connection
        except CodecError:
            self.over = True
        return touched

    def _notify(self, frame: Notify) -> set[Inbox]:
        if frame.facts:
            self._count_arrived(len(frame.facts))
            return self._delivery.notify_told(frame, counted=False)
        touched: set[Inbox] = set()
        ones = split(frame)
        for one in ones:
            if self._delivery.watermarks.raise_to(one.run[:2], one.sequence):
                touched |= self._delivery.deliver(one.run, one.sequence, one.payload, one.numbers, counted=False)
            other = self._held.pop(one.key, None)
            if other is not None and other.counted:
                self._delivery.pass_over()
        self._count_arrived(len(ones))
        return touched

    def _count_arrived(self, count: int) -> None:
        # The application's pace is the new connection's business; what comes here is bounded by what is underway.
        self._arrived += count
        if count:
            self._output.append(encode_frame(Consumed(self._arrived)))

    # The new connection ------------------------------------------------------------------------------------------

    def hold(self, frame: Notify) -> None:
        """Keep a frame of the new connection until the former session has ended."""
        if frame.facts:
            self._held_told.append(frame)
            return
        for one in split(frame):
            if one.sequence <= self._delivery.watermarks.upto(one.run[:2]):
                self._delivery.pass_over()
            else:
                self._held[one.key] = one

    def hold_valid(self, frame: NotifyValid) -> None:
        """Keep a frame of valid publications of the new connection likewise."""
        self._held_valid.append(frame)

    def end(self) -> set[Inbox]:
        """Deliver what was held, as the former connection has ended; return the inboxes that got something."""
        self.over = True
        touched: set[Inbox] = set()
        self._delivery.former_came()
        for frame in self._held_valid:
            touched |= self._delivery.notify_valid(frame, counted=True)
        self._held_valid.clear()
        held, self._held = self._held, {}
        for one in held.values():
            if not self._delivery.watermarks.raise_to(one.run[:2], one.sequence):
                if one.counted:
                    self._delivery.pass_over()
                continue
            touched |= self._delivery.deliver(one.run, one.sequence, one.payload, one.numbers, counted=one.counted)
        for told in self._held_told:
            touched |= self._delivery.notify_told(told, counted=True)
        self._held_told.clear()
        return touched

    def disconnected(self) -> None:
        """Note that the new connection is lost: keep what it has brought, which uses no credit any more."""
        self._held_told.clear()  # the rules begin anew on the next one
        self._held_valid.clear()  # the next one is given it again
        self._held = {key: one._replace(counted=False) for key, one in self._held.items()}
