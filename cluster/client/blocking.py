"""The blocking client, for programs without an event loop.

It runs the asyncio client in a background thread, which handles heartbeats and acknowledgements while the program does
other work. Any thread may call it, but each stream supports only one reader at a time.

A thread switch costs far more than a publication, so data crosses in batches. A stream fetches many queued
notifications at once, and readings are validated and encoded in the caller's thread. Calls that need no answer do not
wait for the event loop: publications with `ack="none"` (`core/reservation.py`), acknowledgements and a stream's reports
of what it has returned (`calls.py`), and a group member's reads (`groups/preview.py`).
"""

import asyncio
import contextlib
import inspect
import random
import weakref
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any, Literal, Self, Unpack

from cluster.client.address import OMITTED_URL, Connector
from cluster.client.blocking_source import BlockingSource
from cluster.client.client import Client, Leftover, checked_seconds, connect
from cluster.client.core.attributes import Limits, Value
from cluster.client.core.models import Publishable
from cluster.client.core.notification import Notification, checked_delay_s, checked_reason
from cluster.client.core.positions import Positions
from cluster.client.core.tables import Table, library_of, pack_rows
from cluster.client.credentials import Password
from cluster.client.decoding import BlockingDecodedStream, Columns
from cluster.client.events import ConnectionEvent
from cluster.client.loop_thread import Crossing, LoopThread
from cluster.client.publisher import Acknowledge
from cluster.client.signatures import with_rule_keywords
from cluster.client.streams import Initial, Policy, Stream, Subscription, SubscriptionGroup
from cluster.client.threads import CallbackThread
from cluster.client.tls import FilePath
from cluster.errors import ConfigError, ConnectionLostError, RejectedError
from cluster.helpers.duration import Duration, seconds_of
from cluster.interest.cards import SourceCard
from cluster.language import Fit
from cluster.language.filter import FilterLike
from cluster.language.values import ValueLike
from cluster.rules.keywords import AnyRuleKeywords
from cluster.wire.frames import DefinedCondition

TAKE_MAX = 256
"""Notifications fetched from the event loop at once, unless `take` asks for more.

Unless durable, they then count as consumed.
"""


def connect_sync(
    url: str = OMITTED_URL,
    *,
    user: str | None = None,
    password: Password | None = None,
    ca: FilePath | None = None,
    certificate: tuple[FilePath, FilePath] | None = None,
    server_name: str | None = None,
    client_id: str | None = None,
    receive_window: int = 4096,
    reconnect: bool | Literal["migrate"] = True,
    connect_timeout_s: Duration = 10.0,
    backoff_s: tuple[float, float] = (0.05, 5.0),
    durable: bool = False,
    expires: Duration | None = None,
    max_deliver: int | None = None,
    manual_ack: bool = False,
    held: Leftover = "keep",
    connector: Connector | None = None,
    rng: random.Random | None = None,
    instance: int | None = None,
    first_sequence: int = 1,
    burst: bool | None = None,
    flatten_lists: bool = False,
    wait: bool = True,
    on_connection: Callable[[ConnectionEvent], object] | None = None,
    offline_buffer: int = 0,
    timeout_s: Duration | None = None,
) -> BlockingClient:
    """Connect to a cluster and return a blocking client, for use as `with connect_sync(...) as client`.

    The arguments and exceptions are those of `connect`. A custom `connector` runs in the client's background thread.
    `on_connection` must be a plain function. It runs in another thread, and may call the client.

    Args:
        timeout_s: How long a call waits for the broker before it raises TimeoutError; `publish_many` waits that long
            without progress. None sets no limit. The limit does not apply to waiting for notifications.
    """
    if on_connection is not None and (inspect.iscoroutinefunction(on_connection) or not callable(on_connection)):
        raise ConfigError(f"on_connection is {on_connection!r}, it must be a plain function")
    seconds = _timeout_s(timeout_s)
    client = connect(
        url,
        user=user,
        password=password,
        ca=ca,
        certificate=certificate,
        server_name=server_name,
        client_id=client_id,
        receive_window=receive_window,
        reconnect=reconnect,
        connect_timeout_s=connect_timeout_s,
        backoff_s=backoff_s,
        durable=durable,
        expires=expires,
        max_deliver=max_deliver,
        manual_ack=manual_ack,
        held=held,
        connector=connector,
        rng=rng,
        instance=instance,
        first_sequence=first_sequence,
        burst=burst,
        flatten_lists=flatten_lists,
        wait=wait,
        on_connection=None if on_connection is None else lambda event: callbacks.call(lambda: on_connection(event)),
        offline_buffer=offline_buffer,
    )
    client._channel.timeout_s = seconds
    thread = LoopThread(seconds)
    callbacks: CallbackThread = thread.callbacks  # a reference to `thread` would keep an abandoned client open
    try:
        thread.serve(client)
    except BaseException:
        thread.stop()
        raise
    return BlockingClient(client, thread)


def _timeout_s(timeout: Duration | None) -> float | None:
    if timeout is None:
        return None
    if (seconds := checked_seconds(timeout, "timeout_s", may_be_infinite=True)) < 0:
        raise ConfigError(f"timeout_s is {timeout}, it must not be negative")
    return seconds


def _settle_unless_over(positions: Positions, settle: Callable[[], None]) -> None:
    """Treat a posted call as lost in flight if its session has ended since. The program's next call raises that."""
    if positions.over is None:
        settle()


class BlockingClient:
    """A thread-safe, blocking version of `Client`, created by `connect_sync`. See `Client` for each method's
    details.
    """

    def __init__(self, client: Client, thread: LoopThread) -> None:
        self._client = client
        self._thread = thread
        self._channel = client._channel
        self._channel.reserves = thread.is_independent

    @property
    def client_id(self) -> str:
        """The client id, which subscribers see as the publisher's name."""
        return self._client.client_id

    @property
    def url(self) -> str:
        """The cluster URL for a future connection, including addresses learned from the broker; see `Client.url`."""
        return self._client.url

    @property
    def partner(self) -> str | None:
        """The URL of the partner cluster that serves this client because its own is overloaded, or None."""
        return self._client.partner

    @property
    def instance(self) -> int:
        """The number that distinguishes this run of the publisher from others with the same client id."""
        return self._client.instance

    @property
    def acknowledged(self) -> int:
        """The sequence number up to which all publications are acknowledged or rejected."""
        return self._client.acknowledged

    @property
    def connected(self) -> bool:
        """Whether the client is currently connected."""
        return self._client.connected

    @property
    def closed(self) -> bool:
        """Whether the client has ended permanently, through `close` or an error."""
        return self._client.closed

    @property
    def stopped(self) -> bool:
        """Whether `stop` has been called."""
        return self._client.stopped

    @property
    def reconnections(self) -> int:
        """The number of times that the client has reconnected."""
        return self._client.reconnections

    @property
    def durable(self) -> bool:
        """Whether the client uses a durable session."""
        return self._client.durable

    @property
    def sessions_lost(self) -> int:
        """How often the client reconnected and found that its durable session had ended; see `Client.sessions_lost`."""
        return self._client.sessions_lost

    @property
    def resumed(self) -> bool:
        """Whether the latest connection resumed an existing durable session."""
        return self._client.resumed

    @property
    def held(self) -> Mapping[int, str]:
        """The filters, by id, of durable subscriptions that an earlier program left open; see `Client.held`."""
        return self._client.held

    def take_up(self, id: int, *, keep: bool | None = None) -> BlockingSubscription:
        """Resume a durable subscription that an earlier program left open (see `held`); see `Client.take_up`."""
        return BlockingSubscription(self._thread, self._thread.run(self._client.take_up(id, keep=keep)))

    def ack(self, notification: Notification, *, upto: bool = False) -> None:
        """Acknowledge a notification of a durable session; see `Notification.ack`."""
        self._settle(notification, partial(notification._of_session().acknowledge, notification.position, upto=upto))

    def refuse(self, notification: Notification, delay: Duration = 0, *, free_slot: bool = False) -> None:
        """Request redelivery of a notification of a durable session; see `Notification.refuse`."""
        self._settle(notification, partial(notification._refuse, checked_delay_s(delay), free_slot))

    def reject(self, notification: Notification, reason: str = "") -> None:
        """Make a notification of a durable session a dead letter; see `Notification.reject`."""
        positions = notification._of_session()
        self._settle(notification, partial(positions.reject, notification.position, checked_reason(reason)))

    def _settle(self, notification: Notification, settle: Callable[[], None]) -> None:
        positions = notification._of_session()
        if positions.over is not None:
            self._thread.call(settle)  # which raises why the session has ended
        elif notification._is_suspect:
            self._thread.call(settle)  # the next one may crash the program, which must not make this one a dead letter
        else:
            self._thread.post(partial(_settle_unless_over, positions, settle))

    @property
    def limits(self) -> Limits:
        """The size limits for a publication, as announced by the broker."""
        return self._client.limits

    @property
    def unacknowledged(self) -> int:
        """The number of publications that have a sequence number and are not acknowledged yet."""
        return self._client.unacknowledged

    @property
    def rejected(self) -> int:
        """The number of publications that the cluster rejected."""
        return self._client.rejected

    @property
    def dropped(self) -> Mapping[str, int]:
        """The number of notifications dropped because this client was too slow, by reason; see `Client.dropped`."""
        return self._client.dropped

    @property
    def disconnections(self) -> Mapping[str, int]:
        """How often the broker has closed the connection, by reason code; see `Client.disconnections`."""
        return self._client.disconnections

    @property
    def not_kept(self) -> int:
        """The number of publications with `valid_for` that the cluster delivered but could not retain."""
        return self._client.not_kept

    def publish(
        self,
        attributes: Publishable,
        *,
        ack: Acknowledge = "matched",
        valid_for: Duration = 0,
        key: str = "",
        timeout_s: Duration | None = None,
    ) -> int:
        """Publish one reading and return its sequence number; see `Client.publish`.

        Raises:
            TimeoutError: `timeout_s` has passed, which defaults to that of `connect_sync`. The reading may still be
                delivered, unless the client was disconnected during the whole call.
        """
        seconds = _timeout_s(timeout_s)
        offer = self._client._offer_of(attributes, ack, valid_for, key)
        return self._channel.post(offer) or self._thread.run(self._client._send(offer), seconds)

    def unpublish(
        self, sequence: int | None = None, *, instance: int | Literal["any"] | None = None, key: str | None = None
    ) -> None:
        """Withdraw a retained message; see `Client.unpublish`."""
        self._thread.run(self._client.unpublish(sequence, instance=instance, key=key))

    def publish_many(
        self, publications: Iterable[Publishable] | Table, *, ack: Acknowledge = "matched", valid_for: Duration = 0
    ) -> int:
        """Publish readings in order and return their number; see `Client.publish_many`.

        The iterable is read in the calling thread and may block. While the iterable blocks, the client sends the items
        that were already yielded.
        """
        if library_of(publications):  # reading a table never blocks, so its rows need not cross threads one by one
            return self._thread.wait(self._client.publish_many(publications, ack=ack, valid_for=valid_for))
        crossing = Crossing()

        async def publish() -> int:
            try:
                return await self._client._publish_packed(crossing.batches(), ack, valid_for)
            finally:
                crossing.abandon()

        call = self._thread.submit(publish())
        try:
            for packed in pack_rows(publications, self._client._packer):
                if not crossing.put(packed):
                    break  # publishing has failed, and `call` holds the error
        except Exception as error:
            crossing.end(error)  # the event loop adds which rows were published
            # Wait for the earlier items to be published. The iterable's own exception takes precedence over their
            # failure, but a RejectedError must not, because its counts would be wrong.
            try:
                call.result()
            except Exception as failure:
                if isinstance(error, RejectedError) and failure is not error:
                    raise failure from error
            raise
        except BaseException:
            call.cancel()
            raise
        crossing.end()
        return call.result()

    def advertise(
        self,
        attributes: Mapping[str, Any] | None = None,
        /,
        *,
        others: bool = False,
        fresh: Duration | None = None,
        lease: Duration = 30,
        detail: bool = False,
        **named: Any,
    ) -> BlockingSource:
        """Announce the readings that a sensor can publish; see `Client.advertise`."""
        call = self._client.advertise(attributes, others=others, fresh=fresh, lease=lease, detail=detail, **named)
        return BlockingSource(self._thread, self._thread.run(call))

    @with_rule_keywords
    def subscribe(
        self,
        filter: FilterLike = "true",
        *,
        policy: Policy = "block",
        initial: Initial = "none",
        wakes: bool = True,
        keep: bool | None = None,
        **rule: Any,
    ) -> BlockingSubscription:
        """Open a subscription; see `Client.subscribe`."""
        call = self._client.subscribe(filter, policy=policy, initial=initial, wakes=wakes, keep=keep, **rule)
        return BlockingSubscription(self._thread, self._thread.run(call))

    def delete_group(self, name: str) -> bool:
        """Delete a worker group and its queue; see `Client.delete_group`."""
        return self._thread.run(self._client.delete_group(name))

    def sources(self, filter: FilterLike = "true") -> list[SourceCard]:
        """Return the announced sources that can match a filter; see `Client.sources`."""
        return self._thread.run(self._client.sources(filter).list())

    @property
    def context(self) -> Mapping[str, Value]:
        """The current values of the `$name` variables that this client's filters can use."""
        return self._client.context

    def set_context(self, values: Mapping[str, ValueLike | None] | None = None, /, **named: ValueLike | None) -> None:
        """Atomically set `$name` variables for all of this client's filters; see `Client.set_context`."""
        self._thread.run(self._client.set_context(values, **named))

    def define(
        self,
        name: str,
        filter: FilterLike = "true",
        *,
        of: str | Iterable[str] = (),
        replace: bool = False,
        severity: str | None = None,
        if_revision: str | None = None,
        place: str | None = None,
        **rule: Unpack[AnyRuleKeywords],
    ) -> DefinedCondition:
        """Define a named rule that the cluster runs; see `Client.define`."""
        return self._thread.run(
            self._client.define(
                name, filter, of=of, replace=replace, severity=severity, if_revision=if_revision, place=place, **rule
            )
        )

    def undefine(self, name: str) -> None:
        """Remove a condition (a named rule that the cluster runs); see `Client.undefine`."""
        self._thread.run(self._client.undefine(name))

    def retire(
        self, device: Mapping[str, ValueLike | None] | None = None, /, *, condition: str = "", **named: ValueLike | None
    ) -> int:
        """Delete a device's state in all rules, or in one condition; see `Client.retire`."""
        return self._thread.run(self._client.retire(device, condition=condition, **named))

    def conditions(self) -> list[DefinedCondition]:
        """List the cluster's named rules (conditions) and the rules that subscribers share; see `Client.conditions`."""
        return self._thread.run(self._client.conditions())

    def fit(self, id: int) -> Fit:
        """Check a subscription against the attributes of recent publications; see `Client.fit`."""
        return self._thread.run(self._client.fit(id))

    def close_held(self) -> None:
        """Close the durable subscriptions left by an earlier program and not resumed; see `Client.close_held`."""
        self._thread.run(self._client.close_held())

    def subscribe_many(
        self,
        filters: Iterable[FilterLike],
        *,
        policy: Policy = "block",
        initial: Initial = "none",
        wakes: bool = True,
        keep: bool | None = None,
    ) -> BlockingSubscriptionGroup:
        """Open several subscriptions that share one stream; see `Client.subscribe_many`."""
        group = self._thread.run(
            self._client.subscribe_many(list(filters), policy=policy, initial=initial, wakes=wakes, keep=keep)
        )
        return BlockingSubscriptionGroup(self._thread, group)

    def notifications(self) -> BlockingStream[Stream]:
        """Open a single stream of all notifications that this client receives; see `Client.notifications`."""

        async def open_stream() -> Stream:
            return self._client.notifications()

        return BlockingStream(self._thread, self._thread.run(open_stream()))

    def stop(self) -> None:
        """End all loops over this client's streams gracefully. Safe in a signal handler; see `Client.stop`."""
        self._client.stop()

    def close(self, timeout_s: Duration = 5.0, *, end_session: bool = False) -> None:
        """Disconnect as in `Client.close`, and stop the background thread. A second call does nothing."""
        try:
            self._thread.wait(self._client.close(timeout_s, end_session=end_session))
        except ConnectionLostError:
            return
        finally:
            self._thread.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"Blocking{self._client!r}"


class BlockingStream[StreamT: Stream]:
    """A blocking iterator over notifications, for one reader at a time.

    Iteration stops when the stream or the client is closed, and raises the same exceptions as `Stream`. `with` acts
    as `async with` does there.
    """

    def __init__(self, thread: LoopThread, stream: StreamT) -> None:
        self._thread = thread
        self._stream = stream
        self._taken = stream._inbox.fetched
        self._channel = stream._channel
        weakref.finalize(self, self._channel.call_threadsafe, stream._abandon).atexit = False

    @property
    def dropped(self) -> Mapping[str, int]:
        """The number of notifications dropped because this stream was read too slowly; see `Stream.dropped`."""
        return self._stream.dropped

    @property
    def skipped(self) -> Mapping[str, int]:
        """The number of readings that this stream's rules could not use, by reason; see `Stream.skipped`."""
        return self._stream.skipped

    @property
    def closed(self) -> bool:
        """Whether the stream has ended. An ended stream may still have queued notifications."""
        return self._stream.closed

    @property
    def pending(self) -> int:
        """The number of notifications that have arrived in the client and have not been read."""
        return self._stream.pending

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Notification:
        notification = self.get()
        if notification is None:
            raise StopIteration
        return notification

    def get(self, timeout_s: Duration | None = None) -> Notification | None:
        """Wait for the next notification and return it, or return None at the end of the stream.

        Raises:
            TimeoutError: Nothing arrived within `timeout_s`. No notification is lost.
        """
        if not self._fetch(1, timeout_s):
            return None
        notification = self._taken.popleft()
        if notification.position and self._stream._may_prefetch:
            self._hand([notification], notification.redelivered)
        return notification

    def take(self, limit: int = 1024, *, timeout_s: Duration | None = None) -> list[Notification]:
        """Wait for at least one notification, and return up to `limit`, or none at the end of the stream.

        Raises:
            TimeoutError: Nothing arrived within `timeout_s`. No notification is lost.
        """
        if limit < 1:
            raise ValueError(f"limit is {limit}, at least 1 is needed")
        if not self._fetch(limit, timeout_s):
            return []
        taken = [self._taken.popleft() for _ in range(min(limit, len(self._taken)))]
        if self._stream._may_prefetch and (durable := [one for one in taken if one.position]):
            self._hand(durable, any(notification.redelivered for notification in durable))
        return taken

    def take_columns(
        self, limit: int = 1024, *, names: Iterable[str] | None = None, timeout_s: Duration | None = None
    ) -> Columns:
        """Like `take`, but return a list of values per attribute; see `Stream.take_columns`."""
        return Columns(self.take(limit, timeout_s=timeout_s), names)

    def decoded[T](self, model: type[T]) -> BlockingDecodedStream[T]:
        """Read this stream as pairs of an instance of a class and its notification; see `Stream.decoded`."""
        return BlockingDecodedStream(model, self.take, self._channel, self._stream._inbox, self._thread.wait)

    def _fetch(self, limit: int, timeout_s: Duration | None) -> bool:
        """Wait until `_taken` has a notification for the reader. Return False at the end of the stream."""
        if self._stream._is_cut_off:
            return False
        if self._taken and not self._channel.stopped:
            return True
        seconds = None if timeout_s is None else seconds_of(timeout_s, "timeout_s")
        if limit == 1 and self._thread.is_independent and (claimed := self._stream._claim()) is not None:
            self._taken.append(claimed)
            self._hand([claimed], redelivered=False)
            return True
        try:
            self._thread.wait(self._take(limit, seconds))
        except ConnectionLostError:
            if not self._thread.stopped:
                raise
            # The event loop has stopped, so read its remaining queue directly.
            self._thread.stop()
            self._taken.extend(self._stream._rest())
        return bool(self._taken) and not self._channel.stopped

    def _hand(self, notifications: list[Notification], redelivered: bool) -> None:
        """Inform the event loop that the program received these notifications, before it handles any later call."""
        report = partial(self._stream._hand_next, notifications)
        with contextlib.suppress(ConnectionLostError):  # after a close, the broker redelivers the notifications
            if redelivered:
                self._thread.call(report)  # wait, because processing them may crash the program again
            else:
                self._thread.post(report)

    def close(self) -> None:
        """Close the stream, and discard its queued notifications unless it was opened with `keep=True`.

        In a durable session, leaving the `with` block without this call keeps them.
        """
        self._end(self._stream.close)

    async def _take(self, limit: int, timeout_s: float | None) -> None:
        # Fetch what was reported in advance first. Otherwise a slow reader's buffer would grow with each fetch.
        ahead = self._stream._delivery.reported - self._stream._delivery.taken
        if self._stream._may_prefetch:
            limit = max(limit, ahead if 0 < ahead < TAKE_MAX else TAKE_MAX)
        async with asyncio.timeout(timeout_s):
            taken = await self._stream._prefetch(limit)
        self._taken.extend(taken)
        # The read after a redelivery must report its acknowledgement before it returns.
        if limit == 1 and taken and not taken[0].redelivered and self._thread.is_independent:
            self._stream._preview(TAKE_MAX)

    def __enter__(self) -> Self:
        self._stream._is_in_block = True
        return self

    def __exit__(self, *exception: object) -> None:
        self._end(lambda: self._stream.__aexit__(*exception))

    def _end(self, end: Callable[[], Awaitable[None]]) -> None:
        async def close_stream() -> None:
            self._stream._unfetch()
            await end()

        try:
            self._thread.run(close_stream())
        except ConnectionLostError:
            self._taken.clear()  # closing the client has already closed the stream

    def __repr__(self) -> str:
        return f"Blocking{self._stream!r}"


class BlockingSubscription(BlockingStream[Subscription]):
    """The blocking version of `Subscription`."""

    @property
    def id(self) -> int:
        """The subscription's id within this client."""
        return self._stream.id

    @property
    def filter(self) -> str:
        """The text of the current filter."""
        return self._stream.filter

    @property
    def policy(self) -> Policy:
        """The slow-consumer policy of this stream."""
        return self._stream.policy

    @property
    def selected(self) -> list[SourceCard]:
        """The sources that a subscription with `sources=` currently keeps awake."""
        return self._stream.selected

    def caught_up(self) -> list[Notification]:
        """Wait for the retained messages of `initial="valid"` and return them; see `Subscription.caught_up`."""
        self._taken.extend(self._thread.wait(self._stream.caught_up()))
        valid = []
        while self._taken and self._taken[0].initial:
            valid.append(self._taken.popleft())
        return valid

    def retire(self, device: Mapping[str, ValueLike | None] | None = None, /, **named: ValueLike | None) -> bool:
        """Delete a device's state in this subscription's rule; see `Subscription.retire`."""
        return self._thread.run(self._stream.retire(device, **named))

    def awake(self, timeout: Duration = 40) -> None:
        """Block until every announced source sends what this subscription matches; see `Subscription.awake`."""
        self._thread.wait(self._stream.awake(timeout))

    def current(self) -> None:
        """Ask the subscription's rule to resend its state, such as active alarms; see `Subscription.current`."""
        self._thread.run(self._stream.current())

    def fit(self) -> Fit:
        """Check the filter against the attributes of recent publications; see `Subscription.fit`."""
        return self._thread.run(self._stream.fit())

    def update(self, filter: FilterLike) -> None:
        """Atomically replace the filter; see `Subscription.update`."""
        self._thread.run(self._stream.update(filter))


class BlockingSubscriptionGroup(BlockingStream[SubscriptionGroup]):
    """The blocking version of `SubscriptionGroup`."""

    @property
    def ids(self) -> tuple[int, ...]:
        """The subscription ids, in the order of the filters."""
        return self._stream.ids

    @property
    def filters(self) -> tuple[str, ...]:
        """The filters as text, in the order in which they were given."""
        return self._stream.filters

    @property
    def policy(self) -> Policy:
        """The slow-consumer policy of this stream."""
        return self._stream.policy
