"""Runs one state machine on an asyncio loop: feeds it socket and timer events, and executes its instructions.

All input of one loop iteration (a turn) is dispatched immediately, followed by a RoundEnded event. The output is then
flushed with one write per peer. Batches therefore grow with the load and need no timer; only small messages from many
clients are delayed (`listener/gathering.py`). Lane messages are limited to TURN_NS per turn, so that ticks and
heartbeats stay on time. A state machine handles a costly message in parts, which the shell times for it (`Timed`). A
process that was idle ends its turn as soon as it has handled a small read from a lane.

A state machine that raises an exception is never used again: the shell logs the error and calls `failed`.

While the coordinator's state is being written to an external store, or cannot be written because the disk is full, all
later instructions wait, since they may depend on that state. Only admin queries and the shutdown notice for clients
bypass that queue.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from pathlib import Path
from time import perf_counter_ns
from typing import TYPE_CHECKING, Protocol

from actors.broker.listener.certificate_files import CertificateFiles
from actors.broker.listener.clients import Clients
from actors.broker.listener.gathering import Pace
from actors.broker.process.garbage import collect_if_due
from actors.broker.process.logs import AUDIT
from actors.broker.runtime.busy_time import busy_time
from actors.broker.runtime.filter_worker import Worker
from actors.broker.runtime.lanes import TURN_NS, Lanes
from actors.broker.runtime.local_lanes import LocalLanes
from actors.broker.runtime.node import busy_cores, resident_bytes, waited_for_core_ns
from actors.broker.runtime.pacing import Pacing, Totals
from actors.broker.runtime.performers import Closing, Supervisor
from actors.broker.runtime.timer import Timer, monotonic_ms
from actors.broker.runtime.transport import Identity
from actors.broker.storage.database import Fenced
from actors.broker.storage.waiting import RETRY_S, StoreWait, must_wait
from cluster.config import LaneSettings
from cluster.helpers.deadlines import BEAT_MS, SOON, Deadline, HasDeadline
from cluster.helpers.part_budget import PART_NS
from cluster.messages import (
    COORDINATOR,
    AdoptOutput,
    Again,
    Answer,
    AppendOutput,
    Authenticate,
    Batch,
    Broadcast,
    CatchUpClient,
    ClientReads,
    CloseClient,
    Connect,
    CutOutput,
    Deliver,
    DescribeSubscriptions,
    DiscardOutputMarks,
    Disconnect,
    DisconnectClients,
    DivertClients,
    Event,
    Explain,
    FilterParsed,
    Flush,
    Instruction,
    Kill,
    ListClients,
    ListUnreadPayloads,
    ListUsage,
    Log,
    NameOutputClients,
    ParseFilter,
    PassClient,
    PauseClient,
    Persist,
    PutBack,
    ReadingsWait,
    ReadOutput,
    ReadPast,
    Received,
    RestAccepting,
    ResumeClient,
    RoundEnded,
    SealOutput,
    Send,
    SendClient,
    SendClients,
    ServeClients,
    SpareOutput,
    Spawn,
    Status,
    Stop,
    Store,
    Stored,
    SuspendClients,
    SyncOutputClock,
    Tick,
    Timed,
    WritesWait,
)
from cluster.metrics.measures import Measures
from cluster.output.errors import FencedError

if TYPE_CHECKING:
    from actors.broker.runtime.authenticating import Authenticator
    from actors.broker.storage.output_writer import OutputWriter
    from actors.broker.storage.session_writer import Writer

TICK_OVERDUE_NS = 200_000_000
"""How long after the last tick a client event triggers the next one, without waiting for the timer."""
IDLE_NS = 200_000
"""Minimum gap between finishing one batch of input and receiving the next for the process to count as idle."""
LONG_ROUND_NS = 10_000_000
"""After a round of this length, further input in the same event loop iteration gets no round of its own."""
BRIEF_NS = 1_000_000
"""Maximum processing time for which a batch of input counts as brief.

Longer input counts against the time budget of the event loop iteration, even in an idle process.
"""
ACK_EVERY_MS = 200
ACKS_PER_REPORT = 5
"""Minimum number of acknowledgements that a busy peer link sends per metrics interval.

Each one provides a sample of the link's backlog. Otherwise the link acknowledges every ACK_EVERY_MS.
"""
USAGE_MS = 20
"""The slices of one process that report within this time share one reading of its memory and its cores."""
HOUSEKEEPING_MS = 1100
"""The longest time between two calls of `_keep_house`. A coordinator delays acknowledgements, which wake slices."""
STALL_NS = 1_000_000_000
"""A gap between two events that is longer than this counts as a stall of the process.

A planned sleep does not count, so the process must have been suspended, swapped out or blocked.
"""
REST_NS_MIN = 1_000_000
"""Minimum pause between two steps of background work. uvloop would round a shorter one down to none."""
YIELD_NS_MOST = 10_000_000
"""Maximum extra pause between two steps of background work when the CPU is contended."""
CONGESTED_S = 0.005
"""The interval at which background work checks whether a congested lane has drained."""

log = logging.getLogger("kittiwake")


class Handler(Protocol):
    """A state machine, or a wrapper around one."""

    def handle(self, event: Event) -> list[Instruction]: ...


@lru_cache(maxsize=1)
def _usage(_period: int, *, with_node: bool) -> tuple[int, tuple[int, float] | None]:
    return resident_bytes(), busy_cores() if with_node else None


def _needs_no_disk(instruction: Instruction) -> bool:
    return isinstance(instruction, Send) and isinstance(
        instruction.message,
        Status
        | Answer
        | Explain
        | ListClients
        | DescribeSubscriptions
        | ListUnreadPayloads
        | ListUsage
        | DisconnectClients
        | ReadingsWait,
    )


class Shell:
    """The I/O driver of one state machine. It owns the links to peer processes, the client sockets and the timer.

    Args:
        handler: The state machine. It may be set later, once the ports are known; earlier events are dropped.
        failed: Called with the exception if the state machine raises.
        certificate_files: The client port's TLS certificate, or None for plaintext.
        turn_ns: Time budget for lane messages per turn. The coordinator passes None, because it must process all
            heartbeats before a Tick makes it check for timeouts.
        handover: The slices that share this event loop, if there are any.
    """

    def __init__(
        self,
        own: Identity,
        secret: bytes,
        handler: Handler | None = None,
        *,
        failed: Callable[[BaseException], None],
        client_address: tuple[str, int] | None = None,
        certificate_files: CertificateFiles | None = None,
        measures: Measures | None = None,
        turn_ns: int | None = TURN_NS,
        handover: LocalLanes | None = None,
    ) -> None:
        self._own = own
        self.handler = handler
        self._failed = failed
        self.supervisor: Supervisor | None = None
        self.session_writer: Writer | None = None  # reports its progress through `stored`
        self.measures = measures
        self._waits = None if measures is None else measures.waits
        self.companions: list[Closing] = []
        """Resources to close last when the shell stops."""
        self.output: OutputWriter | None = None
        self.read_past: Callable[[ReadPast], None] | None = None
        self.login_checker: Authenticator | None = None
        self.directory: Path | None = None
        """The coordinator's data directory, used to distinguish a full disk from other write errors."""
        self.persists_to_disk = False
        """Whether the coordinator's writes block until a local disk has synced them."""
        self.store_wait = StoreWait(str(own.peer), lambda cause: self.post(WritesWait(cause)))
        self._postponed: list[Instruction] = []  # an unfinished Persist, then the instructions that wait for it
        self._filter_worker = Worker("parsing filters")
        self._loop = asyncio.get_running_loop()
        ack_every_ms = 0 if measures is None else min(ACK_EVERY_MS, measures.interval_ms // ACKS_PER_REPORT)
        self._handover = handover or LocalLanes()
        self.lanes = Lanes(own, secret, self, turn_ns=turn_ns, ack_every_ms=ack_every_ms, handover=self._handover)
        self.clients = Clients(self._dispatch_of_client, client_address, certificate_files)
        self.clients.tick_if_overdue = self._tick_if_overdue
        self._is_reading = False  # whether a socket's callback runs the other slices, in the middle of its read
        self._drain_due = False  # whether `_drain`, which ends the turn, is scheduled
        self._drain_began_ns = 0
        self._head: Received | None = None  # what has been handled of the current event, if its rest was put back
        self._turn_marks = deque([0], maxlen=3)  # the loop's time awake at the start of each of its latest iterations
        self._is_marking = False  # whether `_mark_turn` is scheduled
        self._ticked_ns = perf_counter_ns()  # the time of the last Tick
        self._handled_ns = self._ticked_ns  # the time of the last event of any kind, to detect stalls
        self.timed: HasDeadline | None = None
        """Reports the handler's next deadline. Without it, the process never sleeps."""
        self._timer = Timer(self._tick)
        self._has_woken = False  # whether input has ended a sleep in this turn, whose end must set the timer
        self._kept_house_ms = 0
        self._is_coordinator = own.layer == COORDINATOR
        self._serves_clients = client_address is not None
        self._pacing = Pacing(self._totals()) if self._serves_clients else None
        self.may_hurry = True  # `flow.gather_less_when_idle`
        self._resting = False  # whether background work is paused
        self._step_ns = 0  # how long the step before the last such pause took
        self._waited_ns = 0  # the value of `waited_for_core_ns` at the last such pause
        self.is_stopped = self._is_closed = False  # a failure stops the shell, but only `stop` closes it

    # Lifecycle ---------------------------------------------------------------------------------------------------

    async def listen(self, host: str, port: int = 0, settings: LaneSettings | None = None) -> int:
        """Listen for peers on this port (0 for any free port), start the tick timer, and return the port number."""
        bound = await self.lanes.listen(host, port, settings)
        self._handled_ns = perf_counter_ns()
        self._timer.set(SOON)
        return bound

    def post(self, event: Event) -> None:
        """Schedule an event for dispatch on the event loop. Thread-safe."""
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._dispatch_posted, event)

    def stored(self, upto: int) -> None:
        """Report that the session store's write batches up to `upto` are durable. Thread-safe."""
        # A subscriber gets at most one window of notifications per commit. With `post`, the next window would wait for
        # two iterations of a busy event loop: one for the event, and one for the end of its turn.
        self._handover.urgent.append(partial(self._dispatch_stored, Stored(upto)))
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._handover.run)

    def store_failed(self, error: BaseException) -> None:
        """Stop this process because its sessions or its log of matched publications cannot be written. Thread-safe."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._fail, error)

    def perform(self, instructions: Iterable[Instruction]) -> None:
        """Execute instructions that no event triggered, such as those at startup, and flush the output."""
        self._execute(instructions)
        self._flush()
        if self._timer.is_asleep or self._has_woken:
            self._set_timer(SOON)
        if self._handover.due:
            self._handover.run_soon()

    def act(self, work: Callable[[], Iterable[Instruction]]) -> None:
        """Run `work`, a direct call to the state machine, and execute the instructions it returns. Errors are fatal."""
        if self._timer.is_asleep:
            self._wake()
        try:
            self.perform(work())
        except Exception as error:
            self._fail(error)

    async def stop(self) -> None:
        """Flush the pending output, then close every port, peer link and file. Idempotent."""
        if self._is_closed:
            return
        self._flush()
        self.is_stopped = self._is_closed = True
        self._timer.cancel()
        self._handover.between_steps.pop(self._own, None)
        self.clients.close()
        self.lanes.close()
        if self.session_writer is not None:
            self.session_writer.close()
        output, self.output = self.output, None
        if output is not None:
            await asyncio.to_thread(output.close)  # it may wait for a compaction, while other slices here still serve
        if self.login_checker is not None:
            self.login_checker.close()
        self._filter_worker.close()
        for companion in self.companions:
            companion.close()
        await asyncio.sleep(0)

    # Events and instructions -------------------------------------------------------------------------------------

    def dispatch(self, event: Event) -> None:
        """Pass one event to the state machine, and schedule the RoundEnded event that marks the end of the input."""
        self.handle(event, perf_counter_ns())
        self._drain_soon()

    def handle(self, event: Event, began_ns: int, decoding_ns: int = 0) -> None:
        """Pass one event to the state machine and execute its instructions. The caller must then call `input_ended`.

        Args:
            began_ns: The current value of `perf_counter_ns`.
            decoding_ns: The time spent decoding the event, for the metrics.
        """
        idle_ns, self._handled_ns = began_ns - self._handled_ns, began_ns
        if self.is_stopped or self.handler is None:
            return
        if idle_ns > STALL_NS and self._timer.has_started:  # report the stall before the event
            self.handle(Tick(time.monotonic_ns() // 1_000_000, idle_ns // 1_000_000, time.time_ns() // 1000), began_ns)
            if type(event) is not Tick:
                self.handle(event, began_ns, decoding_ns)
            self._handled_ns = perf_counter_ns()  # a slow reaction to a stall must not count as the next stall
            return
        if self._timer.is_asleep and type(event) is not Tick:
            self._wake()
            self.handle(event, perf_counter_ns(), decoding_ns)
            return
        try:
            instructions = self.handler.handle(event)
            if instructions:
                self._execute(instructions)
            spent_ns = perf_counter_ns() - began_ns
            if self._head is not None or spent_ns > PART_NS:
                event, self._head = self._head or event, None
                if type(event) is Received and type(event.message) in (Batch, Deliver):
                    self._execute(self.handler.handle(Timed(spent_ns)))
        except Exception as error:
            self._fail(error)
            return
        if self.measures is not None:
            self.measures.took(event, time.time_ns() // 1000, spent_ns, decoding_ns)

    def input_ended(self, began_ns: int) -> None:
        """Send the state machine a RoundEnded event, now or soon, because a batch of input has ended.

        `began_ns` is when the batch arrived. An idle process is unlikely to have more input, so after brief work it
        dispatches RoundEnded at once, which saves a callback. Do not call this method while instructions are being
        executed.
        """
        now_ns = perf_counter_ns()
        if self._drain_due or began_ns - self._handover.worked_ns < IDLE_NS or now_ns - began_ns > BRIEF_NS:
            self._handover.worked_ns = now_ns
            self._drain_soon()
            return
        self._drain()
        if self._handover.worked_ns - now_ns > LONG_ROUND_NS:
            # The event loop may read this socket 32 times before it runs a timer. Those reads must share one round.
            self._drain_soon()

    def _dispatch_posted(self, event: Event) -> None:
        began_ns = perf_counter_ns()
        self.handle(event, began_ns)
        self.input_ended(began_ns)

    def _dispatch_stored(self, event: Stored) -> None:
        self.handle(event, perf_counter_ns())
        self.end_turn()

    def _dispatch_of_client(self, event: Event) -> None:
        self.handle(event, began_ns := perf_counter_ns())
        if type(event) is ClientReads and not self._drain_due:  # a whole batch, so no more input will follow
            self._drain()
        elif not self._drain_due:
            self._drain_soon()
        if began_ns - self._ticked_ns > TICK_OVERDUE_NS:
            self._tick_if_overdue()

    def _tick_if_overdue(self) -> None:
        """Tick every slice of the event loop, if socket callbacks have starved the timers.

        uvloop runs no timers for seconds while thousands of sockets are readable or closing. Without ticks there are no
        heartbeats, and the coordinator would declare this process dead.
        """
        if perf_counter_ns() - self._ticked_ns - 1_000_000 * self._timer.slept_ms(monotonic_ms()) > TICK_OVERDUE_NS:
            self._handover.begin_turn()  # the event loop would do that only after the reads
            was_reading, self._is_reading = self._is_reading, True
            for inbox in list(self._handover.inboxes.values()):
                inbox.tick()
            self._is_reading = was_reading

    def hurry(self, connections: Sequence[int]) -> None:
        """Read the connections in this list, which may change, between the steps of each batch."""
        self._handover.between_steps[self._own] = connections, self._read_hurried

    def _read_hurried(self, connections: Sequence[int]) -> None:
        """Read the acknowledgements of subscribers with small windows, and send or commit what they allow.

        The event loop reads a socket once per batch, so such a subscriber would get one window per batch at most.
        """
        if self._is_reading:  # these bytes would overtake the ones that the callback still has
            return
        clients = filter(None, map(self.clients.sockets.get, tuple(connections)))
        if sum(client.read_now() for client in clients):
            self.end_turn()

    def tick_now(self) -> None:
        """Tick and flush without waiting for the timer."""
        if self._timer.has_started and not self.is_stopped:
            self._tick()
            if self._drain_due:  # the event loop would run it only after the reads
                self._drain()

    def _drain_soon(self) -> None:
        if not self._drain_due:
            self._drain_due = True
            self._loop.call_soon(self._drain)

    def _drain(self) -> None:
        self._drain_due = False
        self.end_turn()
        self._handover.run()

    def end_turn(self) -> None:
        """Pass a RoundEnded event to the state machine, and flush the output."""
        self.lanes.turn_ends_ns = None
        if self.is_stopped or self.handler is None:
            return
        began_ns = self._drain_began_ns = perf_counter_ns()
        try:
            is_saturated = self.clients.gathering.pace is Pace.SATURATED
            turn_us = self._turn_us() if self.clients.gathering.awaited else 0
            now_us, unwritten = time.monotonic_ns() // 1000, self.clients.write_buffers.held_bytes
            # The NamedTuple constructor takes twice as long as tuple.__new__.
            fields = not self._resting, is_saturated, now_us, turn_us, unwritten, self._step_ns
            ended = tuple.__new__(RoundEnded, fields)
            instructions = self.handler.handle(ended)
            if instructions:
                self._execute(instructions)
        except Exception as error:
            self._fail(error)
            return
        self._flush()
        now_ns = self._handover.worked_ns = perf_counter_ns()
        if self.measures is not None:
            self.measures.useful_ns += now_ns - began_ns
        if self._waits is not None and self._waits.acknowledged:
            self._waits.flushed(time.time_ns() // 1000)
        if self._has_woken:
            self._set_timer(self._deadline_ms())

    def _turn_us(self) -> int:
        """Return the work since the poll before the latest one, which a client's bytes may just have missed."""
        awake_ns = busy_time().awake_ns()
        if not self._is_marking:
            self._is_marking = True
            self._loop.call_soon(self._mark_turn)
        return (awake_ns - self._turn_marks[0]) // 1000

    def _mark_turn(self) -> None:
        self._is_marking = False
        self._turn_marks.append(busy_time().awake_ns())

    def _rest(self, again: Again) -> None:
        """Pause background work between two of its steps, to leave CPU time for messages.

        The pause is as long as the last step took, plus the recent time spent waiting for a core. Background work thus
        runs at half speed on an idle host, and yields to the data path on a busy one.
        """
        self._resting = True
        before_ns, self._waited_ns = self._waited_ns, waited_for_core_ns()
        self._step_ns = perf_counter_ns() - self._drain_began_ns
        pause_ns = self._step_ns + min(self._waited_ns - before_ns, YIELD_NS_MOST)
        pause_ns = REST_NS_MIN if again.is_urgent else max(pause_ns, REST_NS_MIN)
        self._loop.call_later(pause_ns / 1e9, self._rested, again)

    def _rested(self, again: Again) -> None:
        if not self.is_stopped and any(map(self.lanes.is_congested, again.receivers)):
            self._loop.call_later(CONGESTED_S, self._rested, again)
            return
        self._resting = False
        self._drain_soon()

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, Fenced | FencedError):
            if not self.is_stopped:  # each of the process's writers may notice it
                log.warning("%s has been replaced, and exits: %s", self._own.peer, error)
        else:
            log.error("%s has failed", self._own.peer, exc_info=error)
        self.is_stopped = True
        self._failed(error)

    def _execute(self, instructions: Iterable[Instruction]) -> None:
        postponed_before = len(self._postponed)
        for instruction in instructions:
            # The reply to a request that changed the state follows its Persist, so it must wait too.
            if self._postponed and (len(self._postponed) > postponed_before or not _needs_no_disk(instruction)):
                self._postponed.append(instruction)
                if isinstance(instruction, Disconnect):
                    self.lanes.mute(instruction.member)  # the state machine already regards that process as gone
            # Fast path for the most common instructions: `match` is five times slower than isinstance.
            elif isinstance(instruction, Send):
                self.lanes.send(instruction.peer, instruction.message)
            elif isinstance(instruction, SendClient):
                self.clients.send(instruction.connection, instruction.data)
            elif isinstance(instruction, SendClients):
                self.clients.send_all(instruction.chunks)
            elif isinstance(instruction, Broadcast):
                self.lanes.broadcast(instruction.peers, instruction.message)
            else:
                self._execute_other(instruction)

    def _execute_other(self, instruction: Instruction) -> None:
        """Pass an instruction to the component that performs it. A shell has only the components that its role uses."""
        match instruction:
            case Store():  # first, because it is the most frequent
                assert self.session_writer is not None, "only connection points store sessions"
                if self._waits is not None:
                    self._waits.storing(instruction.number, time.time_ns() // 1000)
                self.session_writer.write(instruction)
            case CloseClient(connection, has_moved):
                self.clients.end(connection, has_moved)
            case PassClient():
                self.clients.pass_on(instruction)
            case DivertClients(slot, addresses):
                self.clients.expect(slot, addresses)
            case CatchUpClient(connection):
                self._loop.call_soon(self.clients.catch_up, connection)
            case PauseClient(connection):
                self.clients.pause(connection)
            case ResumeClient(connection):
                self.clients.resume(connection)
            case Again(rest):
                if rest:
                    self._rest(instruction)
                else:
                    self._drain_soon()
            case PutBack(sender, head, rest):
                self._head = Received(sender, head)
                self.lanes.put_back(Received(sender, rest))
            case Connect(member):
                self.lanes.connect(member)
            case Disconnect(member):
                self.lanes.disconnect(member)
            case Flush():
                self.lanes.await_flushed()
            case ServeClients():
                self.clients.open()
            case SuspendClients(reason):
                self.clients.suspend(reason)
            case RestAccepting(milliseconds):
                self.clients.rest(milliseconds / 1000)
            case Authenticate(connection, check):
                assert self.login_checker is not None, "only connection points log clients in"
                self.login_checker.check(connection, check)
            case ParseFilter(user, task):
                self._filter_worker.submit(task, lambda result: self.post(FilterParsed(user, result)))
            case ReadPast():
                assert self.read_past is not None, "only connection points read the output"
                self.read_past(instruction)
            case Log(text, is_routine, is_change):
                level = logging.INFO if is_routine else logging.WARNING
                log.log(level, "%s: %s", self._own.peer, text, extra=AUDIT if is_change else None)
            case (
                AppendOutput()
                | NameOutputClients()
                | SpareOutput()
                | DiscardOutputMarks()
                | ReadOutput()
                | SealOutput()
                | AdoptOutput()
                | CutOutput()
                | SyncOutputClock()
            ):
                assert self.output is not None, "only exit points write an output"
                self.output.perform(instruction)
                self._handover.pending_writes.add(self._flush_if_running)
            case Persist():
                self._persist(instruction)
            case Spawn(peer, incarnation, client_address, node, process):
                assert self.supervisor is not None, "only the coordinator starts processes"
                self.supervisor.spawn(peer, incarnation, client_address, node, process)
            case Kill(peer, incarnation, host, pid):
                assert self.supervisor is not None, "only the coordinator ends processes"
                self.supervisor.kill(peer, incarnation, host, pid)
            case Stop(peer, incarnation):
                assert self.supervisor is not None, "only the coordinator ends processes"
                self.supervisor.stop(peer, incarnation)

    def _persist(self, instruction: Persist) -> None:
        assert self.supervisor is not None, "only the coordinator has a memory"
        write = partial(self.supervisor.persist, instruction.memory, instruction.entry)
        try:
            writing = self.store_wait.block_briefly(write) if self.persists_to_disk else write()
        except Exception as error:
            if not must_wait(error, self.directory):
                raise
            self.store_wait.begin(error)
            self._postponed.append(instruction)
            self._loop.call_later(RETRY_S, self._persist_again)
        else:
            if writing is not None:
                self._postponed.append(instruction)
                writing.add_done_callback(self._persisted)

    def _persisted(self, writing: asyncio.Future[None]) -> None:
        if writing.cancelled() or self.is_stopped:
            return
        if (error := writing.exception()) is None:
            if self.persists_to_disk:
                self.store_wait.end()
            postponed, self._postponed = self._postponed[1:], []  # the first is the Persist that has just completed
            self.act(lambda: postponed)
        elif must_wait(error, self.directory):
            self.store_wait.begin(error)
            self._loop.call_later(RETRY_S, self._persist_again)
        else:
            self._fail(error)

    def _persist_again(self) -> None:
        if self.is_stopped:
            return
        postponed, self._postponed = self._postponed, []
        self.act(lambda: postponed)
        if not self._postponed and not self.is_stopped:
            self.store_wait.end()

    def _wake(self) -> None:
        """End a sleep before input. Connection points and the coordinator count from the last Tick, so they get one."""
        self._timer.wake()
        self._has_woken = True
        if (self._serves_clients or self._is_coordinator) and self._timer.is_clock_stale:
            now_ms = self._advance_clock()
            if self._is_coordinator and now_ms > self._kept_house_ms + HOUSEKEEPING_MS - BEAT_MS // 2:
                self._keep_house(now_ms)  # heartbeats wake a quiet coordinator before its timer does
                collect_if_due(is_idle=False)

    def _keep_house(self, now_ms: int) -> None:
        self._kept_house_ms = now_ms
        self.lanes.tick(now_ms)
        self.store_wait.watch()

    def _deadline_ms(self) -> Deadline:
        """Return when the state machine or this shell needs the next Tick."""
        is_pacing = self._pacing is not None and (self._pacing.pace is not Pace.NORMAL or self._pacing.is_loaded)
        if self.timed is None or is_pacing or self._resting:
            return SOON
        if self.lanes.needs_tick and not self._is_coordinator:
            return SOON
        try:
            deadline_ms = self.timed.deadline_ms()
        except Exception as error:
            self._fail(error)
            return SOON
        return min(deadline_ms, self._kept_house_ms + HOUSEKEEPING_MS)

    def _set_timer(self, deadline_ms: Deadline) -> None:
        self._has_woken = False
        if self.is_stopped:
            return
        if sleep_ms := self._timer.set(deadline_ms, is_shared=len(self._handover.inboxes) > 1):
            self._handled_ns = perf_counter_ns() + 1_000_000 * sleep_ms  # a sleep is no part of a stall
        if self.timed is not None:
            self._timer.rest_main_thread(is_coordinator=self._is_coordinator)

    def _advance_clock(self) -> int:
        """Send the state machine a Tick, and return the monotonic time of that Tick in milliseconds."""
        self._ticked_ns = perf_counter_ns()
        now_ms = time.monotonic_ns() // 1_000_000
        if self.measures is not None and self.measures.due(now_ms):
            busy_time().update(self.measures)
            if self._waits is not None:
                self._waits.sample(time.time_ns() // 1000, 1000 * self.measures.interval_ms)
            resident, node = _usage(now_ms // USAGE_MS, with_node=not self._is_coordinator)
            self.measures.saw(self.lanes.backlogs(), resident, time.process_time_ns() // 1000, node)
        now_us, backlog = time.time_ns() // 1000, self.clients.gathering.backlog
        is_busy = self._pacing is not None and self._pacing.usually_awake > 0.5
        slept_ms = self._timer.take_slept_ms(now_ms)
        tick = Tick(now_ms, 0, now_us, len(backlog.reads), backlog.wait_us(now_us), is_busy, slept_ms=slept_ms)
        self.handle(tick, perf_counter_ns())
        return now_ms

    def _totals(self) -> Totals:
        return Totals(perf_counter_ns(), busy_time().awake_ns(), self.clients.gathering.reads)

    def _tick(self) -> None:
        has_slept, self._has_woken = self._timer.is_asleep, False
        self._timer.wake()
        if (pacing := self._pacing) is not None:
            busy_time().spare_ns += pacing.tick(self._totals(), may_hurry=self.may_hurry and self.lanes.are_direct)
            self.clients.gathering.pace = pacing.pace
        self._keep_house(self._advance_clock())
        if self._drain_due:
            self._flush()
        else:
            self._drain()
        self.lanes.see_flushed()
        if self.is_stopped:
            return
        self._set_timer(SOON if self._drain_due else self._deadline_ms())
        collect_if_due(is_idle=self._serves_clients and has_slept and self._timer.is_asleep)

    def _flush_if_running(self) -> None:
        if not self.is_stopped:
            self._flush()

    def _flush(self) -> None:
        if self.output is not None:
            self._handover.pending_writes.discard(self._flush_if_running)
            try:
                for refused in self.output.flush():  # now, because a reply to the deliveries must not overtake it
                    self.dispatch(refused)
            except Exception as error:
                self._fail(error)
                return
        # Flush clients first for lower latency. Peers mostly receive acknowledgements of these notifications.
        if self._serves_clients:
            self.clients.flush()
        if self.lanes.dirty:
            self.lanes.flush()
