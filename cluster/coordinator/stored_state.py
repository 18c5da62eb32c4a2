"""The coordinator's on-disk state and operation history."""

from __future__ import annotations

import msgspec

from cluster.coordinator.target import Slots, Target
from cluster.messages import MATCHER, Definition, Install, Member, Users
from cluster.view.assignment import Grid


class StoredState(msgspec.Struct, array_like=True):
    """The persisted state from which the coordinator resumes after a crash."""

    epoch: int = 0
    """The highest epoch issued, including those of aborted view changes."""
    view: Install | None = None
    wanted: Slots = {}
    """The target slots; equal to the view's slots when no operation is running."""
    strategy: str = "waves"
    operation: int = 0
    """The number of the latest operation."""
    incarnation: int = 0
    """The highest incarnation number issued."""
    leaving: list[Member] = []
    """Members of earlier views whose processes have not stopped yet."""
    replaced: list[tuple[str, int, int]] = []
    """(layer, slot, incarnation) of each slice that the current recovery replaces."""
    configured: dict[str, int] = {}
    """The layer sizes in the configuration at the last cluster start."""
    asked: int = 0
    """The number of the latest MoveClients request."""
    client_addresses: dict[int, str] = {}
    """`host:port[ mqtt_host:port]` by connection point slot, reused by replacements. Cleared on a cold start."""
    users: Users | None = Users(0, b"")
    """Version 0 disables authentication. None refuses all clients until `kittiwake up` supplies the user list."""
    users_version: int = 0
    conditions: dict[str, Definition] = {}
    conditions_version: int = 0
    grid: Grid = []
    """The target matcher slots by copy; empty for a single copy."""
    repair: tuple[int, int] | None = None
    """The (partitions, copies) to restore after a failover, if a repair is pending."""

    @property
    def target(self) -> Target:
        """The current scaling target."""
        return Target(self.wanted, self.grid or [self.wanted[MATCHER]])

    def want(self, target: Target) -> None:
        """Set the scaling target."""
        self.wanted = target.slots
        self.grid = target.grid if len(target.grid) > 1 else []


class Step(msgspec.Struct):
    """The history entry for one view change of an operation."""

    epoch: int
    groups: int
    entries: int
    bytes: int
    phases_ms: dict[str, int]
    outcome: str


class Operation(msgspec.Struct):
    """A scaling request and its outcome."""

    number: int
    wanted: Slots
    strategy: str
    groups_minimum: int
    """The minimum number of key groups that must move to reach the target."""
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
    """The slots when the operation started."""
    copies: int = 1
    former_copies: int = 1


def encode_state(stored: StoredState) -> bytes:
    """Encode the coordinator's state as MessagePack."""
    return msgspec.msgpack.encode(stored)


def decode_state(data: bytes) -> StoredState:
    """Decode the coordinator's state. Raises msgspec.DecodeError."""
    return msgspec.msgpack.decode(data, type=StoredState)


def encode_operation(operation: Operation) -> bytes:
    """Encode an operation as JSON."""
    return msgspec.json.encode(operation)


def decode_operation(data: bytes) -> Operation:
    """Decode an operation from JSON. Raises msgspec.DecodeError."""
    return msgspec.json.decode(data, type=Operation)
