"""Entry point of the sink process: `python -m actors.services.sinks`, with one line of JSON on stdin.

The process runs all sinks, and reports their progress to the coordinator. It exits when stdin closes.
With the arguments `NAME GENERATION NUMBER PROCESSES`, it is a child of that process, and runs one queue of one sink.
"""

import asyncio
import contextlib
import gc
import logging
import os
import sys

from actors.broker.process.child_process import ChildProcess, exit_if_hung, ignore_terminal_signals, open_stdin
from cluster.helpers.installation import installed_name

REPORT_S = 1.0
STARTING_REPORT_S = 0.1


async def _serve() -> None:
    import msgspec

    from actors.broker.clients.admin_client import open_admin
    from actors.broker.clients.service_load import reporting_load
    from actors.broker.process.logs import start_logging
    from actors.services.sinks.queues import SinkQueues
    from actors.services.sinks.sink import SinkRunner
    from cluster.admin import Admin
    from cluster.config import Config
    from cluster.errors import KittiwakeError
    from cluster.wire.sink_queues import SinkQueue

    stdin = await open_stdin()
    if not (line := await stdin.readline()):
        return
    config, revision = msgspec.json.decode(line, type=tuple[Config, str])
    start_logging(config.log, "sinks")

    async def run_child(name: str, queue: SinkQueue) -> None:
        command, log = (
            [installed_name("actors.services.sinks"), name, *map(str, queue)],
            logging.getLogger("kittiwake").warning,
        )
        async with ChildProcess(f"sink {name}/{queue.number}", command, [(config, revision)], log).run():
            await asyncio.Future()

    runners: dict[str, SinkRunner | SinkQueues]
    if sys.argv[1:]:
        name, queue = sys.argv[1], SinkQueue(*map(int, sys.argv[2:]))
        only = SinkRunner(config, name, config.sinks[name], queue=queue)
        runners, child, title = {name: only}, only.client_id, f"sink {name}/{queue.number}"
    else:
        runners, child, title = {name: SinkQueues(config, name, run_child) for name in config.sinks}, "", "sinks"

    async def report() -> None:
        admin: Admin | None = None
        while True:
            rows = {name: runner.report() for name, runner in runners.items()}
            with contextlib.suppress(KittiwakeError):  # the coordinator is being replaced
                admin = admin or await asyncio.to_thread(open_admin, config)
                answer = await admin.sinks({"revision": revision, "pid": os.getpid(), "sinks": rows, "child": child})
                for runner in runners.values():
                    runner.answered(answer)
            await asyncio.sleep(STARTING_REPORT_S if any(r["state"] == "starting" for r in rows.values()) else REPORT_S)

    async with asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(one) for one in (*(r.run() for r in runners.values()), report(), exit_if_hung())]
        with reporting_load(config, title):
            await stdin.read()
        for task in running:
            task.cancel()


def main() -> None:
    ignore_terminal_signals()
    logging.getLogger("psycopg").setLevel(logging.ERROR)  # it warns of each rollback on a lost connection
    gc.set_threshold(20_000)  # a batch allocates thousands of objects that are freed without the collector
    import uvloop

    uvloop.run(_serve())


if __name__ == "__main__":
    main()
