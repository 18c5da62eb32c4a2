"""The client for programs without an event loop: the same names, each call waits.

The asynchronous client runs in a thread of its own, so heartbeats are answered and publications acknowledged while
the program does something else. Everything here may be called from any thread; a stream is for one reader at a time.

Crossing from thread to thread costs some 50 µs, so things cross in batches: a stream takes all that is queued at
once and hands it out piece by piece, and `publish_many` packs in the caller's thread and passes on whatever has
gathered while the last batch was taken. A durable session still acknowledges each notification by itself: the
stream reports to the loop what it has handed out, without waiting.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import deque
from collections.abc import Iterable, Mapping
from concurrent.futures import CancelledError
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar

from cluster.client.address import DEFAULT_URL, Connector
from cluster.client.attributes import AttributePacker, Limits, Value
from cluster.client.client import Client, Leftover, connect
from cluster.client.credentials import Password
from cluster.client.loop_thread import Crossing, LoopThread, closed
from cluster.client.notification import Notification
from cluster.client.publisher import Acknowledge
from cluster.client.signatures import with_rule_keywords
from cluster.client.streams import Initial, Policy, Stream, Subscription, SubscriptionGroup
from cluster.client.tls import FilePath
from cluster.duration import Duration, seconds_of
from cluster.errors import ConnectionLostError
from cluster.wire.frames import DefinedCondition

if TYPE_CHECKING:
    from typing import Self, Unpack

    from cluster.folding.keywords import AnyRuleKeywords
    from cluster.language import Fit
    from cluster.language.filter import FilterLike

T = TypeVar("T")
StreamT = TypeVar("StreamT", bound=Stream)

TAKE_MAX = 256
"""Notifications that a stream takes over at once. Outside a durable session they count as consumed from then on."""


def connect_sync(
    url: str = DEFAULT_URL,
    *,
    user: str | None = None,
    password: Password | None = None,
    ca: FilePath | None = None,
    certificate: tuple[FilePath, FilePath] | None = None,
    server_name: str | None = None,
    client_id: str | None = None,
    receive_window: int = 4096,
    reconnect: bool = True,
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
) -> BlockingClient:
    """Connect to a cluster and return the client; also for `with connect_sync(...) as client:`.

    Arguments and errors as `connect`; the connector runs in the client's thread.
    """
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
    )
    thread = LoopThread()
    try:

        async def start() -> Client:
            return await client

        return BlockingClient(thread.run(start()), thread)
    except BaseException:
        thread.stop()
        raise


class BlockingClient:
    """`Client` for programs without an event loop, made by `connect_sync`. `Client` says what each method promises."""

    def __init__(self, client: Client, thread: LoopThread) -> None:
        self._client = client
        self._thread = thread

    @property
    def client_id(self) -> str:
        """The name that subscribers see as the publisher."""
        return self._client.client_id

    @property
    def url(self) -> str:
        """Where to connect the next time; see `Client.url`."""
        return self._client.url

    @property
    def instance(self) -> int:
        """The number that tells this run of the publisher from others of the same client_id."""
        return self._client.instance

    @property
    def acknowledged(self) -> int:
        """The number up to which every publication has its answer."""
        return self._client.acknowledged

    @property
    def connected(self) -> bool:
        """Whether there is a connection at this moment."""
        return self._client.connected

    @property
    def closed(self) -> bool:
        """Whether the client has ended, on purpose or not."""
        return self._client.closed

    @property
    def reconnections(self) -> int:
        """How many times the connection was renewed."""
        return self._client.reconnections

    @property
    def durable(self) -> bool:
        """Whether the session outlives the connection."""
        return self._client.durable

    @property
    def sessions_lost(self) -> int:
        """Durable sessions that had ended when this client came again; see `Client.sessions_lost`."""
        return self._client.sessions_lost

    @property
    def resumed(self) -> bool:
        """Whether the broker already had the durable session; see `Client.resumed`."""
        return self._client.resumed

    @property
    def held(self) -> Mapping[int, str]:
        """Subscriptions that an earlier program has left behind: id -> filter; see `Client.held`."""
        return self._client.held

    def take_up(self, id: int) -> BlockingSubscription:
        """Return one of the subscriptions in `held`; see `Client.take_up`."""
        return BlockingSubscription(self._thread, self._thread.run(self._client.take_up(id)))

    def ack(self, notification: Notification, *, upto: bool = False) -> None:
        """Acknowledge a notification of a durable session; see `Notification.ack`."""
        self._thread.run(notification.ack(upto=upto))

    def refuse(self, notification: Notification) -> None:
        """Ask for a notification of a durable session again; see `Notification.refuse`."""
        self._thread.run(notification.refuse())

    @property
    def limits(self) -> Limits:
        """What a publication may be."""
        return self._client.limits

    @property
    def unacknowledged(self) -> int:
        """Publications that have a number and no answer yet."""
        return self._client.unacknowledged

    @property
    def rejected(self) -> int:
        """Publications that the cluster refused."""
        return self._client.rejected

    @property
    def dropped(self) -> Mapping[str, int]:
        """Distinct notifications that the broker dropped as this client did not keep up, by reason."""
        return self._client.dropped

    @property
    def disconnections(self) -> Mapping[str, int]:
        """How often the broker ended the connection on purpose, by code; see `Client.disconnections`."""
        return self._client.disconnections

    @property
    def not_kept(self) -> int:
        """Publications with `valid_for` for which the cluster had no room; see `Client.not_kept`."""
        return self._client.not_kept

    def publish(
        self, attributes: Mapping[str, Any], *, ack: Acknowledge = "matched", valid_for: Duration = 0, key: str = ""
    ) -> int:
        """Publish one reading and return its sequence; see `Client.publish`."""
        return self._thread.run(self._client.publish(attributes, ack=ack, valid_for=valid_for, key=key))

    def unpublish(
        self, sequence: int | None = None, *, instance: int | Literal["any"] | None = None, key: str | None = None
    ) -> None:
        """End the validity of a publication; see `Client.unpublish`."""
        self._thread.run(self._client.unpublish(sequence, instance=instance, key=key))

    def publish_many(
        self, publications: Iterable[Mapping[str, Any]], *, ack: Acknowledge = "matched", valid_for: Duration = 0
    ) -> int:
        """Publish readings one after the other; see `Client.publish_many`.

        The iterable is read in the calling thread, and may block there: what it has given is sent meanwhile.
        """
        packer = AttributePacker(self._client.limits)
        crossing = Crossing()
        future = self._thread.submit(self._client._publish_packed(crossing.batches(), ack, valid_for))
        future.add_done_callback(lambda _: crossing.abandon())
        try:
            for attributes in publications:
                if not crossing.put(packer.pack(attributes)):
                    break  # the other end has failed; its error is the result
        except Exception:
            crossing.end()
            # What came before is published all the same; that it could not be is the smaller trouble of the two.
            with contextlib.suppress(CancelledError):
                future.exception()
            raise
        except BaseException:
            future.cancel()
            raise
        crossing.end()
        try:
            return future.result()
        except CancelledError:
            raise closed() from None
        except BaseException:
            future.cancel()
            raise

    @with_rule_keywords
    def subscribe(
        self, filter: FilterLike = "true", *, policy: Policy = "block", initial: Initial = "none", **rule: Any
    ) -> BlockingSubscription:
        """Open a subscription; see `Client.subscribe`."""
        opened = self._thread.run(self._client.subscribe(filter, policy=policy, initial=initial, **rule))
        return BlockingSubscription(self._thread, opened)

    @property
    def context(self) -> Mapping[str, Value]:
        """The values of `$names` that are in force."""
        return self._client.context

    def set_context(self, values: Mapping[str, Value] | None = None, /, **named: Value) -> None:
        """Set values of `$names` for all subscriptions in one step; see `Client.set_context`."""
        self._thread.run(self._client.set_context(values, **named))

    def define(
        self,
        name: str,
        filter: FilterLike = "true",
        *,
        of: str | Iterable[str] = (),
        replace: bool = False,
        **rule: Unpack[AnyRuleKeywords],
    ) -> DefinedCondition:
        """Have the cluster run a rule and publish its results; see `Client.define`."""
        return self._thread.run(self._client.define(name, filter, of=of, replace=replace, **rule))

    def undefine(self, name: str) -> None:
        """Remove a condition; see `Client.undefine`."""
        self._thread.run(self._client.undefine(name))

    def conditions(self) -> list[DefinedCondition]:
        """Return the conditions and shared rules; see `Client.conditions`."""
        return self._thread.run(self._client.conditions())

    def fit(self, id: int) -> Fit:
        """Return whether a subscription can match what is published; see `Client.fit`."""
        return self._thread.run(self._client.fit(id))

    def close_held(self) -> None:
        """Close what earlier programs have left and this one has not opened; see `Client.close_held`."""
        self._thread.run(self._client.close_held())

    def subscribe_many(
        self, filters: Iterable[FilterLike], *, policy: Policy = "block", initial: Initial = "none"
    ) -> BlockingSubscriptionGroup:
        """Open many subscriptions with one stream; see `Client.subscribe_many`."""
        group = self._thread.run(self._client.subscribe_many(list(filters), policy=policy, initial=initial))
        return BlockingSubscriptionGroup(self._thread, group)

    def notifications(self) -> BlockingStream[Stream]:
        """Open the stream of everything that this client receives; see `Client.notifications`."""

        async def open_stream() -> Stream:
            return self._client.notifications()

        return BlockingStream(self._thread, self._thread.run(open_stream()))

    def close(self, timeout_s: Duration = 5.0, *, end_session: bool = False) -> None:
        """Leave; see `Client.close`. Ends the client's thread. Closing again does nothing."""
        try:
            self._thread.run(self._client.close(timeout_s, end_session=end_session))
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


class BlockingStream(Generic[StreamT]):
    """An iterator over notifications; each step waits for one. One reader at a time.

    Ends after `close`, of it or of the client; raises as `Stream` does.
    """

    def __init__(self, thread: LoopThread, stream: StreamT) -> None:
        self._thread = thread
        self._stream = stream
        self._taken: deque[Notification] = deque()
        self._unreported: deque[Notification] = deque()
        """Notifications of a durable session that the program got, until the loop has recorded that."""
        self._report_due = False

    @property
    def dropped(self) -> Mapping[str, int]:
        """Notifications that the broker dropped because they were not read in time, by reason; see `Stream.dropped`."""
        return self._stream.dropped

    @property
    def closed(self) -> bool:
        """Whether the stream has ended; something may still be queued."""
        return self._stream.closed

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Notification:
        notification = self.get()
        if notification is None:
            raise StopIteration
        return notification

    def get(self, timeout_s: Duration | None = None) -> Notification | None:
        """Return the next notification; None at the end of the stream.

        Raises: TimeoutError when nothing comes within timeout_s; nothing is lost by it.
        """
        if not self._taken:
            seconds = None if timeout_s is None else seconds_of(timeout_s, "timeout_s")
            try:
                self._taken.extend(self._thread.run(self._take(seconds)))
            except ConnectionLostError:
                if not self._thread.stopped:
                    raise
                # The loop is gone; what it had queued is read without it.
                self._thread.stop()
                self._taken.extend(self._stream._rest())
        if not self._taken:
            return None
        notification = self._taken.popleft()
        if notification.position:
            self._hand(notification)
        return notification

    def _hand(self, notification: Notification) -> None:
        """Have the loop record that the program gets this notification, before any later call of the program."""
        self._unreported.append(notification)
        if self._report_due and not notification.redelivered:
            return
        self._report_due = True
        with contextlib.suppress(ConnectionLostError):  # the client is closed, so the notification comes again
            if notification.redelivered:
                self._thread.run(self._report())  # the broker must know before the program can crash on it
            else:
                self._thread.submit(self._report())

    async def _report(self) -> None:
        self._report_due = False
        while self._unreported:
            self._stream._came_back()
            self._stream._hand((self._unreported.popleft(),))

    def close(self) -> None:
        """End the stream and throw away what is queued."""
        unread = [notification for notification in self._taken if notification.position]
        self._taken.clear()

        async def close_stream() -> None:
            self._stream._queue.extendleft(reversed(unread))  # they still hold their credit
            await self._stream.close()

        try:
            self._thread.run(close_stream())
        except ConnectionLostError:
            return  # the client is closed, and the stream with it

    async def _take(self, timeout_s: float | None) -> list[Notification]:
        async with asyncio.timeout(timeout_s):
            return await self._stream._take_out(TAKE_MAX)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"Blocking{self._stream!r}"


class BlockingSubscription(BlockingStream[Subscription]):
    """The twin of `Subscription`."""

    @property
    def id(self) -> int:
        """The client's own number of the subscription."""
        return self._stream.id

    @property
    def filter(self) -> str:
        """The filter in force, as text."""
        return self._stream.filter

    @property
    def policy(self) -> Policy:
        """What the broker does when this stream is not read in time."""
        return self._stream.policy

    def caught_up(self) -> list[Notification]:
        """Return everything that `initial="valid"` brings, once it has come; see `Subscription.caught_up`."""
        self._taken.extend(self._thread.run(self._stream.caught_up()))
        valid = []
        while self._taken and self._taken[0].initial:
            valid.append(self._taken.popleft())
        return valid

    def current(self) -> None:
        """Have the rule tell anew what holds now; see `Subscription.current`."""
        self._thread.run(self._stream.current())

    def update(self, filter: FilterLike) -> None:
        """Replace the filter in one step; see `Subscription.update`."""
        self._thread.run(self._stream.update(filter))


class BlockingSubscriptionGroup(BlockingStream[SubscriptionGroup]):
    """The twin of `SubscriptionGroup`."""

    @property
    def ids(self) -> tuple[int, ...]:
        """The client's own numbers of the subscriptions, in the order of the filters given."""
        return self._stream.ids

    @property
    def filters(self) -> tuple[str, ...]:
        """The filters as text, in the order given."""
        return self._stream.filters

    @property
    def policy(self) -> Policy:
        """What the broker does when this stream is not read in time."""
        return self._stream.policy
