"""Mutants that break client moves and durable sessions, or leak state; see `mutants.py`.

No known seed catches those with `seeds=0`; `mutants.csv` names the tests that cover them.
"""

from typing import Any
from unittest.mock import patch

from cluster.connection_point.delivery.initial_delivery import InitialDelivery
from cluster.connection_point.delivery.run_tokens import RunTokens
from cluster.connection_point.durable import moving
from cluster.connection_point.durable.batches import NotifyBatch
from cluster.connection_point.durable.delivery_progress import DeliveryProgress
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.durable.settlement import Settlement
from cluster.connection_point.durable.state import SavedState
from cluster.connection_point.login.login import Login
from cluster.connection_point.migration.barrier import Barrier
from cluster.connection_point.migration.memory_cargo import SdkCargo
from cluster.connection_point.migration.session_receiver import SessionReceiver
from cluster.connection_point.publishing.publication_intake import PublicationIntake
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.routing.client_names import ClientNames
from cluster.connection_point.state.records import PendingChange, Session
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.messages import DurableHomes, Send
from tests.sim.mutants import Replace, mutant

# Moves --------------------------------------------------------------------------------------------------------------


@mutant("a client that has moved is let go when the first exit point has sent everything", seeds=200, scenario="moves")
def let_go_by_the_first(replace: Replace) -> None:
    original = Barrier.epoch_end

    def epoch_end(self: Barrier, exit_point: int, epoch: int) -> None:
        for slot in self._exit_points:
            original(self, slot, epoch)

    replace(Barrier, "epoch_end", epoch_end)


@mutant("a client that has moved is let go at once", seeds=40, scenario="moves")
def let_go_at_once(replace: Replace) -> None:
    replace(SdkCargo, "needs_barrier", False)


# Durable sessions over connections and restarts ---------------------------------------------------------------------


@mutant("a durable session's next connection publishes under the last one's numbers", seeds=10, scenario="moves")
def numbers_of_the_last_connection(replace: Replace) -> None:
    original = PublicationIntake.end

    def end(self: PublicationIntake, session: Session) -> None:
        following = session.publications.next_sequence
        original(self, session)
        session.publications.next_sequence = following

    replace(PublicationIntake, "end", end)


@mutant("what a closed subscription had underway comes again", seeds=0, scenario="moves")
def closed_comes_again(replace: Replace) -> None:
    replace(Settlement, "narrow_all", lambda *_: None)


@mutant("after a crash nobody knows how far a session was sent", seeds=0, scenario="moves_crash")
def sent_up_to_the_gap(replace: Replace) -> None:
    replace(SavedState, "sent", property(lambda self: self.upto))


@mutant("what comes again has no flag", seeds=30, scenario="moves")
def again_without_the_flag(replace: Replace) -> None:
    replace(DeliveryProgress, "_batch", lambda _, entries: NotifyBatch(entries, [False] * len(entries)))


@mutant("a publisher is promised what is on no disk", seeds=0, scenario="moves_crash")
def promised_before_stored(replace: Replace) -> None:
    replace(RunTokens, "hold_until_stored", lambda *_: None)


# Home connection points


@mutant("both homes of a session that moves deliver what both have taken", seeds=60, scenario="moves")
def taken_by_both(replace: Replace) -> None:
    original = moving.take_over

    def take_over(session: DurableSession, state: bytes, deliveries: bytes, entries: Any, _: object, **__: Any) -> None:
        original(session, state, deliveries, entries, [])

    replace(moving, "take_over", take_over)


@mutant("what a session is owed stays at its former home", seeds=20, scenario="moves")
def owed_stays_behind(replace: Replace) -> None:
    original = moving.take_over

    def take_over(session: DurableSession, state: bytes, deliveries: bytes, _: object, marks: Any, **__: Any) -> None:
        original(session, state, deliveries, [], marks)

    replace(moving, "take_over", take_over)


@mutant("a session that can go nowhere else is refused by one that is to leave", seeds=0, scenario="moves")
def refused_by_the_last(replace: Replace) -> None:
    replace(SessionReceiver, "_must_refuse", lambda self, _: self._client_departure.is_closed)


@mutant("a new coordinator is not asked again where sessions live", seeds=0, scenario="moves_crash")
def homes_asked_for_once(replace: Replace) -> None:
    original = Login.report

    def report(self: Login) -> None:
        asked = [one for one in self._table.connections.values() if one.pending_hello is not None]
        hellos = [one.pending_hello for one in asked]
        for one in asked:
            one.pending_hello = None
        original(self)
        for one, hello in zip(asked, hellos, strict=True):
            one.pending_hello = hello

    replace(Login, "report", report)


@mutant("a new coordinator is not told which sessions live where", seeds=0, scenario="moves_crash")
def homes_untold(replace: Replace) -> None:
    original = Login.report

    def report(self: Login) -> None:
        begin = len(self._out)
        original(self)
        out = self._out
        for place in range(begin, len(out)):
            one = out[place]
            if isinstance(one, Send) and isinstance(one.message, DurableHomes):
                out[place] = Send(one.peer, DurableHomes([], one.message.asked))

    replace(Login, "report", report)


# Answers ------------------------------------------------------------------------------------------------------------


@mutant("changes of a subscription are confirmed in any order", seeds=0, scenario="moves_crash")
def confirmed_in_any_order(replace: Replace) -> None:
    def answered(self: PendingChanges, numbers: list[int]) -> list[PendingChange]:
        found = []
        for number in numbers:
            if self.replay is not None:
                self.replay.answered(number)
            self._removals.pop(number, None)
            change = self.in_flight.pop(number, None)
            if change is not None:
                self._bytes -= change.size
                found.append(change)
        return found

    replace(PendingChanges, "answered", answered)


# Leaks


@mutant("names of clients that are gone are kept", seeds=5, scenario="output_still")
def names_are_kept(replace: Replace) -> None:
    replace(ClientNames, "end", lambda *_: None)


@mutant("what a client was given as valid is never forgotten", seeds=10, scenario="valid")
def given_is_kept(replace: Replace) -> None:
    replace(InitialDelivery, "forget_given", lambda *_: None)


@mutant("what was given as valid is delivered when its publisher sends it again", seeds=0, scenario="valid_crash")
def given_comes_again(replace: Replace) -> None:
    replace(InitialDelivery, "_mark", lambda *_: {})


@mutant("a durable session that has ended stays in its file", seeds=5, scenario="moves")
def ended_stays_on_disk(replace: Replace) -> None:
    original = ResidentSessions.end

    def end(self: ResidentSessions, session: DurableSession) -> None:
        with patch.object(self.journal, "write", lambda _: None):
            original(self, session)

    replace(ResidentSessions, "end", end)
