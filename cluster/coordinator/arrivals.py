"""Slices join: when the cluster starts, as newcomers, in place of dead ones, or again after a crash of the
coordinator."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from cluster.config import Config
from cluster.coordinator.records import SliceRecord, State
from cluster.coordinator.recoveries import Recoveries
from cluster.coordinator.roster import Roster
from cluster.coordinator.scaling import sizes_of
from cluster.coordinator.shared import SharedState
from cluster.coordinator.steps import Steps
from cluster.coordinator.target import COPIES, PLURALS, target_of
from cluster.messages import CONNECTION_POINT, Installed, Join, Peer, Send, Stop
from cluster.view import first_view


def expected_slots(config: Config) -> tuple[Peer, ...]:
    """Return the slots that the configuration asks for, by layer and number."""
    sizes = sizes_of(config)
    sizes["matchers"] *= sizes[COPIES]
    return tuple(Peer(layer, slot) for plural, layer in PLURALS.items() for slot in range(sizes[plural]))


class Arrivals:
    """Takes Join and Installed. A process that was not asked for is stopped; one that was lets the next step begin.

    _expected: the slots of the configuration; after a restart of the coordinator, those of the view on its disk.
    """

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
            for member in (*shared.view.members, *shared.memory.leaving):
                serves = member.layer == CONNECTION_POINT
                shared.records[member.peer] = SliceRecord(member.incarnation, 0, connected=False, lets_in=serves)

    def start(self, *, cold: bool) -> None:
        """Have the slices' processes started, unless they still run from before a crash of the coordinator.

        cold: the whole cluster was stopped, so none of them runs.
        """
        shared = self._shared
        if shared.state is State.GATHERING:
            shared.memory.configured = self._configured
            self._roster.spawn(sorted(self._expected))
        elif cold:
            shared.state = State.SERVING
            shared.memory.client_addresses.clear()
            self._steps.want_what_is("the cluster was stopped")
            self._recoveries.replace(list(shared.records), "the cluster was stopped")

    def join(self, peer: Peer, join: Join) -> None:
        """Take the Join of a process: let it in, or stop it if another incarnation is expected in its slot."""
        shared = self._shared
        record = shared.records.get(peer)
        if record is None and shared.state in (State.RESUMING, State.SERVING):
            # A newcomer that was started before the coordinator's crash. It may not be needed any more.
            record = shared.records[peer] = SliceRecord(join.incarnation, shared.now_ms)
            if shared.state is State.SERVING:
                # The view change that it was started for is over, and it may still hold copies from then.
                record.join = join
                self._roster.dismiss(peer)
                return
        if record is None or record.incarnation != join.incarnation:
            shared.out.append(Stop(peer, join.incarnation))
            return
        if shared.recovery is not None and peer in shared.recovery.retries:
            shared.out.append(Stop(peer, join.incarnation))  # it was too slow, and another one is started
            return
        record.join = join
        record.heard_ms = shared.now_ms
        record.connected = True
        if record.lets_in:
            self._roster.send_definitions(peer)
            self._roster.send_users(peer)  # it has clients, and may have missed a change
        if join.client_address:
            addresses = f"{join.client_address} {join.mqtt_address}".rstrip()
            shared.memory.client_addresses[peer.slot] = addresses  # on disk before it is in a view
        if shared.state is State.GATHERING:
            self._begin_if_all_are_there()
        elif shared.state is State.RESUMING:
            record.installed = shared.in_view(peer)
            self.resume()
        elif not record.installed and peer in shared.leaving:
            # It was to leave before the coordinator's crash, and nobody waits for it.
            record.join = None
            shared.out.append(Stop(peer, join.incarnation))
        elif shared.recovery is not None:
            self._recoveries.connect()
        else:
            self._steps.go_on()

    def _begin_if_all_are_there(self) -> None:
        shared = self._shared
        records = sorted(shared.records.items())
        if any(record.join is None for _, record in records):
            return
        view = shared.view = first_view([record.member(peer) for peer, record in records], self._configured[COPIES])
        install = shared.memory.view = view.install()
        shared.memory.epoch = view.epoch
        shared.memory.want(target_of(view))
        shared.remember()
        shared.state = State.INSTALLING
        shared.out += [Send(peer, install) for peer, _ in records]

    def installed(self, peer: Peer, message: Installed) -> None:
        """Take note that a slice has its lanes and serves the view that it was sent."""
        shared = self._shared
        shared.records[peer].installed = True
        if shared.state is State.INSTALLING:
            if all(record.installed for record in shared.records.values()):
                shared.state = State.SERVING
                self._roster.let_in(shared.in_force.connection_points)
        elif shared.recovery is not None:
            self._recoveries.answered(peer, message)
        else:
            self._steps.go_on()

    def resume(self) -> None:
        """Finish what was under way when the coordinator crashed, once all slices have joined again or count as dead.

        Slices that were to leave are waited for as well, as they may still have something to deliver.
        """
        shared = self._shared
        view = shared.in_force
        for record in shared.records.values():
            if record.join is None and not record.dead and not shared.silent(record):
                return
        shared.state = State.SERVING
        undecided = self._steps.undecided
        buried = self._recoveries.buried()
        dead = [
            peer
            for peer, record in sorted(shared.records.items())
            if shared.in_view(peer) and self._is_dead(peer, record, buried)
        ]
        if dead or buried:
            if undecided:
                self._steps.abandon("the coordinator was started anew")
            self._recoveries.replace(dead, "it did not come again")
            return
        # If the view change was not decided, newcomers that are in no view take part as well: they have to forget it.
        peers = tuple(
            peer
            for peer, record in sorted(shared.records.items())
            if record.join is not None and not record.left and (undecided or shared.in_view(peer))
        )
        self._roster.let_in(view.connection_points)
        self._steps.take_up(peers, "the coordinator was started anew")

    def _is_dead(self, peer: Peer, record: SliceRecord, buried: Mapping[Peer, int]) -> bool:
        """Tell whether the slot needs another process. The slot of a slice that was to leave does not."""
        if record.join is None:
            return peer in self._expected
        return record.dead or record.incarnation <= buried.get(peer, 0)
