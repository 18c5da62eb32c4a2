"""Has the processes of slices started and stopped, and the others told when one has ended."""

from __future__ import annotations

from collections.abc import Sequence

from cluster.coordinator.records import SliceRecord
from cluster.coordinator.shared import SharedState
from cluster.messages import (
    CONNECTION_POINT,
    DATA_LAYERS,
    Definitions,
    Disconnect,
    Gone,
    Member,
    Peer,
    Send,
    Serve,
    Spawn,
    Stop,
)


class Roster:
    """Asks the shell for processes. A slice has a record in `SharedState.records` from its start to its end."""

    def __init__(self, shared: SharedState) -> None:
        self._shared = shared

    def spawn(self, peers: Sequence[Peer]) -> None:
        """Start processes for these slices. Their incarnations are on disk first, so that none is ever given twice."""
        shared = self._shared
        for peer in peers:
            shared.memory.incarnation += 1
            shared.records[peer] = SliceRecord(shared.memory.incarnation, shared.now_ms)
        shared.remember()
        for peer in peers:
            address = shared.memory.client_addresses.get(peer.slot, "") if peer.layer == CONNECTION_POINT else ""
            shared.out.append(Spawn(peer, shared.records[peer].incarnation, address))

    def let_go(self, member: Member) -> None:
        """Have all other slices end their lanes to this incarnation, which has ended or is about to."""
        for other, record in sorted(self._shared.records.items()):
            if other != member.peer and record.join is not None:
                self._shared.out.append(Send(other, Gone(member)))
        self._shared.out.append(Disconnect(member))

    def dismiss(self, peer: Peer) -> None:
        """Stop the process of a slice that is in no view."""
        record = self._shared.records.pop(peer)
        if peer.layer == CONNECTION_POINT:
            self._shared.sessions.gone(peer.slot)
        if record.join is not None:
            self.let_go(record.member(peer))
        self._shared.out.append(Stop(peer, record.incarnation))

    def let_in(self, connection_points: Sequence[int]) -> None:
        """Let clients connect to the connection points in these slots, once it is known who the users are."""
        epoch = self._shared.in_force.epoch
        if self._shared.memory.users is None:
            return  # `UserDistribution` calls this again
        for slot in connection_points:
            peer = Peer(CONNECTION_POINT, slot)
            self._shared.records[peer].lets_in = True
            self.send_definitions(peer)
            self.send_users(peer)
            self._shared.out.append(Send(peer, Serve(epoch)))

    def send_users(self, peer: Peer) -> None:
        """Send the users to a connection point, unless there are none, or it was sent this version already."""
        users, record = self._shared.memory.users, self._shared.records[peer]
        if users is not None and record.users_sent != users.version:
            record.users_sent = users.version
            self._shared.out.append(Send(peer, users))

    def send_definitions(self, peer: Peer) -> None:
        """Send the conditions to a connection point, unless there never were any, or it has this version."""
        memory, record = self._shared.memory, self._shared.records[peer]
        if record.conditions_sent != memory.conditions_version and memory.users is not None:
            record.conditions_sent = memory.conditions_version
            self._shared.out.append(Send(peer, Definitions(record.conditions_sent, list(memory.conditions.values()))))

    def processes(self) -> list[tuple[Peer, int]]:
        """Return every slice that was started and not stopped, with its incarnation; layers in the order of the
        data."""
        order = {layer: place for place, layer in enumerate(DATA_LAYERS)}
        known = sorted(self._shared.records, key=lambda peer: (order[peer.layer], peer.slot))
        return [(peer, self._shared.records[peer].incarnation) for peer in known]
