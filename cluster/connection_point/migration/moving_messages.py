"""Sends each queued message to a receiver once, however many of the moving durable sessions hold it.

A cut refers to its messages by the donor's message numbers. Before the cut, the donor sends those that the receiver
does not have yet (ShareMessages). The receiver keeps them for the following cuts, until the donor sends ForgetMessages.
That happens when the donor has freed a message, or has no handover left. A receiver therefore keeps no more than its
donors hold.

Both sides have the same record, because the channel delivers in order and exactly once while both processes live. When
either restarts or leaves, both records are deleted, and a repeated cut brings its messages again.

The receiver's record is not a holder in its message store. A message is stored in the journal batch of the first cut
that refers to it, so an abandoned move leaves nothing on disk.
"""

from collections.abc import Iterable
from itertools import count

from cluster.connection_point.channel import SEGMENT_BYTES, PeerChannel
from cluster.connection_point.durable.entries import Content, HeldMessage, OwedNotification, content_of
from cluster.connection_point.durable.formats import references_in
from cluster.connection_point.durable.message_store import MessageStore
from cluster.connection_point.state.membership import Membership
from cluster.messages.handover import ForgetMessages, ShareMessages

FORGET_MS = 1_000
"""The interval at which the donor looks for messages that no further cut can refer to."""


class SentMessages:
    """The donor's record of the messages that each receiver keeps for it."""

    def __init__(self, membership: Membership, channel: PeerChannel) -> None:
        self._membership = membership
        self._channel = channel
        self.by_receiver: dict[int, set[HeldMessage]] = {}
        self._forget_ms = 0  # when to look next
        channel.on_restart.append(self._receiver_ended)

    def share(self, receiver: int, messages: Iterable[HeldMessage]) -> None:
        """Send the messages that the receiver lacks, in batches, so that it decodes them as they arrive."""
        sent = self.by_receiver.setdefault(receiver, set())
        batch: dict[int, Content] = {}
        size = 0
        for message in messages:
            if message in sent:
                continue
            sent.add(message)
            batch[message.number] = content_of(message)
            size += message.size
            if size >= SEGMENT_BYTES:
                self._channel.send(receiver, ShareMessages(batch))
                batch, size = {}, 0
        if batch:
            self._channel.send(receiver, ShareMessages(batch))

    def tick(self, now_ms: int, *, has_handovers: bool) -> None:
        """Let the receivers forget the messages that are no longer needed."""
        if now_ms < self._forget_ms:
            return
        self._forget_ms = now_ms + FORGET_MS
        for receiver, sent in list(self.by_receiver.items()):
            unneeded = [one for one in sent if not (has_handovers and one.holders)]
            if unneeded and self._membership.has_slot(receiver):
                self._channel.send(receiver, ForgetMessages(sorted(one.number for one in unneeded)))
            sent.difference_update(unneeded)
            if not sent:
                del self.by_receiver[receiver]

    def _receiver_ended(self, receiver: int) -> None:
        self.by_receiver.pop(receiver, None)


class ReceivedMessages:
    """The messages that a receiver keeps for the cuts of its donors."""

    def __init__(self, membership: Membership, channel: PeerChannel, store: MessageStore) -> None:
        self._membership = membership
        self._store = store
        self.by_donor: dict[int, dict[int, Content]] = {}
        """By the donor's slot and its message number."""
        channel.on_restart.append(self._donor_ended)

    def shared(self, donor: int, message: ShareMessages) -> None:
        self.by_donor.setdefault(donor, {}).update(message.contents)

    def forget(self, donor: int, message: ForgetMessages) -> None:
        contents = self.by_donor.get(donor, {})  # it is gone if the donor has left
        for number in message.numbers:
            contents.pop(number, None)
        if not contents:
            self._donor_ended(donor)

    def notifications_of(self, donor: int, segments: Iterable[tuple[int, bytes]]) -> list[OwedNotification]:
        """Add the messages of a cut's queue to the store, and return its notifications. A queue must take them now."""
        notifications: list[OwedNotification] = []
        for first, segment in segments:
            contents = self.by_donor[donor]
            numbers, envelopes = zip(*references_in(segment), strict=True)
            messages = self._store.add(map(contents.__getitem__, numbers))
            # If the store had the message already, keep its payload instead. That frees the second copy, and saves
            # comparing the two for every further session.
            contents.update(zip(numbers, map(content_of, messages), strict=True))
            notifications += map(OwedNotification, count(first), messages, envelopes)
        return notifications

    def tick(self) -> None:
        """Delete the messages of the donors that have left."""
        for donor in [one for one in self.by_donor if not self._membership.has_slot(one)]:
            self._donor_ended(donor)

    def _donor_ended(self, donor: int) -> None:
        self.by_donor.pop(donor, None)
