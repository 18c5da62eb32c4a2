"""Names the durable sessions of a sink, its *queues*.

A sink has one queue for each of its processes. Each is a partition as in a worker group (`groups.py`), with the
publisher as its key. A change of their number starts a new *generation* of queues (`actors/services/sinks/queues.py`).
"""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from cluster.wire.groups import PER_PUBLISHER, Partition, group_of

RETIRING_VARIABLE: Final = "sink_retiring"
"""The context variable of a queue whose successors have all subscribed."""
PROVISIONAL_VARIABLE: Final = "sink_provisional"
"""The context variable of a new queue that may have missed a publication, and can therefore still be discarded."""

_SUFFIX = re.compile(r"/([0-9]{1,12})\.([0-9]{1,2})of([1-9][0-9]?)")
_PARTITION = re.compile(rf"[^/]+/_sink/[^/]+{_SUFFIX.pattern}")


class SinkQueue(NamedTuple):
    generation: int
    """When the generation began, in Unix seconds, or 0 for a sink that has never had several processes."""
    number: int
    processes: int

    @property
    def suffix(self) -> str:
        """What follows the sink's name in the client id."""
        return f"/{self.generation}.{self.number}of{self.processes}" if self.generation else ""

    def partition(self, policy: str = "block") -> Partition:
        return Partition(policy, self.number, self.processes, durable=True, per=PER_PUBLISHER, wakes=True)


class MarksRequest(NamedTuple):
    """The arguments of `sink_marks`; see `Admin._sink_marks`."""

    client_id: str
    marks: list[tuple[str, int, int]] | None


ONLY_QUEUE: Final = SinkQueue(0, 0, 1)


def sink_id_of(client_id: str) -> str:
    """Return `USER/_sink/NAME`, given the client id of one of that sink's queues."""
    return _SUFFIX.sub("", client_id)


def queues_of(sink_id: str, client_ids: Iterable[str]) -> list[SinkQueue]:
    """Return the queues of the sink `USER/_sink/NAME` that are among these sessions, oldest first."""
    suffixes = [one.removeprefix(sink_id) for one in client_ids if one.startswith(sink_id)]
    queues = [SinkQueue(*map(int, found.groups())) for found in map(_SUFFIX.fullmatch, suffixes) if found]
    return [ONLY_QUEUE] * ("" in suffixes) + sorted(queues)


def wanted_queues(existing: list[SinkQueue], processes: int, now_s: float) -> list[SinkQueue]:
    """Return all queues of the newest generation if it has this number of processes, or else those of a new one."""
    newest = max(existing, default=ONLY_QUEUE)
    generation = newest.generation if newest.processes == processes else max(newest.generation + 1, int(now_s))
    return [SinkQueue(generation, number, processes) for number in range(processes)]


def consumer_of(client_id: str) -> str:
    """Return the id of the worker group or the sink's generation of which this session is a partition, or ""."""
    return client_id.rpartition(".")[0] if _PARTITION.fullmatch(client_id) else group_of(client_id)
