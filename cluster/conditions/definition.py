"""Validates the definitions of named rules (conditions), and builds the subscription that feeds each one."""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from hashlib import sha256
from typing import Final

import msgspec

from cluster.errors import FilterError, FilterNotPermittedError, RefusedError
from cluster.language import FilterLimits, decode_normal, encode_normal
from cluster.language.context import NEVER_TRUE, names_in
from cluster.language.filter import read_filter
from cluster.language.inputs import tree_inputs
from cluster.language.limits import AREAS_BYTES, WIDEST_LIMITS, counted_bytes
from cluster.language.normal import OneOf
from cluster.language.normalise import normal_form
from cluster.language.printer import text_of
from cluster.language.replay_clauses import split_past
from cluster.language.text import tree_of_text
from cluster.language.tree import (
    INTEGER_HIGHEST,
    INTEGER_LOWEST,
    And,
    Not,
    Or,
    Tree,
    all_of,
    any_of,
    comparison,
    member_of,
)
from cluster.language.zones import has_zones, split_zones
from cluster.messages import Definition
from cluster.rules.keys import MAX_KEY_PARTS
from cluster.rules.parser import parse_rule
from cluster.rules.subscription import ZONES_NEED_CONDITION, read_lifetime, read_subscription
from cluster.wire.frames import Define
from cluster.wire.reserved import check_tested
from cluster.wire.results import (
    NAME_ATTRIBUTE,
    PER_SEPARATOR,
    PLACES,
    SCOPE_ATTRIBUTE,
    SEVERITIES,
    SHARED_ATTRIBUTE,
    SHARED_PREFIX,
    reserved_names,
)

NAME: Final = re.compile(rf"(?!{SHARED_PREFIX})\w[\w.@:|/-]*")
NAME_BYTES: Final = 100
TEXT_BYTES: Final = 4096
"""Maximum size of the text that defines a named rule, with its filter. Areas have the same allowance as in filters.

It is limited because every change sends all definitions to every connection point.
"""
AREAS_TOTAL_BYTES: Final = 16 << 20
"""For the same reason, the limit on the sum of `area_bytes` over all conditions."""
MAX_SOURCES: Final = 16
UNRESTRICTED: Final = "all"
NOTICES: Final = ("restarted", "full", "forgotten", "retired", "ended")
"""Result types that report a named rule's own status. Rules that consume its results do not receive these."""

_SHARED_BYTES = SHARED_ATTRIBUTE.encode()


def read_definition(name: str, text: str, of: Iterable[str], limits: FilterLimits) -> Definition:
    """Parse and validate a named rule (condition) from `<filter> then <rule>`. Raises FilterError or RefusedError."""
    sources = tuple(sorted(set(of)))
    check_request(Define(0, "define", name, of=list(sources)))
    text, zones = split_zones(text)
    _, past = split_past(text)
    if past is not None and past.before:
        raise FilterError("a condition cannot have 'before': give it a 'lifetime', or use a subscription")
    filter, rule = _canonical(text, limits, keeps_lifetime=True)
    definition = Definition(name, filter, rule, sources, past="" if past is None else past.text, zones=zones)
    check_subscription(definition, limits)
    return definition


def with_zones(wanted: Definition, former: Definition | None) -> Definition:
    """Give an edit the zones of its condition, if its text has only their digest. Raises RefusedError."""
    test = None if wanted.zones else parse_rule(wanted.rule, WIDEST_LIMITS).zone_test
    if test is None:
        return wanted
    known = former and parse_rule(former.rule, WIDEST_LIMITS).zone_test
    if former is None or not known or known.digest != test.digest:
        reason = (
            f"{wanted.name!r} does not have the zones {test.digest!r}: give their file, as in_zone(lat, lon, @FILE)"
        )
        raise RefusedError(reason, code="zones")
    return msgspec.structs.replace(wanted, zones=former.zones)


def area_bytes(definition: Definition) -> int:
    """Return the size of a condition's zones, and of the areas that make its text longer than TEXT_BYTES."""
    return len(definition.zones) + max(len(definition.filter) + len(definition.rule) - TEXT_BYTES, 0)


def shared_definition(text: str, receives: str, limits: FilterLimits) -> Definition:
    """Return the internal condition that runs a `shared` rule once for all its subscribers. Raises FilterError.

    `receives` is the subscriber's receive permission. It is hashed into the condition's name, so only users with the
    same permission share state.
    """
    filter, rule = _canonical(text, limits, keeps_lifetime=False)
    filter = _without_carried(filter)
    name = SHARED_PREFIX + digest(msgspec.msgpack.encode((filter, rule, receives)))
    definition = Definition(name, filter, rule, kind="shared", receives=receives)
    check_subscription(definition, limits)
    return definition


def _without_carried(filter: str) -> str:
    """Return the filter without the MQTT subscription options that are embedded in it.

    A persistent MQTT session stores them in a last, never true `or` branch (`mqtt/subscribing.py`). They must not
    prevent it from sharing rule state with other subscribers.
    """
    match tree_of_text(filter, WIDEST_LIMITS):
        case Or((*others, And((first, _)))) if first == NEVER_TRUE:
            return text_of(any_of(others))
        case _:
            return filter


def shared_form(definition: Definition) -> bytes:
    """Return the encoded filter with which subscribers receive the results of a rule that they share."""
    return encode_normal(((OneOf(SHARED_ATTRIBUTE, (definition.name,)),),))


def shared_name(encoded: bytes | None) -> str:
    """Return the name of the shared rule whose results an encoded filter selects, or "" for any other filter."""
    if encoded is None or _SHARED_BYTES not in encoded:
        return ""
    match decode_normal(encoded):
        case ((OneOf(attribute, (str(name),)),),) if attribute == SHARED_ATTRIBUTE:
            return name
        case _:
            return ""


def check_request(frame: Define) -> None:
    """Validate the names and sizes in a client's request about named rules. Raises FilterError or RefusedError."""
    if len(frame.of) > MAX_SOURCES:
        reason = f"'of' names {len(frame.of)} conditions, the limit is {MAX_SOURCES}"
        raise RefusedError(reason, code="too_many", limit=MAX_SOURCES)
    if frame.action == "retire":
        check_device(frame.device)
    if frame.action != "list" and (frame.name or frame.action != "retire"):
        for name in (frame.name, *frame.of):
            _check_name(name)
    if (size := len(frame.filter)) > TEXT_BYTES + AREAS_BYTES and not has_zones(frame.filter):
        raise _too_long(size)
    if frame.severity not in (None, "", *SEVERITIES):
        raise RefusedError(f"a severity is one of {', '.join(SEVERITIES)}", code="severity")
    if frame.place not in (None, *PLACES):
        raise RefusedError(f"a place is one of {', '.join(PLACES)}", code="place")
    if frame.if_revision is not None and (type(frame.if_revision) is not str or len(frame.if_revision) > NAME_BYTES):
        raise RefusedError("if_revision must be the `revision` of a listed condition", code="changed")


def check_device(device: Mapping[str, object]) -> None:
    """Validate the attribute values that identify a device in a request to retire it. Raises RefusedError."""
    are_values = all(type(name) is str and type(value) in (bool, int, float, str) for name, value in device.items())
    if not (are_values and 1 <= len(device) <= MAX_KEY_PARTS and len(repr(device)) <= TEXT_BYTES):
        reason = f"a device is named by 1 to {MAX_KEY_PARTS} attributes with their values, such as truck='T1'"
        raise RefusedError(reason, code="name")
    if any(type(value) is int and not INTEGER_LOWEST <= value <= INTEGER_HIGHEST for value in device.values()):
        raise RefusedError("an integer that names a device must fit in 64 bits", code="name")


def _too_long(size: int) -> FilterError:
    reason = f"a condition or shared rule of {size} bytes, the limit is {TEXT_BYTES}"
    return FilterError(f"{reason}, plus {AREAS_BYTES} for areas", limit=TEXT_BYTES)


def _check_name(name: str) -> None:
    if NAME.fullmatch(name) is None or len(name.encode()) > NAME_BYTES:
        raise RefusedError(
            f"{name[:NAME_BYTES]!r} cannot name a condition: a name has 1 to {NAME_BYTES} bytes of letters, digits "
            f"and _ . @ : | / -, and begins with a letter or digit, but not with {SHARED_PREFIX!r}",
            code="name",
        )


def _canonical(text: str, limits: FilterLimits, *, keeps_lifetime: bool) -> tuple[str, str]:
    """Return the canonical texts of the filter and the rule, so that equivalent spellings compare equal."""
    written, rule = read_subscription(text, limits)
    for name in names_in(text):
        reason = f"${name} belongs to one client, so a condition or shared rule cannot use it"
        raise FilterError(reason, position=text.find(f"${name}"))
    filter = read_filter(written, limits)
    if rule is None:
        raise FilterError("a condition needs a rule, such as 'then when no2 > 40 per station'", position=len(text))
    for shown in rule.show or ():
        if len(shown.name.encode()) > limits.name_bytes:
            reason = f"the name {shown.name!r} in 'show' has more than {limits.name_bytes} bytes: name it with 'as'"
            raise FilterError(reason, limit=limits.name_bytes)
    if keeps_lifetime:
        rule = msgspec.structs.replace(rule, lifetime=read_lifetime(text)[0])
    elif rule.zone_test is not None:
        raise FilterError(ZONES_NEED_CONDITION)
    size = counted_bytes(f"{filter.text} then {rule.text}", FilterLimits(text_bytes=TEXT_BYTES))
    if size > TEXT_BYTES:
        raise _too_long(size)
    return filter.text, msgspec.structs.replace(rule, shared=False).text


def subscription_text(definition: Definition) -> str:
    """Return the text of the subscription that runs a named rule: `<filter> then <rule>`.

    The filter is restricted to what the rule is permitted to receive. If the rule consumes other rules' results, the
    filter is also restricted to those results.
    """
    return f"{text_of(input_tree(definition))} then {definition.rule} {definition.past}".rstrip()


def check_subscription(definition: Definition, limits: FilterLimits) -> None:
    """Raise FilterError if a named rule's effective filter is too large or can never match.

    The effective filter combines the rule's own filter, its receive permission, and the rules that it depends on.
    """
    if definition.receives == "none":
        raise FilterNotPermittedError("never true: this user receives nothing")
    if definition.receives != UNRESTRICTED:
        check_tested(tree_inputs(tree_of_text(definition.filter, WIDEST_LIMITS)))
    elif not definition.of:
        return
    try:
        normal_form(input_tree(definition), limits)
    except FilterError as error:
        if error.limit is not None:
            raise FilterError(f"{error.reason}, together with this user's permission", limit=error.limit) from error
        if definition.of:
            raise FilterError(f"never true for the results of {', '.join(definition.of)}") from error
        raise FilterNotPermittedError(f"never true: this user receives only {definition.receives}") from error


def input_tree(definition: Definition) -> Tree:
    """Return a condition's filter, restricted to its sources and to what its definer may receive."""
    parts = [tree_of_text(definition.filter, WIDEST_LIMITS)]
    is_restricted = definition.receives != UNRESTRICTED
    if definition.of:
        parts += [member_of(NAME_ATTRIBUTE, definition.of), Not(member_of("what", NOTICES))]
        if is_restricted:
            parts.append(comparison(SCOPE_ATTRIBUTE, "==", scope_of(definition.receives)))
    else:
        # Exclude condition results. If a condition matched its own results, a full queue would deadlock it.
        parts.append(tree_of_text(f"missing {SCOPE_ATTRIBUTE}"))
        if is_restricted:
            parts.append(tree_of_text(definition.receives, WIDEST_LIMITS))
    return all_of(parts)


def per_attributes(definition: Definition) -> frozenset[str]:
    """Return the attributes by which a named rule groups its input.

    For each of them, a result has the same value as all the readings that it was computed from.

    These are the plain attributes in `per`, because each key has separate state. Grid cells do not count, nor do names
    that `show` or the result's metadata overwrite. A chained condition has none, because its sources may mix readings
    and may be redefined while it keeps its state. A shared rule has none, because only users with identical permissions
    receive its results.
    """
    return frozenset() if definition.of or definition.kind == "shared" else _per_attributes(definition.rule)


@lru_cache(maxsize=1024)
def _per_attributes(rule: str) -> frozenset[str]:
    query = parse_rule(rule, WIDEST_LIMITS)
    names = set(query.per.attributes if query.per else ())
    names -= reserved_names("") | {shown.name for shown in query.show or ()}
    return frozenset(name for name in names if PER_SEPARATOR not in name)


def scope_of(receives: str) -> str:
    """Return a hash of a receive permission, or UNRESTRICTED if it allows everything.

    A rule's results are tagged with this value, to show under which permission they were computed.
    """
    return UNRESTRICTED if receives == UNRESTRICTED else digest(receives.encode())


def digest(data: bytes) -> str:
    return sha256(data).hexdigest()[:32]
