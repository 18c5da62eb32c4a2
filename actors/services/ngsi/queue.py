"""Delivers the notifications of one endpoint from a durable session: at least once, and in order for each entity.

Each queue has its own session, task and connections, and the policy `drop_oldest`. A dead endpoint therefore delays
neither updates nor other endpoints. `sinks/consumer.py` retries, and defines what each kind of error means.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, Protocol

from actors.services.ngsi.storage import Storage
from actors.services.sinks.consumer import (
    MAX_DELIVER,
    SKIPPED,
    Consumer,
    DeliveryError,
    Destination,
    DestinationGoneError,
    InvalidError,
    Progress,
    StalledError,
    UnclearError,
    UndeliverableError,
)
from actors.services.sinks.sender import TIMEOUT_S, WebhookSender
from actors.services.sinks.urls import AllowedUrls
from cluster.client import Client, Notification
from cluster.config import Config
from cluster.errors import ConfigError
from cluster.ngsi.changes import Change
from cluster.ngsi.entity import Entity
from cluster.ngsi.errors import NgsiError
from cluster.ngsi.notification import notification_request
from cluster.ngsi.publication import CHANGE, NOTIFY, decode_change, notified_ids, queue_filter
from cluster.ngsi.triggers import Trigger, Triggers

RECEIVE_WINDOW: Final = 256
RECONNECT_S: Final = 1.0
LONGEST_TIMEOUT_S: Final = 1800.0


class SubscriptionHolder(Protocol):
    """What a queue needs from the holder of the subscriptions."""

    config: Config
    storage: Storage
    allowed: AllowedUrls
    triggers: Triggers

    def may_receive(self, trigger: Trigger, entity: Entity) -> bool: ...

    async def deactivate(self, trigger: Trigger, reason: str) -> None: ...


class Queue(Destination):
    """A durable session, and the task that sends its notifications to the current URLs of their subscriptions."""

    def __init__(self, name: str, subscriptions: SubscriptionHolder) -> None:
        self.give_up_s = subscriptions.config.ngsi.give_up_s
        self._name = name
        self._subscriptions = subscriptions
        self._sender = WebhookSender(LONGEST_TIMEOUT_S, ca=subscriptions.config.ngsi.ca)
        self._progress = Progress()
        self._client: Client | None = None
        self._consumer: Consumer | None = None
        self._task: asyncio.Task[None] | None = None
        self._sent: dict[tuple[int, float], dict[str, str]] = {}
        """For each notification that awaits a retry, by position and time: the subscriptions that the retry skips.
        Each subscription's id maps to its permanent error, or to "" if it has received the notification."""

    @property
    def lost(self) -> int:
        """The number of notifications that became dead letters or were dropped, since the server started."""
        if self._consumer is not None:
            self._consumer.refresh()
        return self._progress.dropped + self._progress.dead_letters

    async def open(self) -> None:
        """Create or resume the session, and start sending. Raises KittiwakeError."""
        await self._connect()
        self._task = asyncio.create_task(self._run())

    def retry_now(self) -> None:
        """End the backoff after a failure, by reconnecting. The broker then redelivers the waiting notifications."""
        if self._progress.state == "retrying" and self._task is not None and self._consumer is not None:
            self._task.cancel()
            self._task = asyncio.create_task(self._run(after=self._task))

    async def close(self, *, delete: bool = False) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        if self._client is not None:
            await self._client.close(end_session=delete)
        await self._sender.close()

    async def _connect(self) -> None:
        if self._client is not None:
            await self._client.close()
        self._client = client = self._subscriptions.storage.connect(
            f"/queue-{self._name}",
            durable=True,
            manual_ack=True,
            max_deliver=MAX_DELIVER,
            expires=self._subscriptions.config.durable.expires_s_max,
            receive_window=RECEIVE_WINDOW,
        )
        await client
        if not client.held:  # a resumed session has its subscription already
            # With `since`, a full queue continues from the matched output instead of dropping notifications.
            past = "" if self._subscriptions.config.output.path is None else " since now partial"
            await client.subscribe(queue_filter(self._name) + past, policy="drop_oldest")
        self._consumer = Consumer(f"queue {self._name}", client, self, self._progress)

    async def _run(self, after: asyncio.Task[None] | None = None) -> None:
        if after is not None:
            await asyncio.wait([after])
        while True:
            try:
                if self._consumer is None:
                    await self._subscriptions.storage.verify()  # a successor's session must not be taken back
                    await self._connect()
                assert self._consumer is not None
                try:
                    await self._consumer.run()
                finally:
                    self._consumer.refresh()
                    self._consumer = None
            except Exception as error:  # whatever the cause, the queue must not stop silently
                self._progress.record_failure(f"queue {self._name}", error)
            await asyncio.sleep(RECONNECT_S)

    def order_key(self, notification: Notification) -> object:
        return notification.attributes.get("id")

    async def write(self, batch: Sequence[Notification]) -> int:
        """Send a change to each subscription that it triggered. A retry skips the subscriptions that are finished."""
        (notification,) = batch
        attributes, subscriptions = notification.attributes, self._subscriptions
        if notification.publisher != subscriptions.storage.writer.client_id:
            raise InvalidError(f"{notification.publisher} is not the NGSI server")
        change = decode_change(str(attributes[CHANGE]))
        key = notification.position, notification.time
        finished = self._sent.pop(key, {})
        failure: DeliveryError | None = None
        for id in notified_ids(str(attributes[NOTIFY]), self._name):
            trigger = subscriptions.triggers.by_id.get(id)
            if id in finished or trigger is None or not subscriptions.may_receive(trigger, change.entity):
                continue
            try:
                await self._send(trigger, change)
                finished[id] = ""
            except UndeliverableError as error:
                finished[id] = f"subscription {id}: {error}"
            except DeliveryError as error:
                # Behind a proxy, one subscription's server can be down while another's works, which proves nothing.
                failure = DeliveryError(str(error)) if isinstance(error, StalledError) else error
                if not isinstance(error, UnclearError):  # otherwise the other subscriptions' handlers may work
                    break
        if failure is not None:
            self._sent[key] = finished
            if len(self._sent) > 2 * RECEIVE_WINDOW:  # the oldest has become a dead letter
                del self._sent[next(iter(self._sent))]
            raise failure
        if reason := "; ".join(filter(None, finished.values())):
            raise UndeliverableError(reason, has_progress=not all(finished.values()))
        return 1 if finished else SKIPPED

    async def _send(self, trigger: Trigger, change: Change) -> None:
        subscriptions, notify = self._subscriptions, trigger.subscription.definition.notification
        trigger.statistics.record_attempt(subscriptions.storage.now_us())
        try:
            status = await self._post(trigger, change)
        except DeliveryError as error:
            failures = trigger.statistics.record_failure(str(error), subscriptions.storage.now_us())
            is_gone = isinstance(error, DestinationGoneError)
            if is_gone or (notify.max_fails_limit and failures > notify.max_fails_limit):
                await subscriptions.deactivate(trigger, f"{failures} failures in a row; the last: {error}")
            if is_gone:  # the consumer would pause the whole queue
                raise UndeliverableError(str(error)) from error
            raise
        trigger.statistics.record_success(status, subscriptions.storage.now_us())

    async def _post(self, trigger: Trigger, change: Change) -> int:
        timeout_s = (trigger.subscription.definition.notification.endpoint.timeout or 0) / 1000 or TIMEOUT_S
        try:
            request = notification_request(trigger.subscription, change)
            url = self._subscriptions.allowed.check(request.url)
            async with asyncio.timeout(timeout_s):
                return await self._sender.post(url, request.body, request.headers, request.method)
        except TimeoutError:
            raise DeliveryError(f"{url.host}:{url.port}: no response within {timeout_s:g} s") from None
        except (ConfigError, NgsiError, ValueError) as error:  # ValueError: a header is invalid
            raise UndeliverableError(str(error)) from error
