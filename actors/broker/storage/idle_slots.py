"""Purges erased readings from the logs of slots that have no exit point, such as those left by a scale-in.

The running exit point with the lowest slot does this in its sealing thread. It takes a log over for only one step at a
time, because subscriptions with `since` wait while a removed slot has a writer.
"""

import logging
import math

from actors.broker.storage.output_storage import OutputStorage
from cluster.output.adopting import left_behind
from cluster.output.erasures import unpurged_paths
from cluster.output.errors import OutputError
from cluster.output.manifest import slots_in
from cluster.output.purging import REMOTE_POLL_S, RETRY_S
from cluster.output.remote_disk import RemoteDisk

LOCAL_POLL_S = 60.0

log = logging.getLogger("kittiwake")


class IdleSlots:
    def __init__(self, storage: OutputStorage, own_slot: int) -> None:
        self._storage = storage
        self._own_slot = own_slot
        self._poll_s = REMOTE_POLL_S if isinstance(storage.disk, RemoteDisk) else LOCAL_POLL_S
        self._due_s = math.inf  # set by the first step, so that the other exit points have time to start
        self._retry_s: dict[int, float] = {}  # by slot whose last step purged nothing, the time of the next attempt

    def step(self, now_s: float) -> None:
        """Purge the next segments, if any are due. `now_s` is the monotonic time."""
        self._due_s = min(self._due_s, now_s + self._poll_s)
        if now_s < self._due_s:
            return
        self._due_s = now_s + self._poll_s
        try:
            if any(self._purge(slot, now_s) for slot in self._idle_slots()):
                self._due_s = now_s
        except (OutputError, OSError) as error:
            log.warning("matched output: erased readings may remain in a slot without an exit point: %s", error)

    def _idle_slots(self) -> list[int]:
        write_ahead = self._storage.write_ahead
        has_writer = {slot: left_behind(write_ahead, slot) for slot in slots_in(write_ahead)}
        if any(is_written for slot, is_written in has_writer.items() if slot < self._own_slot):
            return []
        return [slot for slot, is_written in has_writer.items() if not is_written and slot != self._own_slot]

    def _purge(self, slot: int, now_s: float) -> bool:
        """Run one step in a slot's log, and return whether it has made progress."""
        if now_s < self._retry_s.get(slot, -math.inf) or not (paths := unpurged_paths(self._storage.disk, slot)):
            return False
        if self._storage.purge(slot):
            self._retry_s.pop(slot, None)
            return True
        if slot not in self._retry_s:
            log.warning("matched output: %s may have erased readings, but is damaged, unreadable or in use", paths[0])
        self._retry_s[slot] = now_s + RETRY_S
        return False
