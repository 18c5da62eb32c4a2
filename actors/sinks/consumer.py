"""Delivers the notifications of a durable session to a destination: at least once, and in order.

A notification is acknowledged only after the destination has accepted it. After a failure, the consumer keeps the
notification and tries again, because `Notification.refuse` would let later notifications overtake it. Memory is bounded
by the client's receive window; everything else waits in the session's queue at the broker.

The consumer reads `Client.notifications`. The SDK never sets that stream aside, so a notification keeps its position
however long a destination is down.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import logging
import math
import random
import time
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import groupby, islice
from typing import Literal, Self

import msgspec

from cluster.client import Client, Notification
from cluster.client.core.backoff import Backoff
from cluster.errors import KittiwakeError, SessionError

RETRY_S = (1.0, 300.0)
"""The initial and the maximum delay between two attempts."""
RETRY_AFTER_S_MAX = 3600.0
"""The longest delay that a destination can request."""
LANES = 16
"""The number of concurrent writes to a destination that orders notifications by key."""
MAX_DELIVER = 1 << 20
"""The `max_deliver` for a consumer's client, so that restarts during an outage create no dead letters."""
ERROR_CHARACTERS = 240
ACKNOWLEDGE_S = 0.02
"""How long single acknowledgements are collected, because each report costs the broker a disk write."""
LOG_INTERVAL_S = 60
IDLE_S = 0.5
"""If no notification arrives for this long, the session's queue counts as empty."""

log = logging.getLogger("kittiwake")


class DeliveryError(KittiwakeError):
    """A write has failed, and may succeed later. `retry_after_s` is the delay that the destination requested."""

    def __init__(self, reason: str, retry_after_s: float = 0.0) -> None:
        super().__init__(reason)
        self.retry_after_s = retry_after_s


class UndeliverableError(DeliveryError):
    """The destination will never accept these notifications, so they become dead letters."""


class DestinationGoneError(DeliveryError):
    """The destination wants no more notifications, so the consumer pauses."""


class Destination(abc.ABC):
    """The receiver of a consumer's notifications."""

    batch_size = 1
    """Maximum notifications per call of `write`. It must be 1 if `order_key` is overridden."""
    give_up_s = math.inf
    """How long after the first attempt a failing write turns its notifications into dead letters."""

    def order_key(self, notification: Notification) -> object:
        """Return a hashable key. Notifications with different keys may be written concurrently, in any order."""
        return None

    @abc.abstractmethod
    async def write(self, batch: Sequence[Notification]) -> Mapping[int, str]:
        """Write notifications, and return the reason for each one that can never be written, by position.

        Raises:
            DeliveryError: The write has failed. Unless a subclass is raised, the same batch is written again.
        """

    async def close(self) -> None:
        """Release the destination's connections."""
        return

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


class Progress(msgspec.Struct):
    """The state and the counters of a consumer."""

    state: Literal["starting", "running", "retrying", "paused", "failed", "disabled"] = "starting"
    delivered: int = 0
    failures: int = 0
    """The number of failed attempts."""
    dead_letters: int = 0
    dropped: int = 0
    """The number of notifications that the broker dropped, because the session's queue was full."""
    lag_s: float = 0.0
    """How long ago the cluster accepted the oldest notification that is being written."""
    last_success: float | None = None
    last_failure: float | None = None
    error: str = ""
    """The latest error, which is kept after a later success."""

    def record_failure(self, name: str, error: object) -> None:
        """Count a failure, and log it unless another was logged in the current LOG_INTERVAL_S."""
        text = "".join(one if one.isprintable() else " " for one in str(error)[:ERROR_CHARACTERS])
        if self.last_failure is None or time.time() // LOG_INTERVAL_S != self.last_failure // LOG_INTERVAL_S:
            log.warning("%s: %s", name, text)
        self.failures += 1
        self.error, self.last_failure = text, time.time()


class Consumer:
    """Writes all notifications of a client to one destination.

    Args:
        name: The consumer's name in log lines.
        client: A connected client with `durable=True`, `manual_ack=True` and `max_deliver=MAX_DELIVER`. The caller
            opens its subscriptions, and closes the client and the destination.
    """

    def __init__(
        self,
        name: str,
        client: Client,
        destination: Destination,
        progress: Progress | None = None,
        retry_s: tuple[float, float] = RETRY_S,
    ) -> None:
        self.progress = progress or Progress()
        self._name = name
        self._client = client
        self._destination = destination
        self._retry_s, self._rng = retry_s, random.Random()
        self._lanes: dict[int, deque[Notification]] = {}
        """The unacknowledged notifications of each lane that has a running task."""
        self._written: deque[Notification] = deque()
        """The notifications that are written and not acknowledged yet."""
        self._has_written = asyncio.Event()
        self._failing: set[int] = set()
        self._dropped = self._writes = 0
        self._written_time = 0.0
        """When the cluster accepted the notification that was written last."""

    async def run(self) -> None:
        """Deliver notifications until the client is closed.

        Raises:
            SessionError: The durable session has ended, and the client has started a new one.
            KittiwakeError: The client has ended with an error.
        """
        self.progress.state = "running"
        sessions_lost = self._client.sessions_lost
        try:
            async with self._client.notifications() as stream, asyncio.TaskGroup() as tasks:
                acknowledging = tasks.create_task(self._keep_acknowledging())
                writers: dict[int, asyncio.Task[None]] = {}
                while notifications := await stream.take(1 << 16):
                    if self._client.sessions_lost != sessions_lost:
                        raise SessionError("the durable session has ended, or was restored from a backup")
                    for key, run in groupby(notifications, self._destination.order_key):
                        if (lane := hash(key) % LANES) not in self._lanes:
                            self._lanes[lane] = deque()
                            writers[lane] = tasks.create_task(self._drain(lane))
                        self._lanes[lane].extend(run)
                for task in (acknowledging, *writers.values()):
                    task.cancel()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            self._lanes.clear()
            with contextlib.suppress(KittiwakeError):  # the client or its session has ended
                await self._acknowledge()

    async def _keep_acknowledging(self) -> None:
        while await self._has_written.wait():
            await asyncio.sleep(ACKNOWLEDGE_S)
            await self._acknowledge()

    async def _acknowledge(self) -> None:
        self._has_written.clear()
        while self._written:
            await self._written.popleft().ack()

    def refresh(self) -> None:
        """Update the fields of `progress` that are computed on demand: `dropped` and `lag_s`."""
        dropped = sum(count for reason, count in self._client.dropped.items() if reason != "rejected")
        self.progress.dropped += dropped - self._dropped
        self._dropped = dropped
        ages_s = (time.time() - (queue[0].time or queue[0].at) for queue in self._lanes.values() if queue)
        self.progress.lag_s = max([0.0, *ages_s])

    async def catch_up(self) -> None:
        """Wait until the notifications that are queued now have been written."""
        begun_s, writes = time.time(), -1
        while self._written_time < begun_s and (self._lanes or writes != self._writes or not self._client.connected):
            writes = self._writes
            await asyncio.sleep(IDLE_S)

    async def _drain(self, lane: int) -> None:
        queue, progress = self._lanes[lane], self.progress
        while queue:
            batch = list(islice(queue, self._destination.batch_size))
            rejected = await self._write(lane, batch)
            for notification in batch:
                queue.popleft()
                if rejected and notification.position in rejected:
                    await notification.reject(rejected[notification.position])
            if self._destination.batch_size > 1:
                await batch[-1].ack(upto=True)  # there is one lane, so nothing earlier is outstanding
            else:
                self._written.append(batch[0])
                self._has_written.set()
            self._writes += 1
            self._written_time = batch[-1].time
            if rejected:
                progress.record_failure(self._name, f"dead letter: {next(iter(rejected.values()))}")
            progress.dead_letters += len(rejected)
            if len(rejected) < len(batch):
                progress.delivered += len(batch) - len(rejected)
                progress.last_success = time.time()
            if lane in self._failing:
                self._failing.remove(lane)
                if not self._failing and progress.state == "retrying":
                    progress.state = "running"
        del self._lanes[lane]

    async def _write(self, lane: int, batch: list[Notification]) -> Mapping[int, str]:
        """Write a batch until the destination accepts or rejects it, and return the rejections by position."""
        progress = self.progress
        backoff, deadline_s = Backoff(*self._retry_s, self._rng), time.monotonic() + self._destination.give_up_s
        while progress.state != "paused":
            try:
                return await self._destination.write(batch)
            except UndeliverableError as error:
                return {one.position: str(error) for one in batch}
            except DestinationGoneError as error:
                progress.record_failure(self._name, f"paused: {error}")
                progress.state = "paused"
            except DeliveryError as error:
                if time.monotonic() >= deadline_s:
                    return {one.position: f"gave up: {error}" for one in batch}
                progress.record_failure(self._name, error)
                self._failing.add(lane)
                if progress.state == "running":
                    progress.state = "retrying"
                requested_s = min(error.retry_after_s, RETRY_AFTER_S_MAX)
                await asyncio.sleep(max(requested_s, backoff.next_delay_s(time.monotonic(), "")))
        forever: asyncio.Future[Mapping[int, str]] = asyncio.Future()
        return await forever
