"""Determines whether a subscriber has explicitly asked for the results of a named rule (condition).

A filter can also match such a result by accident, through the result's other attributes.
"""

from functools import lru_cache
from typing import Any

import msgspec

from cluster.conditions.alarms import STARTS, alarm_effect
from cluster.errors import FilterError
from cluster.language import decode_normal
from cluster.language.context import NEVER_TRUE
from cluster.language.evaluate import evaluate
from cluster.language.filter import read_filter
from cluster.language.holds import normal_matches
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import NormalForm
from cluster.language.tree import And, Or, Tree
from cluster.messages import GroupMember
from cluster.wire.results import (
    NAME_ATTRIBUTE,
    PUBLISHER_PREFIX,
    SCOPE_ATTRIBUTE,
    SEVERITY_ATTRIBUTE,
    SEVERITY_NOTE,
    SHARED_PREFIX,
    with_severity,
)

_SEVERITY_BYTES, _NOTE_BYTES = SEVERITY_ATTRIBUTE.encode(), SEVERITY_NOTE.encode()
_granted_form = lru_cache(maxsize=1024)(decode_normal)


@lru_cache(maxsize=1024)
def accepted_tree(spelling: str) -> Tree:
    """Parse a filter that a connection point has already accepted, ignoring the configured limits."""
    try:
        return read_filter(spelling, WIDEST_LIMITS).tree
    except FilterError:
        return NEVER_TRUE  # the subscription was changed to a shared rule while the result was in flight


def is_unasked_change(normal_form: bytes | None, publisher: str, payload: bytes) -> bool:
    """Return whether a publication only changes an alarm's severity, which this encoded filter does not test."""
    if _NOTE_BYTES not in payload or _SEVERITY_BYTES in (normal_form or b""):
        return False
    is_named = publisher.startswith(PUBLISHER_PREFIX) and not publisher.startswith(PUBLISHER_PREFIX + SHARED_PREFIX)
    result = msgspec.msgpack.decode(payload) if is_named else {}
    effect = alarm_effect(result.get("what", ""), result)
    return effect.step == "change" or effect.is_restated


def leaves_filter(form: NormalForm, retained: bytes, severity: str) -> bool:
    """Return whether a result starts an alarm that a filter no longer selects with its condition's present severity.

    During a change, that start stays retained after its end was sent. A new subscriber would never get another end.
    """
    result = msgspec.msgpack.decode(retained)
    if result.get(SEVERITY_ATTRIBUTE, "") == severity or "since" not in result:  # a ranking has no `since`
        return False
    return result.get("what") in STARTS and not normal_matches(form, with_severity(result, severity))


def asks_for(filter: Tree, result: dict[str, Any]) -> bool:
    """Return whether a filter matches a rule's result because it tests the result's `condition` attribute."""
    if not evaluate(filter, result):
        return False
    if isinstance(filter, And | Or):
        return any(asks_for(operand, result) for operand in filter.operands)
    return not evaluate(filter, {name: value for name, value in result.items() if name != NAME_ATTRIBUTE})


def accepts_result(member: GroupMember, result: dict[str, Any]) -> bool:
    """Return whether a shared group's member is permitted to receive a condition's result, and subscribes to it."""
    if member.result_grant is not None:
        scope, granted = member.result_grant
        if result.get(SCOPE_ATTRIBUTE) != scope and not normal_matches(_granted_form(granted), result):
            return False
    return bool(member.result_filter) and asks_for(accepted_tree(member.result_filter), result)
