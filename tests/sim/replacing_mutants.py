"""Mutants that leave two valid publications under a replacing key, or the wrong one; see `mutants.py`.

Each removes one rule of `cluster/connection_point/retained/replacing.py` or of its callers.
"""

from collections.abc import Callable
from typing import Any

from cluster.connection_point.journal import SaveRetained
from cluster.connection_point.retained.initial import Initial
from cluster.connection_point.retained.replacing import KeyClaim, Replacing
from cluster.connection_point.retained.store import RetainedEntry, RetainedStore
from tests.sim.mutants import Replace, mutant


@mutant("other connection points keep what is replaced", seeds=5, scenario="keys")
def replaced_here_alone(replace: Replace) -> None:
    replace(Replacing, "_replace", Replacing._complete)


@mutant("nobody is asked for the versions that there are", seeds=40, scenario="keys")
def versions_not_asked(replace: Replace) -> None:
    def find(self: Replacing, claim: KeyClaim) -> None:
        self._decide(claim)

    replace(Replacing, "_find", find)
    replace(Replacing, "_observe_version", lambda *_: None)


@mutant("a publication is acknowledged before older ones are replaced", seeds=140, scenario="keys")
def acknowledged_before_replaced(replace: Replace) -> None:
    replace(Replacing, "is_complete", lambda *_: True)


@mutant(
    "what a connection point hands over is taken without asking whether it was replaced",
    seeds=200,
    scenario="keys_moves_long",
)
def taken_without_asking(replace: Replace) -> None:
    def take(self: RetainedStore, key: Any, valid: RetainedEntry) -> bool:
        self.adopt(key, valid)
        return False

    replace(RetainedStore, "adopt_undecided", take)


@mutant("claims that a crash has cut off are not completed", seeds=10, scenario="keys_crash")
def claims_not_taken_up(replace: Replace) -> None:
    replace(Replacing, "restore", lambda *_: None)


@mutant("replacing keys are not on disk", seeds=150, scenario="keys_crash")
def keys_not_on_disk(replace: Replace) -> None:
    original = RetainedStore.__init__

    def begin(self: RetainedStore, settings: Any, write: Callable[[Any], None]) -> None:
        def write_plain(one: Any) -> None:
            write(one._replace(key="", version=0) if isinstance(one, SaveRetained) else one)

        original(self, settings, write_plain)

    replace(RetainedStore, "__init__", begin)


@mutant("a new subscription is given an older publication after a newer one", seeds=0, scenario="keys")
def older_given_last(replace: Replace) -> None:
    original = Initial.take

    def take(self: Initial, *arguments: Any) -> Any:
        self._newest.clear()
        return original(self, *arguments)

    replace(Initial, "take", take)


@mutant("what is undecided is given", seeds=0, scenario="keys")
def undecided_given(replace: Replace) -> None:
    original = RetainedStore.entries

    def entries(self: RetainedStore, *arguments: Any) -> Any:
        for key, valid in original(self, *arguments):
            yield (
                key,
                valid
                if valid.decided
                else RetainedEntry(valid.time_us, valid.until_us, valid.expires_ms, False, valid.payload),
            )

    replace(RetainedStore, "entries", entries)


@mutant("an earlier publication that is sent again replaces a later one", seeds=0, scenario="keys_moves")
def sent_again_replaces_later(replace: Replace) -> None:
    replace(RetainedStore, "has_successor", lambda *_: False)
