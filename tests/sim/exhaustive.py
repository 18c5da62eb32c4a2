"""Model checker for small view changes: `uv run python -m tests.sim.exhaustive [--scope NAME] [--limit N] [--json]`.

The cluster runs the real state machines: two access points, two or three matchers, one or two exit points and one
connection point. While it scales, clients send up to three messages and one process crashes, at every possible step.

The search is depth-first. A cluster state is a tuple of integers (`exhaustive_world.py`) that identify the contents of
the state machines (`exhaustive_machines.py`), the lanes, the disk and the clients' histories. Visited states are
skipped, so schedules that differ only in the order of independent deliveries are explored once. An execution is a path
from a branching state to the end of the run or to a visited state.

A step delivers a lane's oldest message, lets a matcher copy or sweep one entry, sends a client's next message, or
crashes a process. Three kinds of event always run immediately, because delaying them is equivalent to another schedule
that is explored:

    deliveries to the coordinator    It accepts replies in any order, so a late reply is indistinguishable from a
                                     late message from the coordinator. It can crash between any two instructions,
                                     which also covers the loss of a message to it.
    RoundEnded, except for matchers     The other roles batch messages until RoundEnded. They can equally wait on
                                     their lanes, and any other message on the same lane flushes them first.
                                     Not covered: two publications in one batch.
    bytes from clients               A client's socket is treated as part of its connection point.

Also not covered: time (no Tick, so no timeouts, heartbeats or deferred sweeps), slow process starts, scaling in several
waves (the strategy is `all_at_once`), and clients that reconnect and retransmit.

Large scopes use delay-bounded scheduling (Emmi, Qadeer, Rakamaric, POPL 2011) with two default schedules. One delivers
data first, then runs the matchers' background work, and delivers the coordinator's messages last; the other uses the
reverse order. A postponement delays one lane, or one step of a matcher's background work, for any length of time.
`complete up to K postponements` means that every schedule within K postponements of a default one passed, with the
clients' messages and the crash at every step. `complete` means that all schedules passed; the `alone-*` scopes are
searched without a bound.

Checked after each step: every notification matches an open subscription, arrives once and in publisher order, and lists
all matching subscriptions that are not being changed; acknowledged publications have been delivered; the state
machines' own invariants hold. Checked at the end: everything is delivered and acknowledged; the operation has finished;
all slices serve the coordinator's view; each subscription is only at the matcher that owns its key group; no state from
another epoch remains (`exhaustive_world.py`).
"""

import gc
import json
import random
import sys
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field

import click

from cluster.config import Layers
from tests.sim import view_mutants
from tests.sim.detection import is_catch
from tests.sim.exhaustive_world import LEFT, RIGHT, Graph, Move, Scope
from tests.sim.mutants import MUTANTS, applied

assert view_mutants, "its mutants are entered on import"

Held = frozenset[Move]
Key = tuple[tuple[int, ...], Held]

BACKWARDS = Move("backwards")
"""A marker in the set of postponed moves that selects the reversed default schedule."""

OUT = Layers(access_points=2, matchers=2)
IN = Layers(access_points=2, matchers=3)

OUT_TARGET, IN_TARGET, EXIT_TARGET = {"matchers": 3}, {"matchers": 2}, {"exit_points": 2}

SCOPES: dict[str, Scope] = {
    "matchers-out": Scope("matchers 2 -> 3, one unsubscribes", OUT, OUT_TARGET, "unsubscribe", (LEFT, RIGHT)),
    "matchers-out-subscribe": Scope("matchers 2 -> 3, one subscribes", OUT, OUT_TARGET, "subscribe", (LEFT, RIGHT)),
    "matchers-in": Scope("matchers 3 -> 2, one unsubscribes", IN, IN_TARGET, "unsubscribe", (LEFT, RIGHT)),
    "matchers-in-order": Scope("matchers 3 -> 2, one publishes twice", IN, IN_TARGET, "", (LEFT, LEFT, RIGHT)),
    "exit-points-out": Scope("exit points 1 -> 2, one publisher moves", OUT, EXIT_TARGET, "", (LEFT, LEFT, RIGHT)),
    # Fewer messages, so the search reaches more postponements.
    "small-unsubscribe": Scope("matchers 2 -> 3", OUT, OUT_TARGET, "unsubscribe", (LEFT,), access_point=1),
    "small-subscribe": Scope("matchers 2 -> 3", OUT, OUT_TARGET, "subscribe", (LEFT,)),
    "small-order": Scope("matchers 3 -> 2, one publishes twice", IN, IN_TARGET, "", (LEFT, LEFT)),
    "small-exit-points": Scope("exit points 1 -> 2, one moves and publishes twice", OUT, EXIT_TARGET, "", (LEFT, LEFT)),
    # One crash at any step.
    "coordinator-out": Scope("matchers 2 -> 3", OUT, OUT_TARGET, "unsubscribe", (LEFT,), "coordinator"),
    "coordinator-in": Scope("matchers 3 -> 2", IN, IN_TARGET, "subscribe", (LEFT,), "coordinator"),
    "coordinator-exit-points": Scope("exit points 1 -> 2", OUT, EXIT_TARGET, "", (LEFT, LEFT), "coordinator"),
    "newcomer-out": Scope("matchers 2 -> 3", OUT, OUT_TARGET, "unsubscribe", (LEFT,), "newcomer"),
    "newcomer-exit-points": Scope("exit points 1 -> 2", OUT, EXIT_TARGET, "", (LEFT, LEFT), "newcomer"),
    # Only the view change, without client traffic; all schedules are explored.
    "alone-out": Scope("matchers 2 -> 3, alone", OUT, OUT_TARGET, "", (), whole=True),
    "alone-in": Scope("matchers 3 -> 2, alone", IN, IN_TARGET, "", (), whole=True),
    "alone-exit-points": Scope("exit points 1 -> 2, alone", OUT, EXIT_TARGET, "", (), whole=True),
    "alone-newcomer": Scope("matchers 2 -> 3, alone", OUT, OUT_TARGET, "", (), "newcomer", whole=True),
}

LIMIT = 300_000
"""Default number of executions per scope, which takes about a minute and 1 GB of memory."""


@dataclass
class Outcome:
    """The result of a search.

    states, moves, executions: How many of each were explored.
    complete: Whether all schedules were explored.
    postponements: The largest postponement bound that was fully explored, or -1 if none was.
    levels: The cumulative number of executions needed to finish each bound, starting at 0.
    failure, schedule: The error, if any, and the steps that led to it.
    """

    scope: str
    mutant: str | None = None
    states: int = 0
    moves: int = 0
    executions: int = 0
    complete: bool = False
    postponements: int = -1
    failure: str | None = None
    schedule: list[str] | None = None
    levels: list[int] = field(default_factory=list)
    seconds: float = 0.0

    def verdict(self) -> str:
        """Return the result as a sentence."""
        if self.failure is not None:
            return f"FAILED after {self.executions} executions: {self.failure}"
        if self.complete:
            return f"complete, {self.executions} executions"
        if self.postponements < 0:
            return f"not complete, {self.executions} executions"
        return f"complete up to {self.postponements} postponements, {self.executions} executions"


class Search:
    """The search of one scope, which stops after `limit` executions."""

    def __init__(self, graph: Graph, limit: int, outcome: Outcome) -> None:
        self._graph = graph
        self._limit = limit
        self._outcome = outcome
        self._came: dict[Key, tuple[Key, Move | None] | None] = {}
        self._ends: set[tuple[int, ...]] = set()
        self._rng = random.Random(0)

    def run(self) -> None:
        """Search all schedules without a postponement, then those with one, and so on; end at the limit."""
        waits = frozenset(self._graph.postponed)
        layer: list[Key] = [(self._graph.first, waits), (self._graph.first, waits | {BACKWARDS})]
        if self._graph.scope.whole:
            layer = [(self._graph.first, frozenset())]
        self._came = dict.fromkeys(layer)
        outcome = self._outcome
        while layer:
            layer = self._layer(layer)
            if outcome.failure is not None or outcome.executions >= self._limit:
                return
            outcome.postponements += 1
            outcome.levels.append(outcome.executions)
        outcome.complete = True

    def _layer(self, layer: list[Key]) -> list[Key]:
        """Explore the states reachable without another postponement; return the states that need one more."""
        graph, came, outcome = self._graph, self._came, self._outcome
        beyond: list[Key] = []
        stack = layer
        deeper = False
        while stack:
            if not deeper:
                # Resume at a random stack entry, so that a truncated search still samples the whole space.
                place = self._rng.randrange(len(stack))
                stack[place], stack[-1] = stack[-1], stack[place]
            key = stack.pop()
            deeper = False
            state, held = key
            moves = graph.moves(state)
            steps, postpone = self._choices(moves, held)
            if not moves:
                outcome.executions += 1
                if state not in self._ends:
                    self._ends.add(state)
                    if not self._try(key, None):
                        return []
            for move in steps:
                outcome.moves += 1
                after = self._try(key, move)
                if after is None:
                    return []
                then = after, held if move.kind == "send" else held - {move}
                if then in came:
                    outcome.executions += 1
                else:
                    came[then] = key, move
                    stack.append(then)
                    deeper = True
            if postpone is not None:
                then = state, held | {postpone}
                if then not in came:
                    came[then] = key, None
                    beyond.append(then)
            if outcome.executions >= self._limit:
                break
        outcome.states = len(came)
        return beyond

    def _choices(self, moves: list[Move], held: Held) -> tuple[list[Move], Move | None]:
        """Return the moves to try (the default, postponed moves, a crash), and the move that may be postponed."""
        if self._graph.scope.whole:
            return moves, None
        free = [move for move in moves if move in held or move.kind in ("crash", "cut")]
        order = reversed(moves) if BACKWARDS in held else moves
        usual = next((move for move in order if move not in held and move.kind not in ("crash", "cut")), None)
        if usual is None:
            return free, None
        can_wait = len(moves) - len(free) + sum(move in held for move in moves) > 1
        return [usual, *free], usual if can_wait else None

    def _try(self, key: Key, move: Move | None) -> tuple[int, ...] | None:
        """Return the state after `move`, or check the final state if `move` is None. Return None on failure."""
        try:
            if move is not None:
                return self._graph.after(key[0], move)
            self._graph.check_rest(key[0])
            return key[0]
        except Exception as error:
            outcome = self._outcome
            outcome.executions += 1
            outcome.failure = f"{type(error).__name__}: {error}"
            outcome.schedule = self._way(key, move)
            outcome.states = len(self._came)
            return None

    def _way(self, key: Key, last: Move | None) -> list[str]:
        """Return descriptions of the steps that led to a state, followed by the move `last`."""
        steps: list[tuple[Key, Move | None, Held]] = [(key, last, frozenset())]
        while (came := self._came[key]) is not None:
            steps.append((came[0], came[1], key[1] - came[0][1]))
            key = came[0]
        story = self._graph.story = []
        for (state, _), move, postponed in reversed(steps):
            story += [f"    ({self._graph.named(one)} has to wait)" for one in postponed]
            if move is not None:
                with suppress(Exception):
                    self._graph.after(state, move)
        self._graph.story = None
        return story


def explore(name: str, limit: int = LIMIT, mutant: str | None = None) -> Outcome:
    """Search the named scope, optionally with a mutant applied."""
    outcome = Outcome(name, mutant)
    began = time.monotonic()
    gc.disable()  # it would rescan millions of tuples and find little garbage
    try:
        with applied(mutant), Graph(SCOPES[name]) as graph:
            Search(graph, limit, outcome).run()
        del graph  # reference counting frees the states faster than the collector
    finally:
        gc.collect()
        gc.enable()
    outcome.seconds = round(time.monotonic() - began, 1)
    return outcome


@click.command()
@click.option("--scope", type=click.Choice(sorted(SCOPES)), multiple=True, help="Which; all unless given.")
@click.option("--limit", default=LIMIT, show_default=True, help="Executions per scope.")
@click.option("--mutant", type=click.Choice(sorted(MUTANTS)), help="Break the protocol in this way first.")
@click.option("--json", "as_json", is_flag=True, help="Print a JSON document per scope instead.")
def main(scope: tuple[str, ...], limit: int, mutant: str | None, as_json: bool) -> None:
    """Go through all schedules of small view changes, as far as the limit allows."""
    failed = False
    for name in scope or SCOPES:
        outcome = explore(name, limit, mutant)
        if as_json:
            print(json.dumps(asdict(outcome)), flush=True)
        else:
            if outcome.schedule is not None:
                print("\n".join(outcome.schedule))
            sizes = f"{outcome.states} states, {outcome.moves} moves, {outcome.seconds} s"
            print(f"{name} ({SCOPES[name].what}): {outcome.verdict()}; {sizes}", flush=True)
        failed = failed or is_catch(outcome.failure)
    if failed:
        sys.exit(1)


if __name__ == "__main__":
    main()
