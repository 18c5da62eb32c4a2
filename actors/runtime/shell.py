"""Runs one machine on an asyncio loop: sockets and the clock in, bytes out. It decides nothing.

Everything that arrives in one turn of the loop is handed to the machine at once; then comes Drained, and what the
machine asked to send goes out, one write a peer. So batches are as large as the load makes them and no timer is needed.
Only the single small messages of many clients wait for each other (`gathering.py`).
A turn takes messages from lanes for TURN_NS, and what is left waits for the next turns: so Ticks come in time, and
heartbeats reach the coordinator.

A machine that raises is finished: the shell reports it and calls `failed`; nothing of it is used again.

While the coordinator's memory waits for disk space, all later instructions wait behind it, as they may rely on it. Only
operators' queries and the goodbye to clients pass.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from time import perf_counter_ns
from typing import Protocol

from actors.listener.certificate_files import CertificateFiles
from actors.listener.clients import Clients
from actors.runtime.filter_worker import FilterWorker
from actors.runtime.lanes import TURN_NS, Lanes
from actors.runtime.node import busy_cores, resident_bytes, waited_for_core_ns
from actors.runtime.performers import Closing, LoginChecker, OutputSink, SessionWriter, Supervisor
from actors.runtime.transport import Identity
from actors.storage.full_disk import RETRY_S, DiskWait, is_disk_full
from cluster.messages import (
    AdoptOutput,
    Again,
    Answer,
    AppendOutput,
    Authenticate,
    Broadcast,
    CloseClient,
    Connect,
    Disconnect,
    DiskFull,
    Drain,
    Drained,
    Event,
    Explain,
    Flush,
    Instruction,
    Kill,
    ListClients,
    ListUsage,
    Log,
    NameOutputClients,
    ParseFilter,
    PauseClient,
    Persist,
    ReadOutput,
    RestAccepting,
    ResumeClient,
    SealOutput,
    Send,
    SendClient,
    ServeClients,
    Spawn,
    Status,
    Stop,
    Store,
    Stored,
    Tick,
)
from cluster.metrics.measures import Measures
from cluster.wire.codec import encode_message

TICK_S = 0.05
TICK_OVERDUE_NS = 200_000_000
"""So long after the last tick, the next one does not wait for the loop's timer."""
YIELD_NS_MOST = 10_000_000
"""The most that a busy machine adds to the pause between two steps of background work."""

DRAINED = Drained()
RESTING = Drained(rested=False)

log = logging.getLogger("kittiwake")


class Handler(Protocol):
    """A machine, or a role around it."""

    def handle(self, event: Event) -> list[Instruction]:
        """Take one event; return what to do about it."""
        ...


def _needs_no_disk(instruction: Instruction) -> bool:
    return isinstance(instruction, Send) and isinstance(
        instruction.message, Status | Answer | Explain | ListClients | ListUsage | Drain
    )


class Shell:
    """Drives `handler` as `own`. failed: called once with the exception of a machine that raised.

    handler:    None until a role knows the ports that it is to announce; what happens before it is set is not told.
    certificate_files: with which the client port speaks TLS; None for a port without it.
    supervisor: the coordinator's; roles ask for nothing that takes one.
    session_writer: a connection point's; it says `stored`.
    measures:   told how long everything took; None for nobody.
    turn_ns:    how long one turn takes messages from lanes. None for no limit, the coordinator's: it must have heard
                all heartbeats before a Tick lets it judge who is silent.
    output: an exit point's; it says `tell`. login_checker: a connection point's, likewise.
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
        supervisor: Supervisor | None = None,
        session_writer: SessionWriter | None = None,
        measures: Measures | None = None,
        turn_ns: int | None = TURN_NS,
    ) -> None:
        self._own = own
        self.handler = handler
        self._failed = failed
        self.supervisor = supervisor
        self.session_writer = session_writer
        self.measures = measures
        self.companions: list[Closing] = []
        """Closed with the shell, after everything else."""
        self.output: OutputSink | None = None
        self.login_checker: LoginChecker | None = None
        self.directory: Path | None = None
        """Where the coordinator's memory is stored, to distinguish a full disk from other errors."""
        self.disk_wait = DiskWait(str(own.peer), lambda is_full: self.tell(DiskFull(is_full)))
        self._postponed: list[Instruction] = []
        self._filter_worker = FilterWorker(self.tell)
        self._loop = asyncio.get_running_loop()
        self.lanes = Lanes(own, secret, dispatch=self.dispatch, runs=lambda: not self._stopped, turn_ns=turn_ns)
        self.clients = Clients(self._dispatch_of_client, client_address, certificate_files)
        self._drain_due = False
        self._drain_began_ns = 0
        self._ticked_ns = perf_counter_ns()
        self._resting = False
        self._waited_ns = 0
        self._stopped = False
        self._ticker: asyncio.TimerHandle | None = None

    # Start and end -----------------------------------------------------------------------------------------------

    async def listen(self, host: str, port: int = 0) -> int:
        """Open the lane port on `host`, any free one without a number; return its number."""
        bound = await self.lanes.listen(host, port)
        self._ticker = self._loop.call_later(TICK_S, self._tick)
        return bound

    async def bind_clients(self) -> tuple[str, int]:
        """Take the client port, so that its number is known; clients are accepted from ServeClients on."""
        return await self.clients.bind()

    def held_bytes(self) -> int:
        """Return how many bytes connected peers have not confirmed yet."""
        return self.lanes.held_bytes()

    def tell(self, event: Event) -> None:
        """Hand an event to the machine in a turn of its own; may be called from any thread."""
        with contextlib.suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self.dispatch, event)

    def stored(self, upto: int) -> None:
        """Tell the machine that its sessions are on disk up to this portion; may be called from any thread."""
        self.tell(Stored(upto))

    def store_failed(self, error: BaseException) -> None:
        """End the shell, as sessions or output cannot be written; may be called from any thread."""
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._fail, error)

    def perform(self, instructions: Iterable[Instruction]) -> None:
        """Carry out instructions that did not come of an event."""
        self._execute(instructions)
        self._flush()

    def act(self, work: Callable[[], Iterable[Instruction]]) -> None:
        """Carry out what a call to the machine returns that is no event; if it raises, the machine is finished."""
        try:
            self.perform(work())
        except Exception as error:
            self._fail(error)

    async def stop(self) -> None:
        """Write what is waiting, then close every port, lane and file."""
        self._flush()
        self._stopped = True
        if self._ticker is not None:
            self._ticker.cancel()
        self.clients.close()
        self.lanes.close()
        if self.session_writer is not None:
            self.session_writer.close()
        if self.output is not None:
            self.output.close()
        if self.login_checker is not None:
            self.login_checker.close()
        self._filter_worker.close()
        for companion in self.companions:
            companion.close()
        await asyncio.sleep(0)

    # The machine -------------------------------------------------------------------------------------------------

    def dispatch(self, event: Event, decoding_ns: int = 0) -> None:
        """Hand one event to the machine, carry out its instructions, and have Drained follow.

        decoding_ns: how long it took to decode the event.
        """
        if self._stopped or self.handler is None:
            return
        began_ns = perf_counter_ns()
        try:
            instructions = self.handler.handle(event)
            if instructions:
                self._execute(instructions)
        except Exception as error:
            self._fail(error)
            return
        if self.measures is not None:
            self.measures.took(event, time.time_ns() // 1000, perf_counter_ns() - began_ns, decoding_ns)
        self._drain_soon()

    def _dispatch_of_client(self, event: Event) -> None:
        """Dispatch an event of a client's socket, and a tick that is overdue.

        While thousands of sockets are readable, uvloop runs no timer for seconds. Without heartbeats the coordinator
        would take this process for dead.
        """
        self.dispatch(event)
        if perf_counter_ns() - self._ticked_ns > TICK_OVERDUE_NS and self._ticker is not None and not self._stopped:
            self._ticker.cancel()
            self._tick()
            self._drain()

    def _drain_soon(self) -> None:
        if not self._drain_due:
            self._drain_due = True
            self._loop.call_soon(self._drain)

    def _drain(self) -> None:
        self._drain_due = False
        if self._stopped or self.handler is None:
            return
        began_ns = self._drain_began_ns = perf_counter_ns()
        try:
            self._execute(self.handler.handle(RESTING if self._resting else DRAINED))
        except Exception as error:
            self._fail(error)
            return
        self._flush()
        if self.measures is not None:
            self.measures.worked(perf_counter_ns() - began_ns)

    def _rest(self) -> None:
        """Drain again after a pause as long as this turn was, plus the time spent waiting for a core since the last.

        So background work runs at half speed on an idle machine, and gives way to the data path on a busy one.
        """
        self._resting = True
        before_ns, self._waited_ns = self._waited_ns, waited_for_core_ns()
        pause_ns = perf_counter_ns() - self._drain_began_ns + min(self._waited_ns - before_ns, YIELD_NS_MOST)
        self._loop.call_later(pause_ns / 1e9, self._rested)

    def _rested(self) -> None:
        self._resting = False
        self._drain_soon()

    def _fail(self, error: BaseException) -> None:
        log.error("%s has failed", self._own.peer, exc_info=error)
        self._stopped = True
        self._failed(error)

    def _execute(self, instructions: Iterable[Instruction]) -> None:
        waited = len(self._postponed)
        for instruction in instructions:
            # The answer to a request that has changed the memory comes behind its Persist, so it waits as well.
            if self._postponed and (len(self._postponed) > waited or not _needs_no_disk(instruction)):
                self._postponed.append(instruction)
            # Nearly all of them are one of three: a pattern takes five times as long.
            elif isinstance(instruction, Send):
                self.lanes.send(instruction.peer, encode_message(instruction.message))
            elif isinstance(instruction, SendClient):
                self.clients.send(instruction.connection, instruction.data)
            elif isinstance(instruction, Broadcast):
                body = encode_message(instruction.message)
                for peer in instruction.peers:
                    self.lanes.send(peer, body)
            else:
                self._execute_other(instruction)

    def _execute_other(self, instruction: Instruction) -> None:
        match instruction:
            case CloseClient(connection):
                self.clients.end(connection)
            case PauseClient(connection):
                self.clients.pause(connection)
            case ResumeClient(connection):
                self.clients.resume(connection)
            case Again(rest):
                if rest:
                    self._rest()
                else:
                    self._drain_soon()
            case Connect(member):
                self.lanes.connect(member)
            case Disconnect(member):
                self.lanes.disconnect(member)
            case Flush():
                self.lanes.await_flushed()
            case ServeClients():
                self.clients.open()
            case RestAccepting(milliseconds):
                self.clients.rest(milliseconds / 1000)
            case Authenticate(connection, check):
                assert self.login_checker is not None, "only connection points log clients in"
                self.login_checker.check(connection, check)
            case ParseFilter(user, task):
                self._filter_worker.parse(user, task)
            case Log(text):
                log.warning("%s: %s", self._own.peer, text)
            case Store():
                assert self.session_writer is not None, "only connection points store sessions"
                self.session_writer.write(instruction)
            case AppendOutput() | NameOutputClients() | ReadOutput() | SealOutput() | AdoptOutput():
                assert self.output is not None, "only exit points write an output"
                self.output.perform(instruction)
            case Persist():
                self._persist(instruction)
            case Spawn(peer, incarnation, client_address):
                assert self.supervisor is not None, "only the coordinator starts processes"
                self.supervisor.spawn(peer, incarnation, client_address)
            case Kill(peer, incarnation, host, pid):
                assert self.supervisor is not None, "only the coordinator ends processes"
                self.supervisor.kill(peer, incarnation, host, pid)
            case Stop(peer, incarnation):
                assert self.supervisor is not None, "only the coordinator ends processes"
                self.supervisor.stop(peer, incarnation)

    def _persist(self, instruction: Persist) -> None:
        assert self.supervisor is not None, "only the coordinator has a memory"
        try:
            self.supervisor.persist(instruction.memory, instruction.entry)
        except Exception as error:
            if not is_disk_full(error, self.directory):
                raise
            self.disk_wait.begin(error)
            self._postponed.append(instruction)
            self._loop.call_later(RETRY_S, self._execute_postponed)

    def _execute_postponed(self) -> None:
        if self._stopped:
            return
        postponed, self._postponed = self._postponed, []
        self.act(lambda: postponed)
        if not self._postponed and not self._stopped:
            self.disk_wait.end()

    def _tick(self) -> None:
        self._ticked_ns = perf_counter_ns()
        now_ms = time.monotonic_ns() // 1_000_000
        if self.measures is not None and self.measures.due(now_ms):
            self.measures.saw(self.lanes.backlogs(), resident_bytes(), time.process_time_ns() // 1000, busy_cores())
        self.dispatch(Tick(now_ms))
        self.lanes.tick(now_ms)
        self._flush()
        self.lanes.see_flushed()
        if not self._stopped:
            self._ticker = self._loop.call_later(TICK_S, self._tick)

    def _flush(self) -> None:
        if self.output is not None:
            try:
                self.output.flush()
            except Exception as error:
                self._fail(error)
                return
        # Clients first, as they wait: what goes to peers is mostly the confirmation of these notifications.
        self.clients.flush()
        self.lanes.flush()
