"""Runs the autoscaler on the coordinator's event loop. The decisions are made in the `autoscaler` package.

In each metrics interval, this module builds signals from the coordinator's state, records them, and passes them to the
controller. It submits the requested sizes as `kittiwake scale` does, and reads the outcome from the coordinator's list
of operations.

If the autoscaler raises an exception, it is recreated from its saved state after RETRY_S, and the cluster keeps
running. Files are written in order on one thread, so that a slow disk cannot block the coordinator.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from actors.broker.storage.store import AutoscalerFile, AutoscalerStore
from autoscaler.controller import MODES, Controller, Memory, ResizeRequest
from autoscaler.decider import Decider
from autoscaler.decision_metrics import DecisionMetrics, burst_values
from autoscaler.explain import document, nodes_document
from autoscaler.inputs.observer import Observer
from autoscaler.inputs.signals import Signals
from autoscaler.model.fitted import FittedCapacity
from autoscaler.policy import ScalingPolicy
from autoscaler.policy_check import contradictions
from autoscaler.stages.forecast import PolicyForecast
from cluster.config.changes import POLICY
from cluster.config.documents import key_of
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.records import State
from cluster.errors import ConfigError, KittiwakeError
from cluster.messages import Answer, Instruction, OperatorRequest
from cluster.metrics.series import Series, autoscaler_series

if TYPE_CHECKING:
    from actors.broker.runtime.shell import Shell
    from actors.broker.storage.recording import Recorder
    from actors.broker.supervision.growing import Growth

RETRY_S = 10.0
QUOTAS_VALID_S = 5.0
"""How long connection points go on referring subscribers to partners after the autoscaler has missed an interval."""
SIGNALS = "signals"
"""The folder, in the data directory, where the load metrics that the autoscaler sees are recorded."""
SHOWN = 1  # the default number of decisions in an explanation

log = logging.getLogger("kittiwake")


class Autoscaling:
    """Runs an autoscaler with the given policy against the coordinator's state machine.

    Args:
        store: Keeps the autoscaler's state. None uses a file in `directory`.
        placeable: Returns how many more slices fit, or None for no limit.
        cores: Returns each node's core count by address, or None if unknown.
        growth: Requests and releases nodes, if `ray.grow` is set. It then decides how many more slices fit.
    """

    def __init__(
        self,
        machine: Coordinator,
        policy: ScalingPolicy,
        directory: Path,
        *,
        placeable: Callable[[], int | None] = lambda: None,
        cores: Callable[[], Mapping[str, float] | None] = lambda: None,
        store: AutoscalerStore | None = None,
        growth: Growth | None = None,
    ) -> None:
        self._machine = machine
        self.policy = policy
        self._store = store or AutoscalerFile(directory)
        self._signals_path = directory / SIGNALS
        self._placeable = placeable
        self._count_cores = cores
        self._growth = growth
        self._observer = Observer(round(policy.metrics_interval_s * 1000))
        self._memory = read_memory(self._store)  # the controller's state as last saved
        self._decision_metrics = DecisionMetrics()
        self._trouble = ""  # the autoscaler's last exception, for explanations
        self._files = ThreadPoolExecutor(1, "kittiwake-autoscaler")
        self._recorder: Recorder | None = None
        self._shell: Shell | None = None
        self._task: asyncio.Task[None] | None = None
        self._operation: int | None = None  # the number of the requested scaling operation, until it ends
        self._closed = False
        self._controller = Controller(self._decider(), self._memory)
        machine.autoscaler = self.answer
        machine.reloads.autoscaler = self
        self._report_policy()
        if POLICY in machine.reloads.changes:  # reloaded under an earlier coordinator
            self.reload(machine.reloads.changes[POLICY])

    def reload(self, document: object) -> None:
        """Use this policy from now on. Raises ConfigError, and then keeps the old one."""
        try:
            policy = msgspec.convert(document, ScalingPolicy)
        except msgspec.ValidationError as error:
            raise ConfigError(f"{POLICY}: {error}") from error
        if problems := [f"{key_of(path)}: {text}" for path, text in contradictions(policy)]:
            raise ConfigError(f"{POLICY}: {'; '.join(problems)}")
        if policy.metrics_interval_s != self.policy.metrics_interval_s:
            raise ConfigError(f"{POLICY}: metrics_interval_s cannot change while the cluster runs")
        self.policy = policy
        self._controller.use(self._decider())
        self._report_policy()
        if self._growth is not None:
            self._growth.use(policy)

    def _report_policy(self) -> None:
        """Report whether the policy scales workers, and its fewest connection points, of which the status warns."""
        self._machine.policy_scales_workers = self.policy.layers.worker is not None
        if self._machine.reloads.config.is_detached:
            points = self.policy.layers.connection_point or self.policy.layers.worker
            self._machine.environment["connection_points_min"] = None if points is None else points.min_replicas

    def begin(self, shell: Shell) -> None:
        """Start the autoscaler in the background. It runs until the coordinator stops."""
        self._shell = shell
        shell.companions.append(self)
        self._task = asyncio.get_running_loop().create_task(self._run())

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
        if not self._closed:
            self._closed = True
            self._files.submit(self._close_recorder)
            self._files.shutdown(wait=True)

    def series(self) -> Iterator[Series]:
        return autoscaler_series(self._decision_metrics.values() | burst_values(self._controller.bursting))

    # The loop ----------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        interval_s = self.policy.metrics_interval_s
        loop = asyncio.get_running_loop()
        due_s = loop.time()
        while True:
            due_s = max(due_s + interval_s, loop.time())  # skip the intervals missed during a stall
            await asyncio.sleep(due_s - loop.time())
            try:
                self._tick(time.time())
            except Exception as error:
                log.error("the autoscaler failed; restarting it in %.0f s", RETRY_S, exc_info=error)
                self._trouble = f"{type(error).__name__}: {error}"
                await asyncio.sleep(RETRY_S)
                self._controller = Controller(self._decider(), self._memory)
                self._operation = None

    def _tick(self, now_s: float) -> None:
        if self._machine.state is not State.SERVING:
            if self._machine.state is State.GATHERING:  # the first slices may need more nodes
                self._plan_nodes(now_s, Signals(interval_s=self.policy.metrics_interval_s, epoch=0, sizes={}))
            return
        growth = self._growth
        placeable = self._placeable() if growth is None else growth.planner.placeable(growth.fleet())
        signals = self._observer.signals(self._machine.observed(), placeable=placeable, cores=self._count_cores())
        self._files.submit(self._recorded, now_s, self._controller.as_seen(signals))
        self._follow()
        self._machine.policy_workers_max = self._controller.workers_max
        before, burst_reason = self._controller.last, self._controller.bursting.reason
        for resizing in self._controller.tick(now_s, signals):
            self._request(resizing)
        decision = self._controller.last
        if decision is not None and decision is not before:
            self._decision_metrics.add(decision)
            self._log_decision()
        if self.policy.burst.partners:
            self._borrow(signals.interval_s, burst_reason)
        if self._controller.memory() != self._memory:
            self._save_state()
        self._plan_nodes(now_s, signals)

    def _plan_nodes(self, now_s: float, signals: Signals) -> None:
        if self._growth is not None:
            self._growth.tick(now_s, signals, self._controller.last, self._ask, acting=self._controller.acting)

    def _borrow(self, interval_s: float, former_reason: str) -> None:
        """Pass the limits for partner clusters to the coordinator, and meter the subscribers that it reports there."""
        bursting, acting = self._controller.bursting, self._controller.acting
        if bursting.reason and not former_reason:
            verb = "sends" if acting else "advises sending"
            log.warning("the autoscaler %s new subscribers to partners: %s", verb, bursting.reason)
        elif former_reason and not bursting.reason:
            log.warning("the autoscaler has ended the burst: new subscribers stay here")
        valid_ms = round(1000 * (QUOTAS_VALID_S + self.policy.metrics_interval_s))
        answer = self._ask("burst", {"limits": bursting.limits(acting=acting), "valid_ms": valid_ms})
        if not answer.error:
            bursting.meter(interval_s, msgspec.json.decode(answer.document)["served"])

    def _log_decision(self) -> None:
        """Log the warnings and recommendations in the autoscaler's latest decision."""
        (entry,) = self._controller.entries(1)
        for note in entry.decision.notes:
            log.warning("the autoscaler: %s", note)
        if entry.outcome == "advised" and entry.repeats == 1:
            for one in entry.decision.layers:
                if one.layer in entry.decision.targets:
                    log.warning("the autoscaler advises %s: %s", one.change, one.why)

    def _ask(self, command: str, arguments: dict[str, Any]) -> Answer:
        assert self._shell is not None, "begun"
        answer = Answer(b"", "the coordinator failed")

        def ask() -> list[Instruction]:
            nonlocal answer
            request = OperatorRequest(command, msgspec.json.encode(arguments), "the autoscaler")
            answer, instructions = self._machine.ask(request)
            return instructions

        self._shell.act(ask)
        return answer

    def _request(self, resizing: ResizeRequest) -> None:
        answer = self._ask("scale", resizing.arguments)
        if answer.error:
            log.warning(
                "the coordinator refuses %s, which the autoscaler has asked for: %s", resizing.arguments, answer.error
            )
            self._controller.refused(answer.error)
            return
        self._operation = msgspec.json.decode(answer.document)["operation"]
        self._controller.accepted(self._operation)

    def _follow(self) -> None:
        if self._operation is None:
            return
        operation = self._machine.operation(self._operation)
        if operation is None:
            self._controller.ended("aborted", "the coordinator has no record of it")
        elif operation.state == "running":
            return
        else:
            self._controller.ended(operation.state, operation.reason)
        self._operation = None

    def _decider(self) -> Decider:
        policy = self.policy
        forecast = PolicyForecast(policy.forecast, policy.timezone, policy.look_back_period_s)
        return Decider(policy, FittedCapacity(policy.capacity.known), forecast, grow=self._growth is not None)

    # Files -------------------------------------------------------------------------------------------------------

    def _save_state(self) -> None:
        self._memory = self._controller.memory()
        self._files.submit(write_memory, self._store, self._memory)

    def _recorded(self, now_s: float, signals: Any) -> None:
        try:
            if self._recorder is None:
                from actors.broker.storage.recording import Recorder

                self._recorder = Recorder(self._signals_path)
            self._recorder.add(now_s, signals)
        except OSError as error:
            log.warning("signals cannot be recorded: %s", error)

    def _close_recorder(self) -> None:
        if self._recorder is not None:
            with contextlib.suppress(OSError):
                self._recorder.close()

    # Admin requests ----------------------------------------------------------------------------------------------

    def answer(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Handle an admin request; see `cluster.admin.Admin.autoscaler`. Raises KittiwakeError if it is invalid."""
        match arguments:
            case {"action": "explain"}:
                pass
            case {"action": "pause"}:
                self._controller.pause()
            case {"action": "resume"}:
                self._controller.resume()
            case {"action": "mode", "mode": mode} if mode in MODES:
                self._controller.set_mode(mode)
            case {"action": "mode", "mode": mode}:
                raise KittiwakeError(f"mode {mode!r}; allowed are {', '.join(MODES)}")
            case _:
                raise KittiwakeError(f"autoscaler: {arguments!r}; allowed are explain, pause, resume and mode")
        if self._controller.memory() != self._memory:
            self._save_state()
        count = arguments.get("count", SHOWN)
        if not isinstance(count, int) or isinstance(count, bool) or count < 0:
            raise KittiwakeError(f"count: {count!r} is not a whole number from 0 on")
        explained = {**document(self._controller, count, self.policy.timezone), "trouble": self._trouble}
        if self._growth is not None:
            explained["nodes"] = nodes_document(self._growth.planner, count, self._growth.trouble)
        return explained


def read_memory(store: AutoscalerStore) -> Memory:
    """Load the autoscaler's saved state, or return an empty state if it is missing or unreadable."""
    try:
        state = store.read_autoscaler()
        return Memory() if state is None else msgspec.json.decode(state, type=Memory)
    except (OSError, msgspec.DecodeError) as error:
        log.warning("autoscaler.json is unreadable, so the autoscaler starts without saved state: %s", error)
        return Memory()


def write_memory(store: AutoscalerStore, memory: Memory) -> None:
    """Save the autoscaler's state. A failure is only logged."""
    try:
        store.write_autoscaler(msgspec.json.encode(memory))
    except OSError as error:
        log.warning("autoscaler.json cannot be written: %s", error)
