"""The client that runs one condition: it holds a durable subscription with the rule, and publishes what that tells.

It lives inside a connection point and speaks the frames of the SDK. So the state on disk, the recovery and the move to
another connection point are those of any durable session. A runner lasts for one connection.

Each result is published exactly once:

* A result reaches the runner only when it is on disk, together with the state that it follows from.
* It stays in the session's queue until its publication is acknowledged; after a crash or a move it comes again.
* Its sequence as a publication is its number, and the publisher's instance is kept with the session. So a result that
  is published again is a double like that of any publisher, and is left out.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

import msgspec

from cluster.conditions.definition import subscription_text
from cluster.conditions.publication import ResultLimits, ResultPublication, ResultWriter
from cluster.messages import ConditionReport, Definition
from cluster.wire import columns, frames
from cluster.wire.columns import UINT32, UINT64

OF_READINGS, OF_RESULTS = 0, 1
"""The number of a condition's subscription says what it takes. So that is known of a session from disk."""
TIME_BITS: Final = 36
FRAME_RESULTS: Final = 64
FRAME_BYTES: Final = 32 << 10
"""In one Publish frame, as far as the last result does not go over it."""


def new_instance(generation: int, now_us: int) -> int:
    """Return the publisher's instance for a new session of a condition.

    The time is in it for subscribers that outlive a cluster's data: they would take the new results for doubles.
    """
    return generation << TIME_BITS | now_us // 1000 % (1 << TIME_BITS)


def generation_of(instance: int) -> int:
    """Return the generation of the definition for which `new_instance` has made an instance."""
    return instance >> TIME_BITS


class QueuedResult(NamedTuple):
    """A result in the session's queue. failure: if it says that the rule has ended, why."""

    number: int
    position: int
    publication: ResultPublication
    failure: str | None


class ConditionRunner:
    """Takes the frames of the connection point, and returns those of the condition. Raises FilterError when made.

    report:     what the coordinator is to know of the condition; None before its subscription is answered.
    _waiting:   results that are not published. _underway: those that are, and are not acknowledged.
    _following: the sequence that the next publication on this connection must have; None before the first.
    """

    def __init__(self, definition: Definition, limits: ResultLimits, frame_results: int) -> None:
        self.definition = definition
        self.report: ConditionReport | None = None
        self._text = subscription_text(definition)
        self._writer = ResultWriter(definition, limits)
        self._frame_results = min(frame_results, FRAME_RESULTS)
        self._waiting: deque[QueuedResult] = deque()
        self._underway: deque[QueuedResult] = deque()
        self._underway_bytes = self._window = self._window_bytes = 0
        self._following: int | None = None

    def receive(self, frame: frames.ServerFrame, now_us: int) -> list[frames.ClientFrame]:
        """Take a frame; return the frames to send in answer."""
        name, generation = self.definition.name, self.definition.generation
        match frame:
            case frames.Welcome():
                self._window, self._window_bytes = frame.publish_window, frame.publish_window_bytes
                if not frame.held:
                    number = OF_RESULTS if self.definition.of else OF_READINGS
                    return [frames.Subscribe(1, number, self._text, "block", again=self.definition.restarted)]
                self.report = ConditionReport(name, generation, "running")
            case frames.Done():
                self.report = self.report or ConditionReport(name, generation, "running")
            case frames.Refused() | frames.Bye("durable"):
                self.report = ConditionReport(name, generation, "failed", frame.reason)
            case frames.Notify():
                self._queue(frame, now_us)
                return self._publish()
            case frames.Acknowledged():
                self._window, self._window_bytes = frame.window, frame.window_bytes
                return [*self._settle(frame.upto), *self._publish()]
            case frames.Ping():
                # Not Pong, which promises that nothing acknowledged is sent again: after a crash it may be.
                # Settle also keeps a condition that waits for a slow subscriber from being ended as slow itself.
                return [frames.Settle(b"", b"")]
            case _:
                pass
        return []

    def _queue(self, frame: frames.Notify, now_us: int) -> None:
        for facts, position, run, payload in zip(
            frame.facts,
            columns.unpack(UINT64, frame.positions),
            columns.unpack(UINT32, frame.run),
            columns.cut(frame.payload, columns.unpack(UINT32, frame.lengths)),
            strict=True,
        ):
            if facts.what == "restarted" and not (self.definition.restarted and position == 1):
                # The rule's state could not be restored, and the results that are valid would contradict the new one.
                self.report = ConditionReport(self.definition.name, self.definition.generation, "lost")
            if self.report is not None and self.report.outcome != "running":
                return
            if not facts.number:
                continue  # each connection is told again that the rule has ended; the first such result is still queued
            publication = self._writer.write(facts, payload, frame.runs[run][2], now_us)
            failure = msgspec.msgpack.decode(payload)["reason"] if facts.what == "ended" else None
            self._waiting.append(QueuedResult(facts.number, position, publication, failure))

    def _publish(self) -> list[frames.ClientFrame]:
        """Return Publish frames for as many results as there is credit for."""
        out: list[frames.ClientFrame] = []
        while batch := self._next_batch():
            payloads = [one.publication.payload for one in batch]
            keys = [one.publication.key for one in batch]
            out.append(
                frames.Publish(
                    batch[0].number,
                    frames.ACKNOWLEDGE_MATCHED,
                    columns.pack(UINT32, map(len, payloads)),
                    b"".join(payloads),
                    batch[0].publication.valid_for_ms,
                    keys=keys if any(keys) else [],
                )
            )
        if self._waiting and not self._underway and self._following not in (None, self._waiting[0].number):
            # The queue's quota has removed some results. Only a new connection may skip their sequences.
            out.append(frames.Goodbye())
        return out

    def _next_batch(self) -> list[QueuedResult]:
        """Return consecutive results that are valid for the same time, and count them as underway."""
        batch: list[QueuedResult] = []
        batch_bytes = 0
        while self._waiting and len(batch) < self._frame_results and batch_bytes < FRAME_BYTES:
            result = self._waiting[0]
            size = len(result.publication.payload)
            if self._following not in (None, result.number) or not self._has_credit(size):
                break
            if batch and result.publication.valid_for_ms != batch[0].publication.valid_for_ms:
                break
            batch.append(result)
            batch_bytes += size
            self._underway.append(self._waiting.popleft())
            self._underway_bytes += size
            self._following = result.number + 1
        return batch

    def _has_credit(self, size: int) -> bool:
        fits = not self._underway or self._underway_bytes + size <= self._window_bytes
        return fits and len(self._underway) < self._window

    def _settle(self, upto: int) -> list[frames.ClientFrame]:
        """Return the frame that removes the acknowledged results from the session's queue."""
        position = 0
        while self._underway and self._underway[0].number <= upto:
            result = self._underway.popleft()
            self._underway_bytes -= len(result.publication.payload)
            if result.failure is None:
                position = result.position
            else:
                # It stays in the queue, so that the failure is reported again after a crash.
                self.report = ConditionReport(
                    self.definition.name, self.definition.generation, "failed", result.failure
                )
        return [frames.Consumed(position)] if position else []
