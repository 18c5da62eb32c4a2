"""Handles slices that join at startup, during scaling, as replacements, or after a coordinator restart.

A slice sends Join whenever its lane to the coordinator connects. A new cluster forms its first view when all have
joined (GATHERING). A restarted coordinator recreates its records from the stored view, and waits for the running slices
to join again (RESUMING).
"""

from collections.abc import Collection, Mapping

from cluster.config import Config
from cluster.coordinator.records import SliceRecord, State
from cluster.coordinator.recoveries import Recoveries
from cluster.coordinator.roster import Roster
from cluster.coordinator.scaling import sizes_of
from cluster.coordinator.shared import SharedState
from cluster.coordinator.steps import Steps
from cluster.coordinator.target import COPIES, PLURALS, target_of
from cluster.messages import CONNECTION_POINT, DisconnectClients, Installed, Join, Peer, Send, Stop
from cluster.view import first_view


def expected_slots(config: Config) -> tuple[Peer, ...]:
    """Return the (layer, slot number) of every broker process that the configuration asks for, in order."""
    sizes = sizes_of(config)
    sizes["matchers"] *= sizes[COPIES]
    return tuple(Peer(layer, slot) for plural, layer in PLURALS.items() for slot in range(sizes[plural]))


class ProcessArrivals:
    """Registers broker processes as they join and connect, and stops those that the coordinator does not expect."""

    def __init__(
        self, shared: SharedState, config: Config, roster: Roster, steps: Steps, recoveries: Recoveries
    ) -> None:
        self._shared = shared
        self._roster = roster
        self._steps = steps
        self._recoveries = recoveries
        self._configured = sizes_of(config)
        self._expected: Collection[Peer] = set(expected_slots(config))
        if shared.view is not None:
            self._expected = {member.peer for member in shared.view.members}
            for member in (*shared.view.members, *shared.stored.leaving):
                serves = member.layer == CONNECTION_POINT
                node = shared.stored.placed.get(member.incarnation, "")
                process = shared.stored.processes.get(member.incarnation, "")
                shared.records[member.peer] = SliceRecord(
                    member.incarnation, shared.now_ms, node, connected=False, accepts_clients=serves, process=process
                )

    def start(self, *, cold: bool) -> None:
        """Start the broker processes, unless they are still running after a coordinator crash.

        With `cold`, the whole cluster was stopped, so every slice is started.
        """
        shared = self._shared
        if shared.state is State.GATHERING:
            shared.stored.configured = self._configured
            self._roster.spawn(sorted(self._expected))
        elif cold:
            shared.state = State.SERVING
            shared.stored.client_addresses.clear()
            self._steps.keep_current_slots("the cluster was stopped")
            self._recoveries.replace(list(shared.records), "the cluster was stopped")

    def join(self, peer: Peer, join: Join) -> None:
        """Register a broker process that asks to join the cluster, or stop it if it is stale."""
        shared = self._shared
        record = shared.records.get(peer)
        if record is None and shared.state in (State.RESUMING, State.SERVING):
            # This slice was started for a scaling operation before the coordinator crashed.
            node = shared.stored.placed.get(join.incarnation, "")
            record = shared.records[peer] = SliceRecord(join.incarnation, shared.now_ms, node)
            record.process = shared.stored.processes.get(join.incarnation, "")
            if shared.state is State.SERVING:
                # Its view change has ended, and it may hold stale copies of subscriptions.
                record.join = join
                self._roster.dismiss(peer)
                return
        if record is None or record.incarnation != join.incarnation:
            shared.out.append(Stop(peer, join.incarnation))
            return
        if shared.recovery is not None and peer in shared.recovery.retries:
            shared.out.append(Stop(peer, join.incarnation))  # its start timed out, and a retry is scheduled
            return
        if record.join is None:
            is_replacement = shared.recovery is not None and peer in shared.recovery.replaced
            shared.out += shared.unstored_wills.joined(peer, is_replacement=is_replacement)
        record.join = join
        record.heard_ms = shared.now_ms
        record.connected, record.is_starting = True, False
        if record.accepts_clients:
            self._roster.send_reload(peer)
            self._roster.send_definitions(peer)
            self._roster.send_users(peer)  # it has clients, and may have missed an update
        if record.is_closing:
            shared.out.append(Send(peer, DisconnectClients()))
        if join.client_address:
            shared.stored.client_addresses[peer.slot] = join.client_addresses  # persisted before it enters a view
        if shared.state is State.GATHERING:
            self._begin_if_all_are_there()
        elif shared.state is State.RESUMING:
            record.installed = shared.in_view(peer)
            self.resume()
        elif not record.installed and peer in shared.leaving:
            # The slice was already leaving before the coordinator crashed, and is no longer needed.
            record.join = None
            shared.out.append(Stop(peer, join.incarnation))
        elif shared.recovery is not None:
            self._recoveries.connect()
        else:
            self._steps.advance()

    def _begin_if_all_are_there(self) -> None:
        shared = self._shared
        records = sorted(shared.records.items())
        if any(not record.has_joined for _, record in records):
            return
        view = shared.view = first_view([record.member(peer) for peer, record in records], self._configured[COPIES])
        install = shared.stored.view = view.install()
        shared.stored.epoch = view.epoch
        shared.stored.want(target_of(view))
        shared.persist()
        shared.state = State.INSTALLING
        shared.out += [Send(peer, install) for peer, _ in records]

    def installed(self, peer: Peer, message: Installed) -> None:
        """Record that a broker process has installed the cluster view and connected to its peers."""
        shared = self._shared
        shared.records[peer].installed = True
        if shared.state is State.INSTALLING:
            if all(record.installed for record in shared.records.values()):
                shared.state = State.SERVING
                self._roster.open_to_clients(shared.current_view.connection_points)
        elif shared.recovery is not None:
            self._recoveries.answered(peer, message)
        else:
            self._steps.advance()

    def resume(self) -> None:
        """Resume the work that a coordinator crash interrupted.

        Does nothing until every process has rejoined or is considered dead. This includes leaving slices, which may
        still have messages to deliver.
        """
        shared = self._shared
        view = shared.current_view
        for record in shared.records.values():
            if not record.has_joined and not record.dead and not shared.silent(record):
                return
        shared.state = State.SERVING
        shared.machines.await_fences()  # the predecessor may have just finished a recovery
        undecided = self._steps.undecided
        dead_incarnations = self._recoveries.dead_incarnations()
        dead = [
            peer
            for peer, record in sorted(shared.records.items())
            if shared.in_view(peer) and self._is_dead(peer, record, dead_incarnations)
        ]
        if dead or dead_incarnations:
            if undecided:
                self._steps.abandon("the coordinator restarted")
            self._recoveries.replace(dead, "a slice did not rejoin after the coordinator restarted", are_silent=True)
            return
        for peer, record in sorted(shared.records.items()):
            # The new supervisor knows only the processes of members, so no other one could gain or lose a slice.
            if not undecided and not shared.in_view(peer) and (record.process or peer.layer == CONNECTION_POINT):
                self._roster.dismiss(peer)
        # Slices outside the view also take part in an uncommitted view change, and must receive the abort.
        peers = tuple(
            peer
            for peer, record in sorted(shared.records.items())
            if record.has_joined and not record.left and (undecided or shared.in_view(peer))
        )
        self._roster.open_to_clients(view.connection_points)
        self._steps.resume(peers, "the coordinator restarted")

    def _is_dead(self, peer: Peer, record: SliceRecord, dead_incarnations: Mapping[Peer, int]) -> bool:
        """Return whether a process is dead and must be replaced.

        A process that was being removed and has not rejoined the restarted coordinator needs no replacement.
        """
        if not record.has_joined:
            return peer in self._expected
        return record.dead or record.incarnation <= dead_incarnations.get(peer, 0)
