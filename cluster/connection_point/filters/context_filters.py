"""One client's filters that use `$name` variables (its context), such as `near(lat, lon, $lat, $lon, 500)`.

The matchers index each filter with the current values and some padding (`language/slack.py`), and every match is
rechecked here with the exact values. Subscriptions share identical predicates, so when a client with 100 filters on
that position moves, only one predicate is rebound.
"""

import contextlib
import copy
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from cluster.connection_point.filters.filter_task import FilterJob, NormalisedTree, TreeTask
from cluster.connection_point.queue.chunk import Chunk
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
from cluster.messages import RetainedPublication
from cluster.users.permission import Permission
from cluster.wire import columns
from cluster.wire.columns import UINT32, UINT64

REMEMBERED = 10_000
"""Deliveries tracked per client, to deduplicate retained messages after context changes; about 250 bytes each."""

_decode_attributes = msgspec.msgpack.Decoder(dict[str, Any]).decode


@dataclass(slots=True, eq=False)
class SharedPredicate:
    """A predicate with context variables, shared by all of a client's subscriptions that contain it."""

    open: OpenPredicate  # the predicate as written, with its variables
    names: tuple[str, ...]  # the variables that it uses
    exact: Tree
    """The predicate with the current values."""
    padded: Tree
    """The predicate that the matchers index, widened (padded) so that small changes of value need no update."""
    subscriptions: set[int] = field(default_factory=set)
    """The numbers of the subscriptions that contain the predicate."""


class Filing:
    """A filter with values for its variables, for the matchers to index (*file*). Caches its last normal form."""

    __slots__ = ("_job", "_tree")

    def __init__(self, tree: Tree) -> None:
        self._tree = tree
        self._job: FilterJob[NormalisedTree] | None = None

    def job(self, permission: Permission, limits: FilterLimits) -> FilterJob[NormalisedTree]:
        """Return the job that normalises this filter, which the worker process can run in advance."""
        if self._job is None or self._job.task.permission is not permission:
            self._job = FilterJob(TreeTask(self._tree, permission, limits))
        return self._job

    def checked_form(self, permission: Permission, limits: FilterLimits) -> bytes:
        """Return the encoded normal form, or b"" if nothing can match. Raises FilterError if it exceeds a limit."""
        _, error, form = self.job(permission, limits).take()
        if error is not None and error.limit is not None:
            raise copy.copy(error)  # raising the cached error itself would grow its traceback each time
        return form

    def form(self, permission: Permission, limits: FilterLimits) -> bytes:
        """Return the encoded normal form of the filter, restricted to what the user may receive.

        If that exceeds a limit, return the normal form of the user's permission alone.
        """
        with contextlib.suppress(FilterError):
            return self.checked_form(permission, limits)
        with contextlib.suppress(FilterError):
            return encode_normal(permission.joined(None, limits))
        return b""


@dataclass(slots=True, eq=False)
class ContextFilter:
    template: Tree  # the filter as written, with its variables
    predicates: list[SharedPredicate]
    """The template's predicates that use variables, left to right."""
    filings: list[Filing] = field(default_factory=list)
    """The versions of the filter that the matchers index: one, or old and new while its variables change."""
    served: Tree | None = None
    """The filter with the earlier `$name` values, whose retained messages were delivered. None if unknown."""

    def filing(self, changed: Mapping[SharedPredicate, Tree]) -> Filing:
        """Build the filter that the matchers should index, using the new predicates in `changed`."""
        return Filing(filled(self.template, (changed.get(one, one.padded) for one in self.predicates)))

    def filed_form(self, permission: Permission, limits: FilterLimits) -> bytes:
        """Return the encoded normal form for the matchers: the union of all current versions of the filter."""
        forms = [form for one in self.filings if (form := one.form(permission, limits))]
        return encoded_disjunction(forms) if forms else encode_normal(NOTHING)


@dataclass(slots=True)
class ProposedFilter:
    """A new filter whose variables are substituted but which is not validated yet."""

    filter: ContextFilter
    any_context: Filing | None = None
    """The filter for all possible `$name` values. It shows whether one that matches nothing now could ever match."""

    def jobs(self, permission: Permission, limits: FilterLimits) -> Iterator[FilterJob[NormalisedTree]]:
        """Yield the jobs that validate the filter. The last job's result is the verdict.

        A second job follows only if the filter matches nothing with the current `$name` values. If the first job is
        unfinished when the second is requested, it runs inline.
        """
        job = self.filter.filings[0].job(permission, limits)
        yield job
        error = job.peek().error
        if error is not None and error.limit is None:  # nothing matches with the current values
            self.any_context = self.any_context or Filing(widest(self.filter.template))
            yield self.any_context.job(permission, limits)


class ContextFilters:
    """All filters with context variables of one client.

    Args:
        context: The client's current values.
        wants_retained: The numbers of its subscriptions that receive retained messages (initial="valid").
    """

    def __init__(self, context: Context, wants_retained: set[int]) -> None:
        self._context = context
        self.wants_retained = wants_retained
        self.unserved: set[int] = set()
        """The subscriptions that may still be owed retained messages that match the current `$name` values."""
        self.by_number: dict[int, ContextFilter] = {}
        """The filters by subscription number.

        A filter stays here after an update removes its variables, because matches of its widened earlier form may still
        arrive.
        """
        self.predicates: dict[str, SharedPredicate] = {}  # by the `repr` of their open form
        self.changes: deque[int] = deque()
        """The numbers of the filter updates that the matchers may not have confirmed yet, ascending."""
        self.changed_us = 0
        """When the client last changed its `$name` values, in microseconds since 1970."""
        self._exact: dict[int, Tree] = {}
        """A cache of the filters with the current values substituted, by subscription."""
        self._proposed: ProposedFilter | None = None
        """The prepared filter of the client's next Subscribe frame; dropped when variables or predicates change."""
        self._matched_locally: set[int] = set()  # see `match_locally`
        self._locally_until_us = 0
        self._delivered: OrderedDict[tuple[int, str, int, int], None] = OrderedDict()
        """Recent deliveries, as (subscription, publisher, instance, sequence), not to repeat as retained messages."""

    @classmethod
    def restored(cls, context: Context, wants_retained: set[int], texts: Mapping[int, str]) -> ContextFilters | None:
        """Rebuild the filters of a recovered or migrated durable session. Return None if none uses variables.

        The padding that the matchers have is unknown, so the next context change reindexes the filters.
        """
        filters = cls(context, wants_retained)
        for number, text in texts.items():
            if names_in(text):
                filter = filters._filter_of(filter_and_rule(text, WIDEST_LIMITS)[0], slack=False)
                if filter.predicates:
                    filters.add(number, filter)
        return filters if filters.by_number else None

    # Subscriptions ---------------------------------------------------------------------------------------------------

    def proposed(self, template: Tree) -> ProposedFilter:
        """Substitute the client's `$name` values into a new filter, and cache the result. Raises FilterError."""
        if self._proposed is None or self._proposed.filter.template is not template:
            self._proposed = ProposedFilter(self._filter_of(template, slack=True))
        return self._proposed

    def checked(self, template: Tree, permission: Permission, limits: FilterLimits) -> ContextFilter:
        """Validate a new filter that uses `$name` variables, and return it for `add`.

        Raises FilterError if the filter is invalid, or if no values of the variables would let it match.
        """
        proposed, self._proposed = self.proposed(template), None
        *_, last = (job.take() for job in proposed.jobs(permission, limits))
        if last.error is not None:
            raise last.error
        return proposed.filter

    def _filter_of(self, template: Tree, *, slack: bool) -> ContextFilter:
        filter = ContextFilter(template, [])
        created: dict[str, SharedPredicate] = {}
        for predicate in open_predicates(template):
            key = repr(predicate)
            shared = self.predicates.get(key) or created.get(key)
            if shared is None:
                exact = predicate.bound(self._context)
                padded = with_slack(exact, widens=predicate.widens) if slack else exact
                shared = created[key] = SharedPredicate(predicate, names_of(predicate.predicate), exact, padded)
            filter.predicates.append(shared)
        filter.filings.append(filter.filing({}))
        return filter

    def add(self, number: int, filter: ContextFilter) -> None:
        self.remove(number)
        self.by_number[number] = filter
        for one in filter.predicates:
            if not one.subscriptions:
                self.predicates[repr(one.open)] = one
            one.subscriptions.add(number)

    def remove(self, number: int) -> None:
        """Remove a subscription's filter, if present, and the shared predicates that only it used."""
        filter = self.by_number.pop(number, None)
        if filter is None:
            return
        self._proposed = None
        self._exact.pop(number, None)
        self._matched_locally.discard(number)
        for one in set(filter.predicates):
            one.subscriptions.remove(number)
            if not one.subscriptions:
                del self.predicates[repr(one.open)]

    def exact(self, number: int) -> Tree:
        """Return a subscription's filter with the current context values substituted."""
        found = self._exact.get(number)
        if found is None:
            filter = self.by_number[number]
            found = self._exact[number] = filled(filter.template, (one.exact for one in filter.predicates))
        return found

    def switch(
        self, exact: Mapping[SharedPredicate, Tree], padded: Mapping[SharedPredicate, Tree], now_us: int
    ) -> None:
        """Replace the exact and the padded predicates with those for the client's new `$name` values."""
        for one, tree in exact.items():
            one.exact, one.padded = tree, padded.get(one, one.padded)
        self._exact = {}
        self._proposed = None
        self.changed_us = now_us

    def match_locally(self, numbers: Iterable[int], until_us: int) -> None:
        """Match these subscriptions locally for a while, because the matchers may miss their publications.

        This applies to the publications accepted up to `until_us` that arrive for any filter with variables.
        """
        self._matched_locally.update(numbers)
        self._locally_until_us = max(self._locally_until_us, until_us)

    # Publications ----------------------------------------------------------------------------------------------------

    def admitted(self, chunk: Chunk) -> Chunk:
        """Recheck a batch of notifications against the current `$name` values, and drop those that no longer match."""
        numbers = columns.unpack(UINT32, chunk.numbers)
        if self.by_number.keys().isdisjoint(numbers):
            return chunk
        runs: dict[tuple[str, int, int], int] = {}
        run_indexes, sequences, payloads, matches, kept = [], [], [], [], []
        first = 0
        counts = columns.unpack(UINT32, chunk.matches)
        for (run_index, sequence, payload), count in zip(chunk.publications(), counts, strict=True):
            publisher, instance, accepted_us = run = chunk.runs[run_index]
            hits = self._matching(numbers[first : first + count], accepted_us, payload)
            first += count
            if hits:
                for number in self.wants_retained.intersection(hits):
                    self._remember((number, publisher, instance, sequence))
                run_indexes.append(runs.setdefault(run, len(runs)))
                sequences.append(sequence)
                payloads.append(payload)
                matches.append(len(hits))
                kept += hits
        return Chunk(
            list(runs),
            columns.pack(UINT32, run_indexes),
            columns.pack(UINT64, sequences),
            columns.pack(UINT32, list(map(len, payloads))),
            columns.pack(UINT32, matches),
            columns.pack(UINT32, kept),
            b"".join(payloads),
        )

    def _matching(self, hits: list[int], taken_us: int, payload: bytes) -> list[int]:
        if self.by_number.keys().isdisjoint(hits):
            return hits
        if taken_us <= self._locally_until_us:
            hits = sorted(self._matched_locally.union(hits))
        attributes = _decode_attributes(payload)
        return [one for one in hits if one not in self.by_number or evaluate(self.exact(one), attributes)]

    def takes_retained(self, number: int, one: RetainedPublication) -> bool:
        """Return whether a retained message `is_owed`. If so, record it as delivered."""
        key = number, one.publisher, one.instance, one.sequence
        if key in self._delivered:
            self._delivered.move_to_end(key)
        if not self.is_owed(number, one):
            return False
        self._remember(key)
        return True

    def is_owed(self, number: int, one: RetainedPublication) -> bool:
        """Return whether a retained message is new and matches the current values."""
        if (number, one.publisher, one.instance, one.sequence) in self._delivered:
            return False
        attributes, served = _decode_attributes(one.payload), self.by_number[number].served
        return bool(evaluate(self.exact(number), attributes)) and (served is None or not evaluate(served, attributes))

    def forget_delivered(self, numbers: set[int]) -> None:
        self._delivered = OrderedDict.fromkeys(key for key in self._delivered if key[0] not in numbers)

    def _remember(self, key: tuple[int, str, int, int]) -> None:
        self._delivered[key] = None
        if len(self._delivered) > REMEMBERED:
            self._delivered.popitem(last=False)
