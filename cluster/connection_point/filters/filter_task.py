"""Tasks that parse and normalise filters. A worker process can run them.

`run` takes lower limits than the task's own for a trial, which shows whether a filter is cheap.
"""

import copy
from typing import NamedTuple, cast

from msgspec import Struct
from msgspec.structs import replace

from cluster.conditions.definition import (
    check_request,
    check_subscription,
    read_definition,
    shared_definition,
    shared_form,
)
from cluster.errors import FilterError, RefusedError
from cluster.language import Filter, FilterLimits, encode_normal
from cluster.language.context import names_in
from cluster.language.filter import parse_printed, read_filter
from cluster.language.normalise import Work
from cluster.language.replay_clauses import age_us, split_past
from cluster.language.text import template_of_text
from cluster.language.tree import Tree
from cluster.messages import Definition
from cluster.mqtt.subscribing import without_carried
from cluster.rules.parsed import ParsedRule
from cluster.rules.subscription import read_subscription
from cluster.users.permission import Permission
from cluster.wire.frames import Define


class ParsedSubscription(Struct, frozen=True):
    """The result of parsing and normalising a subscription's text."""

    merges: int
    """The CPU cost of normalising the filter, as the number of `and` clauses merged. Also set if it was rejected."""
    error: FilterError | None = None
    """Why the subscription was rejected. If set, the following fields are empty."""
    filter: str = ""
    """The filter part of the subscription's text, before any rule."""
    rule: ParsedRule | None = None
    normal_form: bytes = b""
    """The encoded filter for the matchers; empty if it has `$names`, whose values depend on the client."""
    shared: Definition | None = None
    """The definition of a `shared` rule, which runs once for all subscribers. If set, `filter` is the whole text."""
    template: Tree | None = None
    """The filter's tree, including any `$names`; None for a shared rule."""


class FilterTask(Struct, frozen=True):
    """A task that parses a subscription's text and normalises it under a user's permission."""

    text: str
    permission: Permission
    limits: FilterLimits
    tree: Tree | None = None
    """The tree from which `text` was printed, if an MQTT connection in this process has parsed the filter."""

    def run(self, limits: FilterLimits | None = None) -> ParsedSubscription:
        """Parse and normalise the subscription. This typically takes 50 µs, and at most 250 ms."""
        limits, before = limits or self.limits, Work.merges
        try:
            filter, rule = read_subscription(self.text, limits)
            if rule is not None and rule.shared:
                limits = self.permission.filter_limits(limits)
                shared = shared_definition(self.text, self.permission.receives, limits)
                return ParsedSubscription(Work.merges - before, None, self.text, None, shared_form(shared), shared)
            if names_in(filter):
                template, form = template_of_text(filter, limits), b""
            else:
                if self.tree is None:
                    read = read_filter(without_carried(filter, limits), limits)
                else:
                    read = parse_printed(filter, self.tree, limits)
                template, form = read.tree, permitted_form(read, self.permission, limits)
        except FilterError as error:
            return ParsedSubscription(Work.merges - before, error)
        return ParsedSubscription(Work.merges - before, filter=filter, rule=rule, normal_form=form, template=template)


class NormalisedTree(NamedTuple):
    """The result of normalising a filter tree: its CPU cost, and either an error or the encoded normal form."""

    merges: int
    error: FilterError | None = None
    normal_form: bytes = b""


class TreeTask(NamedTuple):
    """A task that normalises a filter tree whose `$names` have already been substituted."""

    tree: Tree
    permission: Permission
    limits: FilterLimits

    def run(self, limits: FilterLimits | None = None) -> NormalisedTree:
        """Compute the normal form of the filter combined with the user's permission."""
        limits, before = limits or self.limits, Work.merges
        try:
            form = encode_normal(self.permission.joined(self.tree, limits))
        except FilterError as error:
            # Store a copy of the error: the original's traceback would keep the partial normal form in memory.
            return NormalisedTree(Work.merges - before, copy.copy(error))
        return NormalisedTree(Work.merges - before, None, form)


class ParsedDefinition(NamedTuple):
    """The result of parsing a named rule's definition: its CPU cost, and either an error or the definition."""

    merges: int
    error: FilterError | RefusedError | None = None
    definition: Definition = Definition("")


class DefinitionTask(NamedTuple):
    """A task that validates a request to define, remove or list named rules (conditions), under a user's permission."""

    frame: Define
    permission: Permission
    limits: FilterLimits

    def run(self, limits: FilterLimits | None = None) -> ParsedDefinition:
        frame, permission, limits, before = self.frame, self.permission, limits or self.limits, Work.merges
        try:
            check_request(frame)
            definition = Definition("" if frame.action == "list" else frame.name)
            if frame.action not in ("list", "retire"):  # the coordinator authorises those
                permission.check_defines(frame.name)
            if frame.action in ("define", "replace"):
                limits = permission.filter_limits(limits)
                definition = read_definition(frame.name, frame.filter, frame.of, limits)
                if (past := split_past(definition.past)[1]) is not None:
                    permission.check_past(age_us(past.since))
                check_subscription(replace(definition, receives=permission.receives), limits)
        except (FilterError, RefusedError) as error:
            return ParsedDefinition(Work.merges - before, error)
        return ParsedDefinition(Work.merges - before, None, definition)


Task = FilterTask | TreeTask | DefinitionTask


class FilterJob[Result: (ParsedSubscription, NormalisedTree, ParsedDefinition)]:
    """A filter task with its cached result."""

    __slots__ = ("_is_counted", "needs_worker", "result", "task")

    def __init__(self, task: Task) -> None:
        self.task = task
        self.result: Result | None = None
        self.needs_worker = False  # set while an expensive task waits for the worker process
        self._is_counted = False

    def peek(self) -> Result:
        if self.result is None:
            self.result, self.needs_worker = cast("Result", self.task.run()), False
        return self.result

    def take(self) -> Result:
        """Return the task's result, running the task now if necessary.

        The first call adds the task's CPU cost to the `Work` counter, even if the worker process ran it.
        """
        if self.result is not None and not self._is_counted:
            Work.merges += self.result.merges
        self._is_counted = True
        return self.peek()


def permitted_form(filter: Filter, permission: Permission, limits: FilterLimits) -> bytes:
    """Combine a filter that was read under `limits` with the user's permission, and encode it. Raises FilterError."""
    if permission.unrestricted_receive and permission.filter_limits(limits) is limits:
        return encode_normal(filter.normal_form)
    return encode_normal(permission.joined(filter.tree, limits))
