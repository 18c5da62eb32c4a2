"""A model of `bench.autoscale` for shapes that last too long to run: `uv run python -m tests.autoscale.fleet wave`.

The coordinator, its load estimate, `Shedding` and the autoscaler are the real ones, in simulated time. The workers are
fluid queues, whose costs are fitted to real runs. The model has no subscribers, and its condition is always divided.
"""

import math
from itertools import pairwise
from typing import NamedTuple

import click
import msgspec
import numpy as np

from autoscaler.controller import Controller
from autoscaler.decider import Decider
from autoscaler.inputs.observer import Observer
from autoscaler.inputs.signals import BUCKETS, DELAY_BOUNDS_MS
from autoscaler.model.fitted import FittedCapacity
from autoscaler.policy_file import load_policy
from autoscaler.stages.forecast import PolicyForecast
from cluster.config import config_from
from cluster.connection_point.migration.client_moves import RESUMES
from cluster.connection_point.migration.shedding import Shedding
from cluster.connection_point.state.records import NO_OUTBOX, Session
from cluster.connection_point.state.table import ClientTable
from cluster.coordinator.sessions import SessionRegistry
from cluster.messages import CONNECTION_POINT, Heartbeat, Join, Log, MoveClients, OperatorRequest, Peer, Report, Tick
from cluster.messages.rebalancing import RebalancingMessage
from tests.support.cluster.coordinator import Control

CAPACITY, CORES = 5000, 16  # messages per second of one worker
SPREAD = 1.4  # what a message costs among several workers, as a multiple
EVENT_S = 1e-3
INTAKE = 0.15  # the part of the cost of a message that is timed as its intake
MOVE_S, LOGIN_S, BACK_S = 0.002, 0.0025, 1.0  # the CPU time of a move at each side and of a login; a device's pause
BATCH_S = 1.0  # for one batch of moves to leave a saturated worker
DEVICE_QUEUE = 100  # a device skips further readings
LOW = 0.05
SHAPES = {
    "step": [(0, 3), (120, 3)],
    "ramp": [(0, LOW), (30, 3), (120, 3)],
    "steady": [(0, 0.35), (660, 0.35)],
    "peak": [(0, 3), (90, 3), (90.01, 0.35), (2000, 0.35)],
    "wave": [(at, LOW + (3 - LOW) * math.sin(math.pi * at / 3600) ** 2) for at in range(0, 3601, 60)],
    "spike": [(0, 3), (3, 3), (3.01, LOW), (90, LOW)],
    "bursts": [(20 * turn + at, load) for turn in range(9) for at, load in ((0, 2), (3, 2), (3.01, 0.5), (19.99, 0.5))],
    "storm": [(0, LOW), (90, LOW)],
    "hot": [(0, LOW), (120, LOW)],
}
"""The load at some times, in units of CAPACITY. Each shape follows a minute at LOW."""


class Outcome(NamedTuple):
    sizes: list[tuple[int, int]]  # the second and the new number of workers, beginning with that at second 0
    backlog_gone_s: float
    oracle_ratio: float  # of the worker-seconds. The oracle always has the fewest workers that are 75 % loaded at most
    reconnects: float  # per device

    @property
    def turns(self) -> int:
        """How often the cluster has changed between growing and shrinking."""
        grows = [after > before for (_, before), (_, after) in pairwise(self.sizes)]
        return sum(one != other for one, other in pairwise(grows))


class Worker:
    """A fluid worker with a real `Shedding`. It also stands in for `ClientMoves`."""

    def __init__(self, fleet, slot):
        self.fleet, self.slot, self.table, self.out = fleet, slot, ClientTable(), []
        self.shedding = Shedding(fleet, self.table, self.out, self)
        self.batch, self.batch_due_s, self.debt_s, self.is_late = [], 0.0, 0.0, False
        self.busy_s = self.intake_s = self.served = self.events = self.logins = 0.0
        self.latencies = [0] * (BUCKETS + 1)

    @property
    def is_busy(self):
        return bool(self.batch)

    def announce(self, _slot, _addresses):
        pass

    def is_unpassable_subscriber(self, _session):
        return False

    def disruption(self, session, _slot):
        return None if self.fleet.is_offline[session.key] else RESUMES

    def move(self, sessions, slot, _address):
        self.batch += [(one.key, slot) for one in sessions]
        self.batch_due_s = self.fleet.now_s + (BATCH_S if self.is_late else BATCH_S / 2)

    def work(self, step_s, size):
        fleet = self.fleet
        keys = np.flatnonzero(fleet.home == self.slot)
        moving_s = min(self.debt_s, step_s / 2)
        returning = keys[fleet.is_offline[keys] & (fleet.back_s[keys] <= fleet.now_s)]
        returning = returning[: int((0.9 * step_s - moving_s) / LOGIN_S)]
        fleet.is_offline[returning], self.debt_s = False, self.debt_s - moving_s
        login_s = moving_s + LOGIN_S * len(returning)
        keys, cost_s = keys[~fleet.is_offline[keys]], fleet.heaviness * (SPREAD if size > 1 else 1) / CAPACITY
        taken, most = fleet.queue[keys], (step_s - login_s) / cost_s
        self.is_late = taken.sum() > most or login_s > 0.85 * step_s
        if taken.sum() > most:  # each client gets an equal part, or less if it needs less
            ranked = np.sort(taken)
            taken = np.minimum(taken, ((most - np.cumsum(ranked) + ranked) / np.arange(len(ranked), 0, -1)).max())
        fleet.queue[keys] -= taken
        fleet.sent[keys] += taken
        served = taken.sum()
        # Small batches fill the idle time. At the capacity, their fixed cost is still a fifth of the time.
        needed = (0.8 * served * cost_s + login_s) / step_s
        filled = 0.04 + 0.86 * served / (served + 70 * step_s)
        busy = min(max(filled * fleet.random.normal(1, 0.02), (served * cost_s + login_s) / step_s), 1.0)
        self.busy_s, self.served, self.logins = self.busy_s + busy * step_s, self.served + served, self.logins + login_s
        self.intake_s += INTAKE * served * cost_s
        self.events += (max(busy - needed, 0) * step_s + login_s) / EVENT_S
        self.latencies[DELAY_BOUNDS_MS.index(wait_ms := 500 if self.is_late else 30)] += round(served)
        self.latencies[-1] += 1000 * wait_ms * round(served)
        fleet.node_s += busy * step_s

    def report(self, peer):
        busy_us, served = round(1e6 * self.busy_s), round(self.served)
        counters = {"cpu_us": busy_us, "resident_bytes": 250_000_000, "subscriptions": 17, "useful_us": 0}
        histograms = {}
        if peer.layer == CONNECTION_POINT:
            counters |= dict.fromkeys(("accepted", "notifications", "folded"), served) | {
                "useful_us": busy_us,
                "intake_us": round(1e6 * self.intake_s),
                "intake_bytes": 120 * served,
                "mqtt_messages": 2 * served,
                "events": round(self.events),
                "logins_accepted": round(self.logins / LOGIN_S),
                "connections": len(self.table.sessions),
            }
            histograms = {key: list(self.latencies) for key in ("notification_delay", "publish_ack")}
            histograms["subscribe_ack"] = [0] * (BUCKETS + 1)
        return Report(self.fleet.now_ms, counters, histograms, [], None, [], (round(1e6 * self.fleet.node_s), CORES))


class Fleet(Control):
    """TLS devices and their cluster. `heaviness` multiplies the cost of a message, without the cluster's knowledge."""

    is_busy = True  # as the workers' `Clock`. Small batches keep them awake at any load that makes clients move

    def __init__(self, policy=None, *, devices=2000, seed=1, heaviness=1.0, config=None):
        self.random, self.heaviness = np.random.default_rng(seed), heaviness
        self.now_s, self.node_s, self.reconnects = -60.0, 0.0, 0
        self.workers = {0: Worker(self, 0)}
        self.rates = self.random.lognormal(0, 0.5, devices)
        self.rates *= CAPACITY / heaviness / self.rates.sum()
        self.queue, self.sent, self.back_s = np.zeros((3, devices))
        self.home, self.is_offline = np.zeros(devices, int), np.zeros(devices, bool)
        for key in range(devices):
            session = self.workers[0].table.sessions[key] = Session(key, f"d{key}", key, 1, None, NO_OUTBOX)
            session.publications.is_mqtt = True
        super().__init__(config_from(config), can_share=True)
        self.serve()
        # The devices do not log in at the coordinator.
        self.machine._shared.sessions.__class__ = type("Registry", (SessionRegistry,), {"__len__": lambda _: devices})
        self.machine.resources = lambda: (CORES, 64e9, 0.1)
        self.log, self.controller, self._operation = [], None, None
        if policy is not None:
            forecast = PolicyForecast(policy.forecast, policy.timezone, policy.look_back_period_s)
            self.controller, self._observer = (
                Controller(Decider(policy, FittedCapacity(None), forecast)),
                Observer(1000),
            )
            self.machine.autoscaler, self.machine.policy_scales_workers = dict, True

    def join(self, peer):
        if peer.layer == CONNECTION_POINT and peer.slot:
            self.workers[peer.slot] = Worker(self, peer.slot)
        return self.say(peer, Join(self.running[peer], "host", 4000, "door", 99, shared_client_address="host:7400"))

    def _answers(self, peer, message):
        if isinstance(message, RebalancingMessage):
            worker = self.workers[peer.slot]
            for key, session in worker.table.sessions.items():
                session.traffic.published = self.sent[key]
            worker.shedding.handle(message)
        elif isinstance(message, MoveClients):
            staying, worker = self.machine._shared.stored.wanted[CONNECTION_POINT], self.workers[peer.slot]
            worker.batch = []
            for turn, key in enumerate(list(worker.table.sessions)):
                self._move(key, staying[turn % len(staying)])
        return super()._answers(peer, message)

    def _move(self, key, slot):
        donor, taker = self.workers[self.home[key]], self.workers[slot]
        session = taker.table.sessions[key] = donor.table.sessions.pop(key)
        session.traffic.load_sample, self.home[key] = None, slot
        donor.debt_s, taker.debt_s = donor.debt_s + MOVE_S, taker.debt_s + MOVE_S
        self.is_offline[key], self.back_s[key], self.reconnects = True, self.now_s + BACK_S, self.reconnects + 1

    def _autoscale(self):
        controller, machine = self.controller, self.machine
        machine.policy_workers_max = controller.workers_max
        signals = self._observer.signals(machine.observed(), cores={"host": CORES})
        if self._operation is not None and (operation := machine.operation(self._operation)).state != "running":
            controller.ended(operation.state, operation.reason)
            self._operation = None
        for request in controller.tick(1e9 + self.now_s, signals):
            answer, out = machine.ask(OperatorRequest("scale", msgspec.json.encode(request.arguments)))
            self._sort(out)
            self.log.append(f"{self.now_s:.0f} s: {[one.reason for one in controller.last.layers[0].proposals]}")
            if answer.error:
                controller.refused(answer.error)
            else:
                self._operation = msgspec.json.decode(answer.document)["operation"]
                controller.accepted(self._operation)

    def _step(self, step_s, load):
        self.now_s, self.now_ms = self.now_s + step_s, self.now_ms + round(1000 * step_s)
        self.queue[1:] = np.minimum(self.queue + self.rates * load * step_s, DEVICE_QUEUE)[1:]
        slots = self.machine._shared.current_view.connection_points
        for worker in (self.workers[slot] for slot in slots):
            worker.work(step_s, len(slots))
            if worker.batch and self.now_s >= worker.batch_due_s:
                for key, slot in worker.batch:
                    if slot in slots:
                        self._move(key, slot)
                worker.batch = []
            for _ in range(round(20 * step_s)):
                worker.shedding.tick()
            while worker.out:
                self.say(Peer(CONNECTION_POINT, worker.slot), worker.out.pop().message)
        for peers in self.machine._shared.workers():
            worker = self.workers[peers[0].slot]
            for peer in peers:
                self.say(peer, Heartbeat({"slowed_ms:process": 1000} if worker.is_late else {}))
                if self.now_s % 1 == 0:
                    self.say(peer, worker.report(peer))
        self.feed(Tick(self.now_ms))
        if self.controller and self.now_s % 1 == 0:
            self._autoscale()
        while self.answer():
            pass
        self.log += [f"{self.now_s:.0f} s: {one.text}" for one in self.take() if isinstance(one, Log)]

    def play(self, shape, until_s=None):
        """Offer a shape's load. In the shape `hot`, the first device floods."""
        times, loads = np.array(SHAPES[shape]).T
        sizes, late_s, used_s, oracle_s, before = [], 0.0, 0.0, 0.0, 0
        while self.now_s < (until_s or times[-1]):
            is_calm = self.queue.sum() < 1 and not self.machine._rebalancing._is_running
            step_s = 1.0 if is_calm and self.now_s % 1 == 0 and self.now_s != 0 else 0.25
            load = float(np.interp(self.now_s + step_s / 2, times, loads, left=LOW))
            size = len(self.machine._shared.current_view.connection_points)
            if self.now_s == 0:
                before, self.is_offline[:] = self.reconnects, self.is_offline | (shape == "storm")
            if self.now_s >= 0:
                self.queue[0] = CAPACITY * (shape == "hot")
                sizes += [(round(self.now_s), size)] * (not sizes or sizes[-1][1] != size)
                used_s += size * step_s
                oracle_s += step_s * (1 if load <= 0.75 else math.ceil(SPREAD * load / 0.75))
            self._step(step_s, load)
            if self.queue[1:].sum() > 0.25 * load * self.rates.sum() and 0 < self.now_s <= 120:
                late_s = self.now_s
        return Outcome(sizes, late_s, used_s / oracle_s, (self.reconnects - before) / len(self.rates))


@click.command()
@click.argument("shapes", nargs=-1, type=click.Choice(list(SHAPES)))
@click.option("--policy", type=click.Path(exists=True, dir_okay=False), help="Without it: the default settings.")
@click.option("--seed", default=1, show_default=True)
@click.option("--log", "shows_log", is_flag=True, help="Print the coordinator's log and the policy's decisions.")
def main(shapes, policy, seed, shows_log):
    """Play load shapes against the model, by default all of them."""
    for shape in shapes or SHAPES:
        fleet = Fleet(policy and load_policy(policy), seed=seed)
        outcome = fleet.play(shape)
        click.echo("\n".join(fleet.log) + "\n" if shows_log else "", nl=False)
        click.echo(
            f"{shape:6} backlog gone at {outcome.backlog_gone_s:3.0f} s, {outcome.oracle_ratio:.2f} times the oracle, "
            f"{outcome.reconnects:.2f} reconnects per device, workers: "
            + ", ".join(f"{size} at {at_s} s" for at_s, size in outcome.sizes)
        )


if __name__ == "__main__":
    main()
