"""Replaces dead processes and announces the new membership to the cluster. `recovery.py` describes the phases.

A dead matcher fails over if another copy holds all its key groups intact. The matcher is removed from the view, the
recovery ends without starting a process or rebuilding an index, and `repairs.py` restores the grid afterwards. Every
other dead member keeps its slot, and restarts as a new incarnation. A dead slice that was leaving is not replaced.
"""

from collections.abc import Sequence

from cluster.config import Config
from cluster.coordinator.leavers import Leavers
from cluster.coordinator.queries import Queries
from cluster.coordinator.records import State
from cluster.coordinator.recovery import Recovery, RecoveryPhase
from cluster.coordinator.repairs import Repairs
from cluster.coordinator.roster import Roster, send_witnesses
from cluster.coordinator.scaling import ScaleRequests, sizes_of
from cluster.coordinator.shared import SharedState
from cluster.coordinator.steps import Steps
from cluster.coordinator.target import COPIES
from cluster.health.verdict import WRITE_WAITS
from cluster.messages import CONNECTION_POINT, MATCHER, Epoch, Installed, Kill, Peer, Rebuilt, Resume, Send, Stop
from cluster.view import View
from cluster.view.assignment import fail_over

RECOVERIES_SHOWN = 20


class Recoveries:
    """Runs crash recoveries, and keeps a summary of the latest ones for the cluster status.

    After a cold start, also scales the cluster if the configured sizes have changed.
    """

    def __init__(
        self,
        shared: SharedState,
        config: Config,
        roster: Roster,
        queries: Queries,
        leavers: Leavers,
        steps: Steps,
        scaling: ScaleRequests,
        repairs: Repairs,
    ) -> None:
        self._shared = shared
        self._writes_output = config.output.path is not None
        self._roster = roster
        self._queries = queries
        self._leavers = leavers
        self._steps = steps
        self._scaling = scaling
        self._repairs = repairs
        self.recoveries: list[dict[str, object]] = []
        self.recovered = 0  # the number of completed recoveries
        self._configured_sizes = sizes_of(config)

    def dead_incarnations(self) -> dict[Peer, int]:
        """Return the incarnation of each dead slice that is being replaced, even by a previous coordinator."""
        return {Peer(layer, slot): incarnation for layer, slot, incarnation in self._shared.stored.replaced}

    def replace(self, dead: Sequence[Peer], reason: str, *, are_silent: bool = False) -> None:
        """Kill these slices' processes and replace all slices in them. A running recovery restarts to include them."""
        shared = self._shared
        neighbours = {other for peer in dead for other in shared.in_process_of(peer) if shared.in_view(other)}
        dead = [*dead, *sorted(neighbours.difference(dead))]
        recovery = shared.recovery
        if recovery is None:
            recovery = shared.recovery = Recovery(shared.now_ms, self.dead_incarnations(), self._writes_output)
        recovery.has_silent |= are_silent
        self._steps.interrupt(reason)
        for peer in [peer for peer in sorted(shared.records) if not shared.in_view(peer)]:
            self._roster.dismiss(peer)
        recovery.died({peer: shared.records[peer].incarnation for peer in dead})
        self._fail_over(dead, recovery)
        # Persist first, so that a restarted coordinator does not treat these processes as alive.
        shared.stored.replaced = [(*peer, incarnation) for peer, incarnation in sorted(recovery.replaced.items())]
        shared.persist()
        killed: set[str] = set()
        for peer in dead:
            if are_silent and peer.layer == CONNECTION_POINT:
                shared.machines.await_lane_loss(shared.records[peer].node)
            self._kill(peer, killed)
        shared.stored.leaving = [member for member in shared.stored.leaving if member.peer not in dead]
        to_restart = [peer for peer in dead if shared.current_view.member(peer) is not None]
        for peer in set(dead) - set(to_restart):
            del shared.records[peer]
        self._roster.spawn(to_restart)
        self.connect()

    def _fail_over(self, dead: Sequence[Peer], recovery: Recovery) -> None:
        """Fail over from dead matchers to their replicas, where replicas exist.

        Those dead matchers are removed from the cluster view and marked as leaving. The epoch stays unchanged until
        `connect` assigns a new one and sends the view to the slices.
        """
        shared = self._shared
        view = shared.current_view
        candidates = set(dead).intersection(view.peers(MATCHER))
        if shared.stored.workers_by:
            # The cluster consists of workers, which are processes with one slice of each layer. A worker's matcher
            # restarts with it: the recovery waits for that process anyway, and a repair would start it elsewhere.
            candidates -= shared.hosted_by_connection_points()
        without_subscriptions = [peer.slot for peer in recovery.replaced if peer.layer == MATCHER]
        owners, slots = fail_over(view.owners, [peer.slot for peer in candidates], without_subscriptions)
        if not slots:
            return
        dropped = [member for member in view.members if member.layer == MATCHER and member.slot in slots]
        self._set_view(View(view.epoch, tuple(member for member in view.members if member not in dropped), owners))
        shared.stored.leaving = [*shared.stored.leaving, *dropped]
        shared.stored.repair = shared.stored.repair or shared.stored.target.shape

    def _set_view(self, view: View) -> None:
        """Make this the current view, both in memory and in the state that the next `persist` writes."""
        self._shared.view, self._shared.stored.view = view, view.install()

    def _kill(self, peer: Peer, killed: set[str]) -> None:
        """End a dead slice, which may only be hung, and make the others close their lanes to it.

        Kill ends a whole process by the pid in its Join, so it is sent once per process; `killed` collects their names.
        Stop ends only the slice. It is used if the pid is unknown, or if the process has been killed already.
        """
        shared = self._shared
        record = shared.records[peer]
        shared.out += self._queries.lost(peer)
        if record.has_joined:
            member = record.member(peer)
        else:
            member = next(one for one in (*shared.current_view.members, *shared.stored.leaving) if one.peer == peer)
        if peer.layer == CONNECTION_POINT:
            shared.sessions.close_all(peer.slot)
        self._roster.disconnect(member)
        if record.join is None or (record.process and record.process in killed):
            shared.out.append(Stop(peer, record.incarnation))
        else:
            killed.add(record.process)
            shared.out.append(Kill(peer, record.incarnation, record.join.host, record.join.pid))
        record.join, record.is_starting = None, False

    def connect(self) -> None:
        """Announce the new cluster membership once all replacement processes have joined."""
        shared = self._shared
        recovery, before = shared.recovery, shared.current_view
        assert recovery is not None, "nothing to recover from"
        peers = [member.peer for member in before.members]
        if recovery.phase is not RecoveryPhase.STARTING or any(not shared.records[peer].has_joined for peer in peers):
            return
        members = tuple(shared.records[peer].member(peer) for peer in peers)
        view = View(Epoch(shared.stored.epoch + 1), members, before.owners)
        self._set_view(view)
        shared.stored.epoch = view.epoch
        shared.persist()
        recovery.now_ms = shared.now_ms
        leavers = [member.peer for member in shared.stored.leaving if shared.records[member.peer].has_joined]
        if recovery.has_silent and any(peer.layer == CONNECTION_POINT for peer in recovery.replaced):
            shared.machines.await_fences()  # from now, because each replacement has taken its slot before it joined
        send_witnesses(shared)
        shared.out += recovery.connect(view, [*peers, *leavers])

    def answered(self, peer: Peer, message: Installed | Rebuilt) -> None:
        """Record a process's reply to the running recovery, if any, and advance the phase after the last reply."""
        shared = self._shared
        recovery = shared.recovery
        if recovery is None:
            return
        recovery.now_ms = shared.now_ms
        if not recovery.answered(peer, message):
            return
        if recovery.phase is RecoveryPhase.CONNECTING:
            shared.out += recovery.rebuild()
        else:
            self._finish_recovery(recovery)

    def _finish_recovery(self, recovery: Recovery) -> None:
        """End the recovery, so that the connection points retransmit lost messages and resume client traffic."""
        shared = self._shared
        assert recovery.view is not None, "recovered without a view"
        recovery.end()
        shared.recovery = None
        self.recovered += 1
        shared.ledger.recovery(recovery.times.spent_ms)
        shown: dict[str, object] = {
            "replaced": [str(one) for one in sorted(recovery.replaced)],
            "phases_ms": recovery.times.spent_ms,
        }
        self.recoveries = [*self.recoveries, shown][-RECOVERIES_SHOWN:]
        shared.stored.replaced = []
        shared.persist()
        connection_points = recovery.view.connection_points
        shared.out += [Send(Peer(CONNECTION_POINT, slot), Resume(recovery.view.epoch)) for slot in connection_points]
        self._roster.open_to_clients(
            [slot for slot in connection_points if not shared.records[Peer(CONNECTION_POINT, slot)].moving]
        )
        self._leavers.remove_stopped()
        self._leavers.stop_departed()
        if self._configured_sizes != {COPIES: 1} | shared.stored.configured:  # older data directories omit the copies
            self._scaling.scale_as_configured(self._configured_sizes)
        self._steps.advance()
        self._repairs.advance()

    def watch(self) -> None:
        """Stop replacement processes whose start has timed out, and retry the starts whose backoff has elapsed."""
        shared = self._shared
        recovery = shared.recovery
        if recovery is None or shared.state is not State.SERVING:
            return
        waits = any(record.counters.get(gauge) for record in shared.records.values() for gauge in WRITE_WAITS)
        recovery.tick(shared.now_ms, waits_for_storage=waits)
        limit_ms = shared.settings.start_timeout_ms
        for peer in sorted(shared.records.keys() & (recovery.replaced.keys() - recovery.retries.keys())):
            record = shared.records[peer]
            if not record.has_joined and shared.now_ms - record.heard_ms > limit_ms:
                shared.out.append(Stop(peer, record.incarnation))
                record.is_starting = False
                shared.machines.suspect(record.node)
                recovery.failed(peer, f"did not start within {limit_ms} ms")
        if due := recovery.pop_due_retries():
            self._roster.spawn(due)
