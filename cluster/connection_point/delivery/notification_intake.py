"""From Deliver to Delivered: puts notifications into the clients' queues, and tells the exit point when they are there.

An exit point sends publications in runs, each with a token, and the run counts as delivered when it gets the token
back. A token is held back here until every notification of its run is within the limit of its queue, and on disk if it
is for a durable session.

After a recovery publications may come twice. A double is known by (publisher, instance, sequence), as each publisher's
publications come in order, and is left out. A notification for a subscription that was closed meanwhile is removed,
here or from the outbox, so that nothing arrives after Done.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from operator import itemgetter

import numpy as np

from cluster.connection_point.delivery.notification_shares import shares
from cluster.connection_point.delivery.queue.outbox import Chunk, Position
from cluster.connection_point.delivery.shared_groups import GroupDeliveries
from cluster.connection_point.journal import Journal, Took
from cluster.connection_point.records import Session
from cluster.connection_point.rules.conditions.audience import addressed, has_results, takes_results_only
from cluster.connection_point.rules.folds import Folds
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.valid.initial import admitted
from cluster.messages import EXIT_POINT, Deliver, Delivered, Peer, Send
from cluster.messages.ids import SESSION_MASK
from cluster.wire.sequences import Watermarks

LONG_RUN = 32
"""From this average length on, duplicates are found run by run and not publication by publication."""

_without_token = itemgetter(0, 1, 2)
_token = itemgetter(3)


class NotificationIntake:
    """Takes notifications, and returns the tokens of their runs.

    held:        (exit point, token) -> how many sessions hold it back.
    _delivered:  exit point -> tokens to return. _is_due: at the end of this round; else they wait for the next tick.
    _recoveries: how many recoveries there were; a token from before one means nothing after it.
    """

    def __init__(
        self,
        clock: Clock,
        table: ClientTable,
        out: Output,
        counters: Counters,
        watermarks: Watermarks,
        journal: Journal,
        folds: Folds,
    ) -> None:
        self._clock = clock
        self._table = table
        self._out = out
        self._counters = counters
        self._watermarks = watermarks
        self._folds = folds
        self._journal = journal
        self.held: dict[tuple[int, int], int] = {}
        self._delivered: dict[int, list[int]] = {}
        self._is_due = False
        self._recoveries = 0
        self._groups = GroupDeliveries()

    def deliver(self, exit_point: int, message: Deliver) -> None:
        """Put each session's notifications into its queue; hold back the tokens of runs for which there is no room."""
        run_of, sequence_of = memoryview(message.run).cast("I"), memoryview(message.sequence).cast("Q")
        names = list(map(_without_token, message.runs))
        any_results = has_results(names)
        sessions = self._table.sessions
        if len(run_of) >= LONG_RUN * len(names):
            doubles = self._watermarks.take_runs(names, run_of, sequence_of)
        else:
            doubles = self._watermarks.take(map(names.__getitem__, run_of), sequence_of)
        if doubles:
            self._counters["duplicates"] += len(doubles)
        held: set[int] = set()
        for number, chunk, used, chosen in shares(message, names):
            session = sessions.get(number)
            if session is None:
                continue
            if session.durable is not None:
                # The runs of doubles too: their first copies may not be on disk.
                self._hold_until_stored(exit_point, message.runs, used, held)
                if session.durable.frozen:
                    chunk = chunk.select(np.arange(0))  # its next home has it
                elif session.durable.marks is not None:
                    before, chunk = chunk, session.durable.offered(chunk)
                    if len(chunk) < len(before) and not session.admits(session.durable.last):
                        self._hold(exit_point, session, session.durable.last, message.runs, used, held)
            if session.subscriptions.shared_any and (session.durable is None or not session.durable.keeps_marks):
                chunk = self._groups.without_doubles(session, chunk, [place in doubles for place in chosen])
            elif doubles and (session.durable is None or not session.durable.keeps_marks):
                chunk = self._without(doubles, exit_point, session, chunk, chosen, message.runs, run_of, held)
            subscriptions = session.subscriptions
            if subscriptions.closed_any and len(chunk):
                chunk = chunk.only(subscriptions.live)
            if session.guard is not None and len(chunk):
                chunk = session.guard.admitted(chunk)
            if session.durable is not None and len(chunk):
                self._note_taken(chunk)  # also if nothing of it is queued: a fold often tells nothing
            elif session.folds:
                session.rules.note(chunk.runs, self._watermarks, self._clock.now_ms)
            if session.context_filters is not None and len(chunk):
                chunk = session.context_filters.admitted(chunk)  # it may add hits, so `addressed` comes after it
            if (any_results or (session.folds and takes_results_only(session))) and len(chunk):
                chunk = addressed(session, chunk)
            if subscriptions.initials and len(chunk):
                chunk = admitted(chunk, subscriptions.initials)
            if session.folds and len(chunk):
                chunk, told = self._folds.take(session, chunk)
                if told is not None:
                    self._queue(exit_point, session, told, message.runs, used, held)
            if len(chunk):
                self._queue(exit_point, session, chunk, message.runs, used, held)
        done = [run for place, run in enumerate(message.runs) if place not in held] if held else message.runs
        if done:
            self._delivered.setdefault(exit_point, []).extend(map(_token, done))
            self._is_due = self._is_due or not message.can_wait

    def _queue(
        self,
        exit_point: int,
        session: Session,
        chunk: Chunk,
        runs: list[tuple[str, int, int, int]],
        used: list[int],
        held: set[int],
    ) -> None:
        if session.durable is not None:
            position = session.durable.push(chunk)
            if not session.durable.admits(position):
                self._hold(exit_point, session, position, runs, used, held)
            return
        position = session.outbox.push(chunk)
        self._table.touched[session.key & SESSION_MASK] = session
        if not session.outbox.admits(position):
            self._hold(exit_point, session, position, runs, used, held)

    def _hold(
        self,
        exit_point: int,
        session: Session,
        position: Position,
        runs: list[tuple[str, int, int, int]],
        used: list[int],
        held: set[int],
    ) -> None:
        """Hold back the tokens of these runs until the session's queue admits the position."""
        session.holds.append((position, self._hold_tokens(exit_point, runs, used, held)))

    def _hold_tokens(
        self, exit_point: int, runs: list[tuple[str, int, int, int]], used: list[int], held: set[int]
    ) -> list[tuple[int, int]]:
        """Hold back the tokens of these runs once more; return them for `_let_go`."""
        tokens = [(exit_point, runs[place][3]) for place in used]
        for token in tokens:
            self.held[token] = self.held.get(token, 0) + 1
        held.update(used)
        return tokens

    def _without(
        self,
        doubles: set[int],
        exit_point: int,
        session: Session,
        chunk: Chunk,
        chosen: Sequence[int],
        runs: list[tuple[str, int, int, int]],
        run_of: Sequence[int],
        held: set[int],
    ) -> Chunk:
        """Return the session's notifications without doubles. Their first copies may still wait for a place in the
        queue; then the tokens of their runs are held back too."""
        double = {run_of[place] for place in chosen if place in doubles}
        if not double:
            return chunk
        position = session.outbox.end if session.durable is None else session.durable.last
        if not session.admits(position):
            self._hold(exit_point, session, position, runs, sorted(double), held)
        return chunk.select(np.array([at for at, place in enumerate(chosen) if place not in doubles], np.int64))

    def release(self, session: Session, *, everything: bool = False) -> None:
        """Let go of the tokens whose notifications have found their place in the session's queue."""
        released = 0
        for position, tokens in session.holds:
            if not everything and not session.admits(position):
                break
            self._let_go(tokens)
            released += 1
        del session.holds[:released]
        if not session.holds:
            session.stalled_ms = None

    def _let_go(self, tokens: list[tuple[int, int]]) -> None:
        for token in tokens:
            left = self.held[token] - 1
            if left:
                self.held[token] = left
            else:
                del self.held[token]
                self._delivered.setdefault(token[0], []).append(token[1])
                self._is_due = True

    def _hold_until_stored(
        self, exit_point: int, runs: list[tuple[str, int, int, int]], used: list[int], held: set[int]
    ) -> None:
        """Hold back the tokens of these runs until the journal's present portion is on disk."""
        tokens = self._hold_tokens(exit_point, runs, used, held)
        self._journal.then(partial(self._stored_runs, self._recoveries, tokens))

    def _stored_runs(self, recoveries: int, tokens: list[tuple[int, int]]) -> None:
        if recoveries == self._recoveries:
            self._let_go(tokens)

    def _note_taken(self, chunk: Chunk) -> None:
        """Write to disk how far each publisher was received, so that a later incarnation leaves out doubles."""
        for publisher, instance, _ in chunk.runs:
            self._journal.write(Took(publisher, instance, self._watermarks.upto((publisher, instance))))

    def hurry(self) -> None:
        """Have the next `tell` also return the tokens that can wait."""
        self._is_due = bool(self._delivered)

    def tell(self) -> None:
        """Return tokens to the exit points, once a round.

        Those that can wait are gathered over several batches, which saves two of the seven wake-ups of each.
        """
        if self._is_due:
            self._is_due = False
            for exit_point, tokens in self._delivered.items():
                self._out.append(Send(Peer(EXIT_POINT, exit_point), Delivered(tokens)))
            self._delivered = {}

    def void(self) -> None:
        """Forget all tokens, as a recovery begins: what exit points have sent comes again."""
        self._recoveries += 1
        self.held = {}
        self._delivered = {}
        for session in self._table.sessions.values():
            session.holds.clear()
            session.stalled_ms = None
