"""The messages about worker groups between the connection points and the coordinator. Any of them may be lost."""

import msgspec

from cluster.messages.base import Message


class FromMember(Message, frozen=True, array_like=True, tag=210, gc=False):
    """Connection point to coordinator: a client's heartbeat for the group with this id."""

    group_id: str
    client_id: str
    instance: int
    heartbeat: bytes  # the GroupHeartbeat frame as MessagePack


class ToMember(Message, frozen=True, array_like=True, tag=211, gc=False):
    """Coordinator to connection point: pass this frame to the client."""

    client_id: str
    instance: int
    assignment: bytes  # the GroupAssignment frame as MessagePack


class StoredPartition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    filter: str  # abridged
    policy: str  # "" until the session has its subscription
    backlog: int  # the unacknowledged notifications
    is_drained: bool = False  # whether it is a sink's retiring queue that may end
    backlog_age_s: int = 0  # since the publication of the oldest of those notifications
    away_s: int = 0  # since its last connection ended; 0 while it has one
    expires_s: int = 1  # the `away_s` at which it is deleted


class PartitionsStored(Message, frozen=True, array_like=True, tag=212, gc=False):
    """Connection point to coordinator, every second: the partitions and sinks' queues that it stores, by client id."""

    partitions: dict[str, StoredPartition]


class EndPartition(Message, frozen=True, array_like=True, tag=213, gc=False):
    """Coordinator to connection point: delete this durable session. It is repeated until the session has ended."""

    client_id: str


class MovePartitions(Message, frozen=True, array_like=True, tag=214, gc=False):
    """Coordinator to connection point: move these durable sessions to these slots, if that is possible now."""

    slots: dict[str, int]


GroupMessage = FromMember | ToMember | PartitionsStored | EndPartition | MovePartitions
