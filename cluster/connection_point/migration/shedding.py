"""Measures the load of a connection point's sessions, and chooses which of them to give away.

The work is done only when the coordinator asks (`coordinator/rebalancing.py`), from the sessions' traffic counters. A
request is a generator that advances once per tick, so that many sessions cause no stall. A new request replaces it.
*Load* is estimated CPU microseconds per second. A *share* is the load to give to one connection point, its *taker*.

Each taker gets its part of each kind of client, and the donor keeps its own (`cross_section.py`). Sessions whose move
costs much more than it gains are *reserves*, which are chosen only if the others cannot fill a share.

The chosen sessions that a move disrupts least leave first, and subscribers after publishers, because their pause delays
the messages of many. But subscribers leave an overloaded donor first.
"""

import math
from collections import deque
from collections.abc import Collection, Generator, Iterator
from itertools import islice, takewhile

import numpy as np

from cluster.connection_point.migration.client_moves import UNNOTICED, ClientMoves
from cluster.connection_point.migration.cross_section import Candidate, Role, cross_section, load_of
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import COORDINATOR_PEER, Send
from cluster.messages.ids import SESSION_MASK
from cluster.messages.rebalancing import ChooseClients, ClientsChosen, LoadMeasured, MeasureLoad, Share, ShedClients

MESSAGE_US, BATCHED_US, READING_US = 40, 1.2, 12
"""The usual cost of a message that travels alone, of one in an SDK batch, and of a reading in a rule."""
NOTIFICATION, DURABLE_NOTIFICATION = 1 / 3, 1 / 2
"""The cost of a notification, and of one that is stored and settled, in publications that pass a whole worker."""
UNBATCHED_PER_S = 20
"""The rate up to which an SDK client's messages are assumed to travel alone."""
CONNECTED_US, OFFLINE_US = 2, 0.4
"""The load of a session without traffic."""
PER_TICK = 1000  # sessions examined per tick
BATCH_SUBSCRIPTIONS = 1000
"""A taker's part of a batch ends at this many subscriptions, because the taker must register them all at once.

A session with more is a reserve: every matcher would have to index its filters again, and hold them twice meanwhile.
"""
LARGE_SHARE_US = 10_000
"""A smaller share, below 1 % of a core, is not worth the move of a session with more than BATCH_SUBSCRIPTIONS."""
LONG_QUEUE = 10_000
"""A session with more queued notifications is a reserve, because its queue has to be copied."""
QUIET = 0.1
"""A session below this fraction of the median publisher's or subscriber's load is quiet.

A quiet session is a reserve if a move would delay its alarms: because it has to reconnect, or because it is a
subscriber or a condition, whose deliveries pause during any move.
"""
WAIT_LIMIT_MS = 1000
"""How long a batch waits for the SDK clients that move by themselves."""
TOLERATED = 0.15
"""The fraction by which a share may fall short, or the donor's load be too high, so that the reserves can stay."""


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

    def deadline_ms(self) -> Deadline:
        return soon_if(self.request is not None)

    def _reply(self, message: LoadMeasured | ClientsChosen) -> None:
        self.request = None
        self._out.append(Send(COORDINATOR_PEER, message))

    def _measure(self, request: MeasureLoad) -> Iterator[None]:
        # A session that is on its way here still counts at its donor.
        sessions = [session for session in self._sessions.values() if session.arrival is None]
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
            is_part[span] = [_is_part(session) or _may_divide(session) for session in batch]
            has_received[span] = [_has_received(session) for session in batch]
            self._keys += [session.key for session in batch]
        self._loads = loads
        kinds = loads[has_received == 0], loads[has_received == 1]
        self._quiet_loads = [QUIET * float(np.median(kind)) if len(kind) else 0 for kind in kinds]
        hottest, noise = float(loads.max(initial=0)), math.sqrt(variances.sum())
        fixed, publisher = float((loads * is_fixed).sum()), float((loads * is_publisher).max(initial=0))
        total, divided = float(loads.sum()), float((loads * is_part).sum())
        subscribers = float((loads * has_received * (1 - is_publisher) * (1 - is_part)).sum())
        self._reply(
            LoadMeasured(request.number, len(loads), total, hottest, noise, fixed, publisher, divided, subscribers)
        )

    def _choose(self, request: ChooseClients) -> Iterator[None]:
        # An overload slows the busy devices to the rate of the quiet ones. But those have no backlog.
        backlogged = set[int]().union(*self._unread_seen)
        self._backlogged = backlogged if 2 * len(backlogged) > len(self._sessions) else set()
        loads = self._loads.tolist()
        left = {self._keys[index]: loads[index] for index in np.argsort(-self._loads, kind="stable").tolist()}
        kept, reconnects = max(sum(loads) - sum(share.load for share in request.shares), 0), 0
        for index, share in enumerate(request.shares):
            with_rules = share.taker not in request.without_rules
            usual, reserves = yield from self._candidates(left, share, with_rules=with_rules)
            # A share is a fraction of what is left, so that the donor does not keep the rounding of all shares.
            fraction = share.load / (kept + sum(one.load for one in request.shares[index:]))
            chosen = _fill(fraction, sum(left.values()), kept, usual, reserves)
            for one in chosen:
                del left[one.key]
            reconnects += self._queue(chosen, share.taker)
            if len(left) > 5 * PER_TICK:
                yield
        self._reply(ClientsChosen(request.number, self._chosen_counts(), reconnects))

    def _candidates(
        self, loads: dict[int, float], share: Share, *, with_rules: bool
    ) -> Generator[None, None, tuple[list[Candidate], list[Candidate]]]:
        """Return the sessions that may be part of a share: the usual ones, and the reserves. `loads` is by key."""
        usual, reserves = list[Candidate](), list[Candidate]()
        for count, (key, load) in enumerate(loads.items(), 1):
            if load <= max(share.load, share.single) and (disruption := self._disruption(key, share.taker)) is not None:
                session = self._sessions[key & SESSION_MASK]
                is_worthwhile = share.load >= LARGE_SHARE_US or not _has_many_subscriptions(session)
                if is_worthwhile and (with_rules or not session.rule_subscriptions):
                    role = Role(_has_received(session), session.publications.is_mqtt, session.is_condition)
                    candidate = Candidate(key, load, role, disruption)
                    (reserves if self._is_reserve(session, candidate) else usual).append(candidate)
            if count % PER_TICK == 0:
                yield
        return usual, reserves

    def _is_reserve(self, session: Session, candidate: Candidate) -> bool:
        if session.queue.queued > LONG_QUEUE or _has_many_subscriptions(session):
            return True
        is_subscriber = candidate.role.is_subscriber
        is_idle = bool(self._backlogged) and not is_subscriber and session.connection not in self._backlogged
        is_delayed = is_subscriber or candidate.disruption != UNNOTICED
        return is_delayed and (is_idle or candidate.load < self._quiet_loads[is_subscriber])

    def _queue(self, chosen: list[Candidate], taker: int) -> int:
        """Queue the sessions for a taker in the order in which they leave. Return how many will have to reconnect."""
        chosen.sort(key=lambda one: (one.disruption, one.role.is_subscriber))
        # The devices that return would flood the donor's subscribers with their backlog, and delay its alarms.
        if self._backlogged:
            chosen.sort(key=lambda one: not one.role.is_subscriber)
        self._chosen.setdefault(taker, deque()).extend(one.key for one in chosen)
        if reconnects := sum(one.disruption != UNNOTICED for one in chosen):
            self._moves.announce(taker, [])  # a load balancer needs time to notice
        return reconnects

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


def _fill(
    fraction: float, total: float, kept: float, usual: list[Candidate], reserves: list[Candidate]
) -> list[Candidate]:
    """Return the sessions that make up a fraction of the `total` load, of which the donor is to keep `kept`."""
    available = load_of(usual)
    if total - available <= TOLERATED * kept:  # making up for the sessions that stay would only spoil the mix
        return cross_section(usual, fraction * available)
    wanted = fraction * total
    if available >= (1 - TOLERATED) * wanted:
        return cross_section(usual, wanted)
    return usual + cross_section(reserves, wanted - available)


def _has_received(session: Session) -> bool:
    return session.traffic.durable_sent + session.outbox.flight.sent > 0


def _has_many_subscriptions(session: Session) -> bool:
    return len(session.subscriptions.held) > BATCH_SUBSCRIPTIONS


def _is_part(session: Session) -> bool:
    return any(rule.is_part for rule in session.rule_subscriptions.values())


def _may_divide(session: Session) -> bool:
    """Return whether a session is a condition with keys. None is divided while there is only one connection point."""
    rules = (one.running_rule for one in session.rule_subscriptions.values()) if session.is_condition else ()
    return any(rule is not None and rule.parsed.per is not None and rule.parsed.per.parts for rule in rules)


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
    unbatched_per_s = per_s if session.publications.is_mqtt else min(per_s, UNBATCHED_PER_S)
    rule_load = READING_US * (traffic.rule_inputs - inputs_then) / seconds
    load = MESSAGE_US * unbatched_per_s + BATCHED_US * (per_s - unbatched_per_s) + rule_load
    # For Poisson arrivals, the variance of a count equals the count. Each message adds MESSAGE_US / seconds of load.
    return load + (OFFLINE_US if session.connection is None else CONNECTED_US), MESSAGE_US * load / seconds
