"""The state shared by the coordinator's components."""

from cluster.config import Config
from cluster.coordinator.nodes import Machines
from cluster.coordinator.records import SliceRecord, State
from cluster.coordinator.recovery import Recovery
from cluster.coordinator.sessions import SessionRegistry
from cluster.coordinator.stored_state import Operation, StoredState, encode_operation, encode_state
from cluster.coordinator.target import Worker
from cluster.coordinator.transition import Transition
from cluster.coordinator.unstored_wills import UnstoredWills
from cluster.messages import CONNECTION_POINT, DATA_LAYERS, Instruction, Peer, Persist
from cluster.metrics.observed import Ledger
from cluster.users.verified import VerifiedPasswords
from cluster.view import View, view_of


class SharedState:
    """The state that the coordinator's components share, such as the cluster view and the list of processes.

    A view change (`transition`) and a `recovery` never run at the same time.

    There is one current view. `view` is None until the cluster has formed, `current_view` is the same object for code
    that runs only after that, and `stored.view` is its form on disk.
    """

    def __init__(self, config: Config, stored: StoredState, now_ms: int) -> None:
        self.settings = config.transitions
        self.lost_ms = config.slice_lost_ms
        self.device_key = config.device_keys[-1]
        self.spares_subscribers = not config.rebalancing.disconnect_subscribers
        """Whether automatic steps keep a connection point whose subscribers would miss messages (`subscribers.py`)."""
        self.stored = stored
        self.machines = Machines(config, stored, now_ms)
        self.view = None if stored.view is None else view_of(stored.view)
        self.state = State.GATHERING if self.view is None else State.RESUMING
        self.records: dict[Peer, SliceRecord] = {}
        self.sessions = SessionRegistry()
        self.unstored_wills = UnstoredWills()
        self.transition: Transition | None = None
        self.recovery: Recovery | None = None
        self.ledger = Ledger()
        self.passwords = VerifiedPasswords()
        self.users_failed = ""
        """The error from reading the users file, or ""."""
        self.now_ms = now_ms
        """The time of the last clock tick."""
        self.out: list[Instruction] = []
        """The instructions that the hosting actor will execute after the current event."""

    @property
    def current_view(self) -> View:
        assert self.view is not None, "no view is agreed upon yet"
        return self.view

    def in_view(self, peer: Peer) -> bool:
        """Return whether a process is in the current cluster view, or was removed but has not stopped yet."""
        return self.current_view.member(peer) is not None or peer in self.leaving

    @property
    def leaving(self) -> set[Peer]:
        """The processes that were removed from the cluster view but have not stopped yet."""
        return {member.peer for member in self.stored.leaving}

    def in_process_of(self, peer: Peer) -> list[Peer]:
        """Return this slice and the running slices that share its process."""
        name = self.records[peer].process
        if not name:
            return [peer]
        return [
            other for other, one in self.records.items() if one.process == name and (one.is_running or other == peer)
        ]

    def hosted_by_connection_points(self) -> set[Peer]:
        """Return the slices of the other layers that are in the process of a connection point."""
        names = {one.process for peer, one in self.records.items() if peer.layer == CONNECTION_POINT} - {""}
        return {peer for peer, one in self.records.items() if peer.layer != CONNECTION_POINT and one.process in names}

    def workers(self) -> list[Worker]:
        """Return the slices of each process that has exactly one member of each layer."""
        processes: dict[str, Worker] = {}
        for layer in DATA_LAYERS if self.view is not None else ():
            for peer in self.current_view.peers(layer):
                if name := self.records[peer].process:
                    processes[name] = (*processes.get(name, ()), peer)
        return [peers for peers in processes.values() if tuple(peer.layer for peer in peers) == DATA_LAYERS]

    def kept_workers(self) -> list[Worker]:
        """Return the workers that are replaced only as a whole. The shared process of a small cluster is not."""
        return self.workers() if self.stored.workers_by else []

    def client_address(self, slot: int) -> str:
        """Return the address at which a connection point accepts clients; empty until it has joined."""
        join = self.records[Peer(CONNECTION_POINT, slot)].join
        return "" if join is None else join.client_address

    def serving_connection_points(self) -> list[Peer]:
        """Return the connection points that have joined and were opened to clients, in slot order."""
        return sorted(peer for peer, record in self.records.items() if record.accepts_clients and record.has_joined)

    @property
    def is_changing_view(self) -> bool:
        return self.transition is not None or self.recovery is not None

    def lost(self, record: SliceRecord) -> bool:
        """Return whether a broker process has joined but is currently unreachable."""
        return record.has_joined and (not record.connected or self.silent(record))

    def silent(self, record: SliceRecord) -> bool:
        """Return whether a broker process, or its machine, has been silent for long enough to be considered dead.

        The slices of a quiet machine are not checked one by one, so that all of them die in the same instant.
        """
        silence_ms = self.machines.silence_ms(record)
        if silence_ms is None:
            return self.now_ms - record.heard_ms > self.lost_ms
        return silence_ms > self.lost_ms or self.machines.is_silent(record.node)

    @property
    def holds_publishers(self) -> bool:
        """Whether publishers wait for the receivers of a starting cluster (`start_gate.py`)."""
        return self.stored.awaited is not None

    def persist(self, operation: Operation | None = None) -> None:
        """Persist the coordinator's state, and optionally a scaling operation, before any later instruction runs."""
        entry = None if operation is None else (operation.number, encode_operation(operation))
        if self.out and isinstance(self.out[-1], Persist):
            # Merge consecutive writes to save a disk sync. One write can hold only one operation.
            earlier = self.out[-1].entry
            if earlier is None or entry is None or earlier[0] == entry[0]:
                self.out.pop()
                entry = entry or earlier
        self.out.append(Persist(encode_state(self.stored), entry))
