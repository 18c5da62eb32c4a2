"""Encodes the change of an entity as a publication, and applies users' permissions to entities.

A publication has the entity's values as ordinary attributes, for filters, rules and permissions. It also carries the
whole change as JSON, from which the server restores the entity and builds notifications.

A *queue* holds notifications until they are sent to their endpoint; see `Subscription.queues`.
"""

from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from cluster.errors import NotPermittedError
from cluster.language.tree import INTEGER_HIGHEST, INTEGER_LOWEST
from cluster.ngsi.changes import Change, Update, apply, same
from cluster.ngsi.entity import Attribute, Entity, default_type
from cluster.ngsi.errors import NgsiError
from cluster.ngsi.location import point_of, positions_of
from cluster.ngsi.subscription import Subscription
from cluster.payloads.reader import PayloadReader
from cluster.users.permission import Permission
from cluster.users.publishing_rights import decode_values
from cluster.wire.frames import KEY_BYTES

CHANGE: Final = "ngsi.change"
"""The attribute with the `Change` as JSON."""
NOTIFY: Final = "ngsi.notify"
"""The attribute that lists the triggered subscriptions, as `QUEUE:SUBSCRIPTION` separated by spaces."""
SUBSCRIPTION: Final = "ngsi.subscription"
"""The only attribute of the publication that stores a `Subscription`."""
VALUES_MAX: Final = 240
"""Maximum values of an entity in its publication, which leaves space for the attributes that describe the change."""

decode_change = msgspec.json.Decoder(Change).decode
_pack = msgspec.msgpack.Encoder().encode


def publication(change: Change, notified: Iterable[Subscription]) -> dict[str, Any]:
    """Return the attributes of the publication for a change that triggers the subscriptions `notified`."""
    attributes = flat_values(change.entity)
    attributes |= {"ngsi.alteration": change.alteration, CHANGE: msgspec.json.encode(change).decode()}
    if entries := " ".join(f"{one.queues[0]}:{one.id}" for one in notified):
        attributes[NOTIFY] = entries
    return attributes


def queue_filter(queue: str) -> str:
    """Return the filter for the publications that trigger a subscription of this queue."""
    return f'{NOTIFY} contains "{queue}:"'


def notified_ids(entries: str, queue: str) -> list[str]:
    """Return the ids of one queue's subscriptions in the value of the attribute NOTIFY."""
    return [entry.partition(":")[2] for entry in entries.split() if entry.startswith(f"{queue}:")]


def replacing_key(entity: Entity) -> str:
    key = entity.key
    return key if len(key) <= KEY_BYTES else f"ngsi#{sha256(key.encode()).hexdigest()}"


def flat_values(entity: Entity) -> dict[str, Any]:
    """Return what filters see of an entity: its identity, its scalar values, and `lat` and `lon` for a point.

    The members of objects get dotted names. They are omitted if they would exceed VALUES_MAX, and arrays always are.
    """
    values: dict[str, Any] = {}
    members: dict[str, Any] = {}
    for name, attribute in entity.attributes.items():
        (members if isinstance(attribute.value, dict) else values).update(_scalars(name, attribute.value))
    if len(values) > VALUES_MAX:
        reason = f"entity {entity.id} would have {len(values)} attributes with simple values, the limit is {VALUES_MAX}"
        raise NgsiError(reason, "RequestEntityTooLarge")
    if len(values) + len(members) <= VALUES_MAX:
        values = members | values
    for location in entity.locations:
        if point := point_of(location.type, location.value):
            values = {"lat": point[0], "lon": point[1]} | values
    return {"id": entity.id, "type": entity.type, "ngsi.service": entity.service, "ngsi.path": entity.path} | values


def _scalars(name: str, value: object) -> Iterator[tuple[str, object]]:
    if name.startswith("ngsi.") or len(name.encode()) > 256 or not name.isprintable() or isinstance(value, list):
        return
    if isinstance(value, dict):
        for key, member in value.items():
            yield from _scalars(f"{name}.{key}", member)
    elif not isinstance(value, int) or INTEGER_LOWEST <= value <= INTEGER_HIGHEST:
        yield name, value


def _alternatives(entity: Entity) -> Iterator[dict[str, Any]]:
    """Yield the values that NGSI clients see, and that `flat_values` may have omitted or hidden behind others."""
    objects = [(name, one.value) for name, one in entity.attributes.items() if isinstance(one.value, dict)]
    yield dict(member for name, value in objects for member in _scalars(name, value))
    for location in entity.locations:
        yield from ({"lat": lat, "lon": lon} for lat, lon in positions_of(location.type, location.value))


def may_read(permission: Permission, entity: Entity) -> bool:
    return permission.unrestricted_receive or permission.admits(_pack(flat_values(entity)))


def may_change(permission: Permission, entity: Entity) -> bool:
    """Return whether the user could have published the entity as it is, and may therefore change or delete it."""
    return permission.unrestricted_publish or permission.may_replace(_pack(flat_values(entity)))


def apply_as(
    permission: Permission, payloads: PayloadReader, entity: Entity, update: Update, now_us: int
) -> tuple[Change | None, list[str]]:
    """Like `apply`, but authorise the result under the cluster's payload rules, and write the role's `set` into it."""
    change, skipped = apply(entity, update, now_us)
    if change is not None and permission.user and change.alteration != "entityDelete":
        try:
            forced = _forced_attributes(permission, payloads, change.entity)
        except NotPermittedError as error:
            raise NgsiError(str(error), "Forbidden") from None
        if forced and update.action == "delete":
            raise NgsiError(f"permission: this user cannot delete the attribute {min(forced)}", "Forbidden")
        if forced:
            change, _ = apply(entity, replace(update, attributes=update.attributes | forced), now_us)
    return change, skipped


def _forced_attributes(permission: Permission, payloads: PayloadReader, entity: Entity) -> dict[str, Attribute]:
    """Authorise publishing an entity, and return the attributes that the role's `set` adds or overwrites."""
    values = flat_values(entity)
    if not permission.must_check(packed := _pack(values)):
        return {}
    published = decode_values(permission.published(packed, payloads))
    if removed := values.keys() - published.keys():
        raise NotPermittedError(f"permission: the name {min(removed)} is reserved")
    if not permission.unrestricted_publish:
        permission.check_alternatives(published, _alternatives(entity))
    forced = {}
    for name, value in published.items():
        if name in values and same(value, values[name]):
            continue
        if name in ("id", "type") or "." in name:
            raise NotPermittedError(f"permission: this user publishes only entities whose {name} is {value!r}")
        given = entity.attributes.get(name, Attribute("", None))
        forced[name] = replace(given, type=default_type(value), value=value)
    return forced
