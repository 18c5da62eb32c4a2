"""Entry point of the pipeline's process: `python -m actors.services.pipeline`, with the configuration as JSON on stdin.

The process exits at once when stdin closes, because every step survives a kill. Spark's JVM watches its own stdin in
the same way, and so ends with this process.
"""

import asyncio
import logging
import os
import threading
import time

import msgspec

from actors.broker.clients.admin_client import open_admin
from actors.broker.process.child_process import exit_if_hung, ignore_terminal_signals, open_stdin
from actors.broker.process.logs import start_logging, write_summaries
from actors.broker.supervision.lock_succession import TAKE_S, CoordinatorLock
from actors.services.pipeline.exporter import Exporter
from actors.services.pipeline.loader import Loader
from cluster.config import Config
from cluster.config.changes import PIPELINE_TABLES, with_changes
from cluster.errors import KittiwakeError

LOCK_FILE = "pipeline.lock"
REPORT_S = 1.0
HUNG_S = 900.0
"""If a step takes this long, the process exits, so that it is restarted with a new Spark session."""

log = logging.getLogger("kittiwake")


class PipelineProcess:
    def __init__(self, config: Config) -> None:
        assert config.pipeline is not None
        self._config = config
        self._reaches_cluster = True
        self._loader = Loader(config, self._wake_exporters)
        self._exporters = [Exporter(config, "broker")]
        self._exporters += [] if config.pipeline.postgres is None else [Exporter(config, "postgres")]

    async def run(self) -> None:
        """Return when a thread has ended or hangs."""
        lock = CoordinatorLock(self._config.directory, LOCK_FILE)  # two processes would publish results twice
        if not await lock.take(TAKE_S):
            log.warning("another process runs the pipeline of %s; waiting until it ends", self._config.directory)
            await lock.take()
        await self._exchange()  # a reload may have changed the tables
        loops = [self._loader.run, *(one.run for one in self._exporters)]
        threads = [threading.Thread(target=loop, daemon=True) for loop in loops]
        for thread in threads:
            thread.start()
        while all(thread.is_alive() for thread in threads):
            await asyncio.sleep(REPORT_S)
            await self._exchange()
            if (report := self._loader.report()).quiet_s > HUNG_S:
                log.warning("no progress for %.0f s; the last step was: %s", report.quiet_s, report.progress)
                return

    def _wake_exporters(self) -> None:
        for exporter in self._exporters:
            exporter.due.set()

    async def _exchange(self) -> None:
        """Send the report to the coordinator, and take over reloaded tables."""
        exports = [status for exporter in self._exporters for status in exporter.statuses()]
        report = msgspec.structs.replace(self._loader.report(), pid=os.getpid(), exports=exports, time_s=time.time())
        try:
            admin = await asyncio.to_thread(open_admin, self._config)
            tables = (await admin._report_pipeline(msgspec.to_builtins(report)))["reloaded_tables"]
        except KittiwakeError as error:  # the tables need no running cluster
            if self._reaches_cluster:
                log.warning("cannot report to the cluster, whose status will show the pipeline as down: %s", error)
            self._reaches_cluster = False
            return
        self._reaches_cluster = True
        config = with_changes(self._config, {} if tables is None else {PIPELINE_TABLES: tables})
        if config != self._config:
            self._config = self._loader.config = config
            for exporter in self._exporters:
                exporter.config = config
            self._wake_exporters()


async def _serve() -> None:
    stdin = await open_stdin()
    if not (line := await stdin.readline()):
        return
    config = msgspec.json.decode(line, type=Config)
    start_logging(config.log, "pipeline")
    closed = asyncio.create_task(stdin.read())
    tasks = [closed, asyncio.create_task(PipelineProcess(config).run()), asyncio.create_task(exit_if_hung())]
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for error in filter(None, (task.exception() for task in done)):
        log.error("the process has failed", exc_info=error)
    write_summaries()
    os._exit(0 if closed in done else 1)  # the threads cannot be interrupted


def main() -> None:
    ignore_terminal_signals()
    logging.getLogger("psycopg").setLevel(logging.ERROR)  # it warns of each rollback on a lost connection
    logging.getLogger("py4j").setLevel(logging.CRITICAL)  # it logs a stack trace for each call to a dead JVM
    asyncio.run(_serve())


if __name__ == "__main__":
    main()
