"""What a client offers to publishers.

Cancelling any call is safe. A publication that has no number yet is not sent, one that has a number is sent; either way
no number is left out.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterable, Iterable, Iterator, Mapping
from typing import Any, Literal

from cluster.client.attributes import AttributePacker
from cluster.client.channel import Channel
from cluster.client.progress import Progress, rejected
from cluster.client.publishing import CHUNK_BYTES_MAX, CHUNK_COUNT_MAX, Offer
from cluster.duration import Duration, seconds_of
from cluster.errors import RefusedError
from cluster.wire.frames import (
    ACKNOWLEDGE_MATCHED,
    ACKNOWLEDGE_NONE,
    ACKNOWLEDGE_STORED,
    KEY_BYTES,
    UNTIL_UNPUBLISHED,
)

WHOLE_BATCH_WINDOW = 256
"""From this window on, which a new connection has, `publish_many` reads whole batches. So short lists that are
published side by side don't mix. With a smaller window the client is being slowed down, and reads less ahead."""

Acknowledge = Literal["none", "matched", "stored"]
_LEVELS: dict[str, int] = {"none": ACKNOWLEDGE_NONE, "matched": ACKNOWLEDGE_MATCHED, "stored": ACKNOWLEDGE_STORED}


class PublishingClient:
    """Publishes readings, and ends the validity of earlier ones."""

    _channel: Channel
    _packer: AttributePacker

    async def publish(
        self, attributes: Mapping[str, Any], *, ack: Acknowledge = "matched", valid_for: Duration = 0, key: str = ""
    ) -> int:
        """Publish one reading; return its sequence, by which `unpublish` knows it.

        Shape:   name -> bool, int, float, str or None; nested mappings are flattened with dots.
        Returns: with "matched", when it is matched and handed to every connection point with a subscriber for it.
                 With "stored", when it is also in the cluster's matched output, on disk; one that nobody subscribes to
                 is only there with `output.all`.
                 With "none", when there was room in the window; it is then written next.
        valid_for: how long (seconds, "10m", a timedelta) it is also given to new subscriptions with initial="valid";
                 math.inf for until it is unpublished, 0 for not at all. Rounded to milliseconds. What is sent again, as
                 it was not acknowledged, is valid for so long from then on.
        key:     with valid_for: it replaces the valid publication with the same key, whoever published that, wherever.
                 There is one at a time. RejectedError if this user may not publish the one that is valid.
        Waits:   while the window is used up or the connection is renewed.
        Raises:  RejectedError for what can't be published; mostly before anything is sent, else by the cluster. Also
                 if it was delivered, but there was no room to keep it as valid. With "none" what the cluster refuses
                 is only counted (`rejected`, `not_kept`). ValueError for a bad argument.
                 With "stored": OverloadedError where the disk has no room: it was delivered, and is not stored;
                 RefusedError where the cluster has no matched output.
                 ConnectionLostError when the client has ended: the publication may have been delivered or not.
        """
        level = self._check_level(ack)
        valid_for_ms = _valid_for_ms(valid_for)
        if key:
            self._check_key(key)
            if not valid_for_ms:
                raise ValueError(f"key is {key!r}, and the publication is not to stay valid: give valid_for as well")
        packed = self._packer.pack(attributes)
        channel = self._channel
        channel.check_open()
        offer = Offer((packed,), level, None, valid_for_ms, time.time_ns() // 1000, key)
        if channel.protocol.publishing.offer(offer):
            channel.flush_publications()
            if level == ACKNOWLEDGE_NONE:
                return offer.first_sequence
        future = asyncio.get_running_loop().create_future()

        def changed(offer: Offer) -> None:
            if (offer.settled or offer.lost) and not future.done():
                future.set_result(None)

        offer.changed = changed
        try:
            await future
        except asyncio.CancelledError:
            channel.withdraw(offer)
            raise
        if offer.lost:
            raise channel.closed_error()
        if offer.rejected:
            raise rejected(*offer.rejected[0])
        return offer.first_sequence

    def _check_level(self, ack: str) -> int:
        level = _level(ack)
        welcome = self._channel.protocol.welcome
        if level == ACKNOWLEDGE_STORED and welcome is not None and not welcome.stores:
            raise RefusedError("ack is 'stored', and this cluster has no matched output (output.path)", code="stored")
        return level

    def _check_key(self, key: str) -> None:
        """Refuse what can be no replacing key. Raises ValueError; RefusedError for a cluster that knows none."""
        if not isinstance(key, str) or not key:
            raise ValueError(f"key is {key!r}, it must be a string that is not empty")
        try:
            size = len(key.encode())
        except UnicodeEncodeError:
            raise ValueError("key holds a lone surrogate") from None
        if size > KEY_BYTES:
            raise ValueError(f"key takes {size} bytes, the limit is {KEY_BYTES}")
        welcome = self._channel.protocol.welcome
        if welcome is not None and not welcome.replaces:
            raise RefusedError("this cluster is too old for replacing keys", code="key")

    async def unpublish(
        self, sequence: int | None = None, *, instance: int | Literal["any"] | None = None, key: str | None = None
    ) -> None:
        """End the validity of a publication of this client id; nothing happens to one that is not valid.

        sequence: as `publish` returned it. instance: of the client that published it (`Notification.instance`), "any"
                  for whichever; None for this one.
        key:      instead of a sequence: of the publication with this replacing key, whoever published it. RefusedError
                  if this user may not publish it.
        Returns:  when no connection point has it any more: a subscription opened after this is not given it. What
                  is sent again under that number afterwards, as after a lost connection, is not valid either.
        Raises:   ConnectionLostError when the client has ended. Cancelling this does not take it back.
        """
        self._channel.check_open()
        if key is not None:
            if sequence is not None or instance is not None:
                raise ValueError("unpublish takes a sequence, or a key")
            self._check_key(key)
        elif sequence is None or not 0 < sequence < 1 << 62:
            raise ValueError(f"sequence is {sequence}, it must be one that publish has returned")
        own = self._channel.protocol.instance if instance is None else instance
        requests = self._channel.protocol.requests
        await self._channel.call(requests.unpublish(None if own == "any" else own, sequence or 0, key=key or ""))

    async def publish_many(
        self,
        publications: Iterable[Mapping[str, Any]] | AsyncIterable[Mapping[str, Any]],
        *,
        ack: Acknowledge = "matched",
        valid_for: Duration = 0,
    ) -> int:
        """Publish readings one after the other without waiting for each; return how many.

        valid_for: of each, as in `publish`.
        An ordinary iterable is read in batches, as fast as the window allows; an asynchronous one is read one by one,
        and what it has given is sent whenever it waits.
        Returns: as `publish`, when that is so for all of them.
        Raises:  RejectedError: from here at the first that can't be published, which ends the reading; from
                 the cluster at the end, for the first one refused, saying how many were. What the iterable raises
                 passes through. In all these cases everything before is published.
                 ConnectionLostError when the client has ended.
        """
        progress = Progress(self._channel, self._check_level(ack), _valid_for_ms(valid_for))
        try:
            if isinstance(publications, AsyncIterable):
                async for attributes in publications:
                    await progress.add([self._packer.pack(attributes)])
            else:
                iterator = iter(publications)
                more = True
                while more:
                    batch, more, trouble = self._pack_batch(iterator)
                    if batch:
                        await progress.add(batch)
                    if trouble is not None:
                        raise trouble
                    # A window that never fills would keep the answers from being read.
                    await asyncio.sleep(0)
        except Exception:
            await progress.settle()
            raise
        await progress.settle()
        progress.raise_rejected()
        return progress.count

    def _pack_batch(self, publications: Iterator[Mapping[str, Any]]) -> tuple[list[bytes], bool, Exception | None]:
        """Return one frame's worth, whether there may be more, and what went wrong after it."""
        publishing = self._channel.protocol.publishing
        room = CHUNK_COUNT_MAX if publishing.window >= WHOLE_BATCH_WINDOW else max(1, publishing.window // 4)
        room_bytes = min(CHUNK_BYTES_MAX, max(1, publishing.window_bytes // 4))
        pack = self._packer.pack
        batch: list[bytes] = []
        try:
            for attributes in publications:
                packed = pack(attributes)
                batch.append(packed)
                room_bytes -= len(packed)
                if len(batch) >= room or room_bytes <= 0:
                    return batch, True, None
        except Exception as error:
            return batch, False, error
        return batch, False, None

    async def _publish_packed(
        self, batches: AsyncIterable[list[bytes]], ack: Acknowledge, valid_for: Duration = 0
    ) -> int:
        """As publish_many, for publications that were packed elsewhere."""
        progress = Progress(self._channel, self._check_level(ack), _valid_for_ms(valid_for))
        async for batch in batches:
            await progress.add(batch)
        await progress.settle()
        progress.raise_rejected()
        return progress.count


def _level(ack: str) -> int:
    level = _LEVELS.get(ack)
    if level is None:
        raise ValueError(f"ack is {ack!r}, it must be one of {', '.join(map(repr, _LEVELS))}")
    return level


def _valid_for_ms(duration: Duration) -> int:
    seconds = seconds_of(duration, "valid_for")
    if seconds == math.inf:
        return UNTIL_UNPUBLISHED
    if not 0 <= seconds < 1 << 40:
        raise ValueError(f"valid_for is {seconds!r}, it must be a number of seconds, or math.inf for until unpublished")
    return max(round(seconds * 1000), 1) if seconds else 0
