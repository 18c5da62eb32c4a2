"""Turns a filter in any spelling, and the rule that may follow it, into the text that goes on the wire."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from cluster.errors import FilterError

if TYPE_CHECKING:
    from cluster.language.filter import FilterLike

THEN = "then"


def filter_text(filter: FilterLike, rule: Mapping[str, Any] | None = None) -> str:
    """Return the filter as text. rule: keywords of a rule, as `cluster/folding/keywords.py` has them.

    A string goes as it is, and is judged by the broker alone: a client older than the broker does not stand in the
    way of what the broker understands. Raises: FilterError for the other spellings when they are malformed.
    """
    if isinstance(filter, str) and not rule:
        return filter
    # Imported here: an application that writes its filters as text never loads the language.
    from cluster.language import as_filter

    if isinstance(filter, str) and filter.startswith("{"):
        return filter_text(_document(filter), rule)
    if isinstance(filter, str):
        text, written = split_rule(filter)
    else:
        spelling: Any = filter
        written = ""
        if isinstance(filter, Mapping) and THEN in filter:
            spelling, written = {key: value for key, value in filter.items() if key != THEN}, filter[THEN]
        text = as_filter(spelling).text
    if rule:
        from cluster.folding.keywords import query_of

        if written:
            raise FilterError(f"the filter has a rule behind 'then' already, so {', '.join(rule)} can't be given too")
        written = query_of(**rule).text
    return f"{text} {THEN} {written}" if written else text


def has_shared_rule(text: str) -> bool:
    """Tell whether the text of a subscription has a rule with the option `shared`."""
    if "shared" not in text.lower():
        return False
    from cluster.folding.subscription import is_shared

    return is_shared(text)


def _document(text: str) -> dict[str, Any]:
    """Return a filter in JSON form, which was written as text."""
    try:
        return msgspec.json.decode(text, type=dict[str, Any])
    except (msgspec.DecodeError, RecursionError) as error:
        raise FilterError(f"not JSON: {error}") from error


def split_rule(text: str) -> tuple[str, str]:
    """Return the filter of a text, and the rule behind `then`; "" without one, or where the text is no filter."""
    if THEN not in text.lower():
        return text, ""
    from cluster.language.text import filter_and_rule

    try:
        _, begin = filter_and_rule(text)
    except FilterError:
        return text, ""
    return (text, "") if begin is None else (text[: begin - len(THEN)].strip(), text[begin:].strip())


def has_names(text: str) -> bool:
    """Tell whether a filter has `$names`."""
    if "$" not in text:
        return False
    from cluster.language.context import names_in

    return bool(names_in(text))
