"""Mutants that leak forbidden notifications or lose permitted ones when permissions change; see `mutants.py`."""

from msgspec import structs

from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.filters.filter_task import FilterTask
from cluster.connection_point.queue.guard import Guard
from cluster.connection_point.queue.outbox import Chunk, MemoryQueue
from cluster.connection_point.state.records import Session
from cluster.connection_point.subscribing.receive_permissions import ReceivePermissions
from cluster.users.permission import EVERYTHING_ALLOWED
from tests.sim.mutants import Replace, mutant


@mutant("a client's queue has no guard when its permission changes", seeds=10, scenario="users")
def no_guard(replace: Replace) -> None:
    replace(Guard, "admits", lambda *_: True)
    replace(Guard, "admitted", lambda _, chunk: chunk)
    replace(Guard, "admitted_retained", lambda _, publications: publications)


@mutant("the guard looks at what comes, and not at what waits already", seeds=0, scenario="users")
def queue_not_sifted(replace: Replace) -> None:
    replace(MemoryQueue, "sift", lambda *_: None)


@mutant("the guard looks at what waits already, and not at what comes", seeds=20, scenario="users")
def arrivals_not_guarded(replace: Replace) -> None:
    replace(Guard, "admitted", lambda _, chunk: chunk)


@mutant("the guard goes when the matchers have answered, whatever is still on its way", seeds=40, scenario="users")
def guard_ends_too_early(replace: Replace) -> None:
    original = ReceivePermissions._check_renewed

    def see_renewed(self: ReceivePermissions, session: Session, guard: Guard | None) -> None:
        original(self, session, guard)
        if guard is not None and guard.until_us < 1 << 62:
            guard.until_us = 0

    replace(ReceivePermissions, "_check_renewed", see_renewed)


@mutant("notifications are counted as sent before the guard takes some away", seeds=0, scenario="users")
def guard_after_numbering(replace: Replace) -> None:
    original = MemoryQueue.take

    def take(self: MemoryQueue, *given) -> list[Chunk]:
        sieve, self._sieve = self._sieve, None
        chunks = original(self, *given)
        self._sieve = sieve
        return chunks if sieve is None else [left for left in map(sieve, chunks) if len(left)]

    replace(MemoryQueue, "take", take)


@mutant("normal forms that come from disk are trusted", seeds=40, scenario="users_moves_crash")
def forms_from_disk_trusted(replace: Replace) -> None:
    original = ReceivePermissions.apply_to_offline

    def apply_to_offline(self: ReceivePermissions, session: Session) -> None:
        if session.subscriptions.permission is None:
            session.subscriptions.permission = self._gate.permission(session.client_id)
        original(self, session)

    replace(ReceivePermissions, "apply_to_offline", apply_to_offline)


@mutant("the users are in force before the matchers know it", seeds=0, scenario="users")
def in_force_too_early(replace: Replace) -> None:
    original = ReceivePermissions.install

    def install(self: ReceivePermissions, changed: set[str]) -> None:
        original(self, changed)
        waiting, self.waiting = self.waiting, type(self.waiting)()
        pending, self._in_flight = self._in_flight, {}
        self._report_if_applied()
        self.waiting, self._in_flight = waiting, pending

    replace(ReceivePermissions, "install", install)


@mutant("what has waited while its user was away is not tested", seeds=40, scenario="users_moves")
def durable_queue_not_guarded(replace: Replace) -> None:
    original = DurableSession.take
    replace(DurableSession, "take", lambda self, guard=None, *rest: original(self, None, *rest))


@mutant("a subscription gets its permission when it is opened, and keeps it", seeds=20, scenario="users")
def permission_kept(replace: Replace) -> None:
    replace(ReceivePermissions, "_renew", lambda *_: 0)


@mutant("a subscription goes to the matchers without its permission", seeds=5, scenario="users")
def permission_not_joined(replace: Replace) -> None:
    original = FilterTask.run
    replace(FilterTask, "run", lambda task: original(structs.replace(task, permission=EVERYTHING_ALLOWED)))
