"""Commits a connection point's write batches on a dedicated thread.

All queued batches go into one transaction (group commit), so a slow store leads to larger transactions instead of
longer queues. While the disk is full or the store is unavailable, the same transaction is retried.
"""

import logging
import queue
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

from actors.broker.storage.session_stores import StoredSessions
from actors.broker.storage.waiting import StoreWait
from cluster.messages import Store

log = logging.getLogger("kittiwake")


class Writer:
    """Commits write batches to a store on a dedicated thread, which also runs the callbacks.

    Args:
        stored: Called with the number of the last durable batch.
        failed: Called once with the error if a write fails or is fenced. Nothing is written afterwards.
        waits: Notified of a full disk or an unavailable store, which is not a failure.
        directory: The file's directory, used to distinguish a full disk from other errors.
    """

    def __init__(
        self,
        store: StoredSessions,
        *,
        stored: Callable[[int], None],
        failed: Callable[[BaseException], None],
        waits: StoreWait | None = None,
        directory: Path | None = None,
    ) -> None:
        self._waits = waits or StoreWait("the session store")
        self._directory = directory
        self._closing = threading.Event()
        self._store = store
        self._stored = stored
        self._failed = failed
        self._waiting: queue.SimpleQueue[Store | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="session store", daemon=True)
        self._thread.start()

    def write(self, batch: Store) -> None:
        self._waiting.put(batch)

    def close(self) -> None:
        """Write the queued batches unless they must wait, then stop the thread and close the store."""
        self._closing.set()
        self._waiting.put(None)
        self._thread.join()
        self._store.close()

    def _run(self) -> None:
        while True:
            batches, ended = self._take()
            if batches:
                writes = [write for batch in batches for write in batch.writes]
                try:
                    self._waits.retry(partial(self._store.write, writes), self._closing, self._directory)
                except BaseException as error:
                    if self._closing.is_set() and self._waits.cause:
                        log.warning("stopping without the writes that were not acknowledged yet: %s", error)
                    else:
                        self._failed(error)
                    return
                self._stored(batches[-1].number)
            if ended:
                return

    def _take(self) -> tuple[list[Store], bool]:
        """Block until a batch is queued, then return all queued batches and whether the writer has been closed."""
        batches: list[Store] = []
        while (one := self._waiting.get()) is not None:
            batches.append(one)
            if self._waiting.empty():  # only this thread takes from it
                return batches, False
        return batches, True
