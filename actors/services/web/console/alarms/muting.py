"""Decides what a user may mute, and which mutes it sees.

A mute affects every sink, so a restricted user may mute only its own alarms.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from actors.services.web.console.alarms.rules import form_of, watches_devices
from cluster.conditions.definition import UNRESTRICTED, per_attributes, scope_of
from cluster.conditions.mutes import Mute
from cluster.language.holds import normal_matches
from cluster.language.inputs import atom_inputs
from cluster.language.normal import NormalForm, OneOf
from cluster.messages import Definition
from cluster.messages.documents import Document
from cluster.payloads.device_messages import OTHER_NAMES
from cluster.rules.keys import MAX_KEY_PARTS
from cluster.users.permission import Permission
from cluster.users.result_grants import ResultGrants
from cluster.wire.results import (
    NAME_ATTRIBUTE,
    PER_ATTRIBUTE,
    SCOPE_ATTRIBUTE,
    device_named_by,
    key_in,
    key_of,
    key_text,
    per_text,
)


class MuteRights:
    """One user's right to mute. An alarm is *public*, and not the user's own, if other tenants may receive it too."""

    def __init__(self, permission: Permission) -> None:
        self._permission = permission
        common = permission.common_form()  # the part of the role's `receive` filter that is the same for all its users
        if common == permission.receive_form and _names_one_tenant(common):
            common = ()  # the whole role is one tenant's, so none of its alarms is public
        self._public_form = ResultGrants(common, "").form  # matches the results that all users of the role receive

    def targets(self, conditions: Iterable[Definition], device: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
        """Return the conditions that the user may mute for a device, each with the `device` of its mute."""
        return {one.name: own for one in conditions if (own := self._confined_device(one, device)) is not None}

    def _confined_device(self, condition: Definition, device: Mapping[str, Any]) -> dict[str, Any] | None:
        """Return `device` with the values that confine a mute to the user's own alarms, or None if there are none."""
        permission, per = self._permission, per_attributes(condition)
        if not permission.acknowledges:
            return None
        is_definer = permission.may_define(condition.name) and condition.receives == permission.receives
        if permission.unrestricted_receive or is_definer:
            return dict(device)
        if condition.receives not in (UNRESTRICTED, permission.receives):
            return None
        identifying = {*per, "key", *(OTHER_NAMES if watches_devices(condition) else ())}
        # Try each alternative of the user's `receive` filter. One that fixes an attribute of the condition's key, as
        # `customer == "a"` does, confines the mute to that value. A made-up result then tests who receives such alarms.
        for atoms in permission.receive_form:
            listed = [one for one in atoms if isinstance(one, OneOf) and not one.negated and one.attribute in per]
            confined = {one.attribute: one.values[0] for one in listed if len(one.values) == 1} | dict(device)
            # Only the key proves whose alarm it is. Other attributes are those of whichever reading came last.
            key = {name: value for name, value in confined.items() if name in per}
            keyless = {NAME_ATTRIBUTE: condition.name, SCOPE_ATTRIBUTE: UNRESTRICTED}
            result, granted = keyless | key | {PER_ATTRIBUTE: per_text(*key)}, permission.results.form
            is_public = normal_matches(self._public_form, result) or normal_matches(granted, keyless)
            is_own = normal_matches(granted, result) and not is_public and confined.keys() <= identifying
            if is_own and _may_select(condition, key):  # a mute would reveal the name of a condition about others
                return confined
        return None


def _may_select(condition: Definition, key: Mapping[str, Any]) -> bool:
    """Return whether a condition's filter can match a reading with these values."""
    tests = (tuple(one for one in atoms if atom_inputs(one) <= key.keys()) for atoms in form_of(condition.filter))
    return normal_matches(tuple(tests), key)


def _names_one_tenant(form: NormalForm) -> bool:
    """Return whether a filter is like `customer == "a"`. With `or` or `in`, any alternative could be a public one."""
    general = NAME_ATTRIBUTE, SCOPE_ATTRIBUTE
    tests = {tuple(one for one in atoms if getattr(one, "attribute", "") not in general) for atoms in form} - {()}
    return len(tests) == 1 and not any(isinstance(one, OneOf) and len(one.values) > 1 for one in tests.pop())


def own_mutes(mutes: Iterable[Mute], permission: Permission) -> list[Document]:
    """Return those of the mutes that a user may list and end, as the page shows them."""
    scope = scope_of(permission.receives)
    return [_shown(one) for one in mutes if permission.unrestricted_receive or one.scope == scope]


def _shown(mute: Mute) -> Document:
    shown = {name: getattr(mute, name) for name in ("id", "condition", "until_s", "by", "note")}
    return shown | {"device": str(mute.device.get("key", key_text(mute.device.values())))}


def device_in(result: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attribute values that distinguish an alarm from the others of its condition."""
    named = key_of(result)
    if device_named_by(result):  # the attributes may be missing, or be those of a customer's device too
        return named | {"key": result["key"]}
    if not named and 1 < len(values := key_in(result)) <= MAX_KEY_PARTS:
        return {f"key_{place}": value for place, value in enumerate(values, 1)}
    is_complete = "key" not in result or (named and f"key_{len(named) + 1}" not in result)
    return named if is_complete else named | {"key": result["key"]}  # a chain or a grid cell has no such attributes
