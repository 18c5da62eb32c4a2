"""Failure detection and timeouts.

A slice is lost while it is unreachable, and dead once its supervisor reports so or it is silent for `role_lost_ms`.
All slices of a machine that is silent for `machine_lost_ms` are dead at once (`nodes.py`). So are those of a
machine that is alive but cannot work (`evictions.py`).

Time in which a slice waits for a core does not count as silence, because replacing it would add to the overload.
Neither does a limited amount of CPU time, because a replacement would get the same expensive batch again.
"""

from collections.abc import Callable
from typing import NamedTuple

from cluster.coordinator.arrivals import ProcessArrivals
from cluster.coordinator.evictions import Evictions
from cluster.coordinator.leavers import Leavers
from cluster.coordinator.newcomers import Newcomers
from cluster.coordinator.queries import Queries
from cluster.coordinator.records import LATE_MS, STALL_MS, State
from cluster.coordinator.recoveries import Recoveries
from cluster.coordinator.roster import repeat_gone, send_witnesses
from cluster.coordinator.shared import SharedState
from cluster.coordinator.steps import Steps
from cluster.helpers.deadlines import NO_DEADLINE, SOON, Deadline
from cluster.messages import Join, Peer

MEASURE_EVERY_MS = 50
BUSY_TIMEOUTS = 5
"""The most CPU time that is discounted from one silence, in timeouts. A slice that needs more may be in a loop."""


class _Late(NamedTuple):
    runnable_ms: int  # the process's total wait for a core and CPU time, at the last measurement
    cpu_cap_ms: int  # the CPU time beyond which it no longer counts


class SliceWatcher:
    """Detects unreachable and dead broker processes, starts replacements, and aborts scaling that depends on them."""

    def __init__(
        self,
        shared: SharedState,
        queries: Queries,
        newcomers: Newcomers,
        leavers: Leavers,
        steps: Steps,
        recoveries: Recoveries,
        arrivals: ProcessArrivals,
        evictions: Evictions,
    ) -> None:
        self._shared = shared
        self._queries = queries
        self._newcomers = newcomers
        self._leavers = leavers
        self._steps = steps
        self._recoveries = recoveries
        self._arrivals = arrivals
        self._evictions = evictions
        self.core_wait_ms: Callable[[Join], int] = lambda _: 0
        """Returns the total time that a slice's process has waited for a core, or 0 if that is unknown."""
        self.cpu_ms: Callable[[Join], int] = lambda _: 0
        """Returns the CPU time that a slice's process has used, or 0 if that is unknown."""
        self._late: dict[Join, _Late] = {}
        """The slices that were late at the last measurement."""

    def tick(self, now_ms: int, slept_ms: int = 0) -> None:
        """Advance the clock, and handle expired timeouts."""
        shared = self._shared
        stalled_ms = now_ms - shared.now_ms - slept_ms
        if stalled_ms > STALL_MS:
            # The coordinator stalled, so the slices' heartbeats may still be unread.
            for record in shared.records.values():
                record.heard_ms = min(record.heard_ms + stalled_ms, now_ms)
        shared.machines.tick(now_ms, stalled_ms if stalled_ms > STALL_MS else 0)
        former_ms, shared.now_ms = shared.now_ms, now_ms
        if now_ms // MEASURE_EVERY_MS != former_ms // MEASURE_EVERY_MS:
            self._discount_runnable_time()
        if shared.transition is not None:
            shared.transition.now_ms = now_ms
        if shared.state is State.RESUMING:
            self._arrivals.resume()
        self._handle_unreachable()
        if shared.state is State.SERVING:
            repeat_gone(shared)
        if shared.state is not State.STOPPING:
            self._evictions.tick()
        self._recoveries.watch()
        send_witnesses(shared)
        shared.out += self._queries.tick(now_ms)
        late = self._newcomers.pop_overdue()
        if late:
            for peer in late:
                shared.machines.suspect(shared.records[peer].node)
            names = ", ".join(map(str, late))
            self._steps.abort(f"{names}: did not start within {shared.settings.start_timeout_ms} ms")
        self._leavers.disconnect_late()

    def deadline_ms(self) -> Deadline:
        """Return when the first slice becomes late. From then on, each tick measures it and checks its timeout."""
        records = self._shared.records.values()
        if any(not one.connected or one.former_peers for one in records):
            return SOON
        return min((one.heard_ms + LATE_MS for one in records), default=NO_DEADLINE)

    def _discount_runnable_time(self) -> None:
        """Shorten each late slice's silence by its recent use of or wait for a core. It stays late, and is measured."""
        late_ms = self._shared.now_ms - LATE_MS
        before, self._late = self._late, {}
        for record in self._shared.records.values():
            if record.join is not None and record.heard_ms <= late_ms:
                waited_ms, cpu_ms = self.core_wait_ms(record.join), self.cpu_ms(record.join)
                cap_ms = cpu_ms + BUSY_TIMEOUTS * self._shared.lost_ms
                former = before.get(record.join) or _Late(waited_ms + cpu_ms, cap_ms)
                total_ms = waited_ms + min(cpu_ms, former.cpu_cap_ms)
                self._late[record.join] = former._replace(runnable_ms=total_ms)
                record.heard_ms = min(record.heard_ms + max(total_ms - former.runnable_ms, 0), late_ms)

    def lane_changed(self, peer: Peer, *, up: bool) -> None:
        """Record that the coordinator's link (lane) to a broker process is up or down."""
        self._shared.records[peer].connected = up
        if not up:
            self._shared.out += self._queries.lost(peer)
        self._handle_unreachable()

    def still_loading(self, peer: Peer, waits_for: str) -> None:
        """Extend all start timeouts when one process makes progress, because starting processes compete for CPU."""
        shared = self._shared
        if not shared.records[peer].has_joined:
            shared.records[peer].counters = {waits_for: 1} if waits_for else {}  # the gauge that says why it waits
        for record in shared.records.values():
            if not record.has_joined:
                record.heard_ms = shared.now_ms
        self._newcomers.extend_deadline()
        if shared.recovery is not None:
            shared.recovery.loading()

    def not_started(self, peer: Peer, reason: str) -> None:
        """Handle a failed start: retry it if it replaces a dead process, and otherwise abort the scaling operation."""
        shared = self._shared
        shared.records[peer].is_starting = False
        shared.machines.suspect(shared.records[peer].node)
        if shared.recovery is not None and peer in shared.recovery.replaced:
            shared.recovery.failed(peer, reason)
        elif shared.state is State.SERVING:
            self._steps.abort(f"{peer} could not be started: {reason}")

    def died(self, peer: Peer, reason: str) -> None:
        """Replace a dead process, or abort the scaling operation if the process was not yet a cluster member."""
        shared = self._shared
        record = shared.records[peer]
        if shared.state is State.RESUMING:
            record.dead = True
            self._arrivals.resume()
        elif shared.state is not State.SERVING:
            pass  # during startup and shutdown, the launching command detects the death itself
        elif not shared.in_view(peer):
            self._steps.abort(f"{peer} lost: {reason}")
        elif not record.has_joined:
            self.not_started(peer, reason)
        else:
            self._recoveries.replace([peer], f"{peer} lost: {reason}")

    def _handle_unreachable(self) -> None:
        """Replace processes that have been silent for too long, and abort scaling that depends on unreachable ones."""
        shared = self._shared
        if shared.state is not State.SERVING:
            return
        silent = [
            peer
            for peer, record in sorted(shared.records.items())
            if record.has_joined and shared.silent(record) and shared.in_view(peer)
        ]
        if silent:
            names = ", ".join(map(str, silent))
            nodes = {shared.records[peer].node for peer in silent}
            machines = shared.machines
            lost = ", ".join(sorted(machines.known[node].address for node in nodes if machines.is_silent(node)))
            for node in sorted(nodes):
                machines.suspect(node)
                if machines.is_silent(node):
                    self._evictions.lost(machines.known[node])
            reason = f"no answer from {lost} for {machines.lost_ms}" if lost else f"no heartbeat for {shared.lost_ms}"
            self._recoveries.replace(silent, f"{names} lost: {reason} ms", are_silent=True)
        if shared.recovery is None:
            self._steps.watch()
