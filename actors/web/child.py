"""Runs the web server as a child process, and restarts it when it dies.

The parent is `kittiwake up`, `kittiwake demo`, or the coordinator of a detached cluster.

The parent owns the listening socket, so the address is stable and browsers queue during a restart. The child
(`__main__.py`) reads JSON lines from stdin: first the configuration, then the demo's status updates. It exits when
stdin closes, which includes the parent being killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
import time
from collections.abc import AsyncIterator, Callable

import msgspec

from actors.web.listening import listen, page_url
from cluster.config import Config

NICENESS = 5
"""Added to the child's niceness, so that the cluster's processes take priority."""
RESTART_S = (0.5, 30.0)
"""Initial and maximum restart delay. The delay doubles while the child keeps crashing soon after it starts."""
END_S = 3.0


class WebChild:
    def __init__(
        self, config: Config, listener: socket.socket, say: Callable[[str], None], host: str | None = None
    ) -> None:
        self.url = page_url(config, listener, host)
        self.started = asyncio.Event()
        """Set after the first attempt to start the process."""
        self._config = config
        self._listener = listener
        self._say = say
        self._news: dict[str, int] | None = None
        self.process: asyncio.subprocess.Process | None = None

    def announce(self, **news: int) -> None:
        """Update the demo status shown in the page's header."""
        self._news = {**(self._news or {}), **news}
        self._write(self._news)

    async def keep_running(self) -> None:
        """Run the web process and restart it whenever it exits, until cancelled."""
        pause_s = RESTART_S[0]
        while True:
            begun_s = time.monotonic()
            try:
                code = await self._run()
                how = f"signal {-code}" if code < 0 else f"exit code {code}"
            except OSError as error:
                how = str(error)
                self.started.set()
            if time.monotonic() - begun_s > RESTART_S[1]:
                pause_s = RESTART_S[0]
            await asyncio.sleep(pause_s)
            self._say(f"the web process has ended ({how}) and is started again")
            pause_s = min(2 * pause_s, RESTART_S[1])

    async def _run(self) -> int:
        descriptor = self._listener.fileno()
        process = self.process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "actors.web", str(descriptor)),
            stdin=asyncio.subprocess.PIPE,
            pass_fds=[descriptor],
        )
        assert process.stdin is not None
        try:
            with contextlib.suppress(OSError):
                os.setpriority(os.PRIO_PROCESS, process.pid, os.getpriority(os.PRIO_PROCESS, 0) + NICENESS)
            self._write(self._config)
            self._write(self._news)
            self.started.set()
            return await process.wait()
        finally:
            process.stdin.close()
            try:
                await asyncio.wait_for(process.wait(), END_S)
            except TimeoutError:
                process.kill()
                await process.wait()

    def _write(self, document: object) -> None:
        stdin = None if self.process is None else self.process.stdin
        if stdin is not None and not stdin.is_closing():
            stdin.write(msgspec.json.encode(document) + b"\n")


@contextlib.asynccontextmanager
async def web_child(
    config: Config, say: Callable[[str], None], host: str | None = None
) -> AsyncIterator[WebChild | None]:
    """Run the web process within the block, or yield None if it is disabled.

    Args:
        say: Receives restart messages.
        host: The host in the page's URL if `web.host` is a wildcard address. None uses loopback.
    """
    if not config.web.enabled:
        yield None
        return
    with listen(config.web) as listener:
        child = WebChild(config, listener, say, host)
        keeping = asyncio.create_task(child.keep_running())
        try:
            await child.started.wait()  # the caller may block the loop next, for example to start Ray
            yield child
        finally:
            keeping.cancel()
            await asyncio.wait([keeping])
