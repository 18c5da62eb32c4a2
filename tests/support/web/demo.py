"""Runs `kittiwake demo --stay` as a subprocess with a separate home directory."""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import tempfile
from pathlib import Path

from tests.support.processes import COMMAND, end, eventually
from tests.support.waiting import WAIT_LIMIT_S


class Demo:
    def __init__(self, home, arguments):
        self._log = home / "log"
        environment = {"XDG_CACHE_HOME": str(Path.home() / ".cache"), **os.environ, "HOME": str(home)}
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [*COMMAND, "demo", "--stay", *map(str, arguments)], stdout=log, stderr=log, env=environment
            )

    @property
    def output(self):
        return self._log.read_text()

    async def said(self, pattern):
        """Wait until the demo's output matches the pattern, and return the match."""
        with contextlib.suppress(TimeoutError):
            await eventually(lambda: re.search(pattern, self.output) or self.process.poll() is not None)
        found = re.search(pattern, self.output)
        assert found, self.output
        return found

    async def url(self):
        return (await self.said(r"the city: (\S+/)"))[1]

    async def interrupt(self):
        """Send the demo SIGINT and return its exit code."""
        self.process.send_signal(signal.SIGINT)
        return await asyncio.to_thread(self.process.wait, WAIT_LIMIT_S)


@contextlib.asynccontextmanager
async def staying_demo(*arguments):
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home:
        demo = Demo(Path(home), arguments)
        try:
            yield demo
            await demo.interrupt()
        finally:
            end(demo.process)
