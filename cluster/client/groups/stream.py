"""The subscription that `subscribe(group=...)` returns."""

import weakref
from collections.abc import Sequence
from typing import NoReturn, Self, cast

from cluster.client.abandonment import weakly
from cluster.client.channel import Channel
from cluster.client.connection import ClientConnection
from cluster.client.core.notification import Notification
from cluster.client.groups.member import Member
from cluster.client.groups.options import GroupOptions
from cluster.client.streams import Policy, Subscription
from cluster.errors import KittiwakeError, RefusedError


class MemberSubscription(Subscription):
    """A member's share of a worker group. Closing it, or dropping the last reference to it, leaves the group."""

    _may_prefetch = False  # a partition can be taken away between any two notifications

    def __init__(self, channel: Channel, connection: ClientConnection, options: GroupOptions) -> None:
        super().__init__(channel, {}, cast(Policy, options.partition.policy))
        self._numbers, self._filters, self._group = (0,), [options.filter], options.name
        self._member = Member(
            channel, connection, options, self._inbox.dropped, weakly(self._wake), weakly(self._ended)
        )
        weakref.finalize(self, channel.call_threadsafe, self._member.leave).atexit = False

    async def _join(self) -> Self:
        try:
            await self._member.joined.wait()
        except BaseException:
            self._member.leave()
            raise
        if self._end is not None:
            raise self._end if isinstance(self._end, KittiwakeError) else self._channel.closed_error()
        return self

    def _ended(self, error: KittiwakeError) -> None:
        self._finish("closed" if error.code == "closed" else error)

    @property
    def pending(self) -> int:
        return self._member.pending

    async def __anext__(self) -> Notification:
        if taken := await self._take_out(1):
            return taken[0]
        raise StopAsyncIteration

    async def _take_out(self, limit: int) -> list[Notification]:
        if self._end is None:
            self._channel.check_loop()
        if not self._inbox.fetched:  # a blocking stream does not return what it has fetched during a stop
            self._member.acknowledge_handed()
        await self._yield_after_turn()
        self._member.open_reads += 1
        try:
            while self._channel.stopped or not (taken := self._member.take(limit)):
                await self._arrival()
        except StopAsyncIteration:
            return []
        finally:
            self._member.open_reads -= 1
        self._begin_turn()
        return taken

    def _preview(self, limit: int) -> None:
        self._member.preview(limit)

    def _claim(self) -> Notification | None:
        return self._member.claim()

    def _hand_next(self, notifications: Sequence[Notification]) -> None:
        self._member.record_read(notifications[0])

    def _hand(self, notifications: object) -> None:
        """Do nothing, because `Member.take` has recorded them."""

    async def close(self) -> None:
        """Leave the group. This acknowledges nothing, because another task may have failed in its handler."""
        if self._end is None:
            self._channel.check_loop()
            self._member.leave()
            self._finish("closed")
        self._queue.clear()

    async def __aexit__(self, *exception: object) -> None:
        await self.close()  # the queue belongs to the group, so unlike a durable subscription nothing must be kept

    async def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise RefusedError(f"a member of group {self._group!r} can only read and close its subscription", code="group")

    update = caught_up = awake = current = retire = fit = _refuse

    def __repr__(self) -> str:
        return f"Subscription(group={self._group!r}, filter={self.filter!r}, partitions={sorted(self._member.readers)})"
