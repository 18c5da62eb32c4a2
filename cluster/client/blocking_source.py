"""The blocking version of a source (`source.py`)."""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Self

from cluster.client.core.models import Publishable
from cluster.client.loop_thread import LoopThread
from cluster.client.publisher import Acknowledge
from cluster.client.source import Interest, Source
from cluster.errors import ConnectionLostError
from cluster.helpers.duration import Duration, seconds_of


class BlockingSource:
    """The blocking version of `Source`. Iterating over it yields the current `Interest`, and then each change."""

    def __init__(self, thread: LoopThread, source: Source) -> None:
        self._thread = thread
        self._source = source

    @property
    def interest(self) -> Interest:
        """The interest in this source's readings right now."""
        return self._source.interest if self._thread.is_running else Interest()

    @property
    def wanted(self) -> bool:
        """Whether a subscription may want this source's readings right now."""
        return self.interest.wanted

    @property
    def withheld(self) -> int:
        """The number of readings that `publish` did not send, because no subscription wanted them."""
        return self._source.withheld

    @property
    def closed(self) -> bool:
        """Whether the source or its client has been closed."""
        return self._source.closed

    def until_wanted(self, timeout_s: Duration | None = None) -> None:
        """Block until the source is wanted; see `Source.until_wanted`. Raises TimeoutError after `timeout_s`."""
        seconds = None if timeout_s is None else seconds_of(timeout_s, "timeout_s")

        async def wait() -> None:
            async with asyncio.timeout(seconds):
                await self._source.until_wanted()

        self._thread.wait(wait())

    def publish(
        self,
        attributes: Publishable | None = None,
        /,
        *,
        ack: Acknowledge = "matched",
        valid_for: Duration = 0,
        key: str = "",
        **named: Any,
    ) -> int | None:
        """Publish a reading if it is wanted, and return its sequence number or None; see `Source.publish`."""
        self._thread.check_running()
        self._source._raise_if_closed()
        offer = self._source._offer_if_wanted(attributes, named, ack, valid_for, key)
        if offer is None:
            return None
        return self._source._channel.post(offer) or self._thread.run(self._source._client._send(offer))

    def move(self, attributes: Mapping[str, Any] | None = None, /, **named: Any) -> None:
        """Change some announced attributes; see `Source.move`."""
        self._thread.run(self._source.move(attributes, **named))

    def describe(self, details: Mapping[str, Any] | None = None, /, **named: Any) -> None:
        """Report values about the source itself, such as its battery level; see `Source.describe`."""
        self._thread.run(self._source.describe(details, **named))

    def close(self) -> None:
        """Withdraw the announcement. A second call does nothing."""
        with suppress(ConnectionLostError):
            self._thread.run(self._source.close())

    def __iter__(self) -> Iterator[Interest]:
        last = None
        try:
            while (last := self._thread.wait(self._source._next(last))) is not None:
                yield last
        except ConnectionLostError as error:
            if error.code != "closed":
                raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"BlockingSource({self._source._frame.filter!r})"
