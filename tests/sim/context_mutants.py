"""Mutants that match a publication against the wrong context, or a mixture of two; see `mutants.py`."""

from collections import deque

from msgspec import structs

from cluster.client.core.requests import Requests
from cluster.client.core.served import ServedInContext
from cluster.connection_point.filters import context_filters as filters
from cluster.connection_point.filters.context_filters import ContextFilter, ContextFilters
from cluster.connection_point.migration.session_receiver import SessionReceiver
from cluster.connection_point.subscribing.context import switching
from cluster.connection_point.subscribing.context.barrier import MatcherBarrier
from cluster.connection_point.subscribing.context.switching import ContextSwitching
from tests.sim.mutants import Replace, mutant


def _file_the_newest_alone(replace: Replace) -> None:
    original = ContextFilter.filed_form

    def filed_form(self, *arguments):
        return original(ContextFilter(self.template, self.predicates, self.filings[-1:]), *arguments)

    replace(ContextFilter, "filed_form", filed_form)


@mutant("the matchers drop the old filter when they get the new one", seeds=40, scenario="context")
def old_context_unfiled_early(replace: Replace) -> None:
    _file_the_newest_alone(replace)


@mutant("each matcher changes to the exact new filter by itself, and nothing is checked", seeds=40, scenario="context")
def context_switched_at_the_matchers(replace: Replace) -> None:
    _file_the_newest_alone(replace)
    replace(ContextFilters, "_matching", lambda self, hits, *_: hits)
    for module in (filters, switching):
        replace(module, "with_slack", lambda exact, widens: exact)


@mutant("new values are in force before the matchers have confirmed them", seeds=0, scenario="context")
def context_switched_unconfirmed(replace: Replace) -> None:
    replace(ContextSwitching, "_unconfirmed", lambda *_: deque())


@mutant("hits under the old values are taken for all hits under the new ones", seeds=40, scenario="context")
def late_hits_trusted(replace: Replace) -> None:
    replace(ContextFilters, "match_locally", lambda *_: None)


@mutant("the old filters go while other access points' publications are underway", seeds=0, scenario="context")
def narrowed_without_barrier(replace: Replace) -> None:
    replace(MatcherBarrier, "has_passed", lambda *_: True)


@mutant("a new connection does not get the client's context", seeds=40, scenario="context")
def context_not_restored(replace: Replace) -> None:
    original = Requests.connected
    replace(Requests, "connected", lambda self, context, **others: original(self, **others))


@mutant("a durable session moves without its context", seeds=40, scenario="context_moves")
def context_left_at_the_former_home(replace: Replace) -> None:
    original = SessionReceiver._open
    replace(SessionReceiver, "_open", lambda *given: original(*given[:-1], structs.replace(given[-1], context={})))


@mutant("a change of context brings nothing that is valid", seeds=40, scenario="context")
def nothing_valid_for_a_new_context(replace: Replace) -> None:
    replace(ContextSwitching, "_give_retained", lambda *_: None)


@mutant("a new connection brings again what was valid in the context", seeds=40, scenario="context")
def valid_in_context_given_again(replace: Replace) -> None:
    replace(ServedInContext, "take", lambda *_: True)
