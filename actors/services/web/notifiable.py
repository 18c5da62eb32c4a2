"""Decides whether a visitor can get any alarm, so that the map offers notifications only then.

The answer names no condition, because a visitor learns of a condition only from the alarms that it receives.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import Literal, NamedTuple

import msgspec

from cluster.conditions.definition import input_tree, read_definition
from cluster.config import WebSettings
from cluster.errors import FilterError
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normalise import normal_form
from cluster.language.text import tree_of_text
from cluster.language.tree import all_of
from cluster.messages import Definition
from cluster.messages.documents import Document
from cluster.rules.parser import parse_rule
from cluster.users.permission import Permission

type Notifiable = Literal["nothing", "alarms", "stations"]
"""What a visitor can be notified of. With `alarms`, none of them belongs to a station or has a place."""


class AlarmRule(NamedTuple):
    """A condition with a `when` or a `silent` rule."""

    definition: Definition
    per: frozenset[str]  # the attributes in its key


def alarm_rule_of(listed: Document) -> AlarmRule | None:
    """Convert an entry of `Admin.conditions`, or return None if that condition raises no alarms now."""
    if listed["kind"] == "shared" or listed["state"] in ("paused", "failed"):
        return None
    return _alarm_rule(listed["name"], listed["text"], tuple(listed["of"]), listed["receives"])


def notifiable(rules: Iterable[AlarmRule], permission: Permission | None, settings: WebSettings) -> Notifiable:
    """Return what a visitor with this permission can be notified of."""
    found: Notifiable = "nothing"
    for definition, per in rules:
        is_listed = settings.conditions is None or definition.name in settings.conditions
        if is_listed and permission is not None and _can_reach(definition, permission):
            if settings.readings.station in per:
                return "stations"
            found = "alarms"
    return found


def _can_reach(definition: Definition, permission: Permission) -> bool:
    if permission.unrestricted_receive:
        return True
    if not permission.results.covers(definition):
        return False
    # Access by key also covers the conditions that watch only another customer's readings.
    return permission.names_conditions or bool(definition.of) or _reads_any_of(definition, permission.receives)


@lru_cache(maxsize=4096)
def _reads_any_of(definition: Definition, receives: str) -> bool:
    try:
        normal_form(all_of((input_tree(definition), tree_of_text(receives, WIDEST_LIMITS))), WIDEST_LIMITS)
    except FilterError as error:
        return error.limit is not None  # otherwise the two filters are never true together
    return True


@lru_cache(maxsize=1024)
def _alarm_rule(name: str, text: str, of: tuple[str, ...], receives: str) -> AlarmRule | None:
    definition = msgspec.structs.replace(read_definition(name, text, of, WIDEST_LIMITS), receives=receives)
    rule = parse_rule(definition.rule, WIDEST_LIMITS)
    if rule.when is None and rule.silent is None:
        return None
    return AlarmRule(definition, frozenset(rule.per.attributes if rule.per else ()))
