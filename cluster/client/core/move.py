"""Drain the old connection while a client migrates, so that each notification is delivered once and in order.

A departing connection point sends Move. The client connects to another one, restores its subscriptions there and
retransmits unacknowledged publications, while the old connection stays open. When the new session has all
subscriptions, the client sends Moved on the old connection, which delivers its remaining notifications and closes with
Bye. No subscription changes are sent until then, so both sessions have the same subscriptions.

Every publication is matched for the old session, the new one, or both:

    old connection   Notifications are delivered immediately, and buffered copies from the new one are dropped.
    new connection   Notifications, including retained ones, are buffered within its credit until the old one closes.
                     They are dropped if the old connection delivered the same or a later one from that publisher.
                     The broker sends most of them only after that, unless they fill half of its queue.

The sessions can differ only by a subscription change that was in flight when the migration began. Publications matched
during such a change may or may not arrive, but never arrive out of order.

Rules run in the old session until it ends, and then transfer their state to the new one. If either connection is lost
meanwhile, they restart and emit `restarted`.
"""

from collections.abc import Iterable

from cluster.client.core.columns import Key, ReceivedNotification, split
from cluster.client.core.delivery import Delivery
from cluster.client.core.inbox import Inbox
from cluster.errors import CodecError
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from cluster.wire.frames import (
    Bye,
    Consumed,
    Dropped,
    Goodbye,
    Moved,
    Notify,
    NotifyPast,
    NotifyValid,
    Ping,
    Pong,
    Skipped,
)


class FormerSession:
    """Handles the old connection of a migrating client, and buffers the new connection's notifications.

    Args:
        reader: The old connection's frame reader, which may hold a partial frame.
        unwritten: Frames still to be written to the old connection.
    """

    def __init__(self, reader: FrameReader, delivery: Delivery, unwritten: Iterable[bytes] = ()) -> None:
        self._reader = reader
        self._delivery = delivery
        self._buffered: dict[Key, ReceivedNotification] = {}  # this and the next two are from the new connection
        self._buffered_retained: list[NotifyValid] = []
        self._buffered_results: list[Notify] = []
        self._arrived = delivery.received  # the number of notifications received on the old connection
        self.over = False  # whether the old connection has ended, for any reason
        self.is_whole = False
        """Whether the old connection was read to its orderly end, the broker's Bye frame."""
        self.is_lossless = False  # whether the broker has drained the old session after `confirm`
        self._is_confirmed = False
        self.successor: int | None = None
        """The id of the session at the new connection point, from its Welcome frame."""
        self._output = list(unwritten)
        if self._arrived > delivery.reported:  # otherwise a full window would hold the backlog at the broker for ever
            self._output.append(encode_frame(Consumed(self._arrived)))

    def take_output(self) -> list[bytes]:
        """Return the frames to write to the old connection."""
        output, self._output = self._output, []
        return output

    def confirm(self) -> None:
        """Queue the Moved frame, which informs the old connection point that the new session has all subscriptions."""
        if not self.over:
            self._is_confirmed = True
            self._output.append(encode_frame(Moved(self.successor)))

    def leave(self) -> None:
        """Queue the Goodbye frame on the old connection, because the client is closing."""
        if not self.over:
            self._output.append(encode_frame(Goodbye()))

    # The old connection

    def receive(self, data: bytes) -> set[Inbox]:
        """Process bytes from the old connection, and return the inboxes that received notifications."""
        touched: set[Inbox] = set()
        try:
            for body in self._reader.feed(data):
                frame = decode_server_frame(body)
                match frame:
                    case Notify():
                        touched |= self._notify(frame)
                    case NotifyValid():
                        touched |= self._delivery.notify_retained(frame, counted=False)
                        self._count_arrived(len(frame.run) // 4)  # one uint32 per notification
                    case NotifyPast():
                        touched |= self._delivery.notify_past(frame, counted=False)
                        self._count_arrived(len(frame.rows.run) // 4)
                    case Dropped():
                        self._delivery.drop(frame)
                    case Skipped():
                        self._delivery.skip(frame)
                    case Ping():
                        self._output.append(encode_frame(Pong()))
                    case Bye():
                        self.over = self.is_whole = True
                        self.is_lossless = self._is_confirmed and frame.code == "moved"
                    case _:
                        pass  # replies and acknowledgements are requested again on the new connection
        except CodecError:
            self.over = True
        return touched

    def _notify(self, frame: Notify) -> set[Inbox]:
        if frame.facts:
            self._count_arrived(len(frame.facts))
            return self._delivery.notify_results(frame, counted=False)
        touched: set[Inbox] = set()
        notifications = split(frame)
        for one in notifications:
            if self._delivery.watermarks.raise_to(one.run[:2], one.sequence):
                touched |= self._delivery.deliver(one.run, one.sequence, one.payload, one.numbers, counted=False)
            duplicate = self._buffered.pop(one.key, None)
            if duplicate is not None and duplicate.counted:
                self._delivery.pass_over()
        self._count_arrived(len(notifications))
        return touched

    def _count_arrived(self, count: int) -> None:
        # Grant credit immediately. The remaining notifications are bounded, and the new connection applies
        # backpressure.
        self._arrived += count
        if count:
            self._output.append(encode_frame(Consumed(self._arrived)))

    # The new connection

    def hold(self, frame: Notify) -> None:
        """Buffer a Notify frame from the new connection until the old one has closed."""
        if frame.facts:
            self._buffered_results.append(frame)
            return
        for one in split(frame):
            if one.sequence <= self._delivery.watermarks.upto(one.run[:2]):
                self._delivery.pass_over()
            else:
                self._buffered[one.key] = one

    def hold_retained(self, frame: NotifyValid) -> None:
        """Buffer a frame of retained messages from the new connection until the old one has closed."""
        self._buffered_retained.append(frame)

    def end(self) -> set[Inbox]:
        """Deliver the buffered notifications after the old connection has closed, and return their inboxes."""
        self.over = True
        touched: set[Inbox] = set()
        self._delivery.expect_retained()
        for frame in self._buffered_retained:
            touched |= self._delivery.notify_retained(frame, counted=True)
        self._buffered_retained.clear()
        buffered, self._buffered = self._buffered, {}
        for one in buffered.values():
            if not self._delivery.watermarks.raise_to(one.run[:2], one.sequence):
                if one.counted:
                    self._delivery.pass_over()
                continue
            touched |= self._delivery.deliver(one.run, one.sequence, one.payload, one.numbers, counted=one.counted)
        for results in self._buffered_results:
            touched |= self._delivery.notify_results(results, counted=True)
        self._buffered_results.clear()
        return touched

    def restart(self) -> None:
        """Discard the new connection's notifications, which may have a gap. The old connection gets all of them."""
        self._buffered.clear()

    def disconnected(self) -> None:
        """Handle the loss of the new connection during a migration.

        Its buffered notifications are kept, but no longer use credit. Buffered rule results and retained messages
        are discarded.
        """
        self._buffered_results.clear()  # the rules restart on the next connection
        self._buffered_retained.clear()  # the next connection receives them again
        self._buffered = {key: one._replace(counted=False) for key, one in self._buffered.items()}
