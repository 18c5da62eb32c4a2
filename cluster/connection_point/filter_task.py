"""From the text of a subscription to its normal form, as a task that another process can run."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from cluster.errors import FilterError
from cluster.folding.query import Query
from cluster.folding.subscription import read_subscription
from cluster.language import Filter, FilterLimits, encode_normal, parse
from cluster.language.context import names_in
from cluster.language.normalise import Work
from cluster.users.permission import Permission


class ParsedSubscription(NamedTuple):
    """What a subscription's text comes to.

    merges:      the work that its normal form took (`language/normalise.py`), also if it is refused.
    error:       why it is refused; then the following fields are empty.
    filter:      the text before the rule.
    normal_form: for the matchers; empty for a filter with `$names`, whose form depends on its client's context.
    """

    merges: int
    error: FilterError | None = None
    filter: str = ""
    rule: Query | None = None
    normal_form: bytes = b""


class FilterTask(NamedTuple):
    """A subscription's text, and all else that its normal form depends on."""

    text: str
    permission: Permission
    limits: FilterLimits

    def run(self) -> ParsedSubscription:
        """Parse the text. Cost: some 50 microseconds as a rule, up to 70 milliseconds."""
        before = Work.merges
        try:
            filter, rule = read_subscription(self.text, self.limits)
            form = b""
            if not names_in(filter):
                form = permitted_form(read_filter(filter, self.limits), self.permission, self.limits)
        except FilterError as error:
            return ParsedSubscription(Work.merges - before, error)
        return ParsedSubscription(Work.merges - before, None, filter, rule, form)


def permitted_form(filter: Filter, permission: Permission, limits: FilterLimits) -> bytes:
    """Return what the matchers get for a filter of a user with this permission. Raises FilterError."""
    if not permission.user and permission.unrestricted_receive:
        return encode_normal(filter.normal_form)
    return encode_normal(permission.joined(filter.tree, limits))


def read_filter(spelling: str, limits: FilterLimits) -> Filter:
    """Return the filter, in text form or, behind a brace, in JSON form. Raises FilterError."""
    if not spelling.startswith("{"):
        return parse(spelling, limits)
    size = len(spelling.encode())
    if size > limits.text_bytes:
        raise FilterError(f"a filter of {size} bytes, the limit is {limits.text_bytes}", limit=limits.text_bytes)
    try:
        document = msgspec.json.decode(spelling)
    except (msgspec.DecodeError, RecursionError) as error:
        raise FilterError(f"not JSON: {error}") from error
    return Filter.from_json(document, limits)
