"""The filters with `$names` of one client: what the matchers hold of each, and the exact check of what they find.

The matchers hold a filter with the present values and some slack (`language/slack.py`). Each hit is checked here with
the exact values. Subscriptions share equal predicates, so a step of a client whose hundred filters all say
`near(lat, lon, $lat, $lon, 500)` binds one predicate.
"""

from __future__ import annotations

import contextlib
import copy
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from cluster.connection_point.delivery.queue.chunk import Chunk
from cluster.connection_point.subscribing.filter_task import FilterJob, NormalisedTree, TreeTask
from cluster.errors import FilterError
from cluster.language import FilterLimits, encode_normal
from cluster.language.context import Context, OpenPredicate, filled, names_in, names_of, open_predicates, widest
from cluster.language.encoding import encoded_disjunction
from cluster.language.evaluate import evaluate
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import NOTHING
from cluster.language.slack import with_slack
from cluster.language.text import filter_and_rule
from cluster.language.tree import Tree
from cluster.messages import ValidPublication
from cluster.users.permission import Permission
from cluster.wire import columns
from cluster.wire.columns import UINT32, UINT64

REMEMBERED = 10_000
"""How many notifications of a client's subscriptions with initial="valid" are remembered; about 250 bytes each."""

_decode_attributes = msgspec.msgpack.Decoder(dict[str, Any]).decode


@dataclass(slots=True, eq=False)
class SharedPredicate:
    """A predicate with names. exact: with the values in force. filed: with slack. users: numbers of subscriptions."""

    open: OpenPredicate
    names: tuple[str, ...]
    exact: Tree
    filed: Tree
    users: set[int] = field(default_factory=set)


class Filing:
    """A bound filter, and its encoded normal form together with the permission that was last asked about."""

    __slots__ = ("_job", "_tree")

    def __init__(self, tree: Tree) -> None:
        self._tree = tree
        self._job: FilterJob[NormalisedTree] | None = None

    def job(self, permission: Permission, limits: FilterLimits) -> FilterJob[NormalisedTree]:
        """Return the job that makes the normal form, so that the worker can do it before the form is needed."""
        if self._job is None or self._job.task.permission is not permission:
            self._job = FilterJob(TreeTask(self._tree, permission, limits))
        return self._job

    def checked_form(self, permission: Permission, limits: FilterLimits) -> bytes:
        """Return the normal form, empty if nothing can match. Raises FilterError if it is over a limit."""
        _, error, form = self.job(permission, limits).take()
        if error is not None and error.limit is not None:
            raise copy.copy(error)  # raising the stored error would lengthen its traceback each time
        return form

    def form(self, permission: Permission, limits: FilterLimits) -> bytes:
        """Return the normal form; if a new permission has made it too large, that of the permission alone."""
        with contextlib.suppress(FilterError):
            return self.checked_form(permission, limits)
        with contextlib.suppress(FilterError):
            return encode_normal(permission.joined(None, limits))
        return b""


@dataclass(slots=True, eq=False)
class ContextFilter:
    """The filter of one subscription.

    predicates: the template's open ones, from left to right.
    filings:    the matchers hold their disjunction: one, or the old and the new one while the context changes.
    served:     the filter before the last change of context, whose valid publications have come; None if unknown.
    """

    template: Tree
    predicates: list[SharedPredicate]
    filings: list[Filing] = field(default_factory=list)
    served: Tree | None = None

    def filing(self, changed: Mapping[SharedPredicate, Tree]) -> Filing:
        """Return what to file if these predicates are filed anew, and the others stay."""
        return Filing(filled(self.template, (changed.get(one, one.filed) for one in self.predicates)))

    def filed_form(self, permission: Permission, limits: FilterLimits) -> bytes:
        """Return what the matchers are to hold."""
        forms = [form for one in self.filings if (form := one.form(permission, limits))]
        return encoded_disjunction(forms) if forms else encode_normal(NOTHING)


@dataclass(slots=True)
class ProposedFilter:
    """A filter that is bound and not checked yet. any_context: what it matches with any values, if that was needed."""

    filter: ContextFilter
    any_context: Filing | None = None

    def jobs(self, permission: Permission, limits: FilterLimits) -> Iterator[FilterJob[NormalisedTree]]:
        """Yield the jobs that check the filter; the last one decides. Going on past a job that is not done runs it."""
        job = self.filter.filings[0].job(permission, limits)
        yield job
        error = job.peek().error
        if error is not None and error.limit is None:  # nothing matches with the present values
            self.any_context = self.any_context or Filing(widest(self.filter.template))
            yield self.any_context.job(permission, limits)


class ContextFilters:
    """The filters of one client. context: its values in force. valid: its subscriptions with initial="valid".

    by_number:  a subscription stays here if an update takes its names away, as hits in its slack may still come.
    unserved:   those in `valid` that may lack valid publications which match with the values in force.
    changes:    numbers of changes of these subscriptions that the matchers may not have confirmed, ascending.
    changed_us: when the context last changed, microseconds since 1970.
    _exact:     by number, the filters that have been bound since then.
    _proposed:  the filter of the client's next Subscribe; dropped when values or shared predicates change.
    _refiled:   subscriptions whose hits may be missing for publications that were taken in up to `_refiled_us`.
    _had:       (number, publisher, instance, sequence) of what subscriptions in `valid` have got, the oldest first.
    """

    def __init__(self, context: Context, valid: set[int]) -> None:
        self._context = context
        self.valid = valid
        self.unserved: set[int] = set()
        self.by_number: dict[int, ContextFilter] = {}
        self.predicates: dict[str, SharedPredicate] = {}
        self.changes: deque[int] = deque()
        self.changed_us = 0
        self._exact: dict[int, Tree] = {}
        self._proposed: ProposedFilter | None = None
        self._refiled: set[int] = set()
        self._refiled_us = 0
        self._had: OrderedDict[tuple[int, str, int, int], None] = OrderedDict()

    @classmethod
    def restored(cls, context: Context, valid: set[int], texts: Mapping[int, str]) -> ContextFilters | None:
        """Return the filters of a durable session from disk or from another home; None if none has names.

        Their slack is not known, so the next change of context files them anew.
        """
        filters = cls(context, valid)
        for number, text in texts.items():
            if names_in(text):
                filter = filters._filter_of(filter_and_rule(text, WIDEST_LIMITS)[0], slack=False)
                if filter.predicates:
                    filters.add(number, filter)
        return filters if filters.by_number else None

    # Subscriptions ---------------------------------------------------------------------------------------------------

    def proposed(self, template: Tree) -> ProposedFilter:
        """Return the template bound to the values in force, and keep it for `checked`. Raises FilterError."""
        if self._proposed is None or self._proposed.filter.template is not template:
            self._proposed = ProposedFilter(self._filter_of(template, slack=True))
        return self._proposed

    def checked(self, template: Tree, permission: Permission, limits: FilterLimits) -> ContextFilter:
        """Return the filter for `add`. Raises FilterError, also if it cannot match in any context."""
        proposed, self._proposed = self.proposed(template), None
        *_, last = (job.take() for job in proposed.jobs(permission, limits))
        if last.error is not None:
            raise last.error
        return proposed.filter

    def _filter_of(self, template: Tree, *, slack: bool) -> ContextFilter:
        filter = ContextFilter(template, [])
        own: dict[str, SharedPredicate] = {}
        for one in open_predicates(template):
            key = repr(one)
            shared = self.predicates.get(key) or own.get(key)
            if shared is None:
                exact = one.bound(self._context)
                filed = with_slack(exact, widens=one.widens) if slack else exact
                shared = own[key] = SharedPredicate(one, names_of(one.predicate), exact, filed)
            filter.predicates.append(shared)
        filter.filings.append(filter.filing({}))
        return filter

    def add(self, number: int, filter: ContextFilter) -> None:
        """Add a subscription's filter, or replace it."""
        self.remove(number)
        self.by_number[number] = filter
        for one in filter.predicates:
            if not one.users:
                self.predicates[repr(one.open)] = one
            one.users.add(number)

    def remove(self, number: int) -> None:
        """Forget a subscription's filter, if it is here."""
        filter = self.by_number.pop(number, None)
        if filter is None:
            return
        self._proposed = None
        self._exact.pop(number, None)
        self._refiled.discard(number)
        for one in set(filter.predicates):
            one.users.remove(number)
            if not one.users:
                del self.predicates[repr(one.open)]

    def exact(self, number: int) -> Tree:
        """Return a subscription's filter with the values in force."""
        found = self._exact.get(number)
        if found is None:
            filter = self.by_number[number]
            found = self._exact[number] = filled(filter.template, (one.exact for one in filter.predicates))
        return found

    def switch(self, exact: Mapping[SharedPredicate, Tree], filed: Mapping[SharedPredicate, Tree], now_us: int) -> None:
        """Put these predicates in force."""
        for one, tree in exact.items():
            one.exact, one.filed = tree, filed.get(one, one.filed)
        self._exact = {}
        self._proposed = None
        self.changed_us = now_us

    def distrust(self, numbers: Iterable[int], until_us: int) -> None:
        """Check these subscriptions with or without a hit, for publications that were taken in up to this time."""
        self._refiled.update(numbers)
        self._refiled_us = max(self._refiled_us, until_us)

    # Publications ----------------------------------------------------------------------------------------------------

    def admitted(self, chunk: Chunk) -> Chunk:
        """Return the notifications with the hits that hold under the values in force; without those that have none."""
        numbers = columns.unpack(UINT32, chunk.numbers)
        if self.by_number.keys().isdisjoint(numbers):
            return chunk
        runs: dict[tuple[str, int, int], int] = {}
        of_run, sequences, payloads, matches, kept = [], [], [], [], []
        first = 0
        for place, sequence, payload, count in zip(
            columns.unpack(UINT32, chunk.run),
            columns.unpack(UINT64, chunk.sequence),
            columns.cut(chunk.payload, columns.unpack(UINT32, chunk.lengths)),
            columns.unpack(UINT32, chunk.matches),
            strict=True,
        ):
            run = chunk.runs[place]
            hits = self._matching(numbers[first : first + count], run[2], payload)
            first += count
            if hits:
                for number in self.valid.intersection(hits):
                    self._remember((number, run[0], run[1], sequence))
                of_run.append(runs.setdefault(run, len(runs)))
                sequences.append(sequence)
                payloads.append(payload)
                matches.append(len(hits))
                kept += hits
        return Chunk(
            list(runs),
            columns.pack(UINT32, of_run),
            columns.pack(UINT64, sequences),
            columns.pack(UINT32, list(map(len, payloads))),
            columns.pack(UINT32, matches),
            columns.pack(UINT32, kept),
            b"".join(payloads),
        )

    def _matching(self, hits: list[int], taken_us: int, payload: bytes) -> list[int]:
        if self.by_number.keys().isdisjoint(hits):
            return hits
        if taken_us <= self._refiled_us:
            hits = sorted(self._refiled.union(hits))
        attributes = _decode_attributes(payload)
        return [one for one in hits if one not in self.by_number or evaluate(self.exact(one), attributes)]

    def takes_valid(self, number: int, one: ValidPublication) -> bool:
        """Tell whether a subscription is to be given a valid publication: it matches now, and has not come before."""
        key = number, one.publisher, one.instance, one.sequence
        if key in self._had:
            self._had.move_to_end(key)
            return False
        attributes, served = _decode_attributes(one.payload), self.by_number[number].served
        if not evaluate(self.exact(number), attributes) or (served is not None and evaluate(served, attributes)):
            return False
        self._remember(key)
        return True

    def forget_had(self, numbers: set[int]) -> None:
        """Forget what these subscriptions have got."""
        self._had = OrderedDict.fromkeys(key for key in self._had if key[0] not in numbers)

    def _remember(self, key: tuple[int, str, int, int]) -> None:
        self._had[key] = None
        if len(self._had) > REMEMBERED:
            self._had.popitem(last=False)
