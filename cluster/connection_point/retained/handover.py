"""Hands a departing connection point's retained messages to a peer, one acknowledged batch at a time."""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice

from cluster.connection_point.retained.peers import RetainedPeers
from cluster.connection_point.retained.replacing import Replacing
from cluster.connection_point.retained.searches import PAGE_BYTES, PAGE_MESSAGES
from cluster.connection_point.retained.store import EntryId, RetainedEntry, RetainedStore, outward
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import TakenRetained, TakeRetained

RETRY_MS = 1_000
"""The pause before a departing connection point offers its retained messages again, after all peers refused."""


@dataclass(slots=True)
class _Progress:
    """The progress of transferring a departing connection point's retained messages to another."""

    receiver: int
    refused: set[int] = field(default_factory=set)
    """The connection points, by slot, that have refused the handover because they are departing too."""
    after: EntryId | None = None
    """The id of the last retained message that the receiver has acknowledged."""
    query: int = 0  # the id of the pending request; 0 for none
    batch: list[tuple[EntryId, RetainedEntry]] = field(default_factory=list)  # the batch in that request
    retry_ms: int | None = None  # when to try again, after all peers have refused


class RetainedHandover:
    """The sending side of a handover. `RetainedService` is the receiving side.

    Args:
        is_written: Returns whether all changes of the store are on disk.
    """

    def __init__(
        self,
        peers: RetainedPeers,
        store: RetainedStore,
        replacing: Replacing,
        counters: dict[str, int],
        is_written: Callable[[], bool],
    ) -> None:
        self._peers = peers
        self._store = store
        self._replacing = replacing
        self._counters = counters
        self._is_written = is_written
        self.now_ms = 0
        self.progress: _Progress | None = None
        """None unless a handover is running."""
        self._is_complete = False

    def leave(self) -> bool:
        """Start or continue handing all retained messages to a peer; return whether the handover is complete.

        No publications may be added after the first call.
        """
        others = self._peers.others
        if len(self._replacing):  # replacements that are in progress here must complete first
            return False
        if self._is_complete or not len(self._store) or not others:
            return self._is_written()
        if self.progress is None:
            self.progress = _Progress(others[0])
            self._send_batch()
        return False

    def restart(self) -> None:
        """Start again, because the peers have changed or may have lost a batch."""
        self._is_complete = False
        if self.progress is not None:
            self.progress = None
            self.leave()

    def tick(self) -> None:
        """Retry a handover that all peers have refused."""
        handover = self.progress
        if handover is not None and handover.retry_ms is not None and self.now_ms >= handover.retry_ms:
            handover.retry_ms = None
            self._send_batch()

    def deadline_ms(self) -> Deadline:
        return soon_if(self.progress is not None and self.progress.retry_ms is not None)

    def stay(self) -> None:
        """Cancel the handover, because this connection point is no longer departing."""
        self.progress = None
        self._is_complete = False
        if self._replacing.has_handed_over:
            self._store.take_back()

    def _send_batch(self) -> None:
        """Send the next batch of publications, or finish the handover if none remain."""
        handover = self.progress
        assert handover is not None, "nobody leaves"
        remaining = self._store.entries(self._store.ids_after(handover.after), self.now_ms)
        handover.batch = list(islice(remaining, PAGE_MESSAGES))
        size = 0
        for index, (_, entry) in enumerate(handover.batch):
            size += len(entry.payload)
            if size > PAGE_BYTES and index:  # a batch has at least one message
                del handover.batch[index:]
                break
        if not handover.batch:
            self._is_complete = True
            self.progress = None
            return
        handover.query = self._peers.new_number()
        publications = [outward(entry_id, entry, self.now_ms) for entry_id, entry in handover.batch]
        self._replacing.has_handed_over = True
        self._peers.send_all([handover.receiver], TakeRetained(handover.query, publications))

    def taken(self, sender: int, answer: TakenRetained) -> None:
        handover = self.progress
        if handover is None or handover.query != answer.query:
            return
        if answer.taken:
            self._counters["valid_handed_over"] += len(handover.batch)
            for entry_id, _ in handover.batch:
                self._store.handed_over(entry_id)
            handover.after, _ = handover.batch[-1]
        else:
            handover.refused.add(sender)
            handover.after, handover.query = None, 0  # the next receiver gets everything again
            staying = [slot for slot in self._peers.others if slot not in handover.refused]
            if not staying:
                # All peers are departing. Retry later: a connection point may join, or cancel its departure.
                handover.refused.clear()
                handover.retry_ms = self.now_ms + RETRY_MS
                return
            handover.receiver = staying[0]
        self._send_batch()
