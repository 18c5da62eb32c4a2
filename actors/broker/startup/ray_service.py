"""Runs Ray's head or a node under a service manager: `python -m ray_service FOLDER [OPTIONS OF ray start]`.

Unlike `ray start --block`, this process

* exits when any process of Ray does, even with code 0, so that the service manager restarts the node;
* starts no dashboard process, which would query the cloud metadata addresses;
* prints the workers' output, and limits the number and size of Ray's log files;
* keeps the head's tables in Redis if RAY_REDIS_ADDRESS is set, and otherwise in Ray's embedded store;
* sets that store aside if the head keeps failing with it.

The cluster's state is in PostgreSQL, so the tables can be lost. But a head without them ends all nodes, and clients
wait until the cluster has started again. So a missing network, port or token does not count against the store.
"""

import os
import shutil
import socket
import sys
import threading
import time
from pathlib import Path
from typing import Any

from actors.broker.process.process_table import exit_text
from actors.broker.startup.local_ray import observing_nodes, without_dashboard
from actors.broker.startup.services import notify_ready
from actors.broker.startup.worker_logs import WorkerLogs
from cluster.helpers.files import exists
from cluster.helpers.loopback import is_loopback

FAILURES = 3
"""The number of consecutive failures after which the head starts with empty tables."""
STABLE_S = 600.0
"""How long the head must run before its earlier failures no longer count."""
POLL_S = 0.5


class Tables:
    """The folder of Ray's embedded store, and the count of the head's failures with it."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "tables"
        self._failures = folder / "failures"  # has one byte for each failure

    def prepare(self) -> None:
        """Create the folder. After too many failures, rename the existing one first."""
        if exists(self._failures) and self._failures.stat().st_size >= FAILURES:
            if aside := set_aside(self.path, "damaged"):
                _log(
                    f"Ray's head failed {FAILURES} times with its tables; they are now in {aside}, and it starts empty"
                )
            self.clear_failures()
        self.path.mkdir(exist_ok=True)

    def count_failure(self) -> None:
        with self._failures.open("ab") as file:
            file.write(b"x")

    def clear_failures(self) -> None:
        self._failures.unlink(missing_ok=True)


def set_aside(folder: Path, suffix: str) -> Path | None:
    """Rename a folder if it exists, replacing the one that was set aside before, and return its new path."""
    if not exists(folder):
        return None
    aside = folder.with_suffix(f".{suffix}")
    shutil.rmtree(aside, ignore_errors=True)
    return folder.rename(aside)


def has_embedded_store() -> bool:
    """Return whether the installed Ray has the embedded store. Version 2.57 added it."""
    import ray

    return tuple(map(int, ray.__version__.split(".")[:2])) >= (2, 57)


def _prepare_head(folder: Path, options: list[str]) -> Tables | None:
    """Choose where the head keeps its tables, and extend `options`. Exits if the network or the port is unusable."""
    import ray
    from ray.scripts.scripts import start

    util: Any = ray.util  # its functions are untyped
    given = start.make_context("start", list(options)).params
    if given["node_ip_address"] is None and is_loopback(util.get_node_ip_address()):
        sys.exit("this machine has no network address yet; if it has no default route, add --node-ip-address")
    try:
        for host in filter(None, ("0.0.0.0", given["node_ip_address"])):  # the address may come up late
            socket.create_server(
                (host, given["port"]), family=socket.AF_INET6 if ":" in host else socket.AF_INET
            ).close()
    except OSError as error:
        sys.exit(f"Ray's head cannot listen on port {given['port']}, which may be Redis's, or on its address: {error}")
    if os.environ.get("RAY_REDIS_ADDRESS"):
        options.append(f"--redis-password={os.environ.get('RAY_REDIS_PASSWORD', '')}")
    elif has_embedded_store():
        tables = Tables(folder)
        tables.prepare()
        os.environ |= {"RAY_gcs_storage": "rocksdb", "RAY_gcs_storage_path": str(tables.path)}
        return tables
    else:
        _log(f"Ray {ray.__version__} has no embedded store, so each restart of the head restarts the cluster")
    return None


def _ended(nodes: list[Any]) -> list[tuple[str, Any]]:
    """Return the kind and the `Popen` of each process of Ray that has exited."""
    kinds = [item for node in nodes for item in list(getattr(node, "all_processes", {}).items())]
    return [(kind, one.process) for kind, started in kinds for one in started if one.process.poll() is not None]


def serve(folder: Path, options: list[str]) -> None:
    """Run Ray until its start fails or one of its processes exits. The service manager must kill the others."""
    from ray.scripts.scripts import start

    tables = _prepare_head(folder, options) if "--head" in options else None
    set_aside(folder / "ray", "previous")  # with the sockets and the address file, which could mislead this start
    options += [f"--temp-dir={folder / 'ray'}", "--include-log-monitor=false"]
    nodes: list[Any] = []
    has_failed = threading.Event()

    def begin() -> None:  # in a thread, because Ray waits for minutes for a process that has exited
        try:
            with without_dashboard(), observing_nodes(nodes.append):
                start.main(options, standalone_mode=False)
            WorkerLogs(Path(nodes[0].get_logs_dir_path()), lambda line, _: _log(line)).start()
        except BaseException:
            has_failed.set()
            raise
        notify_ready()

    threading.Thread(target=begin, daemon=True).start()
    stable_s = time.monotonic() + STABLE_S
    while not has_failed.is_set() and not _ended(nodes):
        time.sleep(POLL_S)
        if tables is not None and time.monotonic() > stable_s:
            tables.clear_failures()
    for kind, process in _ended(nodes):
        _log(f"Ray's {kind} has ended ({exit_text(process.returncode)}); its log is in {folder}/ray*/session_*/logs")
    if tables is not None and nodes:  # without a node, Ray has refused its options or its token
        tables.count_failure()


def _log(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


if __name__ == "__main__":
    serve(Path(sys.argv[1]).absolute(), sys.argv[2:])
    os._exit(1)  # Ray's threads could delay or abort a normal exit
