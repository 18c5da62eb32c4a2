"""Writes the output that Ray forwards from the cluster's processes to the launcher's log.

Ray would add a coloured prefix to each line, and a notice for each dead process, which the cluster reports itself. Ray
has no option for this, so one private function is replaced. If that function is missing, the output is left as it is.

A head node that starts in this process gets no log monitor: `worker_logs.py` reads its workers' output instead.
"""

import contextlib
import logging
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from actors.broker.process.logs import forward
from actors.broker.startup.worker_logs import WorkerLogs
from actors.broker.supervision.supervisor import deaths

log = logging.getLogger("kittiwake")

_DEATH = re.compile(rf' {deaths.name}: |"logger": "{deaths.name}"')


@contextlib.contextmanager
def ray_output(*, show_deaths: bool) -> Iterator[None]:
    """Log Ray's output within the block. Log lines about dead processes appear only with `show_deaths`."""
    from ray._private import worker

    original: Any = getattr(worker, "print_to_stdstream", None)
    if original is None:
        yield
        return

    def show(data: dict[str, Any], *_: Any, **__: Any) -> None:
        lines, pid = data.get("lines", []), data.get("pid")
        if pid in ("raylet", "autoscaler"):
            log.debug("Ray's %s: %s", pid, lines)
            return
        for line in lines:
            if show_deaths or not _DEATH.search(line):
                forward(line, f"process {pid} on {data.get('ip')}")

    module: Any = worker
    ray_log = logging.getLogger("ray")
    former = ray_log.handlers, ray_log.propagate
    module.print_to_stdstream, ray_log.handlers, ray_log.propagate = show, [], True
    try:
        with _without_log_monitor(show):
            yield
    finally:
        module.print_to_stdstream = original
        ray_log.handlers, ray_log.propagate = former


@contextlib.contextmanager
def _without_log_monitor(show: Callable[[dict[str, Any]], None]) -> Iterator[None]:
    from ray._private import node

    kind: Any = node.Node
    original = kind.start_log_monitor

    def start(this: Any) -> None:
        if not this.head:
            original(this)
            return
        folder, address = Path(this.get_logs_dir_path()), this.node_ip_address
        logs = WorkerLogs(folder, lambda line, pid: show({"lines": [line], "pid": pid, "ip": address}))
        logs.start()
        stack.callback(logs.close)

    with contextlib.ExitStack() as stack:
        stack.callback(setattr, kind, "start_log_monitor", original)
        kind.start_log_monitor = start
        yield
