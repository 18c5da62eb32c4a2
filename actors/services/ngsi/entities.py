"""Holds all entities in memory, and serialises the changes of each.

A change holds the lock of its entity id from reading the entity until the cluster has acknowledged the publication.
That one publication stores the entity and queues its notifications, so a crash cannot separate the two. Queries see
only acknowledged changes.
"""

import asyncio
import heapq
import weakref
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from actors.services.ngsi.storage import Storage
from actors.services.ngsi.subscriptions import Subscriptions
from cluster.connection_point.mqtt.payload_rules import topic_reader
from cluster.helpers.turns import Turn, in_turns
from cluster.ngsi.changes import Change, Update
from cluster.ngsi.entity import DEFAULT_TYPE, EXPIRES, Entity
from cluster.ngsi.errors import NgsiError
from cluster.ngsi.publication import (
    CHANGE,
    apply_as,
    decode_change,
    may_change,
    may_read,
    publication,
    replacing_key,
)
from cluster.ngsi.query import Query
from cluster.ngsi.syntax import date_at, in_paths
from cluster.users.permission import Permission

TRANSIENT_S: Final = 60.0
"""How long a deletion or a placeholder stays retained, if a crash prevents its withdrawal or replacement."""


class Target(NamedTuple):
    """The entity that a request addresses. A `type` of None, or no `paths`, matches any."""

    service: str
    paths: tuple[str, ...]
    id: str
    type: str | None

    def __str__(self) -> str:
        return self.id if self.type is None else f"{self.id} of type {self.type}"


class Entities:
    def __init__(self, storage: Storage, subscriptions: Subscriptions) -> None:
        self._storage = storage
        self._subscriptions = subscriptions
        self._payloads = topic_reader(subscriptions.config)
        self._services: dict[str, dict[str, Entity]] = {}
        """The entities of each service by key, oldest first."""
        self._by_type: dict[tuple[str, str], dict[str, Entity]] = {}  # by service and type, then by key, oldest first
        self._by_id: dict[tuple[str, str], dict[str, Entity]] = {}  # by service and id, then by key
        self._expiring: dict[str, Entity] = {}  # the entities with `dateExpires`, by key
        self._locks: weakref.WeakValueDictionary[tuple[str, str], asyncio.Lock] = weakref.WeakValueDictionary()

    async def load(self) -> None:
        changes = map(decode_change, await self._storage.load(CHANGE))
        entities = [one.entity for one in changes if one.alteration != "entityDelete"]
        for entity in sorted(entities, key=_created_us):
            self._remember(entity)

    def get(self, permission: Permission, target: Target) -> Entity:
        """Return the only entity that fits the target and that the user may read. Raises NgsiError."""
        entity = _only([one for one in self._candidates(target) if may_read(permission, one)], target)
        if entity is None:
            raise _not_found(target)
        return entity

    async def search(self, permission: Permission, service: str, query: Query, most: int | None = None) -> list[Entity]:
        """Return the entities that match and that the user may read, oldest first. Stops after `most` entities."""
        matches: list[Entity] = []
        async for entity in in_turns(self._searched(service, query)):
            if len(matches) == most:
                break
            if may_read(permission, entity) and query.matches(entity):
                matches.append(entity)
        return matches

    def _searched(self, service: str, query: Query) -> Iterable[Entity]:
        """Return the entities that may match, oldest first. Later changes do not affect the result."""
        if query.ids is not None:
            named = (one for id in query.ids for one in self._by_id.get((service, id), {}).values())
            return sorted(named, key=_created_us)
        if query.types is not None:
            typed = [list(self._by_type.get((service, type), {}).values()) for type in sorted(query.types)]
            return heapq.merge(*typed, key=_created_us)
        return list(self._services.get(service, {}).values())

    async def change(
        self,
        permission: Permission,
        target: Target,
        update_for: Callable[[Entity], Update],
        correlator: str,
        *,
        creates: bool = False,
        turn: Turn | None = None,
    ) -> tuple[Change | None, list[str]]:
        """Change an entity, and return the change and the skipped attributes. Calls for one entity keep their order.

        Args:
            target: Has exactly one service path.
            update_for: Returns the update, given the current entity. A new entity has a `created_us` of 0.
            creates: Whether to create the entity if it does not exist.
            turn: The time slice on the event loop that the changes of one request share.
        """
        turn = turn or Turn()
        async with self._locks.setdefault((target.service, target.id), asyncio.Lock()):
            await turn.wait()
            await self._storage.verify()
            entity = self._entity_to_change(permission, target, creates)
            update, now_us = update_for(entity), self._storage.now_us()
            change, skipped = apply_as(permission, self._payloads, entity, update, now_us)
            if change is not None:
                await self._publish(replace(change, correlator=correlator), entity, permission.user, now_us, turn)
            return change, skipped

    def _entity_to_change(self, permission: Permission, target: Target, creates: bool) -> Entity:
        candidates = self._candidates(target)
        known = [one for one in candidates if may_read(permission, one) or may_change(permission, one)]
        entity = _only(known, target)
        if entity is None:
            if not creates:
                raise _not_found(target)
            new = Entity(target.service, target.paths[0], target.type or DEFAULT_TYPE, target.id, {})
            # The entity may exist although this user cannot see it. It must then be refused, not overwritten.
            entity = next((one for one in candidates if one.type == new.type), new)
        if entity.created_us and not may_change(permission, entity):
            raise NgsiError(f"permission: this user may not change the entity {target}", "Forbidden")
        return entity

    async def _publish(self, change: Change, before: Entity, user: str, now_us: int, turn: Turn) -> None:
        entity, key = change.entity, replacing_key(change.entity)
        matching = await self._subscriptions.matching(change, now_us, turn)
        with self._subscriptions.triggered(matching, change, before, now_us) as (change, notified):
            if change.alteration == "entityDelete":
                await self._storage.put(key, publication(change, notified), TRANSIENT_S, user)
                self._discard(entity)
                await self._storage.delete(key)
            else:
                attributes = publication(change, notified)
                if notified and not before.created_us:  # a refused creation must not notify
                    await self._storage.reserve(key, TRANSIENT_S, user)
                await self._storage.put(key, attributes, user=user)
                self._remember(entity)
        await self._subscriptions.store_deactivated()

    async def expire(self) -> None:
        """Delete the entities whose `dateExpires` has passed. As in Orion, no subscription is notified."""
        now = date_at(self._storage.now_us())

        async def delete(entity: Entity) -> None:
            async with self._locks.setdefault((entity.service, entity.id), asyncio.Lock()):
                if self._expiring.get(entity.key) is entity:  # otherwise it was changed or deleted meanwhile
                    await self._storage.delete(replacing_key(entity))
                    self._discard(entity)

        due = [one for one in self._expiring.values() if one.attributes[EXPIRES].value <= now]
        await asyncio.gather(*map(delete, due[:1000]))

    def _candidates(self, target: Target) -> list[Entity]:
        named = self._by_id.get((target.service, target.id), {}).values()
        return [one for one in named if target.type in (None, one.type) and in_paths(one.path, target.paths)]

    def _remember(self, entity: Entity) -> None:
        key = entity.key
        self._services.setdefault(entity.service, {})[key] = entity
        self._by_type.setdefault((entity.service, entity.type), {})[key] = entity
        self._by_id.setdefault((entity.service, entity.id), {})[key] = entity
        if EXPIRES in entity.attributes:
            self._expiring[key] = entity
        else:
            self._expiring.pop(key, None)

    def _discard(self, entity: Entity) -> None:
        self._expiring.pop(entity.key, None)
        _remove(self._services, entity.service, entity)
        _remove(self._by_type, (entity.service, entity.type), entity)
        _remove(self._by_id, (entity.service, entity.id), entity)


def _remove[K](groups: dict[K, dict[str, Entity]], group: K, entity: Entity) -> None:
    del groups[group][entity.key]
    if not groups[group]:
        del groups[group]


def _created_us(entity: Entity) -> int:
    return entity.created_us


def _only(entities: list[Entity], target: Target) -> Entity | None:
    if len(entities) > 1:
        reason = f"{len(entities)} entities have the id {target.id}; give the type and the service path"
        raise NgsiError(reason, "TooManyResults")
    return entities[0] if entities else None


def _not_found(target: Target) -> NgsiError:
    return NgsiError(f"there is no entity {target} in this service and service path", "NotFound")
