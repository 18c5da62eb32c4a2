"""The representations of entities and entity types in responses and notifications."""

from collections.abc import Iterable, Sequence
from typing import Any, Literal

import msgspec

from cluster.ngsi.changes import Change
from cluster.ngsi.entity import EXPIRES, Attribute, Entity, Metadata

type Form = Literal["normalized", "keyValues", "values", "unique"]


def selected(entity: Entity, names: Sequence[str]) -> dict[str, Attribute]:
    """Return the named attributes, in that order. No names, or `*`, selects all attributes that are not built in."""
    found: dict[str, Attribute] = {}
    for name in dict.fromkeys(names or ("*",)):
        if name == "*":
            found |= {key: one for key, one in entity.attributes.items() if key != EXPIRES}
        elif attribute := entity.attributes.get(name) or entity.builtin(name):
            found[name] = attribute
    return found


def rendered(
    entity: Entity | None,
    attributes: dict[str, Attribute],
    form: Form,
    metadata: Sequence[str] = (),
    change: Change | None = None,
) -> Any:
    """Return attributes as JSON, with the id and type of `entity` unless that is None.

    Args:
        metadata: The metadata to include, selected as in `selected`.
        change: Provides the metadata `actionType` and `previousValue` of a notification.
    """
    if form == "values":
        return [one.value for one in attributes.values()]
    if form == "unique":
        return list({msgspec.json.encode(one.value, order="sorted"): one.value for one in attributes.values()}.values())
    head = {} if entity is None else {"id": entity.id, "type": entity.type}
    if form == "keyValues":
        return head | {name: one.value for name, one in attributes.items()}
    return head | {
        name: {"type": one.type, "value": one.value, "metadata": _metadata(name, one, metadata, change)}
        for name, one in attributes.items()
    }


def type_summaries(entities: Iterable[Entity], *, detail: bool) -> dict[str, dict[str, Any]]:
    """Return each entity type's attributes and number of entities. `detail` includes the types of the attributes."""
    summaries: dict[str, dict[str, Any]] = {}
    for entity in entities:
        summary = summaries.setdefault(entity.type, {"attrs": {}, "count": 0})
        summary["count"] += 1
        for name, attribute in selected(entity, ()).items():
            types = summary["attrs"].setdefault(name, {"types": set()})["types"]
            if detail:
                types.add(attribute.type)
    for summary in summaries.values():
        summary["attrs"] = {name: {"types": sorted(one["types"])} for name, one in summary["attrs"].items()}
    return dict(sorted(summaries.items()))


def _metadata(name: str, attribute: Attribute, wanted: Sequence[str], change: Change | None) -> dict[str, Metadata]:
    if not wanted:
        return attribute.metadata
    found = dict(attribute.metadata) if "*" in wanted else {}
    for key in wanted:
        if element := attribute.metadata.get(key) or attribute.builtin(key):
            found[key] = element
        elif change is not None and key == "actionType" and name in change.actions:
            found[key] = Metadata("Text", change.actions[name])
        elif change is not None and key == "previousValue" and name in change.entity.attributes:
            before = change.previous.get(name) if name in change.actions else attribute
            if before is not None:
                found[key] = Metadata(before.type, before.value)
    return found
