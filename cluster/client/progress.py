"""Track the batches of one `publish_many` call until all are acknowledged."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from cluster.client.channel import Channel
from cluster.client.core.publishing import Offer
from cluster.errors import OverloadedError, RejectedError
from cluster.wire.frames import OVERLOADED


class Progress:
    def __init__(self, channel: Channel, level: int, valid_for_ms: int) -> None:
        self._channel = channel
        self._level = level
        self._valid_for_ms = valid_for_ms
        self._unsettled = 0
        self._lost = False
        self._waiter: asyncio.Future[None] | None = None
        self._waits_for: Callable[[], bool] = lambda: True
        self._rejected: list[tuple[int, str]] = []
        self.count = 0

    async def add(self, packed: list[bytes], key: str = "", original: bytes = b"") -> Offer:
        """Submit a batch, and wait until it has sequence numbers. All its publications get the replacing key `key`."""
        channel = self._channel
        channel.check_open()
        offer = Offer(packed, self._level, self._changed, self._valid_for_ms, time.time_ns() // 1000, key, original)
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
            channel.withdraw(offer)
            raise
        return offer

    async def settle(self) -> None:
        """Wait until every submitted batch is acknowledged, if an acknowledgement was requested."""
        await self._wait(lambda: self._unsettled == 0)

    def raise_rejected(self) -> None:
        """Raise RejectedError for the first rejected publication, if there is one."""
        if self._rejected:
            sequence, reason = self._rejected[0]
            if len(self._rejected) > 1:
                reason = f"{len(self._rejected)} of {self.count} publications, the first: {reason}"
            raise rejected(sequence, reason, overloaded=self._rejected[0][1].startswith(OVERLOADED))

    async def _wait(self, condition: Callable[[], bool]) -> None:
        while not condition():
            if self._lost:
                raise self._channel.closed_error()
            self._waits_for = condition
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter

    def _changed(self, offer: Offer) -> None:
        if offer.settled:
            self._unsettled -= 1
            self._rejected += offer.rejected
        self._lost = self._lost or offer.lost
        waiter = self._waiter
        if waiter is not None and not waiter.done() and (self._lost or self._waits_for()):
            waiter.set_result(None)


def rejected(sequence: int, reason: str, *, overloaded: bool = False) -> RejectedError:
    kind = OverloadedError if overloaded or reason.startswith(OVERLOADED) else RejectedError
    return kind(reason, sequence=sequence)
