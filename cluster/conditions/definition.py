"""Checks what somebody wants to define, and says which subscription the condition holds."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from hashlib import sha256
from typing import Final

import msgspec

from cluster.errors import FilterError, FilterNotPermittedError, RefusedError
from cluster.folding.keys import AttributeKey
from cluster.folding.query_parser import parse_query
from cluster.folding.subscription import read_subscription
from cluster.language import FilterLimits, decode_normal, encode_normal
from cluster.language.context import NEVER_TRUE, names_in
from cluster.language.filter import read_filter
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import OneOf
from cluster.language.normalise import normal_form
from cluster.language.printer import text_of
from cluster.language.text import tree_of_text
from cluster.language.tree import And, Not, Or, Tree, all_of, any_of, comparison, member_of
from cluster.messages import Definition
from cluster.wire.frames import Define
from cluster.wire.results import (
    NAME_ATTRIBUTE,
    PER_SEPARATOR,
    SCOPE_ATTRIBUTE,
    SHARED_ATTRIBUTE,
    SHARED_PREFIX,
    reserved_names,
)

NAME: Final = re.compile(rf"(?!{SHARED_PREFIX})\w[\w.@:|/-]*")
NAME_BYTES: Final = 100
TEXT_BYTES: Final = 4096
"""Of filter and rule together. Every connection point gets all definitions at each change."""
SOURCES_MOST: Final = 16
UNRESTRICTED: Final = "all"
NOTICES: Final = ("restarted", "full", "ended")
"""Results that are about the condition itself. Conditions that take its results do not get them."""

_SHARED_BYTES = SHARED_ATTRIBUTE.encode()


def read_definition(name: str, text: str, of: Iterable[str], limits: FilterLimits) -> Definition:
    """Return the definition of a text with a filter and a rule. Raises FilterError, RefusedError."""
    sources = tuple(sorted(set(of)))
    check_request(Define(0, "define", name, text, list(sources)))
    definition = Definition(name, *_canonical(text, limits), sources)
    check_subscription(definition, limits)
    return definition


def shared_definition(text: str, receives: str, limits: FilterLimits) -> Definition:
    """Return the condition behind a subscription with a shared rule. Raises FilterError.

    receives: what the subscriber may receive. It is part of the name, so only users who may receive the same share it.
    """
    _check_text(text)
    filter, rule = _canonical(text, limits)
    filter = _without_carried(filter)
    name = SHARED_PREFIX + digest(msgspec.msgpack.encode((filter, rule, receives)))
    definition = Definition(name, filter, rule, kind="shared", receives=receives)
    check_subscription(definition, limits)
    return definition


def _without_carried(filter: str) -> str:
    """Return a canonical filter without a last alternative `not true and ...`.

    A kept MQTT session carries its options there (`mqtt/subscribing.py`). They must not give it a state of its own.
    """
    match tree_of_text(filter, WIDEST_LIMITS):
        case Or((*others, And((first, _)))) if first == NEVER_TRUE:
            return text_of(any_of(others))
        case _:
            return filter


def shared_form(definition: Definition) -> bytes:
    """Return the encoded normal form that matches the results of a shared rule."""
    return encode_normal(((OneOf(SHARED_ATTRIBUTE, (definition.name,)),),))


def shared_name(encoded: bytes | None) -> str:
    """Return the name of the condition in what `shared_form` has made; "" for any other normal form."""
    if encoded is None or _SHARED_BYTES not in encoded:
        return ""
    match decode_normal(encoded):
        case ((OneOf(attribute, (str(name),)),),) if attribute == SHARED_ATTRIBUTE:
            return name
        case _:
            return ""


def check_request(frame: Define) -> None:
    """Check the names and sizes in a request. Raises FilterError, RefusedError."""
    if len(frame.of) > SOURCES_MOST:
        reason = f"'of' names {len(frame.of)} conditions, the limit is {SOURCES_MOST}"
        raise RefusedError(reason, code="too_many", limit=SOURCES_MOST)
    if frame.action != "list":
        for name in (frame.name, *frame.of):
            _check_name(name)
    _check_text(frame.filter)


def _check_text(text: str) -> None:
    """Raise FilterError for a filter and rule that are too long for a condition, or that need a client's context."""
    size = len(text.encode(errors="replace"))
    if size > TEXT_BYTES:
        raise FilterError(f"a condition or shared rule of {size} bytes, the limit is {TEXT_BYTES}", limit=TEXT_BYTES)
    for name in names_in(text):
        reason = f"${name} belongs to one client, so a condition or shared rule cannot use it"
        raise FilterError(reason, position=text.find(f"${name}"))


def _check_name(name: str) -> None:
    if NAME.fullmatch(name) is None or len(name.encode()) > NAME_BYTES:
        raise RefusedError(
            f"{name[:NAME_BYTES]!r} cannot name a condition: a name has 1 to {NAME_BYTES} bytes of letters, digits "
            f"and _ . @ : | / -, and begins with a letter or digit, but not with {SHARED_PREFIX!r}",
            code="name",
        )


def _canonical(text: str, limits: FilterLimits) -> tuple[str, str]:
    """Return the filter and the rule of a text, spelt so that equal ones are equal texts."""
    written, rule = read_subscription(text, limits)
    filter = read_filter(written, limits)
    if rule is None:
        raise FilterError("a condition needs a rule, such as 'then when no2 > 40 per station'", position=len(text))
    for shown in rule.show or ():
        if len(shown.name.encode()) > limits.name_bytes:
            reason = f"the name {shown.name!r} in 'show' has more than {limits.name_bytes} bytes: name it with 'as'"
            raise FilterError(reason, limit=limits.name_bytes)
    _check_text(f"{filter.text} then {rule.text}")
    return filter.text, msgspec.structs.replace(rule, shared=False).text


def subscription_text(definition: Definition) -> str:
    """Return what the condition subscribes to: its filter, narrowed to what it may see, and its rule."""
    return f"{text_of(_narrowed(definition))} then {definition.rule}"


def check_subscription(definition: Definition, limits: FilterLimits) -> None:
    """Raise FilterError if the narrowed filter is too large, or is never true."""
    if definition.receives == "none":
        raise FilterNotPermittedError("never true: this user receives nothing")
    if definition.receives == UNRESTRICTED and not definition.of:
        return
    try:
        normal_form(_narrowed(definition), limits)
    except FilterError as error:
        if error.limit is not None:
            raise FilterError(f"{error.reason}, together with this user's permission", limit=error.limit) from error
        if definition.of:
            raise FilterError(f"never true for the results of {', '.join(definition.of)}") from error
        raise FilterNotPermittedError(f"never true: this user receives only {definition.receives}") from error


def _narrowed(definition: Definition) -> Tree:
    parts = [tree_of_text(definition.filter, WIDEST_LIMITS)]
    is_restricted = definition.receives != UNRESTRICTED
    if definition.of:
        parts += [member_of(NAME_ATTRIBUTE, definition.of), Not(member_of("what", NOTICES))]
        if is_restricted:
            parts.append(comparison(SCOPE_ATTRIBUTE, "==", scope_of(definition.receives)))
    else:
        # The matchers must not find its own results for it: with a full queue they would wait for themselves.
        parts.append(tree_of_text(f"missing {SCOPE_ATTRIBUTE}"))
        if is_restricted:
            parts.append(tree_of_text(definition.receives))
    return all_of(parts)


def per_attributes(definition: Definition) -> frozenset[str]:
    """Return the attributes whose value in a result is that of every reading from which the result derives.

    These are the plain attributes in `per`, as each key has a state of its own. A cell has many places, and a name that
    `show` or the facts overwrite says nothing of the readings. A chain has none: its sources may mix readings under any
    attribute, and may be replaced while it keeps its state. Shared rules are for equal permissions alone.
    """
    return frozenset() if definition.of or definition.kind == "shared" else _per_attributes(definition.rule)


@lru_cache(maxsize=1024)
def _per_attributes(rule: str) -> frozenset[str]:
    query = parse_query(rule, WIDEST_LIMITS)
    names = {part.name for part in (query.per.parts if query.per else ()) if isinstance(part, AttributeKey)}
    names -= reserved_names("") | {shown.name for shown in query.show or ()}
    return frozenset(name for name in names if PER_SEPARATOR not in name)


def scope_of(receives: str) -> str:
    """Return the value of SCOPE_ATTRIBUTE in the results of conditions that receive under this permission."""
    return UNRESTRICTED if receives == UNRESTRICTED else digest(receives.encode())


def digest(data: bytes) -> str:
    """Return 32 hexadecimal digits that stand for the data."""
    return sha256(data).hexdigest()[:32]
