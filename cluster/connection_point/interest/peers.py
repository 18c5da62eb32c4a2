"""The connection points that exchange interest, and the sync that shows their answers to be up to date.

An *answer* (SourcesWanted) states what a peer's subscriptions want of a source. A peer *acknowledges* a sync only after
sending its pending answers. The channel keeps messages in order, so the peer has the announcements before the sync, and
its answers arrive before its acknowledgement. `sync` only records a request. `InterestTracker.step` then sends, in this
order, announcements, answers, acknowledgements (`answer_syncs`) and the requested sync (`send_sync`).
"""

from collections import deque

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.state.membership import Membership
from cluster.messages.interest import AboutInterest, InterestSynced, SyncInterest


class Peers:
    """Sends messages to the connection points of the current and the next view, including this one."""

    def __init__(self, membership: Membership, channel: PeerChannel) -> None:
        self._membership = membership
        self._channel = channel
        self.slots: list[int] = []
        self.loopback: deque[AboutInterest] = deque()
        """This connection point's messages to itself."""
        self.synced = 0  # the latest sync that all connection points have acknowledged
        self._wanted = self._sent = 0  # the numbers of the latest requested sync, and of the latest sent one
        self._acknowledged: dict[int, int] = {}  # the latest sync that each connection point has acknowledged, by slot
        self._owed: dict[int, int] = {}  # the latest sync still to acknowledge, by the sender's slot

    @property
    def is_member(self) -> bool:
        return self._membership.slot in self.slots

    def update(self) -> tuple[list[int], list[int]]:
        """Follow the cluster view, and return the slots that have joined and those that have left."""
        former, self.slots = self.slots, sorted(self._membership.known_slots)
        return [slot for slot in self.slots if slot not in former], [slot for slot in former if slot not in self.slots]

    def send(self, slot: int, message: AboutInterest) -> None:
        if slot == self._membership.slot:
            self.loopback.append(message)
        else:
            self._channel.send(slot, message)

    def send_all(self, message: AboutInterest) -> None:
        for slot in self.slots:
            self.send(slot, message)

    def sync(self) -> int:
        """Request a sync. Once `synced` reaches the result, every answer reflects the subscriptions as of this call."""
        self._wanted = self._sent + 1
        return self._wanted

    def received(self, sender: int, message: SyncInterest | InterestSynced) -> None:
        (self._owed if isinstance(message, SyncInterest) else self._acknowledged)[sender] = message.token
        self._update_synced()

    def joined(self, slot: int) -> None:
        """Include a new process in the pending sync. It must have been sent the announcements."""
        if self.synced < self._sent:
            self.send(slot, SyncInterest(self._sent))

    def left(self, slot: int) -> None:
        self._owed.pop(slot, None)
        self._acknowledged.pop(slot, None)
        self._update_synced()

    def _update_synced(self) -> None:
        self.synced = max(self.synced, min((self._acknowledged.get(slot, 0) for slot in self.slots), default=0))

    def send_sync(self) -> None:
        """Send the requested sync. All announcements must have been sent."""
        if self._wanted > self._sent:
            self._sent = self._wanted
            self.send_all(SyncInterest(self._sent))

    def answer_syncs(self) -> None:
        """Acknowledge the syncs of all connection points. All answers about their sources must have been sent."""
        for slot, token in self._owed.items():
            self.send(slot, InterestSynced(token))
        self._owed.clear()
