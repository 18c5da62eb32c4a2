"""Spreads the partitions of each worker group and sink evenly over the connection points.

A partition prefers the home of its keys' buckets, where the devices of a condition with the same key are. No guarantee
depends on its place. The plan ignores the load, so nothing moves once it is carried out.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple
from zlib import crc32

from cluster.coordinator.budgets import CLIENTS, QUEUES, QUOTAS, RULES, Budgets
from cluster.coordinator.operations import Operations
from cluster.coordinator.shared import SharedState
from cluster.health.verdict import NEAR_PERCENT
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.messages import CONNECTION_POINT, Log, Peer, Send
from cluster.messages.groups import MovePartitions, StoredPartition
from cluster.rules.bucket_homes import bucket_homes
from cluster.wire.groups import Partition, partition_in
from cluster.wire.sink_queues import consumer_of

PLAN_MS = 2000
RETRY_MS_MAX = 120_000
"""The pause before a move is requested again doubles from PLAN_MS up to this."""
COPIED_MAX = 50_000
"""The most notifications that one connection point is asked to copy at once. A longer queue moves alone."""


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


class _Move(NamedTuple):
    client_id: str
    home: int
    slot: int


class PartitionHomes:
    def __init__(self, shared: SharedState, operations: Operations, budgets: Budgets) -> None:
        self._shared = shared
        self._operations = operations
        self._budgets = budgets
        self._due_ms = 0
        self._retries: dict[_Move, tuple[int, int]] = {}  # when to try again, and the pause after that attempt

    def tick(self, stored: Mapping[str, StoredPartition]) -> None:
        shared = self._shared
        if not stored or shared.now_ms < self._due_ms or not self._operations.is_settled:
            return
        self._due_ms = shared.now_ms + PLAN_MS
        backlogs, copied = Counter[int](), Counter[int]()  # by home
        for client_id, one in stored.items():
            for home in shared.sessions.stored_at(client_id):
                backlogs[home] += one.backlog
        self._retries = {
            move: retry
            for move, retry in self._retries.items()
            if move.home in shared.sessions.stored_at(move.client_id)
        }
        moves: defaultdict[int, dict[str, int]] = defaultdict(dict)
        arriving: defaultdict[int, list[tuple[int, float]]] = defaultdict(list)
        refusals: dict[int, str] = {}
        for move in self._wanted(stored):
            (client_id, home, slot), (due_ms, pause_ms) = move, self._retries.get(move, (0, PLAN_MS))
            backlog = stored[client_id].backlog
            if shared.now_ms < due_ms or (copied[home] and copied[home] + backlog > COPIED_MAX):
                continue
            self._retries[move] = shared.now_ms + pause_ms, min(2 * pause_ms, RETRY_MS_MAX)
            together = [*arriving[slot], (home, backlog / (backlogs[home] + 1))]
            if refusal := self._refusal(slot, together):
                refusals[slot] = refusal
            else:
                moves[home][client_id], arriving[slot] = slot, together
                copied[home] += backlog
        shared.out += [Log(f"a partition of a group or sink cannot move: {one}") for one in refusals.values()]
        shared.out += [Send(Peer(CONNECTION_POINT, home), MovePartitions(slots)) for home, slots in moves.items()]

    def deadline_ms(self, stored: Mapping[str, StoredPartition]) -> Deadline:
        return self._due_ms if stored else NO_DEADLINE

    def _wanted(self, stored: Mapping[str, StoredPartition]) -> Iterator[_Move]:
        shared = self._shared
        consumers: defaultdict[str, dict[Partition, str]] = defaultdict(dict)
        for client_id, one in stored.items():
            partition = partition_in(one.policy)
            if partition and partition.partitions > 1 and len(shared.sessions.stored_at(client_id)) == 1:
                consumers[consumer_of(client_id)][partition] = client_id
        for name, ids in consumers.items():
            if not name or len(ids) != next(iter(ids)).partitions:
                continue  # a partition is missing or moving
            homes = {partition: shared.sessions.stored_at(client_id)[0] for partition, client_id in ids.items()}
            planned = plan_homes(homes, shared.current_view.connection_points, crc32(name.encode()))
            for partition, slot in planned.items():
                if slot != homes[partition]:
                    yield _Move(ids[partition], homes[partition], slot)

    def _refusal(self, slot: int, arriving: list[tuple[int, float]]) -> str:
        """Return why partitions do not fit at `slot`, or "". Each is given as its home and its share of the backlog."""
        queues, clients = defaultdict[int, float](float), defaultdict[int, float](float)
        for home, share in arriving:
            record = self._shared.records.get(Peer(CONNECTION_POINT, home))
            gauges = {} if record is None else record.counters
            sessions = max(gauges.get("durable_sessions", 0), gauges.get("connections", 0), len(arriving))
            queues[home] += share
            clients[home] += 1 / (sessions + 1)  # a sum of 1 would stand for a donor that leaves
        refusal = partial(self._budgets.refusal, takers=[slot], fill=NEAR_PERCENT / 100, spreads=True)
        return refusal(queues, skip=[CLIENTS, RULES, QUOTAS]) or refusal(clients, skip=[QUEUES, QUOTAS])
