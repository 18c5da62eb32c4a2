"""Deletes the retained messages of erased devices. No index finds a device's name, so it reads all, in steps."""

from itertools import islice

from cluster.connection_point.retained.store import EntryId, RetainedEntry, RetainedStore, attributes_of
from cluster.messages.erasures import ErasureRequest
from cluster.payloads.erasures import ErasedDevices

STEP_MESSAGES = 10_000
"""How many messages one step reads (about 50 ms)."""
REQUESTS_KEPT = 64


class RetainedErasure:
    def __init__(self, store: RetainedStore) -> None:
        self._store = store
        self._reached: dict[ErasureRequest, EntryId | None] = {}
        """The latest requests, each with the last message that it has read, or None if it is not in progress."""
        self._erased = ErasedDevices()

    def is_searching(self, request: ErasureRequest) -> bool:
        return self._reached.get(request) is not None

    def step(self, request: ErasureRequest) -> bool:
        """Read the next messages, delete those that are erased, and return whether all have been read."""
        if request not in self._reached:
            self._reached = dict([*self._reached.items(), (request, None)][-REQUESTS_KEPT:])
            self._erased = ErasedDevices(self._reached)
        ids = list(islice(self._store.ids_after(self._reached[request]), STEP_MESSAGES))
        for entry_id, entry in self._store.entries(ids, now_ms=0):
            if self.covers(entry_id, entry):
                self._store.remove(entry_id)
        is_complete = len(ids) < STEP_MESSAGES
        self._reached[request] = None if is_complete else ids[-1]
        return is_complete

    def covers(self, entry_id: EntryId, entry: RetainedEntry) -> bool:
        """Return whether a recent request erases a message, which a departing peer may still hand over."""
        publisher, _, _ = entry_id
        is_old_enough = entry.time_us <= self._erased.last_us
        return is_old_enough and self._erased.covers(attributes_of(entry.payload), publisher, entry.time_us)
