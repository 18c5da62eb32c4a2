"""Convert a filter in any form, and its optional rule, to the text that is sent to the broker."""

from collections.abc import Mapping
from typing import Any

import msgspec

from cluster.errors import FilterError
from cluster.language import as_filter
from cluster.language.context import names_in
from cluster.language.filter import FilterLike
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.replay_clauses import PastKeywords, past_of, split_past, with_past
from cluster.language.text import filter_and_rule
from cluster.language.zones import has_zones, join_zones, split_zones
from cluster.rules.keywords import query_of

THEN = "then"


def filter_text(filter: FilterLike, rule: Mapping[str, Any] | None = None) -> str:
    """Return the text of a subscription, as `definition_text` does. It cannot have zones."""
    text = definition_text(filter, rule)
    if "in_zone" in text:  # checked here, because the zones can exceed a frame, which would close the connection
        from cluster.rules.subscription import ZONES_NEED_CONDITION

        if has_zones(text):
            raise FilterError(ZONES_NEED_CONDITION)
    return text


def definition_text(filter: FilterLike, rule: Mapping[str, Any] | None = None) -> str:
    """Return the text of a filter, followed by the rule and the `since` clause that the keywords in `rule` describe.

    A plain string is sent unchanged and validated only by the broker, so old clients can use newer filter syntax.

    Raises:
        FilterError: A filter in another form, or the rule, is malformed.
    """
    rule = {name: value for name, value in (rule or {}).items() if name != "lifetime" or value is not None}
    past = past_of(**{name: rule.pop(name) for name in PastKeywords.__annotations__ if name in rule})
    if isinstance(filter, str) and not rule and past is None:
        return filter
    if isinstance(filter, str) and filter.startswith("{"):
        filter = _document(filter)
    elif isinstance(filter, str):
        filter, written = split_past(filter)
        if past is not None and written is not None:
            raise FilterError(f"the filter has '{written.text}' already, so '{past.text}' cannot be given too")
        past = past or written
    return with_past(_with_rule(filter, rule), past)


def _with_rule(filter: FilterLike, rule: Mapping[str, Any]) -> str:
    if isinstance(filter, str) and not rule:
        return filter
    if isinstance(filter, str):
        text, written = split_rule(filter)
    else:
        spelling: Any = filter
        written = ""
        if isinstance(filter, Mapping) and THEN in filter:
            spelling, written = {key: value for key, value in filter.items() if key != THEN}, filter[THEN]
        text = as_filter(spelling).text
    if rule:
        if written and rule.keys() == {"lifetime"}:
            return f"{text} {THEN} {written} {query_of(**rule).text}"
        if written:
            raise FilterError(f"the filter has a rule behind 'then' already, so {', '.join(rule)} cannot be given too")
        when, zones = split_zones(rule["when"]) if isinstance(rule.get("when"), str) else ("", b"")
        written = join_zones(query_of(**{**rule, "when": when} if zones else rule).text, zones)
    return f"{text} {THEN} {written}" if written else text


def has_rule(text: str) -> bool:
    """Return whether a subscription has a rule. A lifetime alone is not a rule."""
    rule = split_rule(text)[1]
    return bool(rule) and not rule.lower().startswith("lifetime")


def has_shared_rule(text: str) -> bool:
    if "shared" not in text.lower():
        return False
    from cluster.rules.subscription import is_shared

    return is_shared(text)


def _document(text: str) -> dict[str, Any]:
    try:
        return msgspec.json.decode(text, type=dict[str, Any])
    except (msgspec.DecodeError, RecursionError) as error:
        raise FilterError(f"not JSON: {error}") from error


def split_rule(text: str) -> tuple[str, str]:
    """Split a subscription's text into its filter and its rule. The rule is "" if absent or if parsing fails."""
    if THEN not in text.lower():
        return text, ""
    try:
        plain, _ = split_past(text)
        _, begin = filter_and_rule(plain)
    except FilterError:
        return text, ""
    return (text, "") if begin is None else (plain[: begin - len(THEN)].strip(), plain[begin:].strip())


def has_past(text: str) -> bool:
    """Return whether a subscription has a valid `since` or `warm` clause."""
    try:
        return split_past(text)[1] is not None
    except FilterError:
        return False


def has_names(text: str) -> bool:
    if "$" not in text:
        return False
    return bool(names_in(text))


def rule_warning(text: str) -> str:
    """Return a warning about the rule of a condition that the broker has accepted, or ""."""
    from cluster.rules.hints import rule_hint
    from cluster.rules.subscription import read_subscription

    try:
        return rule_hint(read_subscription(text, WIDEST_LIMITS)[1])
    except FilterError:  # the broker is newer than this SDK
        return ""
