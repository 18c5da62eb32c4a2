"""Finds the subscriptions that a change of an entity triggers.

The decision is made once, before the change is published, and travels in the publication. A later change of a
subscription, or a restart, therefore cannot alter which changes were notified.
"""

from typing import Any, Final

from cluster.ngsi.changes import Change
from cluster.ngsi.entity import Entity
from cluster.ngsi.errors import NgsiError
from cluster.ngsi.query import Expression, Query
from cluster.ngsi.subscription import Condition, Subscription
from cluster.ngsi.syntax import date_at
from cluster.quota import may_take

PER_ENTITY_MAX: Final = 500  # the maximum number of subscriptions that name one entity id
BY_PATTERN_MAX: Final = 1000
"""Maximum subscriptions with an id pattern in a service.

Together with PER_ENTITY_MAX, it bounds the work per change and the length of the list in the publication.
"""


class Statistics:
    """The outcome of a subscription's notifications since the server started.

    Attributes:
        fields: The statistics under their names in the API. Those without a value yet are absent.
    """

    def __init__(self) -> None:
        self.fields: dict[str, Any] = {}

    def record_attempt(self, now_us: int) -> None:
        self.fields |= {"timesSent": self.fields.get("timesSent", 0) + 1, "lastNotification": date_at(now_us)}

    def record_success(self, status: int, now_us: int) -> None:
        self.fields |= {"lastSuccess": date_at(now_us), "lastSuccessCode": status}
        self.fields.pop("failsCounter", None)

    def record_failure(self, reason: str, now_us: int) -> int:
        """Record a failure, and return the number of consecutive failures."""
        count: int = self.fields.get("failsCounter", 0) + 1
        self.fields |= {"lastFailure": date_at(now_us), "lastFailureReason": reason, "failsCounter": count}
        return count


class Trigger:
    """A subscription, prepared for testing changes. The constructor raises NgsiError if its subject is invalid."""

    def __init__(self, subscription: Subscription, former: Trigger | None = None, *, is_stored: bool = False) -> None:
        subject = subscription.definition.subject
        self.subscription = subscription
        self._condition = subject.condition or Condition()
        expression = self._condition.expression or Expression()
        self.query = Query(subscription.paths, subject.entities, expression, is_stored=is_stored)
        self.statistics: Statistics = former.statistics if former else Statistics()
        self.fired_us: int = former.fired_us if former else 0
        self.is_active = subscription.definition.status != "inactive"

    def is_armed(self, now_us: int) -> bool:
        """Return whether the subscription is active, and neither throttled nor expired."""
        definition = self.subscription.definition
        if not self.is_active or (definition.throttling and now_us < self.fired_us + definition.throttling * 1e6):
            return False
        return not (definition.expires and self.subscription.is_expired(date_at(now_us)))

    def matches(self, entity: Entity, now_us: int) -> bool:
        """Return whether the subject selects an entity. The owner must be allowed to read it: a failure reveals it."""
        try:
            return self.query.matches(entity)
        except NgsiError as error:
            self.statistics.record_failure(str(error), now_us)
            return False

    def fire(self, now_us: int) -> None:
        """Start the throttling period, and deactivate a oneshot subscription."""
        self.fired_us = now_us
        self.is_active = self.subscription.definition.status != "oneshot"

    def wants(self, change: Change) -> bool:
        """Return whether the subscription is about this kind of change, and about one of the changed attributes."""
        condition = self._condition
        types = condition.alteration_types or ("entityCreate", "entityChange")
        if change.alteration in ("entityCreate", "entityDelete"):
            if change.alteration not in types:
                return False
            if change.alteration == "entityDelete" or not condition.attrs:
                return True
            names = change.changed
        elif "entityUpdate" in types:
            names = list(change.actions)
        elif "entityChange" in types:
            names = change.changed + change.metadata_changed if condition.notify_on_metadata_change else change.changed
        else:
            return False
        notify = self.subscription.definition.notification
        # With `onlyChangedAttrs`, the notification would be empty if none of its attributes has changed.
        is_empty = notify.only_changed_attrs and notify.attrs and {"*", *names}.isdisjoint(notify.attrs)
        return not is_empty and bool(set(names).intersection(condition.attrs) if condition.attrs else names)


class Triggers:
    """All subscriptions, indexed by service and entity id.

    Attributes:
        by_id: The subscriptions by their own id, oldest first.
    """

    def __init__(self) -> None:
        self.by_id: dict[str, Trigger] = {}
        self._index: dict[tuple[str, str], dict[str, Trigger]] = {}  # the entity id "" stands for patterns

    def check_capacity(self, trigger: Trigger) -> None:
        """Raise NgsiError if adding the subscription would exceed its owner's share of a limit."""
        user = trigger.subscription.owner
        for key in _keys(trigger):
            _, entity_id = key
            most = PER_ENTITY_MAX if entity_id else BY_PATTERN_MAX
            present = self._index.get(key, {})
            if len(present) < most or trigger.subscription.id in present:
                continue
            held = sum(one.subscription.owner == user for one in present.values())
            if not may_take(user, limit=most, used=len(present), held=held):
                which = f"subscriptions for the entity {entity_id}" if entity_id else "subscriptions with an idPattern"
                raise NgsiError(f"this service has {most} {which}, the limit", "NoResourcesAvailable")

    def put(self, trigger: Trigger) -> None:
        """Add a subscription, or replace the one with the same id."""
        id = trigger.subscription.id
        if id in self.by_id:
            self._unindex(id)
        self.by_id[id] = trigger
        for key in _keys(trigger):
            self._index.setdefault(key, {})[id] = trigger

    def remove(self, id: str) -> None:
        self._unindex(id)
        del self.by_id[id]

    def candidates(self, entity: Entity) -> list[Trigger]:
        """Return the subscriptions that name the entity's id or have a pattern."""
        return [one for id in (entity.id, "") for one in self._index.get((entity.service, id), {}).values()]

    def _unindex(self, id: str) -> None:
        for key in _keys(self.by_id[id]):
            del self._index[key][id]
            if not self._index[key]:
                del self._index[key]


def _keys(trigger: Trigger) -> list[tuple[str, str]]:
    return [(trigger.subscription.service, entity_id) for entity_id in trigger.query.ids or ("",)]
