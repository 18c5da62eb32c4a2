"""Delivers the notifications of a durable session to a destination: at least once, and in order.

A notification is acknowledged only after the destination has accepted it. `cluster.failure_policy` decides what
follows a failure. The consumer keeps the notification meanwhile, because `Notification.refuse` would let later
notifications overtake it. Memory is bounded by the client's receive window; everything else waits in the session's
queue.

Notifications with the same order key wait in one queue, called a lane (unrelated to the lanes between slices). Its
first notification is the head. A notification has *arrived* once the destination has accepted it. If it is unclear
whether the destination or the head causes a failure, a later one is written as a probe. Only a probe overtakes. If an
earlier notification arrives after all, the probe is written again in its own place. That does not help a receiver that
discards duplicates, so `Destination.outdated_by` keeps each alarm in order.

A notification's *position* is its number in the durable session. It never changes, because the SDK never sets the
stream `Client.notifications` aside. Position 0 marks an alarm that `muting.py` has queued after its mute. It is no
longer in the session, so it is neither acknowledged nor made a dead letter.
"""

import abc
import asyncio
import contextlib
import logging
import math
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from itertools import groupby, islice
from typing import Literal, Self

import msgspec

from actors.services.sinks.messages import TimeOf, time_of
from cluster.client import Client, Notification, Subscription
from cluster.client.filters import has_past
from cluster.errors import KittiwakeError, SessionError
from cluster.failure_policy import Evidence, Failure, FailurePolicy
from cluster.payloads.decoded import CUT
from cluster.wire.frames import Settle

RETRY_S = (1.0, 300.0)
"""The initial and the maximum delay between two attempts."""
LANES = 16
"""The number of concurrent writes to a destination that orders notifications by key."""
MAX_DELIVER = 1 << 20
"""The `max_deliver` for a consumer's client, so that restarts during an outage create no dead letters."""
SKIPPED = -1
"""What `Destination.write` returns for a single notification that needs no delivery."""
ERROR_CHARACTERS = 240
ACKNOWLEDGE_S = 0.02
"""How long single acknowledgements are collected, because each report costs the broker a disk write."""
LOG_INTERVAL_S = 60
IDLE_S = 0.5
"""If no old notification arrives for this long, the session's queue counts as empty."""
PAST_IDLE_PERIODS = 10
"""The same in periods of IDLE_S, after a backlog that may continue in the stored output, which is slower to read."""

log = logging.getLogger("kittiwake")


class DeliveryError(KittiwakeError):
    """A write has failed. Unless a subclass is raised, the cause is an outage.

    Args:
        retry_after_s: The delay that the destination requested.
        arrived: The positions of the notifications that were written nevertheless.
        has_progress: Whether the notification has reached further recipients, but not all.
    """

    failure: Failure = "outage"

    def __init__(
        self, reason: str, retry_after_s: float = 0.0, *, arrived: Collection[int] = (), has_progress: bool = False
    ) -> None:
        super().__init__(reason)
        self.retry_after_s = retry_after_s
        self.arrived = arrived
        self.has_progress = has_progress


class UndeliverableError(DeliveryError):
    """The destination has refused the batch, because of its size or of a notification in it."""

    failure: Failure = "refused"


class InvalidError(UndeliverableError):
    """The notification must not be sent, which proves nothing about the destination."""

    failure = "invalid"


class UnclearError(DeliveryError):
    """The destination has responded with an error that can be its own fault or a notification's."""

    failure = "unclear"


class StalledError(DeliveryError):
    """The failure looks like an outage, but a notification can cause it too, as when its handler times out."""

    failure = "stalled"


class SuspectError(DeliveryError):
    """The destination works otherwise, so a notification is probably at fault, as when it breaks the connection."""

    failure = "broken"


class DestinationGoneError(DeliveryError):
    """The destination wants no more notifications, so the consumer pauses."""


class Destination(abc.ABC):
    batch_size = 1
    """Maximum notifications per call of `write`. It must be 1 if `order_key` is overridden."""
    give_up_s = math.inf
    """How long after its first failure a notification becomes a dead letter."""
    vanished = 0
    """How many notifications the destination has lost after it accepted them. The consumer resets the count."""
    time_of: TimeOf = staticmethod(time_of)
    """Returns the time that is sent with a notification."""
    about: tuple[str, ...] = ()
    """The attributes that the alarms of the sink's own rule are about."""

    def order_key(self, notification: Notification) -> object:
        """Return a hashable key. Notifications with different keys may be written concurrently, in any order."""
        return None

    @abc.abstractmethod
    async def write(self, batch: Sequence[Notification]) -> int:
        """Write the batch, or at least its first notification, and return how many. Raises DeliveryError."""

    async def outdated_by(self, probe: Notification, earlier: Iterable[Notification]) -> list[Notification] | None:
        """Return the earlier notifications that must not arrive after a probe, or None if it must not overtake."""
        return []

    async def flush(self) -> None:
        """Store what must outlast the acknowledgement of the single notifications so far. Raises KittiwakeError."""
        return

    async def before_dead_letter(self, notification: Notification) -> None:
        """Store what must be known if the notification is resent. A DeliveryError ends the consumer."""
        return

    def take_back(self, notification: Notification) -> None:
        """Keep an undeliverable notification that has no position (`Consumer.add`), and thus gets no dead letter."""
        return

    async def close(self) -> None:
        return

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


class Progress(msgspec.Struct):
    state: Literal["starting", "running", "retrying", "paused", "failed", "disabled"] = "starting"
    delivered: int = 0
    skipped: int = 0
    """The number of notifications that were muted, or that are no alarms for a destination that takes only those."""
    failures: int = 0
    """The number of failed attempts."""
    dead_letters: int = 0
    dropped: int = 0
    """The number of notifications that the broker dropped, because the session's queue was full."""
    gaps: int = 0
    """The number of gaps in the stored past that was delivered."""
    incomplete: int = 0
    """The number of delivered notifications whose attributes are cut, or have nothing of their MQTT payload."""
    lag_s: float = 0.0
    """How long ago the cluster accepted the oldest notification that is being written."""
    stalled_s: float = 0.0
    """How long a notification has been next in its order, without being written or becoming a dead letter."""
    last_success: float | None = None
    last_loss: float | None = None
    """When a notification last became a dead letter or was dropped, in Unix seconds."""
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


class Retry:
    """The delays before further attempts, which an operator can cut short."""

    def __init__(self) -> None:
        self.evidence = Evidence()
        self._delays_ended = asyncio.Event()

    def end_delays(self) -> None:
        """End the delays, because the destination has accepted something, such as a test."""
        self.evidence.record_arrival()
        self._delays_ended.set()
        self._delays_ended.clear()

    async def wait(self, delay_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay_s):
                await self._delays_ended.wait()


class Consumer:
    """Writes all notifications of a client to one destination.

    Args:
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
        self._arrived_probes: dict[int, Notification] = {}
        """For each lane, the probe that has arrived. It stays in the lane until it is the head."""
        self._outdated: set[int] = set()
        """The positions of the queued notifications that must not follow a probe that has arrived."""
        self._advanced_s: dict[int, float] = {}
        """When each lane last started or advanced, on the monotonic clock."""
        self._to_acknowledge: deque[Notification] = deque()
        self._has_written = asyncio.Event()
        self._tasks = asyncio.TaskGroup()
        self._writers: dict[int, asyncio.Task[None]] = {}  # the task that drains each lane
        self.retry = Retry()
        self._retrying_lanes: set[int] = set()
        self._counted_drops = self._counted_gaps = 0  # the client's counts that `progress` already includes
        self.expects_gap = False
        """Whether a gap before the next write is no loss: after a restore, a new output.path or a new `since`."""
        self.may_probe = True
        self.resumed_s = 0.0  # what was queued before this time can precede the expected gap
        self._last_written_s: dict[int, float] = {}
        """For each subscription, when the cluster accepted its notification that was written last."""
        self._behind_s = -math.inf
        """When an old notification of a subscription was last written, on the monotonic clock."""

    async def run(self) -> None:
        """Deliver notifications until the client is closed.

        Raises:
            SessionError: The durable session has ended, and the client has started a new one.
            KittiwakeError: The client has ended with an error.
        """
        self.progress.state = "running"
        sessions_lost, highest = self._client.sessions_lost, 0
        try:
            async with self._client.notifications() as stream, asyncio.TaskGroup() as self._tasks:
                acknowledging = self._tasks.create_task(self._keep_acknowledging())
                while notifications := await stream.take(1 << 16):
                    if self._client.sessions_lost != sessions_lost:
                        raise SessionError("the durable session has ended, or was restored from a backup")
                    # After a reconnection, the SDK repeats what is unacknowledged, which the lanes still hold.
                    if not (notifications := [one for one in notifications if one.position > highest]):
                        continue
                    highest = notifications[-1].position
                    self.add(notifications)
                for task in (acknowledging, *self._writers.values()):
                    task.cancel()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            self._lanes.clear()
            with contextlib.suppress(KittiwakeError):  # the client or its session has ended
                await self._acknowledge(self._destination.flush)

    def add(self, notifications: list[Notification]) -> None:
        """Queue notifications while `run` is running. Those without a position are not in the durable session."""
        is_keyed = self._destination.batch_size == 1  # otherwise save a call for each notification
        runs = groupby(notifications, self._destination.order_key) if is_keyed else [(None, notifications)]
        for key, run in runs:
            if (lane := hash(key) % LANES) not in self._lanes:
                self._lanes[lane], self._advanced_s[lane] = deque(), time.monotonic()
                self._writers[lane] = self._tasks.create_task(self._drain(lane))
            self._lanes[lane].extend(run)

    async def flush(self) -> None:
        """Repeat `Destination.flush` until it succeeds."""
        while True:
            try:
                return await self._destination.flush()
            except KittiwakeError as error:
                self.progress.record_failure(self._name, error)
                await asyncio.sleep(self._retry_s[0])

    async def _keep_acknowledging(self) -> None:
        while await self._has_written.wait():
            await asyncio.sleep(ACKNOWLEDGE_S)
            await self._acknowledge(self.flush)

    async def _acknowledge(self, flush: Callable[[], Awaitable[None]]) -> None:
        self._has_written.clear()
        count = len(self._to_acknowledge)  # the flush may not cover what is written meanwhile
        await flush()
        for _ in range(count):
            if (one := self._to_acknowledge.popleft()).position:
                await one.ack()

    def report_progress(self) -> None:
        """Show the broker that the sink is not stalled, although this queue waits."""
        channel = self._client._channel
        if self._client.connected:
            channel.protocol.send(Settle(b"", b""))
            channel.flush()

    def refresh(self) -> None:
        """Update the fields of `progress` that are computed on demand."""
        progress, counts = self.progress, self._client.dropped
        gaps = counts.get("incomplete", 0)
        dropped = sum(counts.values()) - counts.get("rejected", 0) - gaps  # rejected ones count as dead letters
        if dropped > self._counted_drops or (gaps > self._counted_gaps and not self.expects_gap):
            progress.last_loss = time.time()
        progress.dropped += dropped - self._counted_drops
        progress.gaps += gaps - self._counted_gaps
        self._counted_drops, self._counted_gaps = dropped, gaps
        progress.stalled_s = max((time.monotonic() - self._advanced_s[lane] for lane in self._lanes), default=0.0)
        progress.lag_s = max(0.0, time.time() - self._oldest_queued_s())

    def _oldest_queued_s(self) -> float:
        return min((queue[0].time or queue[0].at for queue in self._lanes.values() if queue), default=math.inf)

    async def catch_up(self, subscription: Subscription, has_backlog: Callable[[], bool]) -> None:
        """Wait until all that a subscription has matched so far is written, from the queue or the stored output.

        The broker does not mark the end of a backlog. The wait therefore ends when a newer notification is written and
        no older one is queued, or else after enough periods of IDLE_S without an old notification.
        """
        begun_s = time.time()
        has_passed = False  # whether a notification of this subscription from after `begun_s` has been written
        idle_periods, needed = 0, 1
        if time.monotonic() - self._behind_s > PAST_IDLE_PERIODS * IDLE_S:
            self._last_written_s = {}  # what was written in time, or long ago, is no sign of a backlog
        while idle_periods < needed:
            await asyncio.sleep(IDLE_S)
            written, self._last_written_s = self._last_written_s, {}
            # Another subscription's notifications prove nothing, because they can overtake those in the output.
            has_passed = has_passed or written.get(subscription.id, 0) >= begun_s
            if has_passed and self._oldest_queued_s() >= begun_s:
                return
            recent_s = max(begun_s, time.time() - 2 * IDLE_S)
            oldest_seen_s = min([self._oldest_queued_s(), *written.values()])
            if self._client.connected and oldest_seen_s >= recent_s:
                # Silence proves nothing while the broker cannot read the output, as on a full disk.
                idle_periods = 0 if has_backlog() else idle_periods + 1
            else:
                idle_periods, needed = 0, PAST_IDLE_PERIODS if has_past(subscription.filter) else 1

    async def _drain(self, lane: int) -> None:
        queue, progress, destination = self._lanes[lane], self.progress, self._destination
        policy = FailurePolicy(
            destination.batch_size, self._retry_s, self._rng.random, destination.give_up_s, self.retry.evidence
        )
        while queue:
            if progress.state == "paused":
                await asyncio.Future()  # wait until cancelled
            batch = list(islice(queue, policy.limit))
            try:
                # A probe that has become the head is not written again, unless another notification arrived after it.
                count = 1 if self._arrived_probes.get(lane) is batch[0] else await self._write(batch)
            except DeliveryError as error:
                await self._handle_failure(lane, policy, batch, error)
            else:
                if is_skipped := count == SKIPPED:
                    count = 1
                    progress.skipped += 1
                    policy.removed()
                else:
                    policy.accepted(count)
                    self._arrived_probes.pop(lane, None)
                self._count_incomplete(batch[:count])
                for _ in range(count):
                    queue.popleft()
                if destination.batch_size > 1:
                    await batch[count - 1].ack(upto=True)  # there is one lane, so nothing earlier is outstanding
                else:
                    self._to_acknowledge.append(batch[0])
                    self._has_written.set()
                self._record_progress(lane, batch[count - 1], 0 if is_skipped else count)
        del self._lanes[lane]

    async def _write(self, batch: list[Notification]) -> int:
        if batch[0].position in self._outdated:
            raise InvalidError("its alarm has started again, and the destination has accepted that start first")
        try:
            return await self._destination.write(batch)
        except DestinationGoneError as error:
            self.progress.record_failure(self._name, f"paused: {error}")
            self.progress.state = "paused"
            return await asyncio.Future[int]()  # only a new consumer resumes
        except (ValueError, OverflowError) as error:  # after a restart, the same notification would raise it again
            raise SuspectError(f"{type(error).__name__}: {error}") from error

    async def _handle_failure(
        self, lane: int, policy: FailurePolicy, batch: list[Notification], error: DeliveryError
    ) -> None:
        queue, progress = self._lanes[lane], self.progress
        failed = [one for one in batch if one.position not in error.arrived]
        if error.arrived or error.has_progress:
            policy.accepted(len(error.arrived) or 1)
            self._arrived_probes.pop(lane, None)
        if error.arrived:  # acknowledge that part of the batch, and put the rest back at the front
            for notification in batch:
                queue.popleft()
                if notification.position in error.arrived:
                    await notification.ack()
            queue.extendleft(reversed(failed))
            self._count_incomplete([one for one in batch if one.position in error.arrived])
            self._record_progress(lane, batch[0], len(error.arrived))
        decision = policy.failed(error.failure, len(failed), time.monotonic(), error.retry_after_s)
        if decision.is_dead_letter:
            await self._give_up(queue.popleft(), error)
            self._record_progress(lane, failed[0], delivered=0)
        elif decision.delay_s:
            progress.record_failure(self._name, error)
            self._retrying_lanes.add(lane)
            if progress.state == "running":
                progress.state = "retrying"
            if policy.is_in_doubt and self.may_probe:
                await self._probe(lane, policy, decision.delay_s, error.failure)
            else:
                await self.retry.wait(decision.delay_s)

    async def _give_up(self, head: Notification, error: DeliveryError) -> None:
        reason = str(error) if isinstance(error, UndeliverableError) else f"gave up: {error}"
        if is_in_session := bool(head.position):
            self._outdated.discard(head.position)
            await self._destination.before_dead_letter(head)
            await head.reject(reason)
            self.progress.dead_letters += 1
        else:
            self._destination.take_back(head)
        self.progress.record_failure(self._name, f"{'dead letter' if is_in_session else 'held again'}: {reason}")
        self.progress.last_loss = time.time()

    async def _probe(self, lane: int, policy: FailurePolicy, delay_s: float, failure: Failure) -> None:
        """Write the lane's untried notifications until one arrives. If none does, wait for the head's next attempt.

        `policy.tried` is the index of the next probe. Any arrival, also in another lane, is *evidence* that the
        destination works, and ends the probing and the wait.
        """
        queue, has_stalled = self._lanes[lane], False
        while policy.tried < len(queue) and not (has_stalled or policy.has_evidence or self.progress.state == "paused"):
            probe = queue[policy.tried]
            outdated = await self._destination.outdated_by(probe, islice(queue, policy.tried))
            if outdated is None or (outdated and failure == "stalled"):  # a probe that times out may yet arrive
                policy.probe_failed(time.monotonic())
                continue
            try:
                count = await self._write([probe])
            except DeliveryError as error:
                self.progress.record_failure(self._name, error)
                if error.has_progress:
                    return self.retry.evidence.record_arrival()
                if error.failure == "outage":
                    decision = policy.failed("outage", 0, time.monotonic(), error.retry_after_s)
                    return await self.retry.wait(decision.delay_s)
                policy.probe_failed(time.monotonic())
                has_stalled = error.failure == "stalled"  # an overloaded destination gets only one probe per delay
                continue
            if count != SKIPPED:
                self._arrived_probes[lane] = probe
                self._outdated.update(one.position for one in outdated if one.position)
                return self.retry.evidence.record_arrival()
            del queue[policy.tried]  # a skipped probe is finished, but proves nothing about the destination
            self.progress.skipped += 1
            self._to_acknowledge.append(probe)
            self._has_written.set()
        # A new notification ends the delay. The head goes first, so that a recovered destination gets them in order.
        while delay_s > 0 and (has_stalled or policy.tried >= len(queue)) and not policy.has_evidence:
            await self.retry.wait(min(delay_s, IDLE_S))
            delay_s -= IDLE_S
        return None

    def _count_incomplete(self, written: list[Notification]) -> None:
        for notification in written:
            if CUT in (attributes := notification.attributes) or (len(attributes) == 1 and notification.content):
                if not self.progress.incomplete:
                    problem = "are cut at a limit" if CUT in attributes else "have nothing of its payload"
                    text = "%s: the attributes of a message on %.200r %s; `kittiwake sink list` counts such messages"
                    log.warning(text, self._name, attributes.get("topic", "no topic"), problem)
                self.progress.incomplete += 1

    def _record_progress(self, lane: int, latest: Notification, delivered: int) -> None:
        progress = self.progress
        if self.expects_gap:
            self.refresh()  # so that the gaps so far are not taken for losses
            self.expects_gap = not self._counted_gaps and (latest.time or latest.at) < self.resumed_s
        self._advanced_s[lane] = time.monotonic()
        for number in latest.subscription_ids:
            self._last_written_s[number] = latest.time or latest.at
            if self._last_written_s[number] < time.time() - IDLE_S:
                self._behind_s = time.monotonic()
        if delivered:
            progress.delivered += delivered
            progress.last_success = time.time()
        if lost := self._destination.vanished:
            self._destination.vanished = 0
            progress.record_failure(self._name, f"the destination has lost up to {lost} notifications that it accepted")
            progress.dropped += lost
            progress.last_loss = time.time()
        if lane in self._retrying_lanes:
            self._retrying_lanes.remove(lane)
            if not self._retrying_lanes and progress.state == "retrying":
                progress.state = "running"
