"""Asks the coordinator for the sizes that the decider has decided on, one operation at a time.

    planned     the sizes of the last decision that asked for a change
    requested   the sizes that the coordinator was asked for, until that operation has ended
    observed    the sizes that the cluster has, from the signals

Only one request is underway at a time, and the decider decides nothing while the sizes change. A request that fails
(the coordinator refuses it, a process does not start, the view change is aborted) is repeated after 10 s; the pause
doubles with each failure in a row, up to 10 minutes. Other sizes may be requested at once. When an operator changes the
sizes with `kittiwake scale`, the next decision starts from those.

Time: how much has passed is the sum of the intervals' lengths, which nobody can set. The time of day, which a time
server may change, is used only for the schedule, the excluded periods and what people read.

Restart: `memory()` returns what the coordinator has to store: mode, pause, and which layers' growth was ineffective.
The rest begins anew. A shrink then waits its whole window again, and sizes go by the target's ratio until the capacity
model has learned enough.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from autoscaler.decider import BETWEEN, Decider
from autoscaler.decision import Decision
from autoscaler.grid import Grid
from autoscaler.inputs.signals import LAYERS, Signals
from autoscaler.stages.effectiveness import Block
from cluster.messages import MATCHER

KEPT: Final = 500
"""Decisions kept for `kittiwake autoscaler explain`; equal ones in a row count as one."""
PAUSE_S: Final = 10.0
PAUSE_S_MAX: Final = 600.0
FORGOTTEN_S: Final = 600.0
"""A request whose end is not reported within this time counts as failed."""
MODES: Final = ("auto", "advise", "manual")

QUIET: Final = ("", "advised", "waiting")
"""Outcomes of decisions that requested nothing."""

PLURALS: Final = {layer: f"{layer}s" for layer in LAYERS}
"""The layers as the coordinator's `scale` names them."""


class ResizeRequest(msgspec.Struct, frozen=True):
    """Instruction: ask the coordinator for these sizes; a layer that is not named keeps its size.

    strategy: how the view changes; None for the coordinator's own.
    grid:     the shape of the matchers in `sizes`; None for one copy of each.

    Performing it twice is harmless. Call `accepted`, `refused` and `ended` with what became of it.
    """

    sizes: dict[str, int]
    strategy: str | None = None
    grid: Grid | None = None

    @property
    def shape(self) -> dict[str, int]:
        """The sizes, with the number of partitions if the matchers change."""
        return self.sizes | self._grid.sizes if MATCHER in self.sizes else self.sizes

    @property
    def _grid(self) -> Grid:
        return self.grid or Grid(self.sizes[MATCHER])

    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments of the coordinator's `scale`."""
        sizes: dict[str, Any] = {PLURALS[layer]: size for layer, size in self.sizes.items()}
        if MATCHER in self.sizes:
            sizes |= {"matchers": self._grid.partitions, "matcher_copies": self._grid.copies}
        return sizes if self.strategy is None else {**sizes, "strategy": self.strategy}


class Memory(msgspec.Struct, frozen=True):
    """What outlives the coordinator's process.

    mode, paused: set by an operator; None where the policy's own count.
    blocks:       layers whose growth was ineffective.
    """

    mode: str | None = None
    paused: bool | None = None
    blocks: dict[str, Block] = {}


class Entry(msgspec.Struct, kw_only=True):
    """A decision and what became of it.

    outcome: empty if it asked for no change; else `advised`, `waiting`, `requested`, `running`, `done`, `merged`,
             `refused` or `aborted`.
    reason:  why it waits, was refused or was aborted.
    repeats: how many equal decisions in a row this entry stands for; `decision` is the newest, since_s the time of the
             first.
    """

    decision: Decision
    since_s: float
    outcome: str = ""
    reason: str = ""
    operation: int | None = None
    repeats: int = 1


class Failure(msgspec.Struct, frozen=True):
    """The last request that failed.

    until_s: when it may be repeated.
    count:   how many requests for these sizes have failed in a row.
    """

    sizes: dict[str, int]
    reason: str
    until_s: float
    count: int


class Controller:
    """The machine. Call `tick` once an interval and perform the requests that it returns."""

    def __init__(self, decider: Decider, memory: Memory | None = None) -> None:
        self._decider = decider
        memory = memory or Memory()
        self._mode = memory.mode
        self._paused = memory.paused
        decider.effectiveness.blocks.update(memory.blocks)
        self._apply()
        self._now_s: float | None = None
        """Time that only passes: unix seconds at the first interval plus the lengths of all later ones."""
        self._since_s = 0.0
        """When the newest entry's first decision was made, by `_now_s`."""
        self._entries: deque[Entry] = deque(maxlen=KEPT)
        self._requested: Entry | None = None
        self._asked_s = 0.0
        self._failure: Failure | None = None
        self.planned: dict[str, int] = {}
        self.observed: dict[str, int] = {}

    @property
    def requested(self) -> dict[str, int]:
        """The sizes of the request that is underway; empty if there is none."""
        return {} if self._requested is None else dict(self._requested.decision.targets)

    @property
    def policy_name(self) -> str:
        """The policy's metadata.name."""
        return self._decider.policy.metadata.name

    @property
    def mode(self) -> str:
        """The mode in force."""
        return self._decider.mode

    @property
    def paused(self) -> bool:
        """Whether everything is frozen."""
        return self._decider.paused

    @property
    def last(self) -> Decision | None:
        """The newest decision."""
        return self._entries[-1].decision if self._entries else None

    def memory(self) -> Memory:
        """Return what has to be stored whenever it has changed."""
        return Memory(self._mode, self._paused, dict(self._decider.effectiveness.blocks))

    # Time --------------------------------------------------------------------------------------------------------

    def tick(self, now_s: float, signals: Signals) -> list[ResizeRequest]:
        """Take in the signals of one metrics interval; return at most one request.

        now_s: the time of day, unix seconds.
        """
        clock_s = now_s
        now_s = self._now_s = clock_s if self._now_s is None else self._now_s + signals.interval_s
        self.observed = dict(signals.sizes)
        decision = self._decider.decide(now_s, signals, clock_s)
        if self._requested is not None and now_s - self._asked_s > FORGOTTEN_S:
            self.ended("aborted", f"its end was not reported within {FORGOTTEN_S:g} s")
        if decision.held == BETWEEN:
            return []
        entry = self._note(now_s, decision)
        if not decision.targets:
            self.planned = {}
            return []
        self.planned = dict(decision.targets)
        if self.mode == "advise":
            entry.outcome = "advised"
            return []
        if self._requested is not None:
            entry.outcome, entry.reason = "waiting", "the previous request has not ended yet"
            return []
        request, failed = _request_of(decision), self._failure
        if failed is not None and failed.sizes == request.shape and now_s < failed.until_s:
            entry.outcome = "waiting"
            times = "once" if failed.count == 1 else f"{failed.count} times in a row"
            entry.reason = f"failed {times}, next attempt in {failed.until_s - now_s:.0f} s: {failed.reason}"
            return []
        entry.outcome = "requested"
        self._requested, self._asked_s = entry, now_s
        return [request]

    # What came of a request -----------------------------------------------------------------------------------------

    def accepted(self, operation: int) -> None:
        """The coordinator has begun the operation of this number."""
        if self._requested is not None:
            self._requested.operation = operation
            self._requested.outcome = "running"

    def refused(self, reason: str) -> None:
        """The coordinator has refused the request, or could not be asked."""
        self._failed("refused", reason)

    def ended(self, state: str, reason: str | None = None) -> None:
        """The operation has ended: `done`, `merged` (into a later one) or `aborted`, as the coordinator calls it."""
        if state == "aborted":
            self._failed("aborted", reason or "no reason was given")
        elif self._requested is not None:
            self._requested.outcome = state
            self._requested, self._failure = None, None

    def _failed(self, outcome: str, reason: str) -> None:
        entry, self._requested = self._requested, None
        if entry is None or self._now_s is None:
            return
        entry.outcome, entry.reason = outcome, reason
        targets = _request_of(entry.decision).shape
        count = self._failure.count + 1 if self._failure is not None and self._failure.sizes == targets else 1
        pause_s = min(PAUSE_S * 2 ** (count - 1), PAUSE_S_MAX)
        self._failure = Failure(dict(targets), reason, self._now_s + pause_s, count)

    # Operators ---------------------------------------------------------------------------------------------------

    def set_mode(self, mode: str) -> None:
        """Change the mode until it is changed again, restarts included."""
        assert mode in MODES, f"mode {mode!r}"
        self._mode = mode
        self._apply()

    def pause(self) -> None:
        """Freeze everything until `resume`, restarts included."""
        self._paused = True
        self._apply()

    def resume(self) -> None:
        """End a pause, the policy's own as well."""
        self._paused = False
        self._apply()

    def _apply(self) -> None:
        policy = self._decider.policy
        self._decider.mode = policy.mode if self._mode is None else self._mode
        self._decider.paused = policy.paused if self._paused is None else self._paused

    def entries(self, count: int) -> list[Entry]:
        """Return the last `count` decisions with what became of them, oldest first."""
        return list(self._entries)[-count:] if count > 0 else []

    def _note(self, now_s: float, decision: Decision) -> Entry:
        last = self._entries[-1] if self._entries else None
        quiet = last is not None and last.outcome in QUIET and not decision.notes
        if last is not None and quiet and _same(last.decision, decision):
            last.decision, last.outcome, last.reason = decision, "", ""
            last.repeats += 1
            last.since_s = decision.at_s - (now_s - self._since_s)  # the same moment, also if the clock was set
            return last
        self._since_s = now_s
        entry = Entry(decision=decision, since_s=decision.at_s)
        self._entries.append(entry)
        return entry


def _request_of(decision: Decision) -> ResizeRequest:
    return ResizeRequest(dict(decision.targets), decision.strategy, decision.grid)


def _same(one: Decision, other: Decision) -> bool:
    """Tell whether two decisions have the same result for the same reasons; figures may differ."""
    return list(_gist(one)) == list(_gist(other))


def _gist(decision: Decision) -> Iterator[object]:
    yield from (decision.held.partition(",")[0], decision.mode, decision.targets)
    for layer in decision.layers:
        yield layer.layer, layer.size, layer.target, layer.grid, layer.target_grid, layer.missing
        yield [(stage.name, stage.blocked) for stage in layer.stages]
