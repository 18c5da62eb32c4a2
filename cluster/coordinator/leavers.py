"""Removes broker processes gracefully: clients migrate first, and a process stops once its messages are delivered."""

from collections.abc import Collection, Sequence

from cluster.coordinator.records import State
from cluster.coordinator.roster import Roster
from cluster.coordinator.shared import SharedState
from cluster.messages import CONNECTION_POINT, DisconnectClients, MoveClients, Peer, Send


class Leavers:
    """Asks clients to migrate, and stops the broker processes that have been removed from the cluster view."""

    def __init__(self, shared: SharedState, roster: Roster) -> None:
        self._shared = shared
        self._roster = roster
        self._deadline_ms: int | None = None
        """When clients that have not migrated are disconnected; None if no migration is in progress."""

    def with_clients(self, leavers: Sequence[Peer]) -> list[int]:
        """Return the slots of the leaving connection points that still have clients."""
        records = self._shared.records
        return [peer.slot for peer in leavers if peer.layer == CONNECTION_POINT and not records[peer].emptied]

    def move_clients(self, slots: Sequence[int], *, spares_subscribers: bool) -> None:
        """Ask the clients of these connection points to migrate to the remaining ones."""
        shared = self._shared
        stay = [slot for slot in shared.current_view.connection_points if slot not in slots]
        addresses = [shared.client_address(slot) for slot in stay]
        to_ask = [slot for slot in slots if not shared.records[Peer(CONNECTION_POINT, slot)].moving]
        if not to_ask:
            return
        shared.stored.asked += 1
        shared.persist()
        self._deadline_ms = shared.now_ms + shared.settings.move_clients_ms
        for slot in to_ask:
            shared.records[Peer(CONNECTION_POINT, slot)].move_request = shared.stored.asked
            request = MoveClients(addresses, shared.stored.asked, tuple(stay), spares_subscribers)
            shared.out.append(Send(Peer(CONNECTION_POINT, slot), request))

    def pop_needs_flush(self, slots: Sequence[int]) -> bool:
        """Return whether one of these connection points has asked for a barrier since the last call."""
        records = [self._shared.records[Peer(CONNECTION_POINT, slot)] for slot in slots]
        if not any(record.needs_flush for record in records):
            return False
        for record in records:
            record.needs_flush = False
        return True

    def moved(self, peer: Peer, number: int, epoch: int | None) -> None:
        """Record that a connection point needs a barrier, unless a view change has begun since its `epoch`.

        `number` identifies the MoveClients request, and is 0 if the connection point is not leaving. A leaver's
        progress restarts the deadline, because a connection point migrates only a few clients at a time.
        """
        record = self._shared.records[peer]
        if record.move_request == number and not record.needs_flush:
            step = self._shared.transition
            record.needs_flush = epoch is None or step is None or step.after.epoch <= epoch
            if record.moving and self._deadline_ms is not None:
                self._deadline_ms = self._shared.now_ms + self._shared.settings.move_clients_ms

    def emptied(self, peer: Peer, number: int) -> None:
        """Record that a connection point has no clients left after the MoveClients request with this number."""
        record = self._shared.records[peer]
        record.emptied = record.emptied or record.move_request == number

    def left(self, peer: Peer) -> None:
        """Record that a leaving process has delivered all its messages, and stop it when possible."""
        self._shared.records[peer].left = True
        self.stop_departed()

    def cancel_removal(self, wanted: Collection[Peer]) -> None:
        """Cancel the removal of these connection points, and let them accept clients again."""
        for peer in sorted(wanted):
            record = self._shared.records.get(peer)
            if record is not None and record.moving:
                record.move_request = 0
                record.needs_flush = record.emptied = False
                self._roster.open_to_clients([peer.slot])

    def disconnect_late(self) -> None:
        """Disconnect the clients that missed the migration deadline."""
        shared = self._shared
        if self._deadline_ms is None or shared.now_ms <= self._deadline_ms:
            return
        self._deadline_ms = None
        for peer, record in sorted(shared.records.items()):
            if record.moving and not record.emptied:
                shared.out.append(Send(peer, DisconnectClients(only_this_one=True)))

    def stop_departed(self) -> None:
        """Stop the processes that have finished leaving, unless a membership change or a recovery is in progress."""
        shared = self._shared
        if shared.is_changing_view or shared.state is State.RESUMING:  # a slice that has not rejoined would miss Gone
            return
        gone = [member for member in shared.stored.leaving if shared.records[member.peer].left]
        if gone:
            shared.stored.leaving = [member for member in shared.stored.leaving if member not in gone]
            shared.persist()
        for member in gone:
            self._roster.dismiss(member.peer)

    def remove_stopped(self) -> None:
        """Forget the processes that were leaving when the coordinator crashed and have not rejoined."""
        shared = self._shared
        for member in list(shared.stored.leaving):
            record = shared.records.get(member.peer)
            if record is not None and not record.has_joined:
                shared.stored.leaving.remove(member)
                self._roster.dismiss(member.peer)
