"""Passes messages between the slices of one event loop by reference, without encoding them and without sockets.

A direct link takes the place of the lane between two such slices. Like a lane, it keeps the order of its messages, and
serves one pair of incarnations. Sender and receiver hold the same object, so neither may change a message that has been
sent; the simulator checks this.

Sending only queues a message. The queues are emptied when a slice has ended its turn, so no state machine is entered
twice, and a batch passes all four layers before the event loop polls its sockets again.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from time import perf_counter_ns

from actors.broker.runtime.transport import Identity
from cluster.messages import Event, Peer

RUN_NS = 50_000_000
"""How long messages are handed over in one iteration of the event loop (a turn), by all calls of `run` together.

An ordinary batch passes all layers within this time. With less, it would take several turns, and the reads and
deliveries between them would form small batches of their own.
"""
BEHIND_NS = 100_000_000
"""The slices are behind once messages have been left over at the end of every turn for this long."""


class LocalLanes:
    """The slices that share one event loop."""

    def __init__(self) -> None:
        self.inboxes: dict[tuple[Identity, int], LocalInbox] = {}
        """The inbox of each running slice, by its identity and lane port."""
        self.due: deque[LocalInbox] = deque()
        """The inboxes that are not empty."""
        self.urgent: deque[Callable[[], None]] = deque()
        """Callbacks that `run` calls before the next inbox. Any thread may append one, and must then schedule `run`."""
        self.between_steps: dict[Identity, tuple[Sequence[int], Callable[[Sequence[int]], None]]] = {}
        """By slice: its connections that must not wait until a batch has passed, and the function that reads them."""
        self.pending_writes: set[Callable[[], None]] = set()
        """Callbacks that write an exit point's buffered rows. Its deliveries must not be handed over before that."""
        self.worked_ns = 0
        """When any of the slices last finished its input or its turn, by `perf_counter_ns`."""
        self.total_ns = 0
        """The time that `run` has taken so far."""
        self.is_behind = False
        """Whether the slices have more queued than a few turns can handle. Busy publishers then wait."""
        self._left_over_ns: int | None = None  # since when `run` has always left messages over
        self._is_running = self._is_scheduled = False
        self._spent_ns = 0  # of this turn's RUN_NS
        self._ended_ns = 0  # up to when `_spent_ns` is counted

    def run(self) -> None:
        """Deliver the queued messages, and those that they cause, as far as this turn's budget allows.

        Has no effect during a delivery.
        """
        due, urgent = self.due, self.urgent
        if self._is_running or not (due or urgent):
            return
        began_ns = perf_counter_ns()
        if not self._is_scheduled and began_ns > self._ended_ns:
            # Learning that a turn has ended costs a callback, which a single reading must not pay for. While nothing
            # is left over, the time between two calls restores the budget instead.
            self._spent_ns = max(self._spent_ns - (began_ns - self._ended_ns), 0)
        if self._spent_ns > RUN_NS and not urgent:
            self.run_soon()
            return
        self._is_running = True
        try:
            while self.pending_writes:  # the caller may be another slice, before the exit point has ended its turn
                self.pending_writes.pop()()
            until_ns = began_ns + RUN_NS - self._spent_ns
            has_time = True
            while has_time and (due or urgent):
                if not urgent:
                    for connections, read in self.between_steps.values():
                        if connections:
                            read(connections)
                    has_time = due.popleft().deliver(until_ns)
                if urgent:
                    urgent.popleft()()
                    has_time = perf_counter_ns() <= until_ns
        finally:
            self._is_running = False
        ended_ns = self._ended_ns = perf_counter_ns()
        self._spent_ns += ended_ns - began_ns
        self.total_ns += ended_ns - began_ns
        self._left_over_ns = (self._left_over_ns or began_ns) if due else None
        self.is_behind = self._left_over_ns is not None and ended_ns - self._left_over_ns > BEHIND_NS
        if due or urgent:
            self.run_soon()

    def run_soon(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._run_scheduled)

    def begin_turn(self) -> None:
        self._spent_ns = 0

    def _run_scheduled(self) -> None:
        self._is_scheduled = False
        self.begin_turn()
        self.run()


class LocalInbox:
    """The events that direct links have queued for one slice.

    Args:
        handle: Passes an event to the slice, with the current value of `perf_counter_ns`.
        end_turn: Called when the queued events have been passed on.
        tick: Gives the slice the tick that its timer has missed.
        accept: Opens the slice's end of a direct link, given the caller and the two directions (outgoing first).
            Returns False if the caller has been replaced.
    """

    def __init__(
        self,
        handover: LocalLanes,
        handle: Callable[[Event, int], None],
        end_turn: Callable[[], None],
        tick: Callable[[], None],
        accept: Callable[[Identity, DirectLink, DirectLink], bool],
    ) -> None:
        self.due = handover.due
        self.events: deque[tuple[DirectLink, Event]] = deque()
        self.is_due = False
        self.accept = accept
        self.tick = tick
        self._handle = handle
        self._end_turn = end_turn

    def deliver(self, until_ns: int) -> bool:
        """Pass the events to the slice, end its turn, and return whether there is time left."""
        events, now_ns = self.events, perf_counter_ns()
        while events:
            link, event = events.popleft()
            if link.is_read:
                link.waiting -= 1
                self._handle(event, now_ns)
                now_ns = perf_counter_ns()
                if now_ns > until_ns:
                    break
        if events:
            self.due.append(self)
        else:
            self.is_due = False
        self._end_turn()
        return now_ns <= until_ns


class DirectLink:
    """One direction of a link between two slices of one event loop."""

    def __init__(self, sender: Peer, inbox: LocalInbox) -> None:
        self.sender = sender
        self._inbox = inbox
        self.is_read = True
        """False once the receiver has stopped, or has dropped the link."""
        self.waiting = 0
        """The number of events that the receiver has not handled, including those that it never will."""

    def post(self, event: Event) -> None:
        """Queue an event for the receiver, after the messages that were sent before."""
        inbox = self._inbox
        self.waiting += 1
        inbox.events.append((self, event))
        if not inbox.is_due:
            inbox.is_due = True
            inbox.due.append(inbox)

    def put_back(self, event: Event) -> None:
        """Queue the rest of the event that the receiver is handling, ahead of all others."""
        self.waiting += 1
        self._inbox.events.appendleft((self, event))
