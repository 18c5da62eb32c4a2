"""Moves clients between connection points until their load is even.

A *round* has three phases. In each, the coordinator waits for all replies (`connection_point/migration/shedding.py`):

1. Measure: every connection point reports its load over the same interval.
2. Choose: the *donors*, which are above the mean, choose sessions for the *takers*, which are below it.
3. Shed: the donors move these sessions in batches, at the configured pace.

A *run* repeats rounds until the load is even, because a saturated donor shows its demand only once it is relieved. A
run starts after growth, on request, or when one connection point stays overloaded. Between runs, only the first phase
repeats. Nothing is persisted: after an operation, a recovery or a takeover, the load is measured again.

Each machine is balanced separately, and load crosses machines only if their means differ. Such moves disconnect MQTT
clients, and a load balancer decides where they return, so a machine is levelled even if they fail.

*Fixed* clients cannot be moved (see FIXED). A slot is *hot* if they, or a single client, cause most of its overload.
"""

import contextlib
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from statistics import fmean
from typing import Any

import msgspec

from cluster.config import Config
from cluster.coordinator.budgets import QUOTAS, RULES
from cluster.coordinator.demand import Demand
from cluster.coordinator.operations import Operations
from cluster.coordinator.scaling import ScaleRequests
from cluster.coordinator.shared import SharedState
from cluster.coordinator.target import TargetError
from cluster.health.verdict import NEAR_PERCENT
from cluster.helpers.deadlines import SOON, Deadline, soon_if
from cluster.helpers.quantities import plural
from cluster.messages import CONNECTION_POINT, Log, Peer, Report, Send
from cluster.messages.rebalancing import ChooseClients, ClientsChosen, LoadMeasured, MeasureLoad, Share, ShedClients
from cluster.metrics.load import DRAINING, LOADED

EVEN, UNEVEN, LOPSIDED = 1.07, 1.15, 1.25
"""The multiples of the mean load at which a run ends, a run starts, and the autoscaler should wait for the run."""
CLIENTS_MIN, BUSY_MIN = 100, 0.5
"""With fewer clients in the cluster and no connection point this busy, the load is measured only on request."""
QUIET = 0.25  # below this utilisation, a connection point has nothing to gain from giving load away
RUN_INTERVAL_MS, WATCH_INTERVAL_MS = 2000, 5000
"""The duration of a measurement during a run, and its minimum duration between runs."""
INTERVAL_MAX_MS, NEW_CLIENTS_MAX = 30_000, 0.1
"""A load measurement that began before the cluster grew is discarded if it is older than INTERVAL_MAX_MS, or if the
number of clients has since risen by more than the fraction NEW_CLIENTS_MAX."""
CONFIRM_MS, CERTAIN = 8000, 6
"""A run measures again for this long, unless the imbalance is CERTAIN times the noise. Real traffic comes in bursts."""
OVERLOADED_MEASUREMENTS = 3
"""The number of successive measurements in which a connection point must be overloaded to start a run."""
RECONNECT_MS = 8000
"""The time for disconnected clients to return, and for their sessions to follow them, before the next measurement."""
ANNOUNCE_MS = 750
"""The time for HAProxy, which asks every 500 ms, to notice which machines expect clients (`listener/readiness.py`)."""
SATURATED = 0.8  # the utilisation above which a connection point slows its clients
BACKLOGGED = 0.95  # the utilisation above which a backlog would grow during a second measurement
LEVEL_GAP = 0.05  # a plan is complete when all loads differ by at most this fraction of the mean
CLIENT_GAP_MAX = 0.6  # a client with more than this fraction of the gap between donor and taker would overshoot
FIXED_WEIGHT = 0.9  # the fraction of the fixed clients' load that counts towards a hot slot
HOT_SHARE = 0.8  # the fraction of a hot slot's load that cannot be spread
HOT_PUBLISHER = 0.25  # a publisher with this fraction of a slot's load may be the cause of its saturation
BATCH_MAX, SATURATED_BATCH_MAX = 250, 1000
"""The most clients that a donor moves at once. A batch of any size takes over a second to leave a saturated one."""
ROUNDS_MAX = 8
STUCK_MS = 60_000
PAUSES_S = (15, 60, 300, 1800, 3600)
"""The pauses after successive runs that have failed."""
REQUESTS_KEPT = 32
OVERLOADED, BUSY_MS, REPLACE_EVERY_MS = 0.7, 30_000, 3_600_000
"""A slot is replaced, or reported, only at this busy share, after this time above BUSY_MIN, and this rarely."""
FIXED = "MQTT subscribers with clean sessions over TLS or WebSocket"


def plan_shares(
    measured: Mapping[int, LoadMeasured], busy: Mapping[int, float], tolerance: float, deviations: float = 2
) -> dict[int, list[Share]]:
    """Return each donor's shares, or nothing if no load exceeds `tolerance` times the mean or is below half of it.

    The second test fills a connection point that was added to many, which are then barely above the mean. A load
    within `deviations` times the noise of the mean counts as even. `busy` is each slot's utilisation, from 0 to 1.
    For the loads 90, 60 and 30, the first slot gets one Share: it is to give a load of 30 to the third.
    """
    # A saturated connection point slows its clients, which hides some demand. A factor with a step would oscillate.
    factors = {slot: 1 + max(busy[slot] - SATURATED, 0) for slot in measured.keys() - hot_slots(measured)}
    loads = {slot: measured[slot].load * factors[slot] for slot in sorted(factors)}
    mean, noise = fmean(loads.values()), deviations * max(measured[slot].noise for slot in loads)
    if all(mean / 2 <= load <= tolerance * mean or abs(load - mean) <= noise for load in loads.values()):
        return {}
    shares: dict[int, list[Share]] = {}
    while True:  # pair the most and the least loaded slot, until all are nearly equal
        donor, taker = max(loads, key=loads.__getitem__), min(loads, key=loads.__getitem__)
        amount = min(loads[donor] - mean, mean - loads[taker])
        if loads[donor] - loads[taker] <= LEVEL_GAP * mean:
            return shares
        client_load_max = CLIENT_GAP_MAX * (loads[donor] - loads[taker])
        shares.setdefault(donor, []).append(Share(taker, amount / factors[donor], client_load_max / factors[donor]))
        loads[donor] -= amount
        loads[taker] += amount


def plan_between(
    machines: list[tuple[int, ...]], measured: Mapping[int, LoadMeasured], busy: Mapping[int, float], *limits: float
) -> dict[int, list[Share]]:
    """Return the shares that even out the machines' means.

    Each slot of a donating machine gives the same fraction of its load. With equal amounts, a new slot would have to
    give away clients that it has yet to receive, and these would move twice.
    """
    mean_loads, mean_busy, hot = dict[int, LoadMeasured](), dict[int, float](), hot_slots(measured)
    groups = [slots for machine in machines if (slots := [slot for slot in machine if slot not in hot])]
    for slots in groups:
        load, noise = fmean(measured[slot].load for slot in slots), fmean(measured[slot].noise for slot in slots)
        mean_loads |= dict.fromkeys(slots, LoadMeasured(0, 0, load, 0, noise / len(slots) ** 0.5))
        mean_busy |= dict.fromkeys(slots, fmean(busy[slot] for slot in slots))
    if_level, shares = plan_shares(mean_loads, mean_busy, *limits), dict[int, list[Share]]()
    for slots in groups:
        if planned := [share for slot in slots for share in if_level.get(slot, ())]:
            shares |= _in_proportion(planned, {slot: measured[slot].load for slot in slots})
    return shares


def _in_proportion(shares: list[Share], loads: Mapping[int, float]) -> dict[int, list[Share]]:
    """Divide shares among donors in proportion to their loads, so that each donor has as few takers as possible."""
    wanted, single = defaultdict[int, float](float), max(share.single for share in shares)
    for share in shares:
        wanted[share.taker] += share.load
    fraction, divided = sum(wanted.values()) / sum(loads.values()), dict[int, list[Share]]()
    for donor, load in loads.items():
        left = fraction * load
        for taker in wanted:
            if amount := min(left, wanted[taker]):
                divided.setdefault(donor, []).append(Share(taker, amount, single))
                left -= amount
                wanted[taker] -= amount
    return divided


def plan_filling(measured: Mapping[int, LoadMeasured]) -> dict[int, list[Share]]:
    """Return the shares with which the other clients of the hot slots fill the empty slots.

    These moves hardly change the load. But the layer may have grown for its number of clients, and the autoscaler adds
    no connection point while one is empty.
    """
    hot, empty = hot_slots(measured), [slot for slot, one in measured.items() if not one.sessions]
    movable = {slot: measured[slot].load - max(measured[slot].hottest, measured[slot].fixed) for slot in hot}
    return {
        donor: [Share(taker, load / len(hot + empty), CLIENT_GAP_MAX * measured[donor].load) for taker in empty]
        for donor, load in movable.items()
        if empty and load > 0
    }


def needs_relief(measured: Mapping[int, LoadMeasured], busy: Mapping[int, float]) -> bool:
    """Return whether a connection point is not quiet, or the sessions are more uneven than chance explains.

    TLS devices land on a random connection point at each reconnect, so their load never stays even. Correcting that
    in a quiet cluster would disconnect devices for ever, and the work of the moves would prevent every scale-in.
    """
    sessions = [one.sessions for one in measured.values()]
    mean = fmean(sessions)
    return max(busy.values()) >= QUIET or any(not count or abs(count - mean) > 4 * mean**0.5 for count in sessions)


def has_spare_subscribers(measured: Mapping[int, LoadMeasured], slot: int) -> bool:
    """Return whether a slot's subscribers have far more than the mean load, and about that without the busiest one."""
    own, mean = measured[slot], fmean(one.subscribers for one in measured.values())
    return own.subscribers > LOPSIDED * mean and own.subscribers - own.hottest >= mean / EVEN


def hot_slots(measured: Mapping[int, LoadMeasured]) -> list[int]:
    """Return the slots that one client or the fixed ones overload, and that would gain little from any move."""
    mean = fmean(one.load for one in measured.values())
    return [
        slot
        for slot, one in measured.items()
        if max(one.hottest, FIXED_WEIGHT * one.fixed) > max(EVEN * mean, HOT_SHARE * one.load)
    ]


def _without_conditions(measured: LoadMeasured) -> LoadMeasured:
    """Return a measurement without the load that spreads by the division of conditions."""
    if not measured.divided:
        return measured
    load = measured.load - measured.divided
    return msgspec.structs.replace(measured, load=load, hottest=measured.hottest_publisher, divided=0)


class RebalanceRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An operator's request. Repeating it returns its progress, or starts it again at a new coordinator."""

    id: str
    plan: bool = False  # only report the moves, without making them


class Rebalancing:
    """Decides when clients move between the connection points that stay, and how many.

    The state is `_next_step`. A round is this chain of methods, each of which schedules the next:
    `_begin_interval`, `_await_interval`, `_measure`, `_plan`, `_begin_moves`, and `_shed` once per batch.
    """

    def __init__(
        self,
        shared: SharedState,
        config: Config,
        operations: Operations,
        scaling: ScaleRequests,
        demand: Demand,
        is_dividing: Callable[[], bool],
    ) -> None:
        self._shared = shared
        self._demand = demand
        self._is_dividing = is_dividing
        self._settings = config.rebalancing
        self._operations = operations
        self._scaling, self._budgets = scaling, scaling.budgets
        self._has_own_ports = not config.client_port.is_shared
        self._slots: tuple[int, ...] = ()
        self._requests: dict[RebalanceRequest, dict[str, Any] | None] = {}
        """The latest requests of operators, each with its result once it has one."""
        self._next_step: Callable[[], None] = self._begin_interval
        """The next step, which runs when `_awaited` is empty and `_next_step_ms` has come."""
        self._awaited: set[int] = set()  # the slots whose reply is outstanding
        self._request_id = self._next_step_ms = 0
        self._progress_ms = 0  # when a measurement last began, or a client last moved

        self._measured: dict[int, LoadMeasured] = {}
        self._sampled_ms: int | None = None
        """When the connection points last sampled their clients' traffic, or None if clients have moved since."""
        self._interval_reports: dict[Peer, Report | None] = {}
        """The metric reports at the start of the measured interval."""
        self._chosen: dict[int, ClientsChosen] = {}  # each donor's latest reply in this round
        self._last_plan: dict[tuple[int, ...], tuple[int, int]] = {}
        """The number of sessions before the last round that moved any, and its planned change, by machine or slot."""
        self._busy_since_ms: dict[int, int] = {}  # by slot, since when it has been above BUSY_MIN
        self._no_replacement_until_ms = self._no_crossing_until_ms = 0
        """When a connection point may be replaced again, and when clients may change machines again."""
        self._overloaded: Counter[int] = Counter()  # by slot, its successive overloaded measurements
        self._is_running = False  # whether a run is in progress
        self._is_lopsided = False  # whether the imbalance exceeds LOPSIDED, which is assumed after growth
        self._was_uneven = False  # whether the last run ended with an uneven load
        self._rounds = self._moved = 0  # the rounds and the moved clients of this run
        self._reconnects = 0  # the clients of this round that move by reconnecting
        self._failures = 0  # the recent failures, which index PAUSES_S
        self._no_run_until_ms = 0  # no run starts automatically before this time

    @property
    def is_filling(self) -> bool:
        """Whether a run is about to relieve the busiest connection point substantially."""
        return self._is_running and self._is_lopsided and (self._rounds > 0 or not self._was_uneven)

    def answer(self, arguments: bytes) -> dict[str, Any]:
        """Start or follow an operator's request. See `Admin.rebalance` for the result."""
        request = msgspec.json.decode(arguments, type=RebalanceRequest)
        if request not in self._requests:
            if not self._is_result_awaited():
                self._abandon_round()
                self._measured = {}
            if not request.plan and not self._is_running:
                self._is_running, self._last_plan, self._no_crossing_until_ms = True, {}, 0
            self._requests = dict([*self._requests.items(), (request, None)][-REQUESTS_KEPT:])
        waits = "" if self._may_move() else "waiting for an operation or a recovery to end"
        return self._requests[request] or self._document("running", waits)

    def handle(self, slot: int, reply: LoadMeasured | ClientsChosen) -> None:
        if reply.number != self._request_id or slot not in self._awaited:
            return
        self._awaited.remove(slot)
        if isinstance(reply, LoadMeasured):
            # Conditions that are being divided spread by themselves. Otherwise their donor would lose all its clients.
            self._measured[slot] = _without_conditions(reply) if self._is_dividing() else reply
        else:
            self._chosen[slot] = reply
            self._moved += reply.moved
            if reply.moved:
                self._progress_ms = self._shared.now_ms

    def tick(self) -> None:
        shared = self._shared
        if not self._may_move():
            self._abandon_round()
            return
        if (slots := tuple(shared.current_view.connection_points)) != self._slots:
            self._resized(slots)
        if (self._awaited or self._chosen) and shared.now_ms - self._progress_ms > STUCK_MS:
            self._fail_run(f"no client has moved for {STUCK_MS // 1000} s")
        elif not self._awaited and shared.now_ms >= self._next_step_ms:
            self._next_step()

    def deadline_ms(self) -> Deadline:
        if self._awaited or self._chosen:
            return SOON
        if self._next_step == self._begin_interval and self._next_step_ms < self._shared.now_ms:
            return soon_if(self._wants_interval())
        return self._next_step_ms

    def _resized(self, slots: tuple[int, ...]) -> None:
        """Discard the measurements after a resize, and start rebalancing if connection points were added."""
        sessions = self._sessions(tuple(self._measured))
        former, self._slots, self._measured = set(self._slots), slots, {}
        sampled_ms, self._sampled_ms = self._sampled_ms, None
        self._rounds = self._failures = self._no_run_until_ms = self._no_crossing_until_ms = 0
        self._was_uneven = False
        self._abandon_round()
        if not former or former.issuperset(slots) or not self._may_start_run():
            return
        self._is_running = self._is_lopsided = True
        # A saturated cluster reuses the load measurement that began before it grew, because its backlog would
        # keep growing during a new measurement.
        if sampled_ms is None or not self._demand.is_saturated or not former.issubset(slots):
            return
        if (elapsed_ms := self._shared.now_ms - sampled_ms) < INTERVAL_MAX_MS:
            step = partial(self._plan_early, sessions)
            self._schedule(max(RUN_INTERVAL_MS - elapsed_ms, 0), partial(self._measure, step))

    def _plan_early(self, sessions_before: int) -> None:
        """Plan from the measurement that began before the growth, or measure again if many clients have joined.

        A client that has joined during a measurement counts as idle in it.
        """
        if self._sessions(self._slots) > (1 + NEW_CLIENTS_MAX) * sessions_before:
            self._await_interval()
        else:
            # The conditions may not have begun to divide, because they count their keys only after the growth.
            self._measured = {slot: _without_conditions(one) for slot, one in self._measured.items()}
            self._plan()

    def _may_move(self) -> bool:
        return self._operations.is_settled and not any(map(self._shared.lost, self._shared.records.values()))

    def _is_result_awaited(self) -> bool:
        """Return whether a run or an operator waits for the next measurement."""
        return self._is_running or None in self._requests.values()

    def _may_start_run(self) -> bool:
        """Return whether a run may start automatically."""
        shared = self._shared
        if not self._settings.automatic or len(self._slots) < 2 or shared.now_ms < self._no_run_until_ms:
            return False
        return len(shared.sessions) >= CLIENTS_MIN or max(self._utilisations().values()) >= BUSY_MIN

    def _utilisations(self) -> dict[int, float]:
        """Return the load of each connection point's process in the measured interval."""
        load_since, reports = self._demand.load_since, self._interval_reports
        return {slot: load_since(Peer(CONNECTION_POINT, slot), reports) for slot in self._slots}

    def _abandon_round(self) -> None:
        """Abandon the round. A batch in flight ends by itself."""
        self._awaited, self._chosen, self._interval_reports, self._last_plan = set(), {}, {}, {}
        self._overloaded.clear()
        self._schedule(0, self._begin_interval)

    def _schedule(self, delay_ms: int, step: Callable[[], None]) -> None:
        """Set the next step, and the id of the requests whose replies it waits for."""
        self._next_step_ms, self._next_step = self._shared.now_ms + delay_ms, step
        self._request_id = max(self._request_id + 1, self._shared.now_ms)  # unique across coordinators

    def _ask(self, slot: int, request: MeasureLoad | ChooseClients | ShedClients) -> None:
        self._awaited.add(slot)
        self._shared.out.append(Send(Peer(CONNECTION_POINT, slot), request))

    def _measure(self, step: Callable[[], None] | None = None) -> None:
        self._schedule(0, step or self._plan)
        self._progress_ms = self._sampled_ms = self._shared.now_ms
        for slot in self._slots:
            self._ask(slot, MeasureLoad(self._request_id))

    def _wants_interval(self) -> bool:
        # A loaded connection point is measured even without a run: `Demand` must know if one publisher is the cause.
        is_loaded = self._settings.automatic and max(self._utilisations().values(), default=0) >= BUSY_MIN
        return self._is_result_awaited() or self._may_start_run() or is_loaded

    def _begin_interval(self) -> None:
        """Take a measurement only to discard it, because it covers moves or an unknown time."""
        if self._wants_interval():
            self._measure(self._await_interval)
        else:
            self._busy_since_ms, self._demand.flooded_slots = {}, ()

    def _await_interval(self) -> None:
        self._interval_reports = {peer: record.measured for peer, record in self._shared.records.items()}
        # Visiting at most 2,000 sessions a second keeps the cost of watching below 1 % of a core.
        watch_ms = max(WATCH_INTERVAL_MS, *(one.sessions // 2 for one in self._measured.values()))
        self._schedule(RUN_INTERVAL_MS if self._is_result_awaited() else watch_ms, self._measure)

    def _machines(self) -> list[tuple[int, ...]]:
        hosts = {one.slot: one.host for one in self._shared.current_view.members if one.layer == CONNECTION_POINT}
        return [tuple(slot for slot in self._slots if hosts[slot] == host) for host in sorted(set(hosts.values()))]

    def _shares(self, busy: Mapping[int, float], tolerance: float, deviations: float = 2) -> dict[int, list[Share]]:
        measured, machines, shares = self._measured, self._machines(), {}
        # The shares between machines come first, because fewer clients can fill them.
        if self._shared.now_ms >= self._no_crossing_until_ms:
            shares = plan_between(machines, measured, busy, max(tolerance, UNEVEN), deviations)
        if len(machines) > 1 and plan_shares(measured, busy, tolerance, deviations) and tolerance <= UNEVEN:
            tolerance = EVEN  # or the tolerances between and within machines would add up
        for slots in machines:
            on_machine = {slot: measured[slot] for slot in slots}
            for donor, planned in plan_shares(on_machine, busy, tolerance, deviations).items():
                # All slots of the machine lose the same fraction to other machines, and so does their difference.
                staying = 1 - sum(share.load for share in shares.setdefault(donor, [])) / measured[donor].load
                shares[donor] += [msgspec.structs.replace(share, load=staying * share.load) for share in planned]
        return shares

    def _replace_overloaded(self, busy: Mapping[int, float]) -> bool:
        """Replace a connection point that fixed clients overload, so that they spread. Return whether that began."""
        now_ms, mean = self._shared.now_ms, fmean(measured.load for measured in self._measured.values())
        self._busy_since_ms = {slot: self._busy_since_ms.get(slot, now_ms) for slot in busy if busy[slot] >= BUSY_MIN}
        if now_ms < self._no_replacement_until_ms or min(busy.values()) >= BUSY_MIN or not self._may_start_run():
            return False
        for slot, since_ms in self._busy_since_ms.items():
            measured, closes_port = self._measured[slot], slot > 0 and self._has_own_ports
            would_spread = min(measured.fixed, measured.load - measured.hottest) > LOPSIDED * mean
            if not would_spread or busy[slot] < OVERLOADED or now_ms - since_ms < BUSY_MS:
                continue
            cause = f"{FIXED} overload it, and spread only by reconnecting"
            if self._shared.spares_subscribers:
                self._no_replacement_until_ms = now_ms + REPLACE_EVERY_MS
                self._shared.out.append(Log(f"connection_point {slot} stays, so that no message is missed: {cause}"))
            elif not closes_port:
                with contextlib.suppress(TargetError):  # the run then ends as uneven, and names the clients
                    self._scaling.relocate(Peer(CONNECTION_POINT, slot), cause)
                    self._no_replacement_until_ms = now_ms + REPLACE_EVERY_MS
                    return True
        return False

    def _obstacle(self) -> str:
        """Return why the load is uneven although no move is planned, or ""."""
        for slot in hot_slots(self._measured):
            measured = self._measured[slot]
            is_one_client = measured.hottest > HOT_SHARE * measured.load
            cause = "one client causes" if is_one_client else f"{FIXED}, which must not move, cause"
            return f"{cause} most of the load of connection_point {slot}"
        is_paused = self._shared.now_ms < self._no_crossing_until_ms
        return "moves between machines pause, because the last ones had no effect" if is_paused else ""

    def _plan(self, *, is_confirmed: bool = False) -> None:
        """Act on a measurement: measure again, end the run, or ask the donors to choose clients."""
        busy, measured = self._utilisations(), self._measured.items()
        self._demand.flooded_slots = [
            slot for slot, one in measured if one.hottest_publisher > HOT_PUBLISHER * one.load
        ]
        if self._replace_overloaded(busy):
            self._abandon_round()
            return
        shares = self._shares(busy, EVEN if self._rounds else UNEVEN)
        for slots in self._machines() if self._shared.now_ms < self._no_crossing_until_ms else [self._slots]:
            shares = plan_filling({slot: self._measured[slot] for slot in slots}) | shares
        self._is_lopsided = bool(self._shares(busy, LOPSIDED))
        is_confirmed |= (max(busy.values()) > BACKLOGGED or self._demand.is_saturated) and min(busy.values()) < BUSY_MIN
        if not self._is_result_awaited():  # between runs, only a lasting overload starts one
            self._overloaded = Counter({slot: self._overloaded[slot] + 1 for slot in shares})
            if not self._may_start_run():
                self._abandon_round()
                return
            if max(self._overloaded.values(), default=0) < OVERLOADED_MEASUREMENTS:
                self._await_interval()
                return
            self._is_running = True
        elif shares and not is_confirmed and not self._shares(busy, EVEN, CERTAIN):
            self._schedule(CONFIRM_MS, lambda: self._measure(lambda: self._plan(is_confirmed=True)))
            return
        if not shares and (obstacle := self._obstacle()):
            self._end_run("uneven", obstacle)
        elif not shares:
            self._end_run("even")
        elif self._rounds >= ROUNDS_MAX:
            self._fail_run(f"the load is still shifting after {ROUNDS_MAX} rounds of moves")
        else:
            self._schedule(0, self._begin_moves)
            for slot, planned in shares.items():
                # These takers have no space for the donors' rule state.
                full = [one.taker for one in planned if self._budgets.refusal(dict.fromkeys(shares, 0), [one.taker])]
                self._ask(slot, ChooseClients(self._request_id, planned, full))

    def _was_undone(self) -> bool:
        """Return whether no machine or slot shows even a fifth of the last round's change in sessions."""
        achieved = [(self._sessions(slots) - before) / change for slots, (before, change) in self._last_plan.items()]
        return max(achieved, default=1) < 1 / 5

    def _sessions(self, slots: tuple[int, ...]) -> int:
        return sum(self._measured[slot].sessions for slot in slots)

    def _begin_moves(self) -> None:
        refusal = self._drop_refused()
        changes: Counter[int] = Counter()
        for donor, chosen in self._chosen.items():
            changes.update({donor: -sum(chosen.waiting.values()), **chosen.waiting})
        if not any(changes.values()):
            reason = refusal or self._obstacle()
            self._end_run("uneven", reason or "the remaining clients must not move, or would overload another slice")
            return
        self._reconnects = sum(one.reconnects for one in self._chosen.values())
        for request, result in self._requests.items():
            if request.plan and result is None:
                self._requests[request] = self._document("planned")
        if not self._is_running:  # only a plan was requested
            self._abandon_round()
            return
        if self._reconnects and None not in self._requests.values() and (excuse := self._why_not_disconnect()):
            self._end_run("uneven", summary=excuse)
            return
        if self._was_undone():
            reason = "the moves had no effect; they timed out, or the clients have reconnected to where they were"
            if self._last_plan.keys() <= set(self._machines()):  # a load balancer chooses only the machine
                reason += " (if there is a load balancer, check its source affinity)"
                self._no_crossing_until_ms = self._back_off("rebalancing between machines", reason)
                self._abandon_round()
            else:
                self._fail_run(reason)
            return
        self._rounds, self._sampled_ms = self._rounds + 1, None
        # Record the planned change for `_was_undone`: by machine if clients change machines, and otherwise by slot.
        net = {slots: change for slots in self._machines() if (change := sum(changes[slot] for slot in slots))}
        net = net or {(slot,): change for slot, change in changes.items() if change}
        self._last_plan = {slots: (self._sessions(slots), change) for slots, change in net.items()}
        self._schedule(ANNOUNCE_MS if self._reconnects and len(self._machines()) > 1 else 0, self._shed)

    def _why_not_disconnect(self) -> str:
        """Return why the imbalance does not justify reconnects, which delay messages for seconds, or ""."""
        busy, loads = self._utilisations(), [one.load for one in self._measured.values()]
        # A new worker can be busy just with starting, so the load of its clients is checked too.
        is_spread = min(busy.values()) >= max(QUIET, fmean(busy.values()) / 2) and min(loads) >= QUIET * fmean(loads)
        if self._demand.saturation == DRAINING and is_spread:
            # The publishers' load shows where backlog is left, and not the lasting load. But all of them feed the
            # subscribers, and wait for the slowest. On several machines, a load balancer would return the few
            # subscribers to random workers, so a round is as likely to overload another one.
            is_lasting = any(has_spare_subscribers(self._measured, donor) for donor in self._chosen)
            would_help = is_lasting and len(self._machines()) == 1
            return "" if would_help else "no more are disconnected while a backlog drains"
        if needs_relief(self._measured, busy) and (self._is_lopsided or max(busy.values()) >= LOADED):
            return ""
        return "the remaining difference is not worth a reconnect"

    def _drop_refused(self) -> str:
        """Cancel the moves to each taker whose budgets have no space for the next batches. Return a reason, or ""."""
        reason = ""
        for taker in self._slots:
            fractions = {  # less than 1, which stands for a donor that leaves
                slot: min(chosen.waiting[taker], self._batch_max) / (self._measured[slot].sessions + 1)
                for slot, chosen in self._chosen.items()
                if taker in chosen.waiting
            }
            if refusal := self._budgets.refusal(fractions, [taker], skip=[RULES, QUOTAS], fill=NEAR_PERCENT / 100):
                reason = refusal
                for slot in fractions:
                    del self._chosen[slot].waiting[taker]
        return reason

    @property
    def _batch_max(self) -> int:
        return SATURATED_BATCH_MAX if self._demand.is_saturated else BATCH_MAX

    def _shed(self) -> None:
        self._drop_refused()
        donors = {slot: chosen.waiting for slot, chosen in self._chosen.items() if chosen.waiting}
        pace = self._settings.clients_per_s
        if not donors:
            self._chosen = {}
            self._schedule(RECONNECT_MS if self._reconnects else 0, self._begin_interval)
            return
        self._schedule(0, self._shed)
        for donor, waiting in donors.items():
            count = min(sum(waiting.values()), self._batch_max, max(pace // len(donors), 1))
            takers = {slot: self._shared.client_address(slot) for slot in self._next_takers(donor, count)}
            self._ask(donor, ShedClients(self._request_id, takers, count))
            self._next_step_ms += 1000 * count // pace

    def _next_takers(self, donor: int, count: int) -> list[int]:
        """Return the takers of a donor's next batch of `count` clients, beginning with the one that awaits the most.

        Those on the donor's own machine come last if clients reconnect. A load balancer avoids that machine while it
        has the most connections, so they would get nothing of the first batch, which has the subscribers.
        """
        chosen, own = self._chosen[donor], next(slots for slots in self._machines() if donor in slots)
        slots = sorted(chosen.waiting, key=chosen.waiting.__getitem__, reverse=True)
        elsewhere = [slot for slot in slots if slot not in own]
        fills_batch = sum(chosen.waiting[slot] for slot in elsewhere) >= count
        return elsewhere if self._reconnects and fills_batch else slots

    def _back_off(self, what: str, reason: str) -> int:
        """Count and log a failure, and return when to try again."""
        now_ms = self._shared.now_ms
        if now_ms - max(self._no_run_until_ms, self._no_crossing_until_ms) > 1000 * PAUSES_S[-1]:
            self._failures = 0
        pause_s = PAUSES_S[min(self._failures, len(PAUSES_S) - 1)]
        self._failures += 1
        self._shared.out.append(Log(f"{what} pauses for {pause_s} s: {reason}"))
        return now_ms + 1000 * pause_s

    def _fail_run(self, reason: str) -> None:
        self._no_run_until_ms = self._back_off("rebalancing", reason)
        self._last_plan, self._was_uneven = {}, True
        self._end_run("uneven", reason)

    def _end_run(self, state: str, reason: str = "", *, summary: str = "") -> None:
        """End the run. A `reason` is a problem that the operator should know of, and a `summary` is routine."""
        expected = self._last_plan  # kept, because the clients may return only after the load has looked even
        self._abandon_round()
        result = self._document(state, reason)
        self._requests = {request: known or result for request, known in self._requests.items()}
        if self._moved:
            line = f"rebalancing moved {plural(self._moved, 'client')}; {summary or f'the load is {state}'}"
            self._shared.out.append(Log(line, is_routine=True))
        if reason and not self._was_uneven:
            self._shared.out.append(Log(f"the load stays uneven: {reason}"))
        self._was_uneven = bool(reason)
        self._is_running, self._last_plan, self._rounds, self._moved = False, expected, 0, 0

    def _document(self, state: str, reason: str = "") -> dict[str, Any]:
        total = sum(measured.load for measured in self._measured.values()) or 1
        return {
            "state": state,
            "reason": reason,
            "moved": self._moved,
            "reconnects": self._reconnects if self._chosen else 0,
            "moves": [
                {"from": donor, "to": taker, "clients": count}
                for donor, chosen in sorted(self._chosen.items())
                for taker, count in chosen.waiting.items()
            ],
            "connection_points": [
                {"slot": slot, "clients": measured.sessions, "load_share": round(measured.load / total, 3)}
                for slot, measured in sorted(self._measured.items())
            ],
        }
