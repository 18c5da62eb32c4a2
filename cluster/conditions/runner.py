"""The internal client that runs one named rule (condition): it subscribes durably, and publishes the rule's results.

The runner lives in a connection point and uses the same frames as the SDK. Persistence, recovery and migration
therefore work as for any durable session. A runner object lasts for one connection.

Each result is published exactly once:

* The runner receives a result only after it has been persisted together with the rule state that produced it.
* The result stays in the session's queue until its publication is acknowledged, so it is redelivered after a crash or a
  migration.
* The publication's sequence number is the result's number, and the publisher instance is stored with the session. So
  ordinary publisher deduplication drops a republished result.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, Literal, NamedTuple

import msgspec

from cluster.conditions.definition import subscription_text
from cluster.conditions.publication import ResultLimits, ResultPublication, ResultWriter
from cluster.messages import ConditionReport, Definition
from cluster.wire import columns, frames
from cluster.wire.columns import UINT32, UINT64

OF_READINGS, OF_RESULTS = 0, 1
"""The subscription id that a named rule uses: 0 if its input is readings, 1 if it is other rules' results."""
PAUSED: Final = "none"
"""The permission of the results that a paused alarm computes. They are not published."""
FRAME_RESULTS: Final = 64
FRAME_BYTES: Final = 32 << 10
"""Target payload size of one Publish frame. The last result in the frame may exceed it."""


class PublishResults(frames.Publish, frozen=True):
    """Results that are all retained, or all not. It is never encoded, so no client can send it.

    Alarms start and end in turn, so a frame for each time to live would rarely have more than two results.
    """

    times_to_live_ms: list[int] = msgspec.field(default_factory=list)  # `valid_for_ms` of each result


class QueuedResult(NamedTuple):
    """A rule's result that waits to be published. If it reports that the rule has ended, `failure` is the reason."""

    number: int  # the rule's number for the result, which becomes the publication's sequence number
    position: int  # in the durable session's queue
    publication: ResultPublication
    failure: str | None


class ConditionRunner:
    """The internal client of one named rule (condition), as a state machine: server frames in, client frames out.

    The constructor raises FilterError if the rule exceeds a limit.
    """

    def __init__(self, definition: Definition, limits: ResultLimits, frame_results: int) -> None:
        self.definition = definition
        self.report: ConditionReport | None = None
        """The rule's status, for the coordinator; None until the connection point has answered the subscription."""
        self.is_held = False
        """Whether results must wait for those of another part of the condition. Call `publish` when that ends."""
        self._text = subscription_text(definition)
        self._receives_at: Callable[[int], str] | None = None
        """For an edited condition: returns the permission under which the result with a given number was computed."""
        self._severity_at: Callable[[int], str] = lambda _: definition.severity
        self._limits = limits
        self._writers = {(definition.receives, definition.severity): ResultWriter(definition, limits)}
        self._frame_results = min(frame_results, FRAME_RESULTS)
        self._waiting: deque[QueuedResult] = deque()
        self._in_flight: deque[QueuedResult] = deque()
        self._in_flight_bytes = self._window = self._window_bytes = 0
        self._next_sequence: int | None = None
        """The sequence number required of the next publication on this connection; None before the first."""
        self._paused_position = 0
        """The queue position of the newest result, if it is from a pause and has yet to be consumed; otherwise 0."""

    @property
    def oldest(self) -> int | None:
        """The number of the oldest result that has not been acknowledged, or None."""
        queue = self._in_flight or self._waiting
        return queue[0].number if queue else None

    def use(self, definition: Definition, receives_at: Callable[[int], str], severity_at: Callable[[int], str]) -> None:
        """Follow an edit of the condition."""
        self._receives_at, self._severity_at = receives_at, severity_at
        if definition is not self.definition:
            self.definition, self._writers = definition, {}

    def _status(self, outcome: Literal["running", "failed", "lost"], reason: str = "") -> ConditionReport:
        return ConditionReport(self.definition.name, self.definition.generation, outcome, reason)

    def _writer_of(self, receives: str, severity: str) -> ResultWriter:
        if (receives, severity) not in self._writers:
            definition = msgspec.structs.replace(self.definition, receives=receives, severity=severity)
            self._writers[receives, severity] = ResultWriter(definition, self._limits)
        return self._writers[receives, severity]

    def receive(self, frame: frames.ServerFrame, now_us: int) -> list[frames.ClientFrame]:
        """Handle a frame from the connection point, and return the frames to send in reply."""
        match frame:
            case frames.Welcome():
                self._window, self._window_bytes = frame.publish_window, frame.publish_window_bytes
                if not frame.held:  # the session has no subscription yet
                    number = OF_RESULTS if self.definition.of else OF_READINGS
                    return [frames.Subscribe(1, number, self._text, "block", again=self.definition.restarted)]
                self.report = self._status("running")
            case frames.Done():
                self.report = self.report or self._status("running")
            case frames.Refused() | frames.Bye("durable"):
                self.report = self._status("failed", frame.reason)
            case frames.Notify():
                self._queue(frame, now_us)
                return self.publish()
            case frames.Acknowledged():
                self._window, self._window_bytes = frame.window, frame.window_bytes
                return [*self._consume_acknowledged(frame.upto), *self.publish()]
            case frames.Ping():
                # Reply with Settle, not Pong: Pong promises that acknowledged publications are never resent, but after
                # a crash they may be. Settle also stops a condition that is blocked by a slow subscriber from being
                # disconnected as slow itself.
                return [frames.Settle(b"", b"")]
        return []

    def _queue(self, frame: frames.Notify, now_us: int) -> None:
        for facts, position, run, payload in zip(
            frame.facts,
            columns.unpack(UINT64, frame.positions),
            columns.unpack(UINT32, frame.run),
            columns.cut(frame.payload, columns.unpack(UINT32, frame.lengths)),
            strict=True,
        ):
            # A condition that was restarted on purpose says so in its first result. Any other restart is a loss.
            if facts.what == "restarted" and not (self.definition.restarted and position == 1):
                # The rule state could not be restored, so the retained results may contradict the fresh state.
                self.report = self._status("lost")
            if self.report is not None and self.report.outcome != "running":
                return
            if not facts.number:
                continue  # "ended" is repeated on every connection, and the original result is still queued
            failure = msgspec.msgpack.decode(payload)["reason"] if facts.what == "ended" else None
            receives = self.definition.receives if self._receives_at is None else self._receives_at(facts.number)
            if receives != PAUSED:
                source, _, accepted_us = frame.runs[run]
                writer = self._writer_of(receives, self._severity_at(facts.number))
                publication = writer.write(facts, payload, accepted_us, now_us, source)
                self._waiting.append(QueuedResult(facts.number, position, publication, failure))
                self._paused_position = 0
            elif failure is None:
                self._paused_position = position
            else:
                self.report = self._status("lost")

    def publish(self) -> list[frames.ClientFrame]:
        """Return Publish frames for as many waiting results as the flow-control window allows."""
        out: list[frames.ClientFrame] = []
        while not self.is_held and (batch := self._next_batch()):
            payloads = [one.publication.payload for one in batch]
            keys = [one.publication.key for one in batch]
            out.append(
                PublishResults(
                    batch[0].number,
                    frames.ACKNOWLEDGE_MATCHED,
                    columns.pack(UINT32, map(len, payloads)),
                    b"".join(payloads),
                    batch[0].publication.valid_for_ms,
                    keys=keys if any(keys) else [],
                    times_to_live_ms=[one.publication.valid_for_ms for one in batch],
                )
            )
        if self._waiting and not self._in_flight and self._next_sequence not in (None, self._waiting[0].number):
            # The queue's quota or a pause dropped some results. Reconnect, because only a new connection may skip
            # sequence numbers.
            out.append(frames.Goodbye())
        if self._paused_position and self.oldest is None:
            out.append(frames.Consumed(self._paused_position))
            self._paused_position = 0
        return out

    def _next_batch(self) -> list[QueuedResult]:
        """Take the next batch of consecutive results that are all retained or all not, and mark them as in flight."""
        batch: list[QueuedResult] = []
        batch_bytes = 0
        while self._waiting and len(batch) < self._frame_results and batch_bytes < FRAME_BYTES:
            result = self._waiting[0]
            size = len(result.publication.payload)
            if self._next_sequence not in (None, result.number) or not self._has_credit(size):
                break
            if batch and bool(result.publication.valid_for_ms) != bool(batch[0].publication.valid_for_ms):
                break
            batch.append(result)
            batch_bytes += size
            self._in_flight.append(self._waiting.popleft())
            self._in_flight_bytes += size
            self._next_sequence = result.number + 1
        return batch

    def _has_credit(self, size: int) -> bool:
        fits = not self._in_flight or self._in_flight_bytes + size <= self._window_bytes
        return fits and len(self._in_flight) < self._window

    def _consume_acknowledged(self, upto: int) -> list[frames.ClientFrame]:
        position = 0
        while self._in_flight and self._in_flight[0].number <= upto:
            result = self._in_flight.popleft()
            self._in_flight_bytes -= len(result.publication.payload)
            if result.failure is None:
                position = result.position
            else:
                # Leave this result in the queue, so that the failure is reported again after a crash.
                self.report = self._status("failed", result.failure)
        return [frames.Consumed(position)] if position else []
