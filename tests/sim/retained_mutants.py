"""Mutants that lose valid publications in a connection point crash, or revive invalid ones; see `mutants.py`.

Each removes one rule of `cluster/connection_point/retained/store.py` about persisting, restoring or waiting for the
disk. No known seed catches those with `seeds=0`; `test_retained_disk.py` covers them.
"""

from typing import Any

from cluster.connection_point.journal import Recovered
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.retained.store import RetainedStore
from tests.sim.mutants import Replace, mutant


@mutant("what is valid is not written to disk", seeds=20, scenario="valid_crash")
def valid_not_written(replace: Replace) -> None:
    replace(RetainedStore, "_save", lambda *_: None)


@mutant("what is valid is written, and not taken up", seeds=40, scenario="valid_crash")
def valid_not_restored(replace: Replace) -> None:
    original = RetainedStore.restore

    def restore(self: RetainedStore, recovered: Recovered, *arguments: Any) -> None:
        original(self, recovered._replace(retained=[]), *arguments)

    replace(RetainedStore, "restore", restore)


@mutant("what is valid is acknowledged before it is on disk", seeds=0, scenario="valid_crash")
def acknowledged_before_saved(replace: Replace) -> None:
    original = RetainedService.settle

    def settle(self: RetainedService, *arguments: Any) -> int:
        original(self, *arguments)
        return 0

    replace(RetainedService, "settle", settle)


@mutant("a withdrawal leaves what is on disk", seeds=40, scenario="valid_crash")
def withdrawn_stays_on_disk(replace: Replace) -> None:
    replace(RetainedStore, "_unsave", lambda *_: None)


@mutant("a withdrawal is told as done before it is on disk", seeds=0, scenario="valid_crash")
def withdrawn_before_saved(replace: Replace) -> None:
    def tell(self: RetainedService, slot: int, content: Any) -> None:
        self._peers.send_all([slot], content)

    def withdrawn(self: RetainedService, one: Any) -> None:
        if one.instances is None and one.found:
            one.instances = sorted(one.found)
            self._start_withdrawal(one)
        else:
            self._withdrawn(one.connection, one.request)

    replace(RetainedService, "_send_when_written", tell)
    replace(RetainedService, "_continue_withdrawal", withdrawn)


@mutant("which publications were withdrawn is not taken up", seeds=0, scenario="valid_crash")
def withdrawals_not_restored(replace: Replace) -> None:
    original = RetainedStore.restore

    def restore(self: RetainedStore, recovered: Recovered, *arguments: Any) -> None:
        original(self, recovered._replace(withdrawals=[]), *arguments)

    replace(RetainedStore, "restore", restore)


@mutant("what has expired comes back to life in a crash", seeds=60, scenario="valid_crash")
def valid_as_long_again(replace: Replace) -> None:
    original = RetainedStore.restore

    def restore(self: RetainedStore, recovered: Recovered, now_us: int, now_ms: int) -> None:
        original(self, recovered, 0, now_ms)

    replace(RetainedStore, "restore", restore)


@mutant("what is taken over is on no disk when it is told", seeds=0, scenario="valid_crash")
def taken_before_saved(replace: Replace) -> None:
    def tell(self: RetainedService, slot: int, content: Any) -> None:
        self._peers.send_all([slot], content)

    replace(RetainedService, "_send_when_written", tell)


@mutant("what is handed over stays in the file of who leaves", seeds=0, scenario="valid_crash")
def handed_over_stays(replace: Replace) -> None:
    replace(RetainedStore, "handed_over", lambda *_: None)
