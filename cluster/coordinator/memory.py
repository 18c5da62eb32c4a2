"""What the coordinator keeps on disk: the state with which it goes on after a crash, and the history of operations."""

from __future__ import annotations

import msgspec

from cluster.coordinator.target import Slots, Target
from cluster.messages import MATCHER, Definition, Install, Member, Users
from cluster.view.assignment import Grid


class CoordinatorMemory(msgspec.Struct, array_like=True):
    """The state with which the coordinator goes on after a crash.

    epoch:       the highest number that a view has had, whether or not it came into force.
    view:        the one in force, None before the first.
    wanted:      the target: the slots that the cluster is to have; those of the view when no operation runs.
    strategy:    how key groups move on the way there.
    operation:   the number of the operation that runs, or ran last.
    incarnation: the highest that a process has had.
    leaving:     members of former views that have not left yet.
    replaced:    (layer, slot, incarnation) of the slices that the present recovery replaces.
    asked:       the number of the last MoveClients.
    configured:  the sizes that the configuration asked for when the cluster was last started, by layer.
    users:       who may log in and do what; version 0 for everybody. None: the cluster has started, and lets nobody in
                 before `kittiwake up` has said who the users are.
    users_version: the highest that the users have had.
    conditions:  the defined conditions, by name. conditions_version: rises with each change of them.
    client_addresses: `host:port` of each connection point, by slot, so that its next incarnation listens there as well;
                 after a space that for MQTT, if it has one. Forgotten when the whole cluster stops, as then the
                 configuration decides.
    grid:        the wanted matchers by copy; empty for a single copy.
    repair:      the partitions and copies to restore after a failover; None if no repair is due.
    """

    epoch: int = 0
    view: Install | None = None
    wanted: Slots = {}
    strategy: str = "waves"
    operation: int = 0
    incarnation: int = 0
    leaving: list[Member] = []
    replaced: list[tuple[str, int, int]] = []
    configured: dict[str, int] = {}
    asked: int = 0
    client_addresses: dict[int, str] = {}
    users: Users | None = Users(0, b"")
    users_version: int = 0
    conditions: dict[str, Definition] = {}
    conditions_version: int = 0
    grid: Grid = []
    repair: tuple[int, int] | None = None

    @property
    def target(self) -> Target:
        """`wanted` and `grid` together."""
        return Target(self.wanted, self.grid or [self.wanted[MATCHER]])

    def want(self, target: Target) -> None:
        """Set `wanted` and `grid`."""
        self.wanted = target.slots
        self.grid = target.grid if len(target.grid) > 1 else []


class Step(msgspec.Struct):
    """One view change of an operation. phases_ms: time spent in each."""

    epoch: int
    groups: int
    entries: int
    bytes: int
    phases_ms: dict[str, int]
    outcome: str


class Operation(msgspec.Struct):
    """A target that was asked for, and what became of it.

    wanted:         slots by layer. groups_minimum: key groups that must move for it at least.
    former:         the slots that there were when it began.
    copies, former_copies: of the matchers, as wanted and when it began.
    state:          running, done, aborted (the steps before the last one stand) or merged (into a later one).
    started_ms:     on the coordinator's clock. duration_ms: so far, or in all.
    """

    number: int
    wanted: Slots
    strategy: str
    groups_minimum: int
    started_ms: int
    state: str = "running"
    reason: str | None = None
    groups_moved: int = 0
    entries: int = 0
    bytes: int = 0
    duration_ms: int = 0
    steps: list[Step] = []
    former: Slots = {}
    copies: int = 1
    former_copies: int = 1


def encode_memory(memory: CoordinatorMemory) -> bytes:
    """Return the bytes of a memory."""
    return msgspec.msgpack.encode(memory)


def decode_memory(data: bytes) -> CoordinatorMemory:
    """Return the memory of these bytes. Raises msgspec.DecodeError."""
    return msgspec.msgpack.decode(data, type=CoordinatorMemory)


def encode_operation(operation: Operation) -> bytes:
    """Return the JSON document of an operation."""
    return msgspec.json.encode(operation)


def decode_operation(data: bytes) -> Operation:
    """Return the operation of a JSON document. Raises msgspec.DecodeError."""
    return msgspec.json.decode(data, type=Operation)
