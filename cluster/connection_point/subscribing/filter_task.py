"""Tasks that parse and normalise filters. A worker process can run them."""

from __future__ import annotations

import copy
from typing import Generic, NamedTuple, TypeVar, cast

from msgspec.structs import replace

from cluster.conditions.definition import (
    check_request,
    check_subscription,
    read_definition,
    shared_definition,
    shared_form,
)
from cluster.errors import FilterError, RefusedError
from cluster.folding.query import Query
from cluster.folding.subscription import read_subscription
from cluster.language import Filter, FilterLimits, encode_normal
from cluster.language.context import names_in
from cluster.language.filter import read_filter
from cluster.language.normalise import Work
from cluster.language.text import template_of_text
from cluster.language.tree import Tree
from cluster.messages import Definition
from cluster.users.permission import Permission
from cluster.wire.frames import Define


class ParsedSubscription(NamedTuple):
    """What a subscription's text comes to.

    merges:      the work that its normal form took (`language/normalise.py`), also if it is refused.
    error:       why it is refused; then the following fields are empty.
    filter:      the text before the rule.
    normal_form: for the matchers; empty for a filter with `$names`, whose form depends on its client's context.
    shared:      the condition that runs a shared rule. Then `filter` is the whole text, and there is no `rule`.
    template:    the tree of the filter, with its `$names` if it has any; None for a shared rule.
    """

    merges: int
    error: FilterError | None = None
    filter: str = ""
    rule: Query | None = None
    normal_form: bytes = b""
    shared: Definition | None = None
    template: Tree | None = None


class FilterTask(NamedTuple):
    """A subscription's text, and all else that its normal form depends on."""

    text: str
    permission: Permission
    limits: FilterLimits

    def run(self) -> ParsedSubscription:
        """Parse the text. Cost: some 50 microseconds as a rule, up to 250 milliseconds."""
        before = Work.merges
        try:
            filter, rule = read_subscription(self.text, self.limits)
            if rule is not None and rule.shared:
                limits = self.permission.filter_limits(self.limits)
                shared = shared_definition(self.text, self.permission.receives, limits)
                return ParsedSubscription(Work.merges - before, None, self.text, None, shared_form(shared), shared)
            if names_in(filter):
                template, form = template_of_text(filter, self.limits), b""
            else:
                read = read_filter(filter, self.limits)
                template, form = read.tree, permitted_form(read, self.permission, self.limits)
        except FilterError as error:
            return ParsedSubscription(Work.merges - before, error)
        return ParsedSubscription(Work.merges - before, None, filter, rule, form, None, template)


class NormalisedTree(NamedTuple):
    """The result of a TreeTask. The fields are as in ParsedSubscription."""

    merges: int
    error: FilterError | None = None
    normal_form: bytes = b""


class TreeTask(NamedTuple):
    """A filter with values in place of its `$names`, and all else that its normal form depends on."""

    tree: Tree
    permission: Permission
    limits: FilterLimits

    def run(self) -> NormalisedTree:
        """Work out the normal form of the tree together with the permission."""
        before = Work.merges
        try:
            form = encode_normal(self.permission.joined(self.tree, self.limits))
        except FilterError as error:
            # The error is stored. Its copy has no traceback, which would keep the unfinished normal form in memory.
            return NormalisedTree(Work.merges - before, copy.copy(error))
        return NormalisedTree(Work.merges - before, None, form)


class ParsedDefinition(NamedTuple):
    """The result of a DefinitionTask. merges, error: as in ParsedSubscription."""

    merges: int
    error: FilterError | RefusedError | None = None
    definition: Definition = Definition("")


class DefinitionTask(NamedTuple):
    """A request about a condition, and all else that its check depends on."""

    frame: Define
    permission: Permission
    limits: FilterLimits

    def run(self) -> ParsedDefinition:
        """Check the request, and parse its text if it defines something."""
        frame, permission, before = self.frame, self.permission, Work.merges
        try:
            check_request(frame)
            definition = Definition("" if frame.action == "list" else frame.name)
            if frame.action != "list":
                permission.check_defines(frame.name)
            if frame.action in ("define", "replace"):
                limits = permission.filter_limits(self.limits)
                definition = read_definition(frame.name, frame.filter, frame.of, limits)
                check_subscription(replace(definition, receives=permission.receives), limits)
        except (FilterError, RefusedError) as error:
            return ParsedDefinition(Work.merges - before, error)
        return ParsedDefinition(Work.merges - before, None, definition)


Task = FilterTask | TreeTask | DefinitionTask
Result = TypeVar("Result", ParsedSubscription, NormalisedTree, ParsedDefinition)


class FilterJob(Generic[Result]):
    """A task, and its result once there is one. needs_worker: it was found costly, and the worker has not answered."""

    __slots__ = ("_is_counted", "needs_worker", "result", "task")

    def __init__(self, task: Task) -> None:
        self.task = task
        self.result: Result | None = None
        self.needs_worker = False
        self._is_counted = False

    def peek(self) -> Result:
        """Return the result; run the task here if there is none."""
        if self.result is None:
            self.result, self.needs_worker = cast("Result", self.task.run()), False
        return self.result

    def take(self) -> Result:
        """Return the same as `peek`. The first call adds the task's merges to `Work`, wherever and whenever it ran."""
        if self.result is not None and not self._is_counted:
            Work.merges += self.result.merges
        self._is_counted = True
        return self.peek()


def permitted_form(filter: Filter, permission: Permission, limits: FilterLimits) -> bytes:
    """Return what the matchers get for a filter of a user with this permission. Raises FilterError."""
    if not permission.user and permission.unrestricted_receive:
        return encode_normal(filter.normal_form)
    return encode_normal(permission.joined(filter.tree, limits))
