"""Turns scaling decisions into resize requests for the coordinator, one request at a time.

    planned     the sizes of the last decision that asked for a change
    requested   the sizes requested from the coordinator, until that operation ends
    observed    the cluster's actual sizes

The decider makes no decisions during a resize. A failed request is retried after 10 s, with exponential backoff up to
10 minutes; a request for other sizes is sent at once. After a manual `kittiwake scale`, the next decision starts from
the new sizes.

Elapsed time is the sum of the interval lengths, so clock adjustments do not affect it. Wall-clock time is used only for
the schedule, the excluded periods and display.

`memory()` returns the state to persist across restarts: the mode, the pause flag and the growth blocks. After a
restart, a scale-in waits its full window again, and sizes are proportional to utilisation until the capacity model has
enough data.
"""

from collections import deque
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from autoscaler.burst import Bursting, Meter
from autoscaler.decider import BETWEEN, Decider
from autoscaler.decision import Decision
from autoscaler.grid import Grid
from autoscaler.inputs.signals import LAYERS, WORKER, Signals, by_load
from autoscaler.stages.effectiveness import Block
from cluster.messages import MATCHER

KEPT: Final = 500
"""Maximum number of decisions kept for `kittiwake autoscaler explain`. Consecutive equal decisions count as one."""
BACKOFF_S: Final = 10.0  # the first delay before a failed request is retried
BACKOFF_S_MAX: Final = 600.0
REQUEST_TIMEOUT_S: Final = 600.0
"""A resize request fails if the coordinator does not report its completion within this time."""
MODES: Final = ("auto", "advise", "manual")

UNREQUESTED: Final = ("", "advised", "waiting")
"""Outcomes of decisions that did not lead to a resize request."""

PLURALS: Final = {layer: f"{layer}s" for layer in (*LAYERS, WORKER)}


class ResizeRequest(msgspec.Struct, frozen=True):
    """A request to the coordinator for new layer sizes. Unlisted layers keep their size. It is safe to repeat.

    The caller reports the outcome through `Controller.accepted`, `refused` and `ended`.
    """

    sizes: dict[str, int]
    strategy: str | None = None
    """How the cluster switches to the new sizes, as in `kittiwake scale --strategy`. None for the default."""
    grid: Grid | None = None
    """The matchers' partitions and copies, or None for one copy per partition."""

    @property
    def shape(self) -> dict[str, int]:
        """The requested process count per layer, plus the partition count if the matcher layer changes."""
        if workers := self.sizes.get(WORKER):
            return dict.fromkeys(LAYERS, workers) | Grid(1, workers).sizes
        return self.sizes | self._grid.sizes if MATCHER in self.sizes else self.sizes

    @property
    def _grid(self) -> Grid:
        return self.grid or Grid(self.sizes[MATCHER])

    @property
    def arguments(self) -> dict[str, Any]:
        """The request as keyword arguments for the coordinator's `scale` call."""
        sizes: dict[str, Any] = {PLURALS[layer]: size for layer, size in self.sizes.items()}
        if MATCHER in self.sizes:
            sizes |= {"matchers": self._grid.partitions, "matcher_copies": self._grid.copies}
        return sizes if self.strategy is None else {**sizes, "strategy": self.strategy}


class Memory(msgspec.Struct, frozen=True):
    """The autoscaler state that is persisted across coordinator restarts."""

    mode: str | None = None
    """The operator's override of the policy's mode, or None."""
    paused: bool | None = None
    """The operator's override of the policy's `paused` flag, or None."""
    blocks: dict[str, Block] = {}
    """The layers whose growth was blocked because their last scale-out did not help."""
    borrowed: dict[str, Meter] = {}
    """The capacity borrowed from each partner cluster, by name."""


class Entry(msgspec.Struct, kw_only=True):
    """A scaling decision and its outcome, as shown by `kittiwake autoscaler explain`."""

    decision: Decision
    since_s: float
    """Unix time of the first of the consecutive equal decisions that this entry represents."""
    outcome: str = ""
    """`advised`, `waiting`, `requested`, `running`, `done`, `merged`, `refused`, `aborted`, or empty for no change."""
    reason: str = ""
    """Why the request is waiting, or was refused or aborted."""
    operation: int | None = None
    repeats: int = 1
    """How many times in a row the same decision was made. `decision` holds the latest one."""


class Failure(msgspec.Struct, frozen=True):
    """The last failed resize request and its backoff."""

    sizes: dict[str, int]
    reason: str
    until_s: float
    """The earliest time at which the failed resize may be requested again."""
    count: int
    """Number of consecutive failed requests for these layer sizes."""


class Controller:
    """The autoscaler's state machine. Call `tick` once per metrics interval, and perform the returned requests."""

    def __init__(self, decider: Decider, memory: Memory | None = None) -> None:
        self._decider = decider
        memory = memory or Memory()
        self._mode_override = memory.mode
        self._paused_override = memory.paused
        decider.effectiveness.blocks.update(memory.blocks)
        self.bursting = Bursting(decider.policy, memory.borrowed)
        self._apply_overrides()
        self._now_s: float | None = None
        """The autoscaler's clock in seconds. It starts at Unix time and advances by each metrics interval's length."""
        self._repeated_since_s = 0.0
        """When the newest run of identical scaling decisions began, on the monotonic clock."""
        self._entries: deque[Entry] = deque(maxlen=KEPT)
        self._requested: Entry | None = None  # the decision whose resize is pending
        self._requested_s = 0.0  # when that resize was requested
        self._failure: Failure | None = None
        self.planned: dict[str, int] = {}
        self.observed: dict[str, int] = {}

    @property
    def requested(self) -> dict[str, int]:
        return {} if self._requested is None else dict(self._requested.decision.targets)

    @property
    def policy_name(self) -> str:
        return self._decider.policy.metadata.name

    @property
    def mode(self) -> str:
        return self._decider.mode

    @property
    def paused(self) -> bool:
        return self._decider.paused

    @property
    def acting(self) -> bool:
        """Whether the autoscaler may change the cluster."""
        return self.mode == "auto" and not self.paused

    @property
    def workers_max(self) -> int:
        """The most workers that a `load` trigger may ask for now, or 0."""
        workers = self._decider.policy.layers.worker
        return workers.max_replicas if workers and workers.has_load_trigger and self.acting else 0

    def as_seen(self, signals: Signals) -> Signals:
        """Return the signals with the load in place of the busy time, where the policy uses that."""
        return by_load(signals, self._decider.load_layers)

    @property
    def last(self) -> Decision | None:
        return self._entries[-1].decision if self._entries else None

    def memory(self) -> Memory:
        """Return the autoscaler state that must survive a restart. The caller saves it whenever it changes."""
        blocks = dict(self._decider.effectiveness.blocks)
        return Memory(self._mode_override, self._paused_override, blocks, self.bursting.saved)

    def tick(self, clock_s: float, signals: Signals) -> list[ResizeRequest]:
        """Process one metrics interval at Unix time `clock_s`, and return at most one resize request."""
        now_s = self._now_s = clock_s if self._now_s is None else self._now_s + signals.interval_s
        self.observed = dict(signals.sizes)
        decision = self._decider.decide(now_s, signals, clock_s)
        if self._requested is not None and now_s - self._requested_s > REQUEST_TIMEOUT_S:
            self.ended("aborted", f"its completion was not reported within {REQUEST_TIMEOUT_S:g} s")
        if decision.held == BETWEEN:
            return []
        failure = self._failure.reason if self._failure is not None and decision.targets else ""
        self.bursting.evaluate(now_s, decision, failure)
        entry = self._record_decision(now_s, decision)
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
        self._requested, self._requested_s = entry, now_s
        return [request]

    # Request outcomes

    def accepted(self, operation: int) -> None:
        """Record that the coordinator started the resize, under this operation number."""
        if self._requested is not None:
            self._requested.operation = operation
            self._requested.outcome = "running"

    def refused(self, reason: str) -> None:
        self._fail_request("refused", reason)

    def ended(self, state: str, reason: str | None = None) -> None:
        """Record the resize operation's final state: `done`, `merged` (into a later operation) or `aborted`."""
        if state == "aborted":
            self._fail_request("aborted", reason or "no reason was given")
        elif self._requested is not None:
            self._requested.outcome = state
            self._requested, self._failure = None, None

    def _fail_request(self, outcome: str, reason: str) -> None:
        entry, self._requested = self._requested, None
        if entry is None or self._now_s is None:
            return
        entry.outcome, entry.reason = outcome, reason
        targets = _request_of(entry.decision).shape
        count = self._failure.count + 1 if self._failure is not None and self._failure.sizes == targets else 1
        backoff_s = min(BACKOFF_S * 2 ** min(count - 1, 30), BACKOFF_S_MAX)  # a larger power could overflow
        self._failure = Failure(dict(targets), reason, self._now_s + backoff_s, count)

    # Operator commands

    def set_mode(self, mode: str) -> None:
        """Override the policy's mode. The override survives restarts."""
        assert mode in MODES, f"mode {mode!r}"
        self._mode_override = mode
        self._apply_overrides()

    def pause(self) -> None:
        """Pause autoscaling until `resume` is called. The pause survives restarts."""
        self._paused_override = True
        self._apply_overrides()

    def resume(self) -> None:
        """Resume autoscaling, even if the policy file sets `paused`."""
        self._paused_override = False
        self._apply_overrides()

    def use(self, decider: Decider) -> None:
        """Continue with another policy. Past decisions, the pending request and the operator's overrides remain."""
        decider.succeed(self._decider)
        former, self._decider = self.bursting, decider
        self.bursting = Bursting(decider.policy, former.meters)
        if decider.policy.burst.partners:
            self.bursting.reason = former.reason
            self.bursting.served |= {name: former.served.get(name, 0) for name in self.bursting.served}
        self._apply_overrides()

    def _apply_overrides(self) -> None:
        policy = self._decider.policy
        self._decider.mode = policy.mode if self._mode_override is None else self._mode_override
        self._decider.paused = policy.paused if self._paused_override is None else self._paused_override

    def entries(self, count: int) -> list[Entry]:
        """Return the last `count` decisions with their outcomes, oldest first."""
        return list(self._entries)[-count:] if count > 0 else []

    def _record_decision(self, now_s: float, decision: Decision) -> Entry:
        """Return the decision's entry in the history. A repeated decision that caused no request reuses the last."""
        last = self._entries[-1] if self._entries else None
        may_merge = last is not None and last.outcome in UNREQUESTED and not decision.notes
        if last is not None and may_merge and _is_repetition(last.decision, decision):
            last.decision, last.outcome, last.reason = decision, "", ""
            last.repeats += 1
            last.since_s = decision.at_s - (now_s - self._repeated_since_s)  # stays correct after a clock adjustment
            return last
        self._repeated_since_s = now_s
        entry = Entry(decision=decision, since_s=decision.at_s)
        self._entries.append(entry)
        return entry


def _request_of(decision: Decision) -> ResizeRequest:
    return ResizeRequest(dict(decision.targets), decision.strategy, decision.grid)


def _is_repetition(one: Decision, other: Decision) -> bool:
    """Return whether two decisions have the same result and reasons, ignoring the measured values."""
    return list(_result_and_reasons(one)) == list(_result_and_reasons(other))


def _result_and_reasons(decision: Decision) -> Iterator[object]:
    yield from (decision.held.partition(",")[0], decision.mode, decision.targets)  # without the warm-up's countdown
    for layer in decision.layers:
        yield layer.layer, layer.size, layer.target, layer.grid, layer.target_grid, layer.missing
        yield [(stage.name, stage.blocked) for stage in layer.stages]
