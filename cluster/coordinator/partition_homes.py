"""Spreads the partitions of each worker group and sink evenly over the connection points.

A partition prefers the home of its keys' buckets, where the devices of a condition with the same key are. No guarantee
depends on its place. The plan ignores the load, so nothing moves once it is carried out.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from zlib import crc32

from cluster.coordinator.operations import Operations
from cluster.coordinator.shared import SharedState
from cluster.messages import CONNECTION_POINT, Peer, Send
from cluster.messages.groups import MovePartitions, StoredPartition
from cluster.rules.bucket_homes import bucket_homes
from cluster.wire.groups import Partition, partition_in
from cluster.wire.sink_queues import consumer_of

PLAN_MS = 2000
BACKLOG_MAX = 10_000
"""A longer queue stays until it is read, because a move copies it."""


def plan_homes(homes: Mapping[Partition, int], slots: Sequence[int], turn: int) -> dict[Partition, int]:
    """Return where one consumer's partitions belong. `turn` breaks ties, so that small groups use different slots."""
    owners, choices = bucket_homes(slots), []
    for partition, home in homes.items():
        local = Counter(owners[bucket] for bucket in partition.bucket_range if partition.per)
        for at, slot in enumerate(slots):
            nearness = local[slot] if 2 * local[slot] >= local.total() else 0  # fewer keys are not worth a move
            choices.append((-nearness, slot != home, (at + turn) % len(slots), partition, slot))
    share, extra = divmod(len(homes), len(slots))
    planned, counts = dict[Partition, int](), Counter[int]()
    for *_, partition, slot in sorted(choices):
        if partition not in planned and counts[slot] < share + bool(extra):
            extra -= counts[slot] == share
            counts[slot] += 1
            planned[partition] = slot
    return planned


class PartitionHomes:
    def __init__(self, shared: SharedState, operations: Operations) -> None:
        self._shared = shared
        self._operations = operations
        self._due_ms = 0

    def tick(self, stored: Mapping[str, StoredPartition]) -> None:
        shared = self._shared
        if not stored or shared.now_ms < self._due_ms or not self._operations.is_settled:
            return
        self._due_ms = shared.now_ms + PLAN_MS
        consumers: defaultdict[str, dict[Partition, str]] = defaultdict(dict)
        for client_id, one in stored.items():
            partition = partition_in(one.policy)
            if partition and partition.partitions > 1 and len(shared.sessions.stored_at(client_id)) == 1:
                consumers[consumer_of(client_id)][partition] = client_id
        moves: defaultdict[int, dict[str, int]] = defaultdict(dict)
        for name, ids in consumers.items():
            if not name or len(ids) != next(iter(ids)).partitions:
                continue  # a partition is missing or moving
            homes = {partition: shared.sessions.stored_at(client_id)[0] for partition, client_id in ids.items()}
            planned = plan_homes(homes, shared.current_view.connection_points, crc32(name.encode()))
            for partition, slot in planned.items():
                if slot != homes[partition] and stored[ids[partition]].backlog <= BACKLOG_MAX:
                    moves[homes[partition]][ids[partition]] = slot
        shared.out += [Send(Peer(CONNECTION_POINT, home), MovePartitions(slots)) for home, slots in moves.items()]
