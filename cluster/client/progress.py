"""Track the batches of one `publish_many` call until all are acknowledged."""

import asyncio
import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import Self

from cluster.client.channel import Channel
from cluster.client.core.publishing import Offer
from cluster.errors import OverloadedError, RejectedError
from cluster.wire.frames import ACKNOWLEDGE_NONE, OVERLOADED


class Progress:
    """`async with` waits for the acknowledgements, and makes any error state which rows were published."""

    def __init__(self, channel: Channel, level: int, valid_for_ms: int) -> None:
        self._channel = channel
        self._level = level
        self._valid_for_ms = valid_for_ms
        self._unsettled = 0
        self._lost = False
        self._has_timed_out = False
        self._waiter: asyncio.Future[None] | None = None
        self._waits_for: Callable[[], bool] = lambda: True
        self._rejected: list[tuple[int, int, str]] = []
        """The row, the sequence number and the reason of each publication that the cluster rejected."""
        self._acknowledged = 0
        """The number of rows in completely acknowledged batches."""
        self.count = 0

    async def add(self, packed: list[bytes], key: str = "", original: bytes = b"") -> Offer:
        """Submit a batch, and wait until it has sequence numbers. All its publications get the replacing key `key`."""
        channel = self._channel
        channel.check_open()
        changed = partial(self._changed, self.count)
        offer = Offer(packed, self._level, changed, self._valid_for_ms, time.time_ns() // 1000, key, original)
        self.count += len(packed)
        if channel.protocol.publishing.offer(offer):
            if not offer.settled:
                self._unsettled += 1
            channel.flush_publications()
            return offer
        self._unsettled += 1
        try:
            await self._wait(lambda: offer.first_sequence > 0)
        except BaseException:
            self._unsettled -= 1
            self.count -= 0 if offer.first_sequence else len(packed)
            channel.withdraw(offer)
            raise
        return offer

    async def settle(self) -> None:
        """Wait until every submitted batch is acknowledged, if an acknowledgement was requested."""
        await self._wait(lambda: self._unsettled == 0 or self._has_timed_out)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            if error is None or isinstance(error, Exception):  # a cancelled call does not wait
                await self.settle()
        except BaseException as failure:
            self._annotate(failure)
            raise
        rows = {row: reason for row, _, reason in sorted(self._rejected)}
        if isinstance(error, RejectedError):
            error.rows, error.published = rows | {self.count: error.reason}, self.count - len(rows)
            error.args = (f"{error.reason} (row {self.count}; {self._summary()})",)
        elif error is not None:
            self._annotate(error)
        elif rows:
            row, sequence, first = min(self._rejected)
            reason = f"{len(rows)} of {self.count} publications, the first: {first}" if len(rows) > 1 else first
            error = rejected(sequence, reason, overloaded=first.startswith(OVERLOADED))
            error.rows, error.published = rows, self.count - len(rows)
            error.args = (f"{reason} (row {row}; the other {error.published} rows were published)",)
            raise error

    def _annotate(self, error: BaseException) -> None:
        if self._has_timed_out and isinstance(error, TimeoutError):  # the message alone must say what was sent
            error.args = (f"{error} ({self._summary()})",)
        else:
            error.add_note(self._summary())

    def _summary(self) -> str:
        text = f"the first {self._acknowledged} rows were published"
        if self._level == ACKNOWLEDGE_NONE:
            text = f"the first {self.count} rows were queued for sending"
        elif self.count > self._acknowledged:
            text += f", and the next {self.count - self._acknowledged} may have been"
        return text + (f", except {len(self._rejected)} that the cluster rejected" if self._rejected else "")

    async def _wait(self, condition: Callable[[], bool]) -> None:
        publishing, seconds = self._channel.protocol.publishing, self._channel.timeout_s
        while not condition():
            if self._lost:
                raise self._channel.closed_error()
            self._waits_for = condition
            self._waiter = asyncio.get_running_loop().create_future()
            acknowledged = publishing.acknowledged
            try:
                async with contextlib.nullcontext() if seconds is None else asyncio.timeout(seconds):
                    await self._waiter
            except TimeoutError:
                if publishing.acknowledged == acknowledged:  # otherwise the broker is only slow
                    self._has_timed_out = True
                    raise TimeoutError(f"no reply from the broker within {seconds:g} s") from None

    def _changed(self, first_row: int, offer: Offer) -> None:
        if offer.settled:
            self._unsettled -= 1
            self._acknowledged += len(offer.packed)
            self._rejected += [(first_row + one - offer.first_sequence, one, reason) for one, reason in offer.rejected]
        self._lost = self._lost or offer.lost
        waiter = self._waiter
        if waiter is not None and not waiter.done() and (self._lost or self._waits_for()):
            waiter.set_result(None)


def rejected(sequence: int, reason: str, *, overloaded: bool = False) -> RejectedError:
    kind = OverloadedError if overloaded or reason.startswith(OVERLOADED) else RejectedError
    return kind(reason, sequence=sequence)
