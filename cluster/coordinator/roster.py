"""Starts and stops the broker processes (slices), and notifies the others when one ends."""

from collections.abc import Mapping, Sequence

import msgspec

from cluster.coordinator.placement import Placement
from cluster.coordinator.records import SliceRecord
from cluster.coordinator.shared import SharedState
from cluster.coordinator.sharing import Sharing
from cluster.messages import (
    CONNECTION_POINT,
    Definitions,
    Disconnect,
    Gone,
    Member,
    Peer,
    Reload,
    Send,
    Serve,
    Spawn,
    Stop,
)


def send_witnesses(shared: SharedState) -> None:
    """Send the list of machines to each connection point that has joined and lacks the current list."""
    witnesses = shared.machines.witnesses()
    if witnesses is None:
        return
    for peer, record in sorted(shared.records.items()):
        if peer.layer == CONNECTION_POINT and record.has_joined and record.witnesses_sent != witnesses:
            record.witnesses_sent = witnesses
            shared.out.append(Send(peer, witnesses))


def repeat_gone(shared: SharedState) -> None:
    """Send Gone for each process that a slice has listed in FormerPeers, and that the coordinator no longer knows.

    Call it only while the cluster serves. Before that, an unknown process may still rejoin and be kept.
    """
    for peer, record in shared.records.items():
        if not record.former_peers or not record.has_joined:
            continue
        undecided = []
        for member in record.former_peers:
            known = shared.records.get(member.peer)
            if known is None or known.incarnation != member.incarnation:
                shared.out.append(Send(peer, Gone(member)))
            elif not known.has_joined:  # the end of one that has joined is announced to all
                undecided.append(member)
        record.former_peers = tuple(undecided)


class Roster:
    """Emits the instructions that start and stop broker processes, and lists the processes in `SharedState.records`."""

    def __init__(self, shared: SharedState, placement: Placement, sharing: Sharing) -> None:
        self._shared = shared
        self._sharing = sharing
        self._placement = placement

    def spawn(self, peers: Sequence[Peer]) -> None:
        """Start these broker processes. Their incarnation numbers are persisted first, so that none is reused."""
        shared = self._shared
        former = {peer: shared.records[peer].node for peer in peers if peer in shared.records}
        for peer in peers:
            shared.stored.incarnation += 1
            incarnation = shared.stored.incarnation
            process = self._sharing.process_for(peer, incarnation)
            shared.records[peer] = SliceRecord(incarnation, shared.now_ms, is_starting=True, process=process)
        # A dead slice stays in the stored view until its recovery ends, and a new coordinator must know its neighbours.
        members = () if shared.view is None else shared.view.members
        known = {one.incarnation: shared.stored.processes.get(one.incarnation) for one in members}
        known |= {record.incarnation: record.process for record in shared.records.values()}
        shared.stored.processes = {incarnation: name for incarnation, name in known.items() if name}
        self._start(peers, former)

    def _start(self, peers: Sequence[Peer], former: Mapping[Peer, str]) -> None:
        """Place and start these processes. If no machine is usable, `move_starts` starts them later."""
        shared = self._shared
        for peer, node in self._placement.place(peers, former).items():
            shared.records[peer].node = node
        shared.stored.placed = {record.incarnation: record.node for record in shared.records.values() if record.node}
        shared.persist()
        for peer in peers:
            record = shared.records[peer]
            if record.node or not shared.machines.are_reported:
                address = shared.stored.client_addresses.get(peer.slot, "") if peer.layer == CONNECTION_POINT else ""
                shared.out.append(Spawn(peer, record.incarnation, address, record.node, record.process))

    def move_starts(self) -> None:
        """Start the processes that are waiting for a usable machine, or whose machine went down while they started."""
        shared, machines = self._shared, self._shared.machines
        if not machines.are_reported:
            return
        starting = {peer: record for peer, record in sorted(shared.records.items()) if record.is_starting}
        if not starting or not (machines.usable() or self._placement.last_resort()):
            return
        if waiting := [peer for peer, record in starting.items() if not record.node]:
            self._start(waiting, {})
        down = [peer for peer, record in starting.items() if machines.is_down(record.node)]
        # A process in which a slice has joined is replaced when that slice is found dead.
        if stuck := [peer for peer in down if all(one in starting for one in shared.in_process_of(peer))]:
            for peer in stuck:
                starting[peer].is_starting = False
                shared.out.append(Stop(peer, starting[peer].incarnation))
            self.spawn(stuck)

    def disconnect(self, member: Member) -> None:
        """Make the coordinator and all other processes close their links to this process."""
        for other, record in sorted(self._shared.records.items()):
            if other != member.peer and record.has_joined:
                self._shared.out.append(Send(other, Gone(member)))
        self._shared.out.append(Disconnect(member))

    def dismiss(self, peer: Peer) -> None:
        """Stop a broker process that is not a member of the cluster view."""
        record = self._shared.records.pop(peer)
        if peer.layer == CONNECTION_POINT:
            self._shared.sessions.remove_slot(peer.slot)
        if record.has_joined:
            self.disconnect(record.member(peer))
        self._shared.out.append(Stop(peer, record.incarnation))

    def open_to_clients(self, connection_points: Sequence[int]) -> None:
        """Open these connection points to clients, provided that the user list is known."""
        epoch = self._shared.current_view.epoch
        if self._shared.stored.users is None:
            return  # `UserDistribution` calls this again when the list arrives
        send_witnesses(self._shared)
        stored = self._shared.stored
        erasures = tuple(stored.erasing.values())
        serve = Serve(
            epoch, stored.cluster, stored.stored_since, self._shared.holds_publishers, stored.lineage, erasures
        )
        for slot in connection_points:
            peer = Peer(CONNECTION_POINT, slot)
            self._shared.records[peer].accepts_clients = True
            self.send_reload(peer)
            self.send_definitions(peer)
            self.send_users(peer)
            self._shared.out.append(Send(peer, serve))

    def send_users(self, peer: Peer) -> None:
        """Send the user list to a connection point, unless this version was already sent."""
        users, record = self._shared.stored.users, self._shared.records[peer]
        if users is not None and record.users_sent != users.version:
            if not record.users_sent:
                self._shared.out += self._shared.passwords.copy_to(peer)
            record.users_sent = users.version
            self._shared.out.append(Send(peer, users))

    def send_reload(self, peer: Peer) -> None:
        """Send the changes to the configuration to a connection point, unless this version was already sent."""
        reload, record = self._shared.stored.reload, self._shared.records[peer]
        if reload is not None and record.reload_sent != reload.version:
            record.reload_sent = reload.version
            # Conditions can have megabytes of zones, and arrive with `send_definitions`.
            changes = msgspec.json.decode(reload.changes, type=dict[str, msgspec.Raw])
            others = {key: value for key, value in changes.items() if not key.startswith("conditions.")}
            self._shared.out.append(Send(peer, Reload(reload.version, msgspec.json.encode(others))))

    def send_definitions(self, peer: Peer) -> None:
        """Send the condition list to a connection point, unless this version was already sent."""
        stored, record = self._shared.stored, self._shared.records[peer]
        if record.conditions_sent != stored.conditions_version and stored.users is not None:
            record.conditions_sent = stored.conditions_version
            self._shared.out.append(Send(peer, Definitions(record.conditions_sent, list(stored.conditions.values()))))
