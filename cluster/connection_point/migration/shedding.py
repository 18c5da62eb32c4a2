"""Measures the load of a connection point's sessions, and chooses which of them to give away.

The work is done only when the coordinator asks (`coordinator/rebalancing.py`), from the sessions' traffic counters. A
request is a generator that advances once per tick, so that many sessions cause no stall. A new request replaces it.
*Load* is estimated CPU microseconds per second. A *share* is the load to give to one connection point, its *taker*.

Sessions that a move disrupts least are chosen first, and subscribers after publishers, because their pause delays the
messages of many. They leave in that order, except that the chosen subscribers leave an overloaded donor first. Among
equals, a cross-section moves: the same fraction of busy and quiet ones. Taking only the busiest would need fewer moves,
but would sort the clients by kind, so that every error in the costs became an imbalance. It would also mistake a device
that reports once a minute, and just has, for a busy one.
"""

import math
from collections import defaultdict, deque
from collections.abc import Collection, Generator, Iterator
from itertools import islice, takewhile

import numpy as np

from cluster.connection_point.migration.client_moves import ClientMoves
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages import COORDINATOR_PEER, Send
from cluster.messages.ids import SESSION_MASK
from cluster.messages.rebalancing import ChooseClients, ClientsChosen, LoadMeasured, MeasureLoad, Share, ShedClients
from cluster.metrics.load import BATCHED_US, MESSAGE_US, READING_US

NOTIFICATION, DURABLE_NOTIFICATION = 1 / 3, 1 / 2
"""The cost of a notification, and of one that is stored and settled, in publications that pass a whole worker."""
UNBATCHED_PER_S = 20
"""The rate up to which an SDK client's messages are assumed to travel alone."""
CONNECTED_US, OFFLINE_US = 2, 0.4
"""The load of a session without traffic."""
PER_TICK = 1000  # sessions examined per tick
BATCH_SUBSCRIPTIONS = 1000
"""A taker's part of a batch ends at this many subscriptions, because the taker must register them all at once."""
LONG_QUEUE = 10_000
"""A session with more queued notifications is chosen late, because its queue has to be copied."""
QUIET = 0.1
"""A client below this fraction of the median of its kind reconnects last, as that delays alarms for little gain."""
WAIT_LIMIT_MS = 1000
"""How long a batch waits for the SDK clients that move by themselves."""
SLACK = 0.05
"""The fraction by which the chosen load may miss a share."""
ROUNDING = 0.15
"""The fraction by which a share may grow because the previous one could not be filled exactly."""


class Shedding:
    """Serves the coordinator's requests to measure, choose and move sessions."""

    def __init__(self, clock: Clock, table: ClientTable, out: Output, moves: ClientMoves) -> None:
        self._clock = clock
        self._sessions = table.sessions
        self._out = out
        self._moves = moves
        self.request: Iterator[None] | None = None
        self.unread: Collection[int] = ()
        """The connections whose publications wait for their turn, because the process is overloaded."""
        self._keys: list[int] = []
        """The keys of the sessions in the last measurement."""
        self._unread_seen: deque[set[int]] = deque(maxlen=3)  # `unread` at the latest requests
        self._backlogged: set[int] = set()  # their union when the choice began, if that has most clients
        self._loads = np.zeros(0)
        """The load of each of these sessions."""
        self._quiet_loads = [0.0, 0.0]  # the loads below which a publisher and a subscriber are QUIET
        self._chosen: dict[int, deque[int]] = {}
        """The keys of the sessions to move, by taker."""

    def handle(self, message: MeasureLoad | ChooseClients | ShedClients) -> None:
        self._unread_seen.append(set(self.unread))
        match message:
            case MeasureLoad():
                self.request = self._measure(message)
            case ChooseClients():
                self.request = self._choose(message)
            case ShedClients():
                self.request = self._shed(message)
        self.tick()

    def tick(self) -> None:
        if self.request is not None:
            next(self.request, None)

    def _reply(self, message: LoadMeasured | ClientsChosen) -> None:
        self.request = None
        self._out.append(Send(COORDINATOR_PEER, message))

    def _measure(self, request: MeasureLoad) -> Iterator[None]:
        sessions = list(self._sessions.values())
        self._keys, self._chosen = [], {}
        loads, variances, is_fixed, is_publisher, is_part, has_received = np.zeros((6, len(sessions)))
        for first in range(0, len(sessions), PER_TICK):
            if first:
                yield
            span = slice(first, first + PER_TICK)
            batch = sessions[span]
            loads[span], variances[span] = np.transpose([_sample(session, self._clock.now_ms) for session in batch])
            is_fixed[span] = [self._moves.is_unpassable_subscriber(session) for session in batch]
            is_publisher[span] = [_mostly_publishes(session) for session in batch]
            is_part[span] = [_is_part(session) for session in batch]
            has_received[span] = [_has_received(session) for session in batch]
            self._keys += [session.key for session in batch]
        self._loads = loads
        kinds = loads[has_received == 0], loads[has_received == 1]
        self._quiet_loads = [QUIET * float(np.median(kind)) if len(kind) else 0 for kind in kinds]
        hottest, noise = float(loads.max(initial=0)), math.sqrt(variances.sum())
        fixed, publisher = float((loads * is_fixed).sum()), float((loads * is_publisher).max(initial=0))
        total, divided = float(loads.sum()), float((loads * is_part).sum())
        self._reply(LoadMeasured(request.number, len(loads), total, hottest, noise, fixed, publisher, divided))

    def _choose(self, request: ChooseClients) -> Iterator[None]:
        order, reconnects = np.argsort(-self._loads, kind="stable"), 0
        # An overload slows the busy devices to the rate of the quiet ones. But those have no backlog.
        backlogged = set[int]().union(*self._unread_seen)
        self._backlogged = backlogged if 2 * len(backlogged) > len(self._sessions) else set()
        left_over = 0.0  # what the previous share has missed by rounding. The donor would otherwise keep all of that
        for index, share in enumerate(request.shares):
            with_rules = share.taker not in request.without_rules
            chosen = yield from self._choose_for(request.shares[index:], left_over, order.tolist(), with_rules)
            left_over = min(max(share.load + left_over - self._loads[list(chosen)].sum(), 0), ROUNDING * share.load)
            if chosen:
                keys = [self._keys[index] for index in chosen]
                # The devices that return would flood the donor's subscribers with their backlog, and delay its alarms.
                if self._backlogged:
                    keys.sort(key=self._is_publisher)
                self._chosen[share.taker] = deque(keys)
                reconnects += sum(map(bool, chosen.values()))  # every disruption but UNNOTICED (0) is a reconnect
                if any(chosen.values()):  # a load balancer needs time to notice
                    self._moves.announce(share.taker, [])
                order = order[~np.isin(order, list(chosen))]
        self._reply(ClientsChosen(request.number, self._chosen_counts(), reconnects))

    def _choose_for(
        self, shares: list[Share], extra: float, order: list[int], with_rules: bool
    ) -> Generator[None, None, dict[int, int]]:
        """Choose the sessions for the first share. Return the disruption of each, by its index in the measurement."""
        share = shares[0]
        movable: defaultdict[tuple[int, bool, bool, bool], list[int]] = defaultdict(list)  # in the order of the keys
        loads, missing = self._loads.tolist(), share.load + extra
        for count, index in enumerate(order, 1):
            if (disruption := self._disruption(self._keys[index], share.taker)) is not None:
                session = self._sessions[self._keys[index] & SESSION_MASK]
                if with_rules or not session.rule_subscriptions:
                    has_received = _has_received(session)
                    is_idle = bool(self._backlogged) and not has_received and session.connection not in self._backlogged
                    is_quiet = disruption > 0 and (loads[index] < self._quiet_loads[has_received] or is_idle)
                    movable[disruption, is_quiet, session.queue.queued > LONG_QUEUE, has_received].append(index)
            if count % PER_TICK == 0:
                yield
        chosen: dict[int, int] = {}
        single: dict[int, int] = {}  # the fallback: one session with more load than the share
        for (disruption, *_), indexes in sorted(movable.items()):
            # Each taker gets its part of each kind. Otherwise, the last ones would get all the subscribers.
            fraction = share.load / sum(one.load for one in shares) if len(indexes) > 2 * len(shares) else 1
            taken = _cross_section(indexes, loads, min(missing, fraction * sum(loads[index] for index in indexes)))
            if (load := sum(loads[index] for index in taken)) > 2 * SLACK * fraction * share.load:  # else not worth it
                chosen |= dict.fromkeys(taken, disruption)
                missing -= load
            elif not single:
                larger = [index for index in indexes if share.load < loads[index] <= share.single]
                single = dict.fromkeys(larger[-1:], disruption)  # the lightest of them, if any
            if len(indexes) > 5 * PER_TICK:
                yield
        return chosen or single

    def _session(self, key: int) -> Session | None:
        session = self._sessions.get(key & SESSION_MASK)
        return session if session is not None and session.key == key and not session.has_successor else None

    def _disruption(self, key: int, taker: int) -> int | None:
        session = self._session(key)
        # The division planner spreads the parts of divided conditions, and would undo such a move.
        if session is None or _is_part(session):
            return None
        return self._moves.disruption(session, taker)

    def _shed(self, request: ShedClients) -> Iterator[None]:
        # If the coordinator has given up meanwhile, a batch that starts late could run during an operation. So the
        # request is answered without waiting, and repeated.
        batch: list[Session] = []
        # Each taker gets its part of a batch, so that they log clients in at the same time, and all subscribers move
        # together. A donor with idle time gives one taker a whole batch of publishers, which costs a quarter less CPU.
        waiting = sum(len(self._chosen.get(taker, ())) for taker in request.takers) or 1
        for taker, address in () if self._moves.is_busy else request.takers.items():
            count = math.ceil(request.count * len(self._chosen.get(taker, ())) / waiting)
            if not self._clock.is_busy:
                count = max(count, self._leading_publishers(taker, request.count))
            if sessions := self._take_chosen(taker, min(count, request.count - len(batch))):
                self._moves.move(sessions, taker, address)
                batch += sessions
        until_ms = self._clock.now_ms + WAIT_LIMIT_MS
        while staying := sum(self._session(one.key) is one for one in batch):
            if not self._moves.is_busy and self._clock.now_ms > until_ms:
                break
            yield
        self._reply(ClientsChosen(request.number, self._chosen_counts(), moved=len(batch) - staying))

    def _leading_publishers(self, taker: int, most: int) -> int:
        """Return how many of the next `most` sessions that were chosen for a taker precede its first subscriber."""
        return len(list(takewhile(self._is_publisher, islice(self._chosen.get(taker, ()), most))))

    def _is_publisher(self, key: int) -> bool:
        return (session := self._session(key)) is None or not _has_received(session)

    def _take_chosen(self, taker: int, count: int) -> list[Session]:
        """Remove up to `count` sessions from those chosen for a taker, and skip any that can no longer move."""
        chosen, sessions, subscriptions = self._chosen.get(taker), list[Session](), 0
        while chosen and len(sessions) < count and subscriptions < BATCH_SUBSCRIPTIONS:
            key = chosen.popleft()
            if self._disruption(key, taker) is not None:
                sessions.append(self._sessions[key & SESSION_MASK])
                subscriptions += len(sessions[-1].subscriptions.held)
        return sessions

    def _chosen_counts(self) -> dict[int, int]:
        return {taker: len(keys) for taker, keys in self._chosen.items() if keys}


def _cross_section(indexes: list[int], loads: list[float], wanted: float) -> list[int]:
    """Return evenly spaced ones of `indexes`, which descend by load, with about the wanted load in total.

    Each session adds the wanted fraction of its load to `owed`, and is taken if that covers half of its own load.
    For example, to get 7 from the loads 4, 4, 2, 2, 1, 1, it takes the first 4, the first 2 and the first 1.
    """
    slack, taken = SLACK * wanted, []
    fitting = [index for index in indexes if loads[index] <= wanted + slack]
    total, owed = sum(loads[index] for index in fitting), 0.0
    fraction = wanted / max(total, 1)
    for index in fitting:
        load = loads[index]
        owed += fraction * load  # the lighter sessions that follow make up for the rounding
        if load / 2 <= owed and load <= wanted + slack:
            taken.append(index)
            owed, wanted = owed - load, wanted - load
    return taken


def _has_received(session: Session) -> bool:
    return session.traffic.durable_sent + session.outbox.flight.sent > 0


def _is_part(session: Session) -> bool:
    return any(rule.is_part for rule in session.rule_subscriptions.values())


def _mostly_publishes(session: Session) -> bool:
    traffic = session.traffic
    return not session.is_condition and traffic.published > traffic.durable_sent + session.outbox.flight.sent


def _sample(session: Session, now_ms: int) -> tuple[float, float]:
    """Return a session's load since its last sample, and the variance of that estimate."""
    traffic = session.traffic
    messages = (
        traffic.published + DURABLE_NOTIFICATION * traffic.durable_sent + NOTIFICATION * session.outbox.flight.sent
    )
    then_ms, messages_then, inputs_then = traffic.load_sample or (0, messages, traffic.rule_inputs)
    traffic.load_sample = now_ms, messages, traffic.rule_inputs
    seconds = (now_ms - then_ms or 1) / 1000
    per_s = (messages - messages_then) / seconds
    unbatched_per_s = per_s if per_s < UNBATCHED_PER_S or session.publications.is_mqtt else UNBATCHED_PER_S
    rule_load = READING_US * (traffic.rule_inputs - inputs_then) / seconds
    load = MESSAGE_US * unbatched_per_s + BATCHED_US * (per_s - unbatched_per_s) + rule_load
    # For Poisson arrivals, the variance of a count equals the count. Each message adds MESSAGE_US / seconds of load.
    return load + (OFFLINE_US if session.connection is None else CONNECTED_US), MESSAGE_US * load / seconds
