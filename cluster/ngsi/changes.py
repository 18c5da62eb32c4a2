"""Applies an update to an entity, and records what the update changed."""

from typing import Literal

import msgspec
from msgspec.structs import replace

from cluster.ngsi.entity import Attribute, Entity
from cluster.ngsi.errors import NgsiError

Action = Literal["append", "appendStrict", "update", "replace", "delete"]
Alteration = Literal["entityCreate", "entityChange", "entityUpdate", "entityDelete"]
"""`entityUpdate` is an update that changed nothing."""


class Update(msgspec.Struct, frozen=True):
    """A request to change one entity. `delete` without attributes deletes the entity."""

    action: Action
    attributes: dict[str, Attribute]
    forced: bool = False
    """Whether attributes count as changed even if their values are the same."""
    override_metadata: bool = False
    """Whether an attribute's metadata are replaced rather than merged."""


class Change(msgspec.Struct, frozen=True, omit_defaults=True):
    """An entity after an update (or before its deletion), and what notifications need to know about the update."""

    entity: Entity
    alteration: Alteration
    actions: dict[str, str] = {}
    """`append`, `update` or `delete` for each attribute that the update applied to."""
    changed: list[str] = []
    """The attributes that were added or deleted, or have a new value or type."""
    metadata_changed: list[str] = []
    """The attributes of which only the metadata changed."""
    previous: dict[str, Attribute] = {}
    """The attributes in `actions`, as they were before the update."""
    correlator: str = ""
    """The request's `Fiware-Correlator` header."""


def apply(entity: Entity, update: Update, now_us: int) -> tuple[Change | None, list[str]]:
    """Apply an update to an entity, which is a new one if its `created_us` is 0.

    Returns:
        The change, and the attributes that were skipped: existing ones for `appendStrict`, and missing ones for
        `update` and `delete`. The change is None if all attributes were skipped.
    """
    old, action = entity.attributes, update.action
    if action == "delete" and not update.attributes:
        return Change(entity, "entityDelete"), []
    # `replace` starts from nothing, so each old attribute that the update omits counts as deleted.
    attributes = {} if action == "replace" else dict(old)
    actions = {name: "delete" for name in old if name not in update.attributes} if action == "replace" else {}
    changed, metadata_changed, skipped = list(actions), [], []
    for name, given in update.attributes.items():
        before = old.get(name)
        # `update` and `delete` need the attribute to exist, and `appendStrict` needs it not to.
        if action in (("update", "delete") if before is None else ("appendStrict",)):
            skipped.append(name)
        elif action == "delete":
            del attributes[name]
            actions[name] = "delete"
            changed.append(name)
        elif before is None:
            attributes[name] = replace(given, created_us=now_us, modified_us=now_us)
            actions[name] = "append"
            changed.append(name)
        else:
            merges = not update.override_metadata and action != "replace"
            metadata = before.metadata | given.metadata if merges else given.metadata
            actions[name] = "update"
            if update.forced or given.type != before.type or not same(given.value, before.value):
                changed.append(name)
            elif not same(msgspec.to_builtins(metadata), msgspec.to_builtins(before.metadata)):
                metadata_changed.append(name)
            else:
                # An update that changes nothing keeps the attribute's time of modification.
                attributes[name] = before
                continue
            attributes[name] = Attribute(given.type, given.value, metadata, before.created_us, now_us)
    if skipped and not actions:
        return None, skipped
    alteration: Alteration = "entityUpdate"
    if changed or metadata_changed or not entity.created_us:
        alteration = "entityChange" if entity.created_us else "entityCreate"
        entity = replace(entity, attributes=attributes, created_us=entity.created_us or now_us, modified_us=now_us)
    # This checks the result, because the second location may be one that the entity already had.
    if len(entity.locations) > 1:
        raise NgsiError(
            f"entity {entity.id} would have several locations; give the others the metadata ignoreType: true",
            "NoResourcesAvailable",
        )
    previous = {name: Attribute(old[name].type, old[name].value) for name in actions if name in old}
    return Change(entity, alteration, actions, changed, metadata_changed, previous), skipped


def same(one: object, other: object) -> bool:
    """Return whether two JSON values are equal. Unlike in Python, true differs from 1."""
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(same(value, other[key]) for key, value in one.items())
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(same, one, other, strict=True))
    return one == other and isinstance(one, bool) == isinstance(other, bool)
