"""Keeps a copy of each unstored will at the coordinator, so that a crash of this process does not lose the will.

A clean session is admitted while the disk is full or the store is unreachable. Its will is then copied:

    CopyWill         is sent before CONNACK, and again to each new coordinator
    WillCopied       releases the CONNACK
    DeleteWillCopy   is sent once the will is on disk or has ended
    RestoreWill      gives the copy to this process's replacement (`coordinator/unstored_wills.py`)

A copy acts like a stored note. A crash can overtake its deletion, as it can that of a note, and the will is then held
and published under its one publication id.

The hard case is a coordinator that does not reply. It may be gone, or may itself wait for the disk, in which case it
still keeps the copies. Devices must not be locked out, so no login waits while a confirmation is overdue.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec.msgpack import encode

from cluster.connection_point.mqtt.will import Will
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import COORDINATOR_PEER, CopyWill, DeleteWillCopy, Send
from cluster.messages.wills import WillId

WAIT_MS: Final = 1000
"""The time after which a confirmation is overdue."""
COPIES_BYTES: Final = 64 << 20
"""The limit for the copies at the coordinator, and also for the unconfirmed ones, which may be queued in the lane."""
OVERHEAD_BYTES: Final = 256
"""Added to the size of each copy, so that the limit also bounds their number."""


class _Unconfirmed(NamedTuple):
    size_bytes: int
    sent_ms: int


class WillCopies:
    """Sends and deletes this connection point's copies, and lets logins wait for their confirmation."""

    def __init__(self, clock: Clock, out: Output) -> None:
        self._clock = clock
        self._out = out
        self._sizes: dict[Will, int] = {}  # of the wills that have a copy, in bytes
        self._copied_bytes = 0
        self._unconfirmed: OrderedDict[WillId, _Unconfirmed] = OrderedDict()  # oldest first, even if deleted since
        self._unconfirmed_bytes = 0
        self.waiting: dict[WillId, Callable[[bool], None]] = {}  # the logins, each for one of `_unconfirmed`

    def add(self, will: Will) -> None:
        """Send a copy of a will, unless it has one or the limit is reached."""
        note = encode(will.note)
        size_bytes = len(note) + len(will.client_id) + OVERHEAD_BYTES
        if will in self._sizes or max(self._copied_bytes, self._unconfirmed_bytes) + size_bytes > COPIES_BYTES:
            return
        self._sizes[will] = size_bytes
        self._copied_bytes += size_bytes
        if will.id not in self._unconfirmed:  # a will can move away and back before its first confirmation
            self._unconfirmed[will.id] = _Unconfirmed(size_bytes, self._clock.now_ms)
            self._unconfirmed_bytes += size_bytes
        self._out.append(Send(COORDINATOR_PEER, CopyWill(will.id, note)))

    def remove(self, will: Will) -> None:
        """Delete the copy of a will, if it has one."""
        if will in self._sizes:
            self._copied_bytes -= self._sizes.pop(will)
            self.delete(will.id)

    def delete(self, will_id: WillId) -> None:
        """Delete a copy at the coordinator, which may be one that the previous process has sent."""
        self._out.append(Send(COORDINATOR_PEER, DeleteWillCopy(will_id)))

    def after_confirmation(self, will: Will, then: Callable[[bool], None]) -> None:
        """Call `then` within WAIT_MS, with whether the coordinator has confirmed the copy that was just added."""
        if will.id in self._unconfirmed and not self._is_overdue():
            self.waiting[will.id] = then
        else:
            then(False)

    def confirmed(self, will_id: WillId) -> None:
        if (sent := self._unconfirmed.pop(will_id, None)) is not None:
            self._unconfirmed_bytes -= sent.size_bytes
        if (then := self.waiting.pop(will_id, None)) is not None:
            then(True)

    def repeat(self) -> None:
        """Send all copies to a coordinator that may have restarted."""
        wills, self._sizes = self._sizes, {}
        self._unconfirmed.clear()
        self._copied_bytes = self._unconfirmed_bytes = 0
        for will in wills:
            self.add(will)
        self._stop_waiting()  # or a lane that keeps reconnecting would prolong the wait without end

    def tick(self) -> None:
        if self._is_overdue():
            self._stop_waiting()

    def deadline_ms(self) -> Deadline:
        return soon_if(self.waiting)

    def _is_overdue(self) -> bool:
        oldest = next(iter(self._unconfirmed.values()), None)
        return oldest is not None and self._clock.now_ms - oldest.sent_ms >= WAIT_MS

    def _stop_waiting(self) -> None:
        waiting, self.waiting = self.waiting, {}
        for then in waiting.values():
            then(False)
