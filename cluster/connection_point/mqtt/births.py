"""Stores the aliases that Sparkplug births declare, and copies them to the other connection points.

An edge node behind a bridge does not repeat its birth when the bridge reconnects, which may be to any connection point.
"""

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.journal import Journal, SaveBirth
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.messages import BirthsDeclared
from cluster.payloads.sparkplug import SparkplugDecoder


class Births:
    def __init__(
        self, clock: Clock, membership: Membership, channel: PeerChannel, journal: Journal, known: SparkplugDecoder
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._channel = channel
        self._journal = journal
        self._known = known
        self._informed: list[int] = []  # the slots that have been sent all declarations
        channel.on_restart.append(self._send_all)  # it may have crashed before it had stored the latest ones

    def flush(self, *, is_news: bool = True) -> None:
        """Store the changed declarations, and send them on if they were made here."""
        changes = self._known.take_changes()
        for key, record in changes:
            self._journal.write(SaveBirth(key, record))
        if is_news and (records := [record for _, record in changes if record]):
            for slot in self._informed:
                self._channel.send(slot, BirthsDeclared(records))

    def view_changed(self) -> None:
        """Send all declarations to the connection points that have joined."""
        former, self._informed = self._informed, self._membership.others
        self._known.time_us = (lambda: self._clock.time_us) if self._informed else None
        for slot in self._informed:
            if slot not in former:
                self._send_all(slot)

    def _send_all(self, slot: int) -> None:
        if records := self._known.records():
            self._channel.send(slot, BirthsDeclared(records))

    def received(self, message: BirthsDeclared) -> None:
        self.flush()  # send local changes first, so that they are not mistaken for adopted ones
        self._known.adopt(message.records)
        self.flush(is_news=False)
