"""Entry point of the sink process: `python -m actors.sinks`, with one line of JSON on stdin.

The process runs all sinks, and reports their progress to the coordinator. It exits when stdin closes.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import signal

from actors.process.child_process import exit_if_hung, open_stdin

REPORT_S = 1.0
STARTING_REPORT_S = 0.1


async def _serve() -> None:
    import msgspec

    from actors.clients.admin_client import open_admin
    from actors.clients.service_load import reporting_load
    from actors.process.logs import start_logging
    from actors.sinks.sink import SinkRunner
    from cluster.admin import Admin
    from cluster.config import Config
    from cluster.errors import KittiwakeError

    stdin = await open_stdin()
    if not (line := await stdin.readline()):
        return
    config, revision = msgspec.json.decode(line, type=tuple[Config, str])
    start_logging(config.log, "sinks")
    runners = {name: SinkRunner(config, name, settings) for name, settings in config.sinks.items()}

    async def report() -> None:
        admin: Admin | None = None
        while True:
            rows = {name: runner.report() for name, runner in runners.items()}
            with contextlib.suppress(KittiwakeError):  # the coordinator is being replaced
                admin = admin or await asyncio.to_thread(open_admin, config)
                answer = await admin.sinks({"revision": revision, "pid": os.getpid(), "sinks": rows})
                for name, runner in runners.items():
                    runner.has_backlog = "has_backlog" in answer["sinks"][name]
                    if name in answer["retry"]:
                        runner.retry.end_delays()
            await asyncio.sleep(STARTING_REPORT_S if any(r["state"] == "starting" for r in rows.values()) else REPORT_S)

    async with asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(one) for one in (*(r.run() for r in runners.values()), report(), exit_if_hung())]
        with reporting_load(config, "sinks"):
            await stdin.read()
        for task in running:
            task.cancel()


def main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent also gets Ctrl-C, and then closes stdin
    logging.getLogger("psycopg").setLevel(logging.ERROR)  # it warns of each rollback on a lost connection
    gc.set_threshold(20_000)  # a batch allocates thousands of objects that are freed without the collector
    import uvloop

    uvloop.run(_serve())


if __name__ == "__main__":
    main()
