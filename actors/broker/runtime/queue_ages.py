"""Measures how long messages have waited in a slice's queues, for its heartbeats (`cluster/coordinator/waits.py`).

No message is timed. Each heartbeat *marks* the end of every queue that is not empty, and a queue's age is that of its
oldest mark that has not left it. Each heartbeat also sets the process's *pace*, which decides what is measured:

    suspended   the slice has slept for most of the time, so a late heartbeat is expected
    prompt      each socket is read at once, unless the gathering of input is saturated
    slow        the heartbeat was over SLOW_TURN_MS late: sockets are sampled, and subscribers' queues begin to count
    starved     the process has waited for a core for half of the time: like slow, and reported as STARVED_GAUGE
"""

import asyncio
import contextlib
import random
import time
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from operator import eq, le, lt
from statistics import median_low
from typing import TYPE_CHECKING, Any, Literal

from actors.broker.listener.gathering import Pace
from actors.broker.listener.socket_state import input_counts
from actors.broker.runtime.node import waited_for_core_ns
from actors.broker.runtime.shell import Shell
from cluster.health.verdict import LATE_S, STARVED_GAUGE, WAIT_GAUGE
from cluster.helpers.deadlines import BEAT_MS
from cluster.membership.member import SliceMember
from cluster.messages import COORDINATOR_PEER, STORE_UNAVAILABLE
from cluster.messages.reports import ReadingsWait

if TYPE_CHECKING:
    from cluster.connection_point.machine import ConnectionPoint

MARKS_MAX = 4096
REPORTED_MS = 500
"""Shorter waits are not reported. A lane acknowledges only every 200 ms."""
SLOW_TURN_MS = 150
REPEAT_MS = 1000  # how long a stall is reported
SAMPLED_SOCKETS = 32


class QueueAges:
    """The marks of one slice. `point` is its state machine, if it is a connection point."""

    def __init__(self, shell: Shell, role: SliceMember, point: ConnectionPoint | None, heartbeat_ms: int) -> None:
        self._shell = shell
        assert role.measures is not None
        self._role, self._measures = role, role.measures
        self._point = point
        self._heartbeat_ms = heartbeat_ms
        self._marks: dict[object, deque[tuple[Any, int]]] = {}  # by queue, (mark, time) from oldest to newest
        self._former_marks = self._marks
        self._now_ms = self._former_ms = 0
        self._pace: Literal["suspended", "prompt", "slow", "starved"] = "suspended"
        self._core_wait_ns = 0  # the total at the latest heartbeat; 0 if unknown, and always while "suspended"
        self._stall_ms = self._stall_until_ms = 0  # the longest recent stall, and until when it is reported
        self._slow_ms = 0  # rises while this process or its disk is slow, and falls otherwise
        self._sampled: list[int] = []  # the connections to look at again, because most of them had unread bytes

    def gauges(self, now_ms: int, own: Mapping[str, int]) -> dict[str, int]:
        """Return what to add to a heartbeat, given the state machine's own gauges."""
        self._former_ms, self._now_ms = self._now_ms or now_ms, now_ms
        self._former_marks, self._marks = self._marks, {}
        self._update_pace(now_ms - self._former_ms)
        polling_ms = self._of_event_loop()
        ages = self._of_lanes(polling_ms)
        if own.get("output_unstored_runs"):  # one sync covers all rows, but a full backlog withholds its effect
            synced = 0 if own["output_disk_full"] else self._measures.stored_upto
            ages["output"] = self._age_ms("output", synced, partial(eq, synced))
        if self._point is not None:
            lanes_ms = max(ages.values())
            ages |= self._of_clients(self._point)
            ages["sockets"] = max(ages.get("sockets", 0), polling_ms)
            # The coordinator's notice about these waits would be unread for just as long, or it is away.
            unread_ms = max(ages["sockets"], ages["sessions"], self._of_coordinator())
            wait = ReadingsWait(max(lanes_ms + ages["sockets"], unread_ms), unread_ms, bool(own.get(STORE_UNAVAILABLE)))
            self._point.parts.rule_runner.allowance.update(wait, is_own=True)
        gauges = {f"{WAIT_GAUGE}:{place}": age_ms for place, age_ms in ages.items() if age_ms >= REPORTED_MS}
        if gauges:
            gauges[WAIT_GAUGE] = max(gauges.values())
        return gauges | ({STARVED_GAUGE: 1} if self._pace == "starved" else {})

    def _update_pace(self, elapsed_ms: int) -> None:
        slept_ms = self._role.slept_ms
        is_suspended = 2 * slept_ms > elapsed_ms
        before_ns, self._core_wait_ns = self._core_wait_ns, 0 if is_suspended else waited_for_core_ns()
        if is_suspended:
            self._pace = "suspended"
        elif 0 < before_ns < self._core_wait_ns - 500_000 * elapsed_ms:
            self._pace = "starved"
        else:
            expected_ms = max(self._heartbeat_ms, BEAT_MS if slept_ms else 0)
            self._pace = "slow" if elapsed_ms - expected_ms > SLOW_TURN_MS else "prompt"

    def _age_ms(self, queue: object, mark: Any, is_queued: Callable[[Any], bool]) -> int:
        """Mark the end of a queue that is not empty, and return the queue's age."""
        marks = self._marks[queue] = self._former_marks.get(queue) or deque(maxlen=MARKS_MAX)
        while marks and not is_queued(marks[0][0]):
            marks.popleft()
        # If this process has just stalled, it has not yet learned what has left the queue meanwhile.
        age_ms = self._former_ms + min(self._heartbeat_ms, REPORTED_MS - 1) - marks[0][1] if marks else 0
        marks.append((mark, self._now_ms))
        return age_ms

    def _of_event_loop(self) -> int:
        """Return how long any socket may have been unread. A turn can take many seconds, while heartbeats go on."""
        loop, polled = asyncio.get_running_loop(), asyncio.Event()
        loop.call_soon(loop.call_soon, polled.set)  # the loop serves all readable sockets between the two calls
        return self._age_ms("loop", polled, lambda mark: not mark.is_set())

    def _of_lanes(self, polling_ms: int) -> dict[str, int]:
        lanes, ages = self._shell.lanes, {"input": polling_ms}
        for link in lanes.links.values():
            # A lane to a slice that has left the view can outlive it, and is never acknowledged.
            if (held := link.lane.held) and self._role.is_member(link.peer, link.identity.incarnation):
                receiver = ":".join(map(str, link.identity))
                # An acknowledgement that this process has not read is not the receiver's fault.
                ages[receiver] = self._age_ms(receiver, held[-1], partial(le, held[0])) - polling_ms
        if events := lanes.inbox.events:  # from the slices of this process
            queued = set(map(id, events))
            ages["input"] = max(polling_ms, self._age_ms("input", events[-1], lambda event: id(event) in queued))
        return ages

    def _of_coordinator(self) -> int:
        """Return how long the heartbeats have been unacknowledged. Meanwhile, no wait elsewhere would become known."""
        link = self._shell.lanes.links.get(COORDINATOR_PEER)
        if link is None or not (held := link.lane.held):
            return 0
        return self._age_ms(link.identity, held[-1], partial(le, held[0]))

    def _of_clients(self, point: ConnectionPoint) -> dict[str, int]:
        clients, elapsed_ms = self._shell.clients, self._now_ms - self._former_ms
        late_ms = elapsed_ms - self._heartbeat_ms
        # The coordinator misses a stall that it shares, as on an edge. It does not look at every heartbeat.
        if late_ms > self._stall_ms or self._now_ms >= self._stall_until_ms:
            self._stall_ms, self._stall_until_ms = late_ms, self._now_ms + REPEAT_MS
        ages = {"process": self._stall_ms if clients.sockets else 0, "sessions": 0}
        if writes := point.waits.writes:
            ages["sessions"] = self._age_ms("sessions", writes[-1][0], partial(le, writes[0][0]))
        if point.parts.availability.is_cut_off:  # it admits no client until the store answers
            ages["sessions"] = max(ages["sessions"], self._age_ms("fence", None, lambda _: True))
        is_slow = self._pace in ("slow", "starved")
        if is_slow or clients.gathering.pace is Pace.SATURATED:
            ages["sockets"] = self._of_sockets(point)
        # A subscriber gets a window of notifications per round trip. Its queue is the broker's fault only if the
        # broker has been making these trips slow.
        self._slow_ms += elapsed_ms if is_slow or ages["sessions"] else -elapsed_ms
        self._slow_ms = min(max(self._slow_ms, 0), round(2000 * LATE_S))
        if self._slow_ms >= 1000 * LATE_S:
            ages["subscribers"] = point.totals.oldest_moving_ms(time.time_ns() // 1000)
        return ages

    def _of_sockets(self, point: ConnectionPoint) -> int:
        """Return how long bytes have been unread, if most sending clients wait. A few may flood their own sockets."""
        clients, ages = self._shell.clients, [-1]  # the extra entry outvotes a single client
        numbers = self._sampled or random.sample(list(clients.sockets), min(len(clients.sockets), SAMPLED_SOCKETS))
        for number in numbers:
            with contextlib.suppress(KeyError, OSError):  # the client has left, or the kernel has no such counters
                client, connection = clients.sockets[number], point.parts.table.connections[number]
                received, unread, quiet_ms = input_counts(client.tcp)
                unread += clients.gathering.held_bytes(number)
                # A socket is also paused for a rate limit, a blocking subscriber, or a client that does not read.
                awaits_turn = connection.backlog and not connection.waits and connection.full_ms is None
                if unread and (awaits_turn or number not in clients.paused):
                    ages.append(self._age_ms(number, received, partial(lt, received - unread)))
                elif quiet_ms < 1000 * LATE_S:
                    ages.append(-1)
        self._sampled = numbers if median_low(ages) >= 0 else []
        return max(ages) if median_low(ages) >= REPORTED_MS else 0
