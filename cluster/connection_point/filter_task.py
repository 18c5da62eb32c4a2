"""From the text of a subscription to its normal form, as a task that another process can run."""

from __future__ import annotations

from typing import NamedTuple

from cluster.conditions.definition import shared_definition, shared_form
from cluster.errors import FilterError
from cluster.folding.query import Query
from cluster.folding.subscription import read_subscription
from cluster.language import Filter, FilterLimits, encode_normal
from cluster.language.context import names_in
from cluster.language.filter import read_filter
from cluster.language.normalise import Work
from cluster.messages import Definition
from cluster.users.permission import Permission


class ParsedSubscription(NamedTuple):
    """What a subscription's text comes to.

    merges:      the work that its normal form took (`language/normalise.py`), also if it is refused.
    error:       why it is refused; then the following fields are empty.
    filter:      the text before the rule.
    normal_form: for the matchers; empty for a filter with `$names`, whose form depends on its client's context.
    shared:      the condition that runs a shared rule. Then `filter` is the whole text, and there is no `rule`.
    """

    merges: int
    error: FilterError | None = None
    filter: str = ""
    rule: Query | None = None
    normal_form: bytes = b""
    shared: Definition | None = None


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
            if rule is not None and rule.shared:
                limits = self.permission.filter_limits(self.limits)
                shared = shared_definition(self.text, self.permission.receives, limits)
                return ParsedSubscription(Work.merges - before, None, self.text, None, shared_form(shared), shared)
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
