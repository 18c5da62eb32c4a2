"""The coordinator's on-disk state and operation history."""

import msgspec

from cluster.conditions.mutes import HeldAlarm, Mute
from cluster.coordinator.target import Slots, Target, Worker
from cluster.messages import MATCHER, Definition, Install, Member, Reload, StoredSince, Users
from cluster.messages.conditions import RetiredDevice
from cluster.messages.erasures import ErasureRequest
from cluster.messages.sessions import Deletion
from cluster.view.assignment import Grid

BY_REQUEST, BY_LOAD = "request", "load"
RESTARTS_KEPT = 100
ABORTED_BY_OPERATOR = "by the operator"
"""The `Operation.reason` after an `abort` request."""


class StoredState(msgspec.Struct, array_like=True):
    """The persisted state from which the coordinator resumes after a crash."""

    epoch: int = 0
    """The highest view number (epoch) issued, including those of aborted view changes."""
    view: Install | None = None
    wanted: Slots = {}
    """The slots that each layer should have after scaling; the current ones when no scaling is running."""
    strategy: str = "waves"
    operation: int = 0
    """The number of the latest scaling operation."""
    incarnation: int = 0
    """The highest incarnation number issued. Each process start gets a new one."""
    leaving: list[Member] = []
    """The processes that were removed from the cluster view but have not stopped yet."""
    replaced: list[tuple[str, int, int]] = []
    """(layer, slot, incarnation) of each dead process that the current recovery replaces."""
    configured: dict[str, int] = {}
    """The layer sizes in the configuration at the last cluster start."""
    asked: int = 0
    """The id of the latest request to migrate clients away from a connection point."""
    client_addresses: dict[int, str] = {}
    """Each connection point's client addresses, so that its replacement can listen on the same ports.

    The format is `host:port[ mqtt_host:port]`. Cleared on a cold start.
    """
    users: Users | None = Users(0, b"")
    """The user list, or None if it is not known yet.

    Version 0 disables authentication. With None, clients are refused until `kittiwake up` supplies a list.
    """
    users_version: int = 0
    conditions: dict[str, Definition] = {}
    conditions_version: int = 0
    grid: Grid = []
    """The target's matcher slots, as one list per copy. Empty if there is only one copy."""
    repair: tuple[int, int] | None = None
    """The numbers of matcher partitions and replicas to restore after a failover; None if none are missing."""
    placed: dict[int, str] = {}
    """The Ray node id of each slice's process, by incarnation."""
    draining: list[str] = []
    """The Ray node ids of the machines on which no process may start."""
    released: list[str] = []
    """The entries of `draining` that the autoscaler has requested."""
    drain_sizes: dict[str, int] = {}
    """The layer sizes that a drain must end with, keyed like the arguments of `scale`; empty while no slices move."""
    cluster: str = ""
    """The cluster's id, which identifies it to linked clusters."""
    stored_since: StoredSince | None = None
    """Since when the cluster has run with `output.all`, or None if it does not."""
    reload: Reload | None = None
    """The changes to the configuration since the cluster started. Cleared on a cold start."""
    sink_queues: dict[str, str] = {}
    """The client id of each sink that has subscribed, by `sink_signature`."""
    awaited: list[str] | None = None
    """While publishers wait (`start_gate.py`), the receivers that the launcher runs. Otherwise None."""
    lineage: str = ""
    """Changes when the cluster keeps its id but loses retained messages, as in a restore from a backup."""
    definers: dict[str, str] = {}
    """The `User.identity` of each user who has defined a condition, by name."""
    processes: dict[int, str] = {}
    """The `Spawn.process` of each slice that has one, by incarnation."""
    workers: tuple[Worker, ...] = ()
    """The slices that are to share a process, for each worker of the target."""
    workers_by: str = ""
    """What has decided the number of workers: BY_REQUEST, BY_LOAD, or "" if the cluster does not scale by workers."""
    mutes: list[Mute] = []
    """The mutes, and the latest that have ended. Older ones are deleted when the next one is added."""
    held_alarms: dict[str, dict[str, HeldAlarm]] = {}
    """The muted alarms that each sink has yet to send, by the sink's client id and the alarm's name."""
    retired: list[RetiredDevice] = []
    """The devices that operators have retired most recently. The console removes them from its lists."""
    deleted: dict[str, tuple[Deletion, int]] = {}
    """The cause and the unread notifications of the deleted durable sessions whose clients have not returned."""
    finds_quantities: bool | None = None
    """Unused. The fields are stored by position, so it keeps its place."""
    excluded: dict[str, list[str]] = {}
    """The machines that are kept out of service, by Ray node id, each with the targets that it could not reach."""
    erasing: dict[str, ErasureRequest] = {}
    """The requests to erase devices that the cluster found at its start, by name, until they are carried out."""
    erased: list[str] = []
    """The names of the requests that have been carried out, until a start no longer finds them."""

    def note_output(self, path: str | None, now_us: int, *, is_cold: bool = False) -> bool:
        """Record where every publication is stored from now on (None for nowhere). Return whether that is a change."""
        former = self.stored_since
        if path != (None if former is None else former.path):
            self.stored_since = None if path is None else StoredSince(now_us, not self.epoch, path)
        elif former is not None and is_cold:
            restarts_us = (*former.restarts_us, now_us)[-RESTARTS_KEPT:]
            self.stored_since = msgspec.structs.replace(former, restarts_us=restarts_us)
        return self.stored_since != former

    @property
    def target(self) -> Target:
        """The slots that the cluster should have when scaling ends."""
        return Target(self.wanted, self.grid or [self.wanted[MATCHER]], self.workers)

    def want(self, target: Target) -> None:
        """Set the slots that the cluster should have when scaling ends."""
        self.wanted, self.workers = target.slots, target.workers
        self.grid = target.grid if len(target.grid) > 1 else []


class Step(msgspec.Struct):
    """The history entry for one step (view change) of a scaling operation."""

    epoch: int
    groups: int  # the key groups that changed matcher
    entries: int
    bytes: int
    phases_ms: dict[str, int]
    outcome: str  # "committed" or "aborted"


class Operation(msgspec.Struct):
    """A scaling request and its outcome."""

    number: int
    wanted: Slots
    strategy: str
    groups_minimum: int
    """The minimum number of subscription hash buckets that this operation has to move between matchers."""
    started_ms: int
    state: str = "running"
    """`running`, `done`, `aborted` (committed steps remain), or `merged` into a later operation."""
    reason: str | None = None
    groups_moved: int = 0
    entries: int = 0
    bytes: int = 0
    duration_ms: int = 0
    steps: list[Step] = []
    former: Slots = {}
    """The slots of each layer when the scaling operation started."""
    copies: int = 1
    former_copies: int = 1
    placement: str | None = None
    """`split`, `growth` or `merge` if the coordinator has started the operation to move slices between processes."""
    cause: str | None = None
    """Why the coordinator or the autoscaler has started an operation that no operator has asked for."""


def encode_state(stored: StoredState) -> bytes:
    return msgspec.msgpack.encode(stored)


def decode_state(data: bytes) -> StoredState:
    """Decode the coordinator's state. Raises msgspec.DecodeError."""
    stored = msgspec.msgpack.decode(data, type=StoredState)
    if stored.strategy == "stop_swap":  # a removed strategy, whose operation may still be unfinished
        stored.strategy = "waves"
    return stored


def encode_operation(operation: Operation) -> bytes:
    return msgspec.json.encode(operation)


def decode_operation(data: bytes) -> Operation:
    """Decode an operation from JSON. Raises msgspec.DecodeError."""
    return msgspec.json.decode(data, type=Operation)
