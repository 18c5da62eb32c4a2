"""Mutants that break matcher replication and failover; see `mutants.py`."""

from typing import Any

import cluster.coordinator.recoveries as recoveries
from cluster.access_point.machine import AccessPoint
from cluster.connection_point.routing.changes import PendingChanges
from cluster.coordinator.repairs import Repairs
from cluster.exit_point.machine import ExitPoint
from cluster.matcher.machine import Matcher
from cluster.matcher.transfer import GroupTransfer
from cluster.messages import Peer, SubscriptionChange
from cluster.view import View, assignment
from tests.sim.mutants import Replace, mutant

GROWING = "matchers+copies"


@mutant("a change of a subscription goes to the first copy alone", seeds=10, scenario="still+copies")
def change_to_one_copy(replace: Replace) -> None:
    original = AccessPoint._route

    def route(self: AccessPoint, connection_point: Peer, changes: list[SubscriptionChange]) -> None:
        view = self._view
        self._view = View(view.epoch, view.members, view.copies[0].owners)
        original(self, connection_point, changes)
        self._view = view

    replace(AccessPoint, "_route", route)


@mutant("a change is confirmed when one copy has it", seeds=100, scenario="still+copies")
def confirmed_by_one_copy(replace: Replace) -> None:
    original = AccessPoint._applied

    def applied(self: AccessPoint, matcher: int, connection_point: int, changes: list[int]) -> None:
        for change in changes:
            self._unanswered.get((connection_point, change), set()).clear()
        original(self, matcher, connection_point, changes)

    replace(AccessPoint, "_applied", applied)


@mutant("each of several access points spreads a publisher over the copies", seeds=300, scenario="still+copies")
def publisher_not_kept_to_a_copy(replace: Replace) -> None:
    replace(AccessPoint, "_is_only_access_point", lambda self: True)


@mutant("the exit point releases the answers of the copies as they arrive", seeds=40, scenario="still+copies")
def copies_overtake(replace: Replace) -> None:
    def advance(self: ExitPoint, key: tuple[int, int]) -> None:
        stream = self._streams[key]
        for sequence, share in list(stream.shares.items()):
            if len(share.results) == len(share.expect):
                del stream.shares[sequence]
                self._release(share)

    replace(ExitPoint, "_release_complete", advance)


@mutant("during a view change a matcher answers for the first copy, not for the batch's", seeds=40, scenario=GROWING)
def copy_of_the_batch_ignored(replace: Replace) -> None:
    original = Matcher._only_mine

    def only_mine(self: Matcher, epoch: int, copy: int, hits: Any) -> Any:
        if self._transfer is not None and epoch == self._view.epoch:
            return hits.owned(self._view.copies[0].owners, self._slot)
        return original(self, epoch, copy, hits)

    replace(Matcher, "_only_mine", only_mine)


@mutant("a change that belongs to the snapshot is forwarded to one new copy alone", seeds=0, scenario=GROWING)
def late_change_to_one_copy(replace: Replace) -> None:
    original = GroupTransfer.changed

    def changed(self: GroupTransfer, access_point: int, change: SubscriptionChange, group: int) -> Any:
        targets, self.targets = self.targets, {group: self.targets.get(group, [])[:1]}
        out = original(self, access_point, change, group)
        self.targets = targets
        return out

    replace(GroupTransfer, "changed", changed)


@mutant("a matcher deletes the key groups with which it has filled a new copy", seeds=10, scenario=GROWING)
def source_forgets_what_it_copied(replace: Replace) -> None:
    original = GroupTransfer.__init__

    def init(self: GroupTransfer, *arguments: Any) -> None:
        original(self, *arguments)
        self.lost = sorted({*self.lost, *self.targets})

    replace(GroupTransfer, "__init__", init)


@mutant("a matcher that is being rebuilt stands in for a dead one", seeds=0, scenario="failover")
def empty_matcher_stands_in(replace: Replace) -> None:
    def fail_over(owners: bytes, dead: Any, empty: Any) -> Any:
        return assignment.fail_over(owners, dead, ())

    replace(recoveries, "fail_over", fail_over)


@mutant("a dead matcher that had a copy is never replaced", seeds=10, scenario="failover")
def never_repaired(replace: Replace) -> None:
    def advance(self: Repairs) -> None:
        self._shared.stored.repair = None

    replace(Repairs, "advance", advance)


@mutant("a matcher is rebuilt only if it is the first holder of its key groups", seeds=0, scenario="failover_midway")
def first_holder_alone_rebuilt(replace: Replace) -> None:
    original = PendingChanges._to_rebuild

    def to_rebuild(self: PendingChanges, view: View, *arguments: Any) -> Any:
        return original(self, View(view.epoch, view.members, view.copies[0].owners), *arguments)

    replace(PendingChanges, "_to_rebuild", to_rebuild)
