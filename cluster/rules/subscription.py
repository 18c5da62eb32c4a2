"""Splits the text of a subscription into its filter and the optional rule after `then`."""

import re
from typing import Any

import msgspec

from cluster.errors import FilterError
from cluster.language.filter import json_bytes_max
from cluster.language.limits import DEFAULT_LIMITS, WIDEST_LIMITS, FilterLimits
from cluster.language.replay_clauses import split_past
from cluster.language.text import THEN, filter_and_rule
from cluster.language.zones import has_zones
from cluster.rules.parsed import ParsedRule
from cluster.rules.parser import parse_rule

ZONES_NEED_CONDITION = "in_zone works only in a named condition: define one, and subscribe to its results"

_START = re.compile(r" opened_us [0-9]+$")


def read_subscription(text: str, limits: FilterLimits = DEFAULT_LIMITS) -> tuple[str, ParsedRule | None]:
    """Split a subscription's text into its filter text and its parsed rule (None if it has no rule).

    Any lifetime and any `since` clause are removed. In the JSON form, the rule is the string under the key `then`. A
    filter without a rule may be returned unvalidated.

    Raises:
        FilterError: The subscription is invalid. The position is an offset into the whole text.
    """
    filter, rule = _read(text, limits)
    if rule is None or rule.lifetime is None:
        return filter, rule
    return filter, None if rule.rule == "lifetime" else msgspec.structs.replace(rule, lifetime=None, opened_us=None)


def read_lifetime(text: str) -> tuple[int | None, int | None]:
    """Return (lifetime, start time) from a valid subscription's text, in microseconds. Each is None if absent."""
    rule = _read(text, WIDEST_LIMITS)[1] if _may_have_lifetime(text) else None
    return (None, None) if rule is None else (rule.lifetime, rule.opened_us)


def with_start(text: str, start_us: int | None) -> str:
    """Write the start time of a subscription's lifetime into its text. None removes the start time."""
    start = "" if start_us is None else f" opened_us {start_us}"
    if not text.startswith("{"):
        return _START.sub("", text) + start
    document = msgspec.json.decode(text)
    return msgspec.json.encode(document | {THEN: _START.sub("", document[THEN]) + start}).decode()


def plain_filter(text: str) -> str:
    """Strip the `since` clause from a valid subscription, and the `then lifetime ...` clause if it has no rule."""
    text, _ = split_past(text)
    filter, rule = read_subscription(text, WIDEST_LIMITS) if _may_have_lifetime(text) else (text, None)
    return filter if rule is None else text


def _may_have_lifetime(text: str) -> bool:
    return "lifetime" in text.lower() or (text.startswith("{") and "\\u" in text)


def _read(text: str, limits: FilterLimits) -> tuple[str, ParsedRule | None]:
    if has_zones(text):  # a condition has taken them out of its text
        raise FilterError(ZONES_NEED_CONDITION)
    text, _ = split_past(text)
    if THEN not in text.lower():
        return text, None  # fast path: most subscriptions have no rule
    if text.startswith("{"):
        return _read_json(text, limits)
    _, begin = filter_and_rule(text, limits)
    if begin is None:
        return text, None
    try:
        return text[: begin - len(THEN)], parse_rule(text[begin:], limits)
    except FilterError as error:
        raise FilterError(error.reason, position=begin + (error.position or 0), limit=error.limit) from error


def may_be_shared(text: str) -> bool:
    """Return False if the subscription certainly has no rule with the option `shared`. Cheaper than parsing it."""
    return "shared" in text.lower() or text.startswith("{")


def is_shared(text: str, limits: FilterLimits = DEFAULT_LIMITS) -> bool:
    """Return whether a subscription's rule shares its state among subscribers (`shared`). False if it is malformed."""
    if not may_be_shared(text):
        return False
    try:
        _, rule = read_subscription(text, limits)
    except FilterError:
        return False
    return rule is not None and rule.shared


def _read_json(text: str, limits: FilterLimits) -> tuple[str, ParsedRule | None]:
    if len(text) > json_bytes_max(text, limits):
        return text, None
    try:
        document: Any = msgspec.json.decode(text)
    except msgspec.DecodeError, RecursionError:
        return text, None
    if not isinstance(document, dict) or THEN not in document:
        return text, None
    rule = document.pop(THEN)
    if not isinstance(rule, str):
        raise FilterError(f"$.then: a rule is text, not {type(rule).__name__}")
    return msgspec.json.encode(document).decode(), parse_rule(rule, limits)
