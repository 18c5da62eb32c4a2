"""Stops a connection point that is cut off from acknowledging anything, before the cluster can replace it.

A machine that is cut off may hold a slice of every layer. Its connection points could then keep acknowledging
publications that subscriptions in the new view never see. The store cannot prevent that, because a publication without
durable subscribers writes nothing. A connection point therefore needs a recent confirmation from one of two sources:

    the store       it reports that no newer process has taken over the slot
    all machines    each machine of the cluster accepts a probe, so none regards this machine as silent

Either is enough, so the fence stays open while only the store or only the coordinator is away. The machines count only
while the lane to the coordinator is up, because the coordinator also replaces a process whose heartbeats do not arrive.

    open      the last confirmation is younger than half of `timing.machine_lost_ms`
    holding   output to clients is held back, and is sent if a confirmation arrives
    closed    after CLOSE_MS of holding, the clients are disconnected and the connection point reports not ready

A machine that is evicted answers probes, and may not reach the store. The coordinator therefore sends Evict, after
which no confirmation counts, and waits for the reply before it replaces the connection point.

Once `machine_lost_ms` has passed without a confirmation, the process may have been replaced, and only the store can
reopen the fence. A confirmation counts from the time of its request, and only this process's clock is used.

A machine that reaches the store but not the coordinator is replaced while its fence is open. After replacing a silent
connection point, the coordinator therefore has the others confirm no subscription until that fence must be holding.
If the machine still answers, that includes the time in which the connection point notices the loss of its lane.
"""

from cluster.config import Config
from cluster.connection_point.machine import ConnectionPoint
from cluster.membership.member import SliceMember
from cluster.messages import (
    COORDINATOR_PEER,
    ClientClosed,
    ClientConnected,
    CloseClient,
    Event,
    Evict,
    Instruction,
    LaneDown,
    LaneUp,
    Log,
    Received,
    SendClient,
    SendClients,
    Tick,
    Witnesses,
)

CONFIRM_MS = 250
"""Interval at which the shell requests confirmations."""
STORE_LATE_MS = 400
"""The age of the store's last confirmation from which the machines are probed too."""
CLOSE_MS = 1_000


class Fence:
    """Wraps a connection point in a cluster with a store. It has no effect until the machines are known."""

    def __init__(self, role: SliceMember, config: Config) -> None:
        assert isinstance(role.machine, ConnectionPoint), f"{role.peer} has no clients"
        self._role = role
        self._parts = role.machine.parts
        self._lost_ms = config.timing.machine_lost_ms
        self._witnesses: list[tuple[str, int]] = []  # the host and port at which each machine is probed
        self._now_ms = self._confirmed_ms = self._store_ms = self._parts.clock.now_ms
        """The time, the latest confirmation, and the store's latest. The process has just acquired its slot."""
        self._holding_since_ms: int | None = None  # None while the fence is open
        self._held: list[Instruction] = []
        self._unfenced_until_ms = 0  # until when `PendingChanges.withheld` collects the matchers' confirmations
        self._is_closed = self._is_evicted = False
        self._has_coordinator = True  # whether its lane is up; the machines are known only once it has been
        self.answered_ms = 0
        """When the store's latest confirmation was requested. The asking thread sets this directly."""

    def to_probe(self) -> list[tuple[str, int]]:
        """Return the addresses that the shell should probe now, which is none while the store answers."""
        return self._witnesses if self._now_ms - self._store_ms > STORE_LATE_MS else []

    def handle(self, event: Event) -> list[Instruction]:
        if type(event) is Tick:
            return [*self._tick(event), *self._pass_on(event)]
        if type(event) is Received and type(event.message) is Witnesses:
            self._witnesses = event.message.addresses
            if event.message.unfenced_ms:
                self._unfenced_until_ms = self._now_ms + event.message.unfenced_ms
                self._parts.changes.withheld = self._parts.changes.withheld or []
            return []
        if type(event) is Received and type(event.message) is Evict and not self._is_evicted:
            self._is_evicted, self._holding_since_ms = True, self._now_ms
        if (type(event) is LaneUp or type(event) is LaneDown) and event.peer == COORDINATOR_PEER:
            self._has_coordinator = type(event) is LaneUp
        return self._pass_on(event)

    def _pass_on(self, event: Event) -> list[Instruction]:
        if self._holding_since_ms is None:
            return self._role.handle(event)
        if self._is_closed and type(event) is ClientConnected:
            return [CloseClient(event.connection)]
        out: list[Instruction] = []
        for instruction in self._role.handle(event):
            if not isinstance(instruction, SendClient | SendClients | CloseClient):
                out.append(instruction)
            elif not self._is_closed:
                self._held.append(instruction)
        return out

    def _tick(self, tick: Tick) -> list[Instruction]:
        self._now_ms = tick.now_ms
        if (withheld := self._parts.changes.withheld) is not None and tick.now_ms >= self._unfenced_until_ms:
            self._parts.changes.withheld = None
            self._parts.subscription_intake.changed(withheld)  # its output leaves with that of the tick
        # In an overloaded process, the call of `confirm` can wait for seconds behind other work.
        out = self.confirm(self.answered_ms, tick.now_ms, by_store=True)
        if self._is_closed or self._is_confirmed():
            return out
        if self._holding_since_ms is None or tick.stalled_ms:
            self._holding_since_ms = tick.now_ms  # a stalled process has had no chance to get a confirmation
        return self._close() if tick.now_ms - self._holding_since_ms >= CLOSE_MS else []

    def _is_confirmed(self) -> bool:
        confirmed_ms = self._confirmed_ms if self._has_coordinator else self._store_ms
        is_recent = not self._witnesses or self._now_ms - confirmed_ms <= self._lost_ms // 2
        return is_recent and not self._is_evicted

    def _close(self) -> list[Instruction]:
        """Disconnect all clients without sending them the held output, so that they reconnect to another machine."""
        self._is_closed = True
        self._parts.availability.set_cut_off(True)
        closing = {one.connection for one in self._held if isinstance(one, CloseClient)}
        connections = sorted({*closing, *self._parts.connections.sockets})
        self._held = []
        cause = "evicted" if self._is_evicted else "cut off from the store and from a part of the cluster"
        out: list[Instruction] = [Log(f"{cause}; clients disconnected: {len(connections)}")]
        for connection in connections:
            out.append(CloseClient(connection))
            if not self._is_evicted:  # an evicted one may still reach subscribers, and would publish false wills
                out += self._pass_on(ClientClosed(connection))
        return out

    def confirm(self, asked_ms: int, now_ms: int, *, by_store: bool) -> list[Instruction]:
        """Record a confirmation by the store or by all machines, and return the output that it releases.

        Args:
            asked_ms: When the confirmation was requested, on the clock of the Tick events.
        """
        self._now_ms = now_ms
        if by_store:
            self._store_ms = max(self._store_ms, asked_ms)
        elif not self._has_coordinator:
            return []
        elif self._now_ms - self._confirmed_ms >= self._lost_ms - CONFIRM_MS:
            return []  # the coordinator's last sign of this machine may be one probe older than the confirmation
        self._confirmed_ms = max(self._confirmed_ms, asked_ms)
        if self._holding_since_ms is None or not self._is_confirmed():
            return []
        out, self._held, self._holding_since_ms = self._held, [], None
        if self._is_closed:
            self._is_closed = False
            self._parts.availability.set_cut_off(False)
            out.append(Log("no longer cut off; clients are accepted again"))
        return out
