"""Reports the queues of worker groups and sinks that nobody reads, and the sessions that were deleted while unread.

A deleted session's reader may return at any connection point, so the coordinator keeps its `StoredState.deleted`
record, and passes it to the session that takes its place.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from itertools import islice

from cluster.config.sinks import sink_of
from cluster.coordinator.shared import SharedState
from cluster.health.verdict import RECENT_S, STALL_S, Fault
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.helpers.quantities import duration_text
from cluster.messages import DurableEnded, Log
from cluster.messages.groups import StoredPartition
from cluster.messages.sessions import Deletion
from cluster.wire.groups import MARK, group_of, partition_in

DELETIONS_KEPT = 2000
GATHER_MS = 1500
"""How long the line in the log waits for further partitions of its group."""


def _subject(client_id: str) -> str:
    """Return `group [USER/]NAME` or `sink NAME` for a queue of either, and otherwise ""."""
    if group_id := group_of(client_id):
        return f"group {group_id.replace(MARK, '')}"
    return f"sink {name}" if (name := sink_of(client_id)) else ""


class UnreadQueues:
    """`stored` returns what the connection points have reported about the queues."""

    def __init__(self, shared: SharedState, stored: Callable[[], Mapping[str, StoredPartition]]) -> None:
        self._shared = shared
        self._stored = stored
        self._has_changed = False  # a fleet's sessions expire together, and share one write
        self._recent: dict[tuple[str, Deletion], tuple[int, int]] = {}  # (notifications, time) by subject and cause
        self._unlogged: set[tuple[str, Deletion]] = set()

    def ended(self, message: DurableEnded) -> None:
        subject = _subject(message.client_id)
        # Even an empty queue would have collected what is published until its reader returns.
        if message.cause is None or not (message.unread or (subject and message.cause == "expired")):
            return
        if message.cause != "removed":  # else whoever gets this client id next is another user or sink
            deleted = self._shared.stored.deleted
            deleted[message.client_id], self._has_changed = (message.cause, message.unread), True
            for client_id in list(islice(deleted, max(len(deleted) - DELETIONS_KEPT, 0))):
                del deleted[client_id]
        if subject:
            self._unlogged.add((subject, message.cause))
            earlier, _ = self._recent.get((subject, message.cause), (0, 0))
            self._recent[subject, message.cause] = earlier + message.unread, self._shared.now_ms

    def opened(self, client_id: str) -> None:
        """Delete a client's record if it has a durable session again, which now has the count."""
        if client_id in self._shared.stored.deleted and self._shared.sessions.stored_at(client_id):
            del self._shared.stored.deleted[client_id]
            self._has_changed = True

    def tick(self) -> None:
        if self._has_changed:
            self._has_changed = False
            self._shared.persist()
        if self._recent:
            now_ms = self._shared.now_ms
            for key in sorted(one for one in self._unlogged if now_ms - self._recent[one][1] >= GATHER_MS):
                self._unlogged.remove(key)
                self._shared.out.append(Log(self._describe(*key).text))
            self._recent = {key: one for key, one in self._recent.items() if now_ms - one[1] < 1000 * RECENT_S}

    def deadline_ms(self) -> Deadline:
        return soon_if(self._has_changed or self._unlogged)

    def faults(self) -> Iterator[Fault]:
        return (self._describe(*key) for key in sorted(self._recent) if self._is_loss(*key))

    def warnings(self) -> Iterator[Fault]:
        """Yield the queues that will expire unread, and those that were deleted on purpose or while empty."""
        abandoned = defaultdict[str, list[StoredPartition]](list)
        for client_id, one in self._stored().items():
            is_temporary = (partition := partition_in(one.policy)) is not None and not partition.durable
            if one.backlog and one.away_s >= min(STALL_S, one.expires_s / 2) and not is_temporary:
                abandoned[_subject(client_id)].append(one)
        for subject, queues in sorted(abandoned.items()):
            away = duration_text(max(one.away_s for one in queues))
            left = duration_text(max(min(one.expires_s - one.away_s for one in queues), 0))
            unread = sum(one.backlog for one in queues)
            text = f"{subject} has had no reader for {away}; its {unread:,} unread notifications expire in {left}"
            yield Fault("broker", subject, "problem", text, "start a member or the sink, or else remove it")
        yield from (self._describe(*key) for key in sorted(self._recent) if not self._is_loss(*key))

    def _is_loss(self, subject: str, cause: Deletion) -> bool:
        return cause == "expired" and self._recent[subject, cause][0] > 0

    def _describe(self, subject: str, cause: Deletion) -> Fault:
        unread, at_ms = self._recent[subject, cause]
        verb, advice = "was deleted", "none, if it or its user was removed on purpose"
        if cause == "expired":
            verb, advice = "expired", "start its reader; what was published since then has not been queued"
        ago = duration_text((self._shared.now_ms - at_ms) / 1000)
        text = f"the queue of {subject} {verb} {ago} ago, with {unread:,} unread notifications"
        return Fault("broker", subject, "lost", text, advice)
