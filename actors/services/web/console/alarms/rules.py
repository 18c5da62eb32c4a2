"""What the Alarms screen derives from a condition's rule, and how much of it a restricted user may learn."""

from collections.abc import Collection, Iterator, Mapping
from functools import lru_cache
from typing import Any, Final

from cluster.conditions.definition import UNRESTRICTED, per_attributes, read_definition
from cluster.language.expression import AllOf, AnyOf, Compared, Constant, PresentValue, walk
from cluster.language.holds import normal_matches
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import NormalForm
from cluster.language.normalise import normal_form
from cluster.language.text import tree_of_text
from cluster.messages import Definition
from cluster.messages.documents import Document
from cluster.rules.expression import LastValue
from cluster.rules.parsed import ParsedRule
from cluster.rules.parser import parse_rule
from cluster.users.permission import Permission
from cluster.wire.results import reserved_names

VALUES_SHOWN: Final = 4
VALUE_CHARACTERS: Final = 100


@lru_cache(maxsize=1024)
def parsed(name: str, text: str, of: tuple[str, ...]) -> Definition:
    return read_definition(name, text, of, WIDEST_LIMITS)


@lru_cache(maxsize=1024)
def form_of(filter: str) -> NormalForm:
    return normal_form(tree_of_text(filter, WIDEST_LIMITS), WIDEST_LIMITS)


def rule_text(one: Definition | None, permission: Permission) -> str:
    """Return a condition's rule, or "" if it is another tenant's or could name another tenant's devices."""
    if one is None:
        return ""
    if permission.unrestricted_receive or permission.may_define(one.name):
        return one.rule
    is_granted = one.receives in (UNRESTRICTED, permission.receives) and permission.results.covers(one)
    has_names = '"' in one.rule or _query(one.rule).expect or per_attributes(one).intersection(tested_by(one))
    return one.rule if is_granted and not has_names else ""


def values_of(attributes: Mapping[str, Any], one: Definition | None, omitted: Collection[str]) -> list[tuple[str, Any]]:
    """Return the attributes that a rule tests, followed by other numbers."""
    hidden = reserved_names("").union(omitted)
    numbers = [name for name, value in attributes.items() if type(value) in (int, float) and name not in hidden]
    tested = [name for name in (tested_by(one) if one else ()) if attributes.get(name) is not None]
    return [(name, _exact(attributes[name])) for name in list(dict.fromkeys(tested + numbers))[:VALUES_SHOWN]]


def thresholds_of(one: Definition, latest: Mapping[str, Any], publisher: str) -> Iterator[Document]:
    """Yield the rule's comparisons of an attribute with a number, if it evaluates a device with these values."""
    filters = (one.filter,) if one.receives == UNRESTRICTED else (one.filter, one.receives)
    if one.of or one.receives == "none" or not all(normal_matches(form_of(filter), latest) for filter in filters):
        return
    when, per = _query(one.rule).when, _query(one.rule).per
    if per is not None and per.key(latest, publisher) is None:
        return
    for node in when.operands if isinstance(when, AllOf | AnyOf) else (when,):
        match node:
            case Compared(operator, PresentValue(name) | LastValue(name), Constant(limit)) if name in latest:
                if type(limit) in (int, float):
                    yield {"condition": one.name, "attribute": name, "operator": operator, "value": limit}
            case _:
                pass


@lru_cache(maxsize=1024)
def _query(rule: str) -> ParsedRule:
    return parse_rule(rule, WIDEST_LIMITS)


def watches_devices(one: Definition) -> bool:
    """Return whether a condition has `per device(...)`."""
    per = _query(one.rule).per
    return per is not None and per.device is not None


def tested_by(one: Definition) -> list[str]:
    query = _query(one.rule)
    return [node.name for node in walk(query.when, query.until) if isinstance(node, PresentValue | LastValue)]


def _exact(value: Any) -> Any:
    is_text = isinstance(value, str) or (isinstance(value, int) and abs(value) >= 2**53)  # JavaScript would round it
    return str(value)[:VALUE_CHARACTERS] if is_text else value
