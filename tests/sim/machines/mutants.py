"""Missing fences and rules that the simulation must find.

The first two remove a check from the model of the store, and show that the protocol depends on it. The contract tests
of the real store show that PostgreSQL makes these checks.
"""

from contextlib import contextmanager
from unittest.mock import patch

from cluster.connection_point.delivery.run_tokens import RunTokens
from cluster.coordinator import evictions
from cluster.coordinator.evictions import Evictions
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.nodes import Machines
from cluster.health.paths import OBJECTS, SERVICES, STORE
from cluster.membership.fence import Fence
from cluster.membership.member import SliceMember
from cluster.messages import Evict
from tests.sim.machines.store import Store

MUTANTS = {
    "no-slot-fence": lambda: patch.object(Store, "owns", lambda *_: True),
    "no-coordinator-fence": lambda: patch.object(Store, "leads", lambda *_: True),
    "acknowledged-before-commit": lambda: patch.object(RunTokens, "hold_until_stored", lambda *_: None),
    "no-self-fencing": lambda: patch.object(Fence, "_is_confirmed", lambda _: True),
}
SURVIVOR_MUTANTS = {"subscribed-at-once": lambda: patch.object(Machines, "await_fences", lambda _: None)}
"""For `scenario.Survivor` to find."""


def without(*kinds):
    """Make the coordinator overlook the waits for these targets, or with no argument those for other machines."""
    reported = Evictions._reported

    def is_seen(path):
        return path.target not in kinds if kinds else path.target in SERVICES

    return patch.object(Evictions, "_reported", lambda self: {k: v for k, v in reported(self).items() if is_seen(k)})


def only_diallers_report():
    gauges = SliceMember._path_gauges

    def reported(self, now_ms):
        self._down = {peer: since_ms for peer, since_ms in self._down.items() if peer in self._dialled}
        return gauges(self, now_ms)

    return patch.object(SliceMember, "_path_gauges", reported)


def both_ends_go():
    exclude = Evictions._exclude

    def exclude_both(self, machine, targets):
        exclude(self, machine, targets)
        if (other := self._machines.known.get(targets[0])) is not None and not other.node.is_local:
            exclude(self, other, [self._machines.local.id])

    return patch.object(Evictions, "_exclude", exclude_both)


def no_witnesses():
    """Every wait counts, whatever the checks show."""

    def count(self, elapsed_ms):
        paths = [
            path
            for path in sorted(self._reported())
            if len(set(path)) > 1 and not self._machines.unreachable(path.node)
        ]
        for path in paths:
            self._waits.setdefault(path, evictions._Wait(self._now_ms)).counted_ms += elapsed_ms
        return paths

    return patch.multiple(
        Evictions, _count_waits=count, _is_overdue=lambda self, path: self._waits[path].counted_ms > 2500
    )


@contextmanager
def last_machine_goes():
    with no_witnesses(), patch.object(Evictions, "_fits_elsewhere", lambda *_: True), exclusion_is_final():
        yield


def returns_unchecked():
    checked = Evictions.checked

    def trusting(self, event):
        checked(self, event._replace(error="") if self._machines.unreachable(event.node) else event)

    return patch.object(Evictions, "checked", trusting)


def exclusion_is_final():
    return patch.object(Machines, "unreachable", lambda self, node: self._stored.excluded.get(node, []))


def forgets_exclusions():
    start = Coordinator.start

    def forgetting(self, *arguments):
        self._shared.stored.excluded.clear()
        return start(self, *arguments)

    return patch.object(Coordinator, "start", forgetting)


def unfenced_eviction():
    handle = Fence.handle

    def ignoring(self, event):
        is_evict = type(getattr(event, "message", None)) is Evict
        return self._role.handle(event) if is_evict else handle(self, event)

    return patch.object(Fence, "handle", ignoring)


def evicts_at_once():
    choose = Evictions._choose

    def impatient(self, counting):
        for path in counting:
            self._waits[path].counted_ms += self._machines.lost_ms + 1
        return choose(self, counting)

    return patch.object(Evictions, "_choose", impatient)


CUT_MUTANTS = {
    "lanes-unwatched": without,
    "store-unwatched": lambda: without(STORE),
    "objects-unwatched": lambda: without(OBJECTS),
    "only-diallers-report": only_diallers_report,
    "evicts-at-once": evicts_at_once,
    "both-ends-go": both_ends_go,
    "shared-fault-evicts": no_witnesses,
    "last-machine-goes": last_machine_goes,
    "evicts-without-room": lambda: patch.object(Evictions, "_fits_elsewhere", lambda *_: True),
    "returns-unchecked": returns_unchecked,
    "exclusion-is-final": exclusion_is_final,
    "takeover-forgets": forgets_exclusions,
    "no-hold-time": lambda: patch.multiple(evictions, HOLD_MS=0, HOLD_MS_MAX=0),
    "unfenced-eviction": unfenced_eviction,
    "coordinator-stays": lambda: patch.object(Machines, "is_cut_off", lambda *_: False),
}
"""Each breaks one part of the rule in `cluster/coordinator/evictions.py`, for `cuts.py` to find."""
