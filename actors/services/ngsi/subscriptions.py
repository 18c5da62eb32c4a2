"""Holds the NGSI subscriptions, stores them in the cluster, and assigns them to queues.

Subscriptions with the same owner, service and endpoint share a queue, because each queue is a durable session and a
connection point has only a limited number of those. A queue is opened before its first subscription takes effect, and
is deleted with its last one. A *trigger* is a subscription with its state at run time (`cluster/ngsi/triggers.py`).
"""

import asyncio
import contextlib
import hashlib
import logging
import secrets
from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from actors.broker.storage.ngsi_key import NGSI_KEY
from actors.services.ngsi.encryption import SubscriptionCipher
from actors.services.ngsi.queue import Queue
from actors.services.ngsi.storage import Storage
from actors.services.sinks.urls import AllowedUrls
from actors.services.web.api.logins import Caller
from cluster.config import Config
from cluster.errors import ConfigError, KittiwakeError
from cluster.helpers.turns import Turn
from cluster.ngsi.changes import Change
from cluster.ngsi.entity import Entity
from cluster.ngsi.errors import NgsiError
from cluster.ngsi.notification import example_url
from cluster.ngsi.publication import SUBSCRIPTION, may_read
from cluster.ngsi.subscription import Subscription, parse_definition
from cluster.ngsi.syntax import date_at
from cluster.ngsi.triggers import Trigger, Triggers
from cluster.users.document import LISTED
from cluster.users.gate import Gate
from cluster.users.permission import Permission

log = logging.getLogger("kittiwake")


class Subscriptions:
    """The subscriptions of all services.

    Args:
        gate: Provides the current permissions of the subscriptions' owners.
        key: The secret with which the stored subscriptions are encrypted.
    """

    def __init__(self, config: Config, storage: Storage, gate: Gate, key: bytes) -> None:
        self.config = config
        self.storage = storage
        self.allowed = AllowedUrls(config.ngsi.endpoints)
        self.triggers = Triggers()
        self._gate = gate
        self._users_version = 0
        self._cipher = SubscriptionCipher(key)
        self._queues: dict[str, Queue] = {}
        self._deactivated: list[Trigger] = []  # those whose new status has yet to be stored
        self._changing = asyncio.Lock()

    async def load(self, *, discard_unreadable: bool) -> None:
        """Load the subscriptions and open their queues. Raises ConfigError if the key does not fit some of them."""
        records = dict(map(self._cipher.decrypt, await self.storage.load(SUBSCRIPTION)))
        unreadable = [id for id, one in records.items() if one is None]
        if unreadable and not discard_unreadable:
            raise ConfigError(
                f"{NGSI_KEY} does not decrypt {len(unreadable):,} of the stored subscriptions: restore the key from a "
                "backup, or delete those subscriptions with `kittiwake ngsi --discard-unreadable`"
            )
        await asyncio.gather(*(self.storage.delete(_key(id)) for id in unreadable))
        stored = [one for one in records.values() if one is not None]
        for subscription in sorted(stored, key=lambda one: one.created_us):
            self.triggers.put(Trigger(subscription, is_stored=True))
        self._queues = {name: Queue(name, self) for name in {name for one in stored for name in one.queues}}
        await asyncio.gather(*(queue.open() for queue in self._queues.values()))

    async def close(self) -> None:
        await asyncio.gather(*(queue.close() for queue in self._queues.values()))

    def visible(self, permission: Permission, service: str) -> list[Trigger]:
        """Return the subscriptions of a service that the user may see and change, oldest first."""
        return [one for one in self.triggers.by_id.values() if self._is_visible(one.subscription, permission, service)]

    def get(self, permission: Permission, service: str, id: str) -> Trigger:
        trigger = self.triggers.by_id.get(id)
        if trigger is None or not self._is_visible(trigger.subscription, permission, service):
            raise NgsiError(f"there is no subscription {id[:64]!r} in this service", "NotFound")
        return trigger

    def shown(self, trigger: Trigger) -> dict[str, Any]:
        """Return a subscription with its statistics, as the API shows it."""
        shown = trigger.subscription.shown(date_at(self.storage.now_us()))
        shown["notification"] |= trigger.statistics.fields
        if lost := sum(self._queues[name].lost for name in trigger.subscription.queues):
            shown["notification"]["lost"] = lost
        return shown

    async def create(self, caller: Caller, service: str, paths: tuple[str, ...], body: object) -> str:
        """Create a subscription, and return its id."""
        permission, definition = caller.permission, parse_definition(body)
        if permission.receives == "none":
            raise NgsiError("permission: this user receives nothing", "Forbidden")
        async with self._changing:
            limit = permission.limits.subscriptions
            if limit is not None and len(self._owned(permission.user)) >= limit:
                raise NgsiError(f"this user has {limit} subscriptions, the role's limit", "NoResourcesAvailable")
            id, now_us = secrets.token_hex(12), self.storage.now_us()
            subscription = Subscription(id, service, paths, permission.user, caller.guest, now_us, definition)
            await self._put(replace(subscription, identity=permission.identity), None)
        return id

    async def update(self, permission: Permission, service: str, id: str, body: object) -> None:
        async with self._changing:
            former = self.get(permission, service, id)
            definition = former.subscription.definition
            if not former.is_active:
                definition = replace(definition, status="inactive")
            await self._put(replace(former.subscription, definition=parse_definition(body, definition)), former)
            for name in former.subscription.queues:
                self._queues[name].retry_now()

    async def delete(self, permission: Permission, service: str, id: str) -> None:
        """Delete a subscription. Its queued notifications are not sent."""
        async with self._changing:
            await self._delete(self.get(permission, service, id).subscription)

    async def follow_users(self) -> None:
        """Delete the subscriptions of removed users, if the users have changed."""
        if (version := self._gate.version) == self._users_version:
            return
        async with self._changing:
            for one in [one.subscription for one in self.triggers.by_id.values() if self._is_orphan(one.subscription)]:
                await self._delete(one)
                log.warning("subscription %s is deleted, because its owner %r was removed", one.id, one.owner)
        self._users_version = version

    async def _delete(self, subscription: Subscription) -> None:
        await self.storage.verify()
        await self.storage.delete(_key(subscription.id))
        self.triggers.remove(subscription.id)
        await self._delete_unused(subscription)

    def _is_visible(self, subscription: Subscription, permission: Permission, service: str) -> bool:
        """Users see their own subscriptions. A user who may publish and receive everything sees all."""
        is_own = subscription.owner == permission.user and not self._is_orphan(subscription)
        return subscription.service == service and (is_own or _is_operator(permission))

    def _is_orphan(self, subscription: Subscription) -> bool:
        # Earlier releases stored no identity.
        identity = subscription.identity or (LISTED if subscription.guest is None else "")
        return self._gate.has_removed(subscription.owner, identity)

    def _permission_of(self, subscription: Subscription) -> Permission | None:
        """Return the owner's current permission, and never that of a new user with the same name."""
        return None if self._is_orphan(subscription) else self._gate.permission(subscription.owner, subscription.guest)

    async def _put(self, subscription: Subscription, former: Trigger | None) -> None:
        try:
            self.allowed.check(example_url(subscription.definition.notification.endpoint))
        except ConfigError as error:
            raise NgsiError(f"notification URL: {error}; see the setting ngsi.endpoints") from None
        trigger = Trigger(subscription, former)
        self.triggers.check_capacity(trigger)
        await self.storage.verify()
        name = self._queue_for(subscription)
        # The first queue takes new notifications. The earlier queues stay, because they may still hold some.
        trigger.subscription = replace(subscription, queues=tuple(dict.fromkeys((name, *subscription.queues))))
        try:
            if name not in self._queues:
                await self._open_queue(name, subscription)
            await self._store(trigger.subscription)
            self.triggers.put(trigger)
        except NgsiError:
            await self._delete_unused(trigger.subscription)
            raise

    def _queue_for(self, subscription: Subscription) -> str:
        """Return the queue for new notifications. A subscription that has a queue to itself keeps it, and its order."""
        endpoint = subscription.definition.notification.endpoint
        others = [one for one in self._owned(subscription.owner) if one.id != subscription.id]
        if subscription.queues and all(one.queues[0] != subscription.queues[0] for one in others):
            return subscription.queues[0]
        same_endpoint = (
            one.queues[0]
            for one in others
            if one.service == subscription.service and one.definition.notification.endpoint == endpoint
        )
        # The name's prefix stands for the owner, who thereby gets its own share of the durable sessions (`sharer_of`).
        prefix = hashlib.sha256(subscription.owner.encode()).hexdigest()[:8]
        return next(same_endpoint, f"{prefix}.{secrets.token_hex(6)}")

    async def _open_queue(self, name: str, subscription: Subscription) -> None:
        permission = self._permission_of(subscription)
        limit = None if permission is None else permission.limits.durable_sessions
        queue_count = len({queue for one in self._owned(subscription.owner) for queue in one.queues})
        if limit is not None and queue_count >= limit:
            raise NgsiError(f"this user has {limit} endpoints, the role's durable_sessions", "NoResourcesAvailable")
        self._queues[name] = Queue(name, self)
        try:
            await self._queues[name].open()
        except KittiwakeError as error:
            is_at_share = subscription.owner and getattr(error, "code", "") == "durable"
            code = "NoResourcesAvailable" if is_at_share else "ServiceUnavailable"
            raise NgsiError(f"no queue can be opened for this endpoint: {error}", code) from error

    async def _delete_unused(self, subscription: Subscription) -> None:
        used = {name for one in self._owned(subscription.owner) for name in one.queues}
        for name in (self._queues.keys() & subscription.queues) - used:
            await self._queues.pop(name).close(delete=True)

    async def _store(self, subscription: Subscription) -> None:
        record = {SUBSCRIPTION: self._cipher.encrypt(subscription)}
        await self.storage.put(_key(subscription.id), record, user=subscription.owner)

    def _owned(self, user: str) -> list[Subscription]:
        return [one.subscription for one in self.triggers.by_id.values() if one.subscription.owner == user]

    def may_receive(self, trigger: Trigger, entity: Entity, known: dict[str, bool] | None = None) -> bool:
        """Return whether the subscription's owner may read the entity now. `known` keeps the answers by filter."""
        subscription = trigger.subscription
        permission = self._permission_of(subscription)
        if permission is None:
            trigger.statistics.record_failure("the subscription's owner can no longer log in", self.storage.now_us())
            return False
        known = {} if known is None else known
        if permission.receives not in known:
            known[permission.receives] = may_read(permission, entity)
        return known[permission.receives]

    async def matching(self, change: Change, now_us: int, turn: Turn) -> list[Trigger]:
        """Return the subscriptions that want the change, and whose owners may read the entity."""
        triggers, entity = [], change.entity
        known: dict[str, bool] = {}
        for trigger in self.triggers.candidates(entity):
            await turn.wait()
            is_wanted = trigger.is_armed(now_us) and trigger.wants(change)
            if is_wanted and self.may_receive(trigger, entity, known) and trigger.matches(entity, now_us):
                triggers.append(trigger)
        return triggers

    @contextlib.contextmanager
    def triggered(
        self, matching: list[Trigger], change: Change, before: Entity, now_us: int
    ) -> Iterator[tuple[Change, list[Subscription]]]:
        """Provide the change to publish, and the subscriptions that it triggers. They are rearmed if the block fails.

        The previous values stay in the change only if a subscription asks for them, and may read the former entity.
        """
        due = [one for one in matching if one.is_armed(now_us)]  # another change may have fired them meanwhile
        asking = [one for one in due if "previousValue" in one.subscription.definition.notification.metadata]
        if not asking or not all(self.may_receive(one, before) for one in asking):
            change = replace(change, previous={})
        fired_us = [one.fired_us for one in due]
        for trigger in due:
            trigger.fire(now_us)
        try:
            yield change, [one.subscription for one in due]
        except NgsiError:
            for trigger, earlier_us in zip(due, fired_us, strict=True):
                trigger.fired_us, trigger.is_active = earlier_us, True
            raise
        self._deactivated += [one for one in due if not one.is_active]

    async def deactivate(self, trigger: Trigger, reason: str) -> None:
        if trigger.is_active:
            log.warning("subscription %s is now inactive: %s", trigger.subscription.id, reason)
            trigger.is_active = False
            self._deactivated.append(trigger)
            await asyncio.shield(self.store_deactivated())

    async def store_deactivated(self) -> None:
        """Store the status of the subscriptions that have become inactive on their own."""
        while self._deactivated:
            trigger = self._deactivated.pop()
            async with self._changing:
                former = trigger.subscription
                if self.triggers.by_id.get(former.id) is trigger:  # otherwise it was updated or deleted meanwhile
                    trigger.subscription = replace(former, definition=replace(former.definition, status="inactive"))
                    await self._store(trigger.subscription)


def _key(id: str) -> str:
    return f"ngsi#subscription#{id}"


def _is_operator(permission: Permission) -> bool:
    return permission.unrestricted_publish and permission.unrestricted_receive
