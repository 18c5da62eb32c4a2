"""Read a stream as instances of the application's class, or as columns.

A notification that does not fit the class is skipped, counted and logged, and becomes a dead letter if it is durable.
Raising instead would let any publisher end the program, and a durable session would do so again after each restart.
"""

import contextlib
import time
from collections.abc import Callable, Coroutine, Iterable
from itertools import chain
from typing import Any, Self

from cluster.client.channel import Channel
from cluster.client.core.inbox import Inbox
from cluster.client.core.models import decoder_of
from cluster.client.core.notification import Notification
from cluster.client.notices import LOG
from cluster.errors import ConnectionLostError, DecodeError, SessionError
from cluster.helpers.duration import Duration, seconds_of

UNDECODABLE = "undecodable"
"""The reason under which `dropped` counts the notifications that did not fit. The broker counts dead letters."""
LOGGED_FIRST = 10
LOG_INTERVAL_S = 10.0
"""After a stream's first LOGGED_FIRST undecodable readings, one is logged per interval."""
_TYPES: dict[str, set[type]] = {"number": {int, float}, "boolean": {bool}, "text": {str}}
"""The types of a column. Of equally frequent ones, the earlier keeps the attribute's name."""


class _Decoding[T]:
    """`take` is the method of the stream that has this channel and this inbox."""

    def __init__(self, model: type, take: Callable[..., Any], channel: Channel, inbox: Inbox) -> None:
        self._take, self._channel, self._inbox = take, channel, inbox
        self._decode = decoder_of(model)
        self._count = 0
        self._log_due_s = 0.0

    def _split(self, taken: list[Notification]) -> tuple[list[tuple[T, Notification]], dict[Notification, str]]:
        """Return the decoded notifications, and the reason for each durable one that must be rejected."""
        decoded, reasons = [], {}
        for notification in taken:
            try:
                decoded.append((self._decode(notification.attributes), notification))
            except DecodeError as error:
                self._report(notification, error)
                if notification.position:
                    reasons[notification] = str(error)
        return decoded, reasons

    def _report(self, notification: Notification, error: DecodeError) -> None:
        protocol, now_s = self._channel.protocol, time.monotonic()
        if not notification.position:
            protocol.delivery.dropped[UNDECODABLE] += 1
            self._inbox.dropped[UNDECODABLE] += 1
        count = self._count = self._count + 1
        if count <= LOGGED_FIRST or now_s >= self._log_due_s or notification.what not in ("reading", "report"):
            self._log_due_s = now_s + LOG_INTERVAL_S
            outcome = "rejected as a dead letter" if notification.position else "skipped"
            text = "%s: %.500s; %s (%d so far): %.500r"
            LOG.warning(text, protocol.client_id, error, outcome, count, notification)


async def _reject(reasons: dict[Notification, str]) -> None:
    for notification, reason in reasons.items():
        # If the client has ended, the session's next reader gets the notification, and rejects it.
        with contextlib.suppress(ConnectionLostError, SessionError):
            await notification.reject(reason)


class DecodedStream[T](_Decoding[T]):
    """An asynchronous iterator over pairs of an instance and its notification, as returned by `Stream.decoded`."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[T, Notification]:
        if decoded := await self.take(1):
            return decoded[0]
        raise StopAsyncIteration

    async def take(self, limit: int = 1024) -> list[tuple[T, Notification]]:
        """Wait for at least one pair, and return up to `limit`, or none at the end of the stream."""
        while taken := await self._take(limit):
            decoded, reasons = self._split(taken)
            await _reject(reasons)
            if decoded:
                return decoded
        return []


class BlockingDecodedStream[T](_Decoding[T]):
    """The blocking version of `DecodedStream`."""

    def __init__(
        self,
        model: type,
        take: Callable[..., Any],
        channel: Channel,
        inbox: Inbox,
        wait: Callable[[Coroutine[Any, Any, None]], None],
    ) -> None:
        super().__init__(model, take, channel, inbox)
        self._wait = wait

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> tuple[T, Notification]:
        return next(iter(self.take(1)))

    def get(self, timeout_s: Duration | None = None) -> tuple[T, Notification] | None:
        """Wait for the next pair, or return None at the end of the stream. Raises TimeoutError after `timeout_s`."""
        return next(iter(self.take(1, timeout_s=timeout_s)), None)

    def take(self, limit: int = 1024, *, timeout_s: Duration | None = None) -> list[tuple[T, Notification]]:
        """Like `DecodedStream.take`. Raises TimeoutError if nothing that fits arrives within `timeout_s`."""
        deadline_s = None if timeout_s is None else time.monotonic() + seconds_of(timeout_s, "timeout_s")
        while taken := self._take(limit, timeout_s=timeout_s):
            decoded, reasons = self._split(taken)
            if reasons:
                with contextlib.suppress(ConnectionLostError):
                    self._wait(_reject(reasons))  # or the next read could acknowledge them first
            if decoded:
                return decoded
            timeout_s = None if deadline_s is None else max(0.0, deadline_s - time.monotonic())
        return []


class Columns(dict[str, list[Any]]):
    """A list of values per attribute, with None for gaps. pandas, Polars and Arrow build a table from it.

    It is false only at the end of the stream. Each column has one type. If an attribute has several, its column has the
    most frequent, and the other values are in columns such as `no2 (text)`, `station (number)` or `door (boolean)`.

    Attributes:
        notifications: The notification of each row.
    """

    def __init__(self, notifications: list[Notification], names: Iterable[str] | None = None) -> None:
        self.notifications = notifications
        rows = [one.attributes for one in notifications]
        names = [names] if isinstance(names, str) else names
        wanted = dict.fromkeys(chain.from_iterable(rows) if names is None else names)
        for name in wanted:
            (_, self[name]), *others = _by_type([row.get(name) for row in rows])
            for kind, values in others:
                other_name = name
                while other_name in wanted or other_name in self:
                    other_name += f" ({kind})"
                self[other_name] = values

    def __bool__(self) -> bool:
        return bool(self.notifications)


def _by_type(values: list[Any]) -> list[tuple[str, list[Any]]]:
    """Divide values into columns of one type each, which Polars and Arrow require. The fullest comes first."""
    types = set(map(type, values))
    if {int, float} <= types:  # devices send 20 for 20.0
        values = [float(one) if type(one) is int and float(one) == one else one for one in values]
    present = [kind for kind, own in _TYPES.items() if own & types]
    if len(present) < 2:
        return [("", values)]
    columns = [(kind, [one if type(one) in _TYPES[kind] else None for one in values]) for kind in present]
    return sorted(columns, key=lambda column: column[1].count(None))
