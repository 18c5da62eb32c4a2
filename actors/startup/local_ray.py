"""Starts Ray for one cluster on this machine: on loopback only, and without its dashboard process.

Ray has no options for what follows, so these private names are replaced during `ray.init`. `pyproject.toml` therefore
caps Ray at the tested version. If a name is missing, the start fails; it never goes on without the replacement.

    ENABLE_RAY_CLUSTER     Ray would replace loopback by the machine's address, and listen on all interfaces
    Node.start_api_server  the dashboard process queries the cloud metadata address, even with `include_dashboard=False`
                           and usage statistics turned off
    Node.__init__          gives access to the node's processes, to check them and to end those of a failed start
    services.get_node      if the raylet dies while it starts, Ray would wait 30 s for it and ignore signals
"""

from __future__ import annotations

import contextlib
import importlib
import logging
import os
import secrets
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from actors.startup import interrupting
from actors.startup.process_table import Listener, listeners, with_descendants
from cluster.errors import KittiwakeError
from cluster.loopback import is_loopback

LOOPBACK = "127.0.0.1"
SETTINGS = {
    # When 95 % of the machine's memory is in use, by whatever process, Ray would kill workers: slices with clients.
    "RAY_memory_monitor_refresh_ms": "0",
    # By default Ray kills a worker that is not up within a minute and starts another: on a busy machine without end.
    "RAY_worker_register_timeout_seconds": "3600",
    # Ray's node looks for its own object store at once, which is not there yet, and then after this time (1 s).
    "RAY_raylet_client_connect_timeout_milliseconds": "10",
    "RAY_raylet_client_num_connect_attempts": "3000",
    # The launcher asks for all the workers that it needs at once; no others are to be started.
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
}
"""What Ray's processes are to find in their environment, unless it says otherwise; a version ignores what it lacks."""
NODE_S = 30.0
"""How long Ray's node may take to make itself known."""
RAYLET = "raylet"
"""What Ray calls its node's main process."""

log = logging.getLogger("kittiwake")


class LocalRay:
    """A Ray that runs as long as this process does."""

    def __init__(self, ray: Any) -> None:
        self._ray = ray
        self._nodes: list[Any] = []

    def start(self, **options: Any) -> None:
        """Start Ray and connect to it. options: further ones of `ray.init`.

        Raises: what `ray.init` raises; BrokenOff when a signal comes meanwhile; KittiwakeError if Ray listens beyond
        loopback. In each case no process of Ray is left.
        """
        _have_token()
        own = set(listeners([os.getpid()]))
        try:
            interrupting.call(lambda: self._patched_init(options))
            self._check_loopback(own)
        except BaseException:
            self._end_processes()
            raise

    def _patched_init(self, options: dict[str, Any]) -> None:
        from ray._private import node, ray_constants, services

        kind: Any = node.Node
        ray_create = kind.__init__
        ray_get_node: Any = services.get_node
        on_sigterm = signal.getsignal(signal.SIGTERM)

        def create(this: Any, *arguments: Any, **keywords: Any) -> None:
            self._nodes.append(this)
            if threading.current_thread() is threading.main_thread():
                signal.signal(signal.SIGTERM, on_sigterm)  # Ray has just set a handler that exits at once
            ray_create(this, *arguments, **keywords)
            # Ray connects next. A process that is interrupted while it does so crashes when it ends.
            connecting.enter_context(interrupting.held())

        def get_node(address: str, *arguments: Any, **keywords: Any) -> Any:
            _wait_for_node(address, self._ended)
            return ray_get_node(address, *arguments, **keywords)

        with (
            without_dashboard(),
            _replaced(ray_constants, "ENABLE_RAY_CLUSTER", False),
            _replaced(kind, "__init__", create),
            _replaced(services, "get_node", get_node),
            _environment(SETTINGS),
            contextlib.ExitStack() as connecting,
        ):
            self._init(options)

    def _init(self, options: dict[str, Any]) -> None:
        self._ray.init(
            address="local",
            include_dashboard=False,
            _node_ip_address=LOOPBACK,
            # Readings travel over lanes; the object store carries control calls alone.
            object_store_memory=80 << 20,
            **options,
        )

    def _check_loopback(self, own: set[Listener]) -> None:
        """Raise KittiwakeError if other machines can reach Ray. own: where this process listened before the start."""
        found = set(listeners([os.getpid(), *with_descendants(self._pids())]))
        # A child may have inherited a socket of this process.
        addresses = {(one.host, one.port) for one in found} - {(one.host, one.port) for one in own}
        exposed = [f"{host} port {port}" for host, port in sorted(addresses) if not is_loopback(host)]
        # The node's address is where its workers will listen, and all that can be checked without /proc.
        exposed += [host for node in self._ray.nodes() if not is_loopback(host := node["NodeManagerAddress"])]
        if exposed:
            raise KittiwakeError(
                f"Ray {self._ray.__version__} listens beyond loopback ({', '.join(exposed)}), so it was stopped; "
                "install a version of Ray that `kittiwake[broker]` allows"
            )

    def _pids(self) -> list[int]:
        # A node that has failed early has no `all_processes`.
        kinds = [started for node in self._nodes for started in getattr(node, "all_processes", {}).values()]
        return [one.process.pid for started in kinds for one in started]

    def _ended(self) -> str | None:
        """Return how the process of Ray's node has ended; None while it runs."""
        for node in self._nodes:
            for raylet in getattr(node, "all_processes", {}).get(RAYLET, []):
                code = raylet.process.poll()
                if code is not None:
                    return f"its process {RAYLET} ended with exit code {code}; its log is in {node.get_logs_dir_path()}"
        return None

    def _end_processes(self) -> None:
        """End the processes of a start that has failed."""
        with contextlib.suppress(Exception):
            self._ray.shutdown()
        for pid in self._pids():
            end_tree(pid)


def without_dashboard() -> contextlib.AbstractContextManager[None]:
    """Keep Ray's head nodes that start within the block from running the process that queries cloud metadata."""
    from ray._private import node

    return _replaced(node.Node, "start_api_server", _nothing)


def _have_token() -> None:
    """Make the token that Ray's calls need, if there is none. Ray would do it too, and print a paragraph about it.

    Where the home folder cannot be written to, the token is in the environment of this process and its children.
    """
    if os.environ.get("RAY_AUTH_MODE") != "token" or {"RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"} & os.environ.keys():
        return
    path = Path("~/.ray/auth_token").expanduser()
    if path.exists():
        return
    token = secrets.token_hex(32)
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(token)
    except OSError:
        if not path.exists():  # else another cluster has just made it
            os.environ["RAY_AUTH_TOKEN"] = token


def end_tree(pid: int) -> None:
    """Kill a process and all that it has started; on Linux, elsewhere itself alone."""
    for one in with_descendants([pid]):
        with contextlib.suppress(ProcessLookupError):
            os.kill(one, signal.SIGKILL)


def _wait_for_node(address: str, ended: Callable[[], str | None]) -> None:
    """Return when Ray's node can be found. Raises KittiwakeError if its process has ended.

    Ray would look for the node itself, but waits for a second if the first look comes too early, and for a minute,
    without hearing signals, if there is no node. ended: returns why the node's process has ended, None while it runs.
    """
    deadline = time.monotonic() + NODE_S
    try:
        client = importlib.import_module("ray._raylet").GcsClient(address=address)
        while not client.get_all_node_info(timeout=NODE_S) and time.monotonic() < deadline:
            trouble = ended()
            if trouble is not None:
                raise KittiwakeError(trouble)
            time.sleep(0.01)
    except KittiwakeError:
        raise
    except Exception as error:
        log.debug("Ray looks for its node by itself: %s", error)


def _nothing(*args: Any, **options: Any) -> None:
    pass


@contextlib.contextmanager
def _environment(settings: Mapping[str, str]) -> Iterator[None]:
    """Add the settings that are missing to the environment, within the block."""
    new = settings.keys() - os.environ.keys()
    os.environ.update({name: settings[name] for name in new})
    try:
        yield
    finally:
        for name in new:
            os.environ.pop(name, None)


@contextlib.contextmanager
def _replaced(module: Any, name: str, value: Any) -> Iterator[None]:
    """Replace a name of a module or class within the block. Raises KittiwakeError if it has no such name."""
    if not hasattr(module, name):
        raise KittiwakeError(f"this version of Ray has no {name}; install one that `kittiwake[broker]` allows")
    former = getattr(module, name)
    setattr(module, name, value)
    try:
        yield
    finally:
        setattr(module, name, former)
