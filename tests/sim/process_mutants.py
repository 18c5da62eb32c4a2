"""Mutants that break the rules for slices in one process; see `mutants.py`."""

from typing import Any

from cluster.connection_point.delivery.run_tokens import RunTokens
from cluster.coordinator.recoveries import Recoveries
from cluster.coordinator.roster import Roster
from cluster.coordinator.sharing import Sharing
from cluster.matcher.machine import Matcher
from cluster.messages import Batch, Instruction, Peer
from tests.sim.mutants import Replace, mutant


@mutant("a result refers to a buffer instead of holding bytes", seeds=5, scenario="processes")
def result_in_a_buffer(replace: Replace) -> None:
    original = Matcher._answer

    def answer(self: Matcher, *arguments: Any) -> Any:
        matched, (*columns, payload) = original(self, *arguments)
        return matched, (*columns, memoryview(bytearray(payload)))

    replace(Matcher, "_answer", answer)


@mutant("a matcher empties a list of the batch that it has matched", seeds=5, scenario="processes")
def receiver_changes_message(replace: Replace) -> None:
    original = Matcher._match

    def match(self: Matcher, access_point: Peer, batch: Batch) -> list[Instruction]:
        out = original(self, access_point, batch)
        if len(batch.expect) == 1:  # no other matcher needs it, so only the check of messages can notice
            batch.exit_sequences.clear()
        return out

    replace(Matcher, "_match", match)


@mutant("a connection point reorders a list that it has sent", seeds=10, scenario="processes")
def sender_changes_message(replace: Replace) -> None:
    original = RunTokens.flush
    sent: list[list[int]] = []

    def flush(self: RunTokens, *, is_saturated: bool) -> None:
        while sent:
            sent.pop().reverse()
        sent.extend(self._ready.values())
        original(self, is_saturated=is_saturated)

    replace(RunTokens, "flush", flush)


@mutant("a slice is replaced without the others in its process", seeds=10, scenario="processes_crash")
def neighbours_not_replaced(replace: Replace) -> None:
    original = Recoveries.replace

    def replace_alone(self: Recoveries, dead: Any, reason: str, **named: bool) -> None:
        self._shared.in_process_of = lambda peer: [peer]  # type: ignore[method-assign]
        original(self, dead, reason, **named)
        del self._shared.in_process_of

    replace(Recoveries, "replace", replace_alone)


@mutant("a shared process is killed once for each slice", seeds=10, scenario="processes_crash")
def killed_for_each_slice(replace: Replace) -> None:
    original = Recoveries._kill
    replace(Recoveries, "_kill", lambda self, peer, killed: original(self, peer, set()))


@mutant("replacements start in the process that was lost", seeds=10, scenario="processes_crash")
def process_name_reused(replace: Replace) -> None:
    original = Sharing.process_for

    def process_for(self: Sharing, peer: Peer, incarnation: int) -> str:
        former = self._shared.records.get(peer)
        return former.process if former is not None else original(self, peer, incarnation)

    replace(Sharing, "process_for", process_for)


@mutant("a merge starts its slices in a second shared process", seeds=10, scenario="processes")
def merged_elsewhere(replace: Replace) -> None:
    original = Sharing.process_for

    def process_for(self: Sharing, peer: Peer, incarnation: int) -> str:
        process, shared = original(self, peer, incarnation), self._shared
        is_new = shared.view is not None and peer not in shared.records
        return f"merged-{shared.stored.operation}" if process and is_new else process

    replace(Sharing, "process_for", process_for)


@mutant("the coordinator does not store which slices share a process", seeds=5, scenario="processes_crash")
def processes_not_stored(replace: Replace) -> None:
    original = Roster._start

    def start(self: Roster, *arguments: Any) -> None:
        self._shared.stored.processes = {}
        original(self, *arguments)

    replace(Roster, "_start", start)
