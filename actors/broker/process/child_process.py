"""Runs a Python module as a child process, and restarts it when it dies.

The child reads its settings as JSON lines from stdin, so they appear in no process list. It exits when stdin closes,
which includes the parent being killed.
"""

import asyncio
import contextlib
import faulthandler
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence

import msgspec

from actors.broker.process.process_table import exit_text
from actors.broker.process.release import InstallationChanged, check_installed

RESTART_S = (0.5, 30.0)
"""Initial and maximum restart delay. The delay doubles while the child keeps crashing soon after it starts."""
END_S = 3.0  # how long a child may take to exit before it is killed
HUNG_S = 60.0
"""If its event loop is blocked for this long, a child prints a traceback and exits, so that it is restarted."""
LINE_BYTES = 4 << 20


class Irreplaceable(str):
    """A message that a child has ended, and that no other can start until its parent is restarted."""

    __slots__ = ()


class ChildProcess:
    """A supervised child process.

    Args:
        name: What messages call the process.
        command: The module and its arguments.
        documents: What each new process reads first from stdin.
        log: Receives restart messages.
        niceness: Added to the child's niceness.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        documents: list[object],
        log: Callable[[str], None],
        *,
        pass_fds: Sequence[int] = (),
        niceness: int = 0,
    ) -> None:
        self.documents = documents
        self.process: asyncio.subprocess.Process | None = None
        self._name = name
        self._command = command
        self._log = log
        self._pass_fds = pass_fds
        self._niceness = niceness
        self._started = asyncio.Event()  # set after the first attempt, even if that has failed
        self._is_replaced = False  # whether `restart` has ended the process, so that the next needs no delay

    @contextlib.asynccontextmanager
    async def run(self) -> AsyncIterator[None]:
        """Keep the process running within the block."""
        keeping = asyncio.create_task(self._keep_running())
        try:
            await self._started.wait()  # the caller may block the loop next, for example to start Ray
            yield
        finally:
            keeping.cancel()
            await asyncio.wait([keeping])

    async def restart(self) -> None:
        """End the current process, so that a new one reads `documents`."""
        process = self.process
        if process is not None and process.stdin is not None and process.returncode is None:
            self._is_replaced = True
            process.stdin.close()
            await _wait_or_kill(process)

    def write(self, document: object) -> None:
        """Send a JSON line to the current process, if there is one."""
        stdin = None if self.process is None else self.process.stdin
        if stdin is not None and not stdin.is_closing():
            stdin.write(msgspec.json.encode(document) + b"\n")

    async def _keep_running(self) -> None:
        pause_s = RESTART_S[0]
        while True:
            begun_s = time.monotonic()
            try:
                code = await self._run_once()
                message = f"the {self._name} process has ended ({exit_text(code)}) and is started again"
            except (OSError, InstallationChanged) as error:
                kind = Irreplaceable if isinstance(error, InstallationChanged) else str
                message = kind(f"the {self._name} process cannot be started: {error}")
                self._started.set()
            if self._is_replaced:
                self._is_replaced = False
                continue
            if time.monotonic() - begun_s > RESTART_S[1]:
                pause_s = RESTART_S[0]
            await asyncio.sleep(pause_s)
            self._log(message)
            pause_s = min(2 * pause_s, RESTART_S[1])

    async def _run_once(self) -> int:
        check_installed()
        process = self.process = await asyncio.create_subprocess_exec(
            sys.executable, "-P", "-m", *self._command, stdin=asyncio.subprocess.PIPE, pass_fds=self._pass_fds
        )
        assert process.stdin is not None
        try:
            with contextlib.suppress(OSError):
                os.setpriority(os.PRIO_PROCESS, process.pid, os.getpriority(os.PRIO_PROCESS, 0) + self._niceness)
            for document in self.documents:
                self.write(document)
            self._started.set()
            return await process.wait()
        finally:
            process.stdin.close()
            await _wait_or_kill(process)


async def _wait_or_kill(process: asyncio.subprocess.Process) -> None:
    try:
        async with asyncio.timeout(END_S):
            await process.wait()
    except TimeoutError:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def ignore_terminal_signals() -> None:
    """In the child, leave SIGINT and SIGHUP to the parent, which gets them too if they go to the process group."""
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)


async def open_stdin() -> asyncio.StreamReader:
    """In the child, return the stream of the parent's JSON lines. SIGTERM ends it, so that the child stops cleanly."""
    loop, stdin = asyncio.get_running_loop(), asyncio.StreamReader(limit=LINE_BYTES)
    transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stdin), sys.stdin)
    loop.add_signal_handler(signal.SIGTERM, transport.close)
    return stdin


async def exit_if_hung() -> None:
    """In the child, exit the process if the event loop stops running this task."""
    while True:
        faulthandler.dump_traceback_later(HUNG_S, exit=True)
        await asyncio.sleep(HUNG_S / 10)
