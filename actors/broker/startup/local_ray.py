"""Starts a private Ray instance for one cluster, on loopback only and without the dashboard process.

Ray has no options for the following, so these private names are patched during `ray.init`, and `pyproject.toml` caps
Ray at the tested version. If a name is missing, the start fails instead of continuing unpatched.

    ENABLE_RAY_CLUSTER     Ray would replace loopback by the machine's address, and listen on all interfaces
    Node.start_api_server  the dashboard process queries the cloud metadata address, even with `include_dashboard=False`
                           and usage statistics turned off
    Node.__init__          gives access to the node's processes, to watch and kill them, and shortens the session's name
    Node.start_monitor     the monitor reports to Ray's autoscaler, which a private Ray lacks, and takes 50 MB
    start_ray_process      the raylet would start two agents of 50 MB each, which Kittiwake does not use; and workers
                           start through `ray_worker.py`
    services.get_node      if the raylet dies during startup, Ray would wait 30 s for it and ignore signals
    ConsolePopen           a signal to all processes would end Ray before the launcher has stopped the cluster
    set_sigterm_handler    Ray's handler would exit immediately
    JobConfig._serialize   the workers would import from the launcher's working directory before any other place
"""

import contextlib
import importlib
import logging
import os
import re
import secrets
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from actors.broker.process.process_table import ListeningProcess, exit_text, listeners, with_descendants
from actors.broker.startup import interrupting, ray_folder
from cluster.errors import KittiwakeError
from cluster.helpers.loopback import is_loopback
from cluster.helpers.resources import whole_cores
from cluster.helpers.text_files import read_text

LOOPBACK = "127.0.0.1"
SETTINGS = {
    # Ray would kill workers, and thus slices with clients, once any process fills 95 % of the machine's memory.
    "RAY_memory_monitor_refresh_ms": "0",
    # The raylet's first connection to its object store comes too early, and the default retry delay is 1 s.
    "RAY_raylet_client_connect_timeout_milliseconds": "10",
    "RAY_raylet_client_num_connect_attempts": "3000",
    # The launcher requests all the workers that it needs at once, so prestarted ones would be wasted.
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    # Nothing reads Ray's own metrics and events, and a single node shares its resources and objects with no other.
    "RAY_enable_metrics_collection": "0",
    "RAY_task_events_report_interval_ms": "0",
    "RAY_raylet_report_resources_period_milliseconds": "1000",
    "RAY_raylet_check_gc_period_milliseconds": "5000",
    "RAY_local_fs_monitor_interval_ms": "5000",
    "RAY_kill_idle_workers_interval_ms": "2000",
    "RAY_gcs_pull_resource_loads_period_milliseconds": "60000",
    "RAY_report_worker_backlog_interval_ms": "60000",
    "RAY_object_manager_timer_freq_ms": "1000",
    "RAY_io_context_monitor_probe_interval_ms": "60000",
    "RAY_io_context_event_loop_lag_collection_interval_ms": "-1",
    "RAY_object_manager_rpc_threads_num": "1",  # each thread wakes up eight times a second
    # These checks detect lost machines. On one machine, a crash closes the process's sockets and is noticed at once.
    # Each check wakes gRPC's threads about a hundred times.
    "RAY_health_check_period_ms": "60000",
    "RAY_grpc_keepalive_time_ms": "300000",
    "RAY_raylet_liveness_self_check_interval_ms": "60000",
    # With epoll, gRPC's threads wake each other to take turns. Ray polls all the time, so no backup is needed.
    "GRPC_POLL_STRATEGY": "poll",
    "GRPC_CLIENT_CHANNEL_BACKUP_POLL_INTERVAL_MS": "0",
    # The control service allocates a buffer for this many requests of each kind.
    "RAY_gcs_max_active_rpcs_per_handler": "32",
    # Ray would time each of its callbacks, and add the statistics to every process's log file once a minute.
    "RAY_event_stats": "0",
    "RAY_debug_dump_period_milliseconds": "0",
    # The control service would log its whole state once a minute, which is 2 GB per year.
    "RAY_event_stats_print_interval_ms": "86400000",
    # The control service keeps a record of each process that has ended.
    "RAY_maximum_gcs_destroyed_actor_cached_count": "1000",
    "RAY_maximum_gcs_dead_worker_cached_count": "1000",
}
"""Default environment variables for Ray's processes. A Ray version ignores those that it does not know."""
LOG_LEVEL = {"RAY_BACKEND_LOG_LEVEL": "warning"}
"""At its default level, Ray logs several kilobytes for each process that starts or ends.

The launcher's own environment lacks this variable, because Ray would print a notice of it on stderr.
"""
NODE_S = 30.0
"""Timeout for the Ray node to register with the control service."""
DISCONNECT_S = 3.0
"""How long `ray.shutdown` may wait for a process of Ray that hangs, before all of them are killed."""
RAYLET = "raylet"
VITAL = {RAYLET: "raylet", "gcs_server": "control service"}
"""The processes without which no worker can start, by Ray's name for them. Nothing restarts them."""
STAND_IN = (
    """sh -c 'trap "" HUP INT QUIT TERM; { printf "$0" > /proc/self/comm; } 2>&-; while read -r line; do :; done' """
    "kittiwake-agent"
)
"""Replaces an agent of Ray, and waits until its stdin closes.

The raylet exits when an agent does. So the process shows whose it is in `ps` and `top`, and ignores a plain `kill`.
"""
WITHOUT_AGENTS = {
    **dict.fromkeys(("--dashboard_agent_command", "--runtime_env_agent_command"), STAND_IN),
    **dict.fromkeys(("--metrics-agent-port", "--metrics_export_port", "--runtime_env_agent_port"), "-1"),
    "--dashboard_agent_listen_port": "-1",
}
"""Replacements for the raylet's options. It insists on two child processes, whose stdin closes when it exits."""

log = logging.getLogger("kittiwake")


class UnsuitableRay(KittiwakeError):
    """This version of Ray cannot be confined to loopback, so another attempt would fail too."""


class _ShieldedProcess(subprocess.Popen[bytes]):
    """A process of Ray. It and its descendants block the signals on which the launcher stops or reloads the cluster.

    A process group of their own would not protect them from a supervisor that signals every process.
    """

    def __init__(self, command: list[str], *, preexec_fn: Callable[[], None], **options: Any) -> None:
        def prepare() -> None:
            preexec_fn()
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM, signal.SIGHUP})

        super().__init__(command, preexec_fn=prepare, **options)

    def terminate(self) -> None:
        if self.poll() is None:
            end_tree(self.pid)  # a private Ray has no state to save


class LocalRay:
    """A private Ray instance that lives until `stop`, or as long as this process.

    Args:
        register_s: How long a new worker may take to import Ray. Only then does Ray notice that it has died meanwhile,
            and start another. A slower worker is killed.
    """

    def __init__(self, ray: Any, register_s: float) -> None:
        self._ray = ray
        self._nodes: list[Any] = []  # the Node objects that `ray.init` has created
        self._settings = {"RAY_worker_register_timeout_seconds": str(round(register_s)), "RAY_AUTH_TOKEN": _token()}
        self.folder = ray_folder.RayFolder()

    def start(self, **options: Any) -> None:
        """Start Ray and connect to it, passing `options` to `ray.init`. On any error, the instance is stopped.

        Raises:
            BrokenOff: A signal arrived during startup.
            UnsuitableRay: Ray listens on an address other than loopback.
        """
        earlier_listeners = set(listeners([os.getpid()]))
        try:
            _discard_cached_token()
            init_interruptibly(lambda: self._patched_init(options))
            self._check_loopback(earlier_listeners)
        except BaseException as error:
            self.stop(keep_logs=not isinstance(error, interrupting.BrokenOff))
            raise

    def stop(self, *, keep_logs: bool) -> None:
        """Disconnect from Ray, kill all its processes, and delete its folder unless the logs are to be kept."""
        watchdog = threading.Timer(DISCONNECT_S, self._kill)
        watchdog.start()
        with contextlib.suppress(Exception):
            self._ray.shutdown()
        watchdog.cancel()
        self._kill()  # `shutdown` does not know a node that has not finished starting
        _discard_cached_token()
        self.folder.close(keep=keep_logs)

    def ended(self) -> str:
        """Return which of Ray's vital processes has exited, and how, or ""."""
        for node in self._nodes:
            for kind, name in VITAL.items():
                for one in getattr(node, "all_processes", {}).get(kind, []):
                    if (code := one.process.poll()) is not None:
                        logs = self.folder.path / ray_folder.LOGS
                        return f"Ray's {name} has ended ({exit_text(code)}); its log is in {logs}"
        return ""

    def _patched_init(self, options: dict[str, Any]) -> None:
        from ray._private import node, ray_constants, services

        kind: Any = node.Node
        ray_get_node: Any = services.get_node
        ray_start_process: Any = services.start_ray_process

        def get_node(address: str, *arguments: Any, **keywords: Any) -> Any:
            _wait_for_node(address, self.ended)
            return ray_get_node(address, *arguments, **keywords)

        def start_process(command: list[str], kind: str, *arguments: Any, **keywords: Any) -> Any:
            if kind == RAYLET:
                kept = [_with_own_worker(word) for word in command if word.partition("=")[0] not in WITHOUT_AGENTS]
                command = [*kept, *map("=".join, WITHOUT_AGENTS.items())]
            with _environment(LOG_LEVEL | {ray_folder.VARIABLE: str(self.folder.path)}):
                return ray_start_process(command, kind, *arguments, **keywords)

        with (
            without_dashboard(),
            _replaced(kind, "start_monitor", _nothing),
            _replaced(services, "start_ray_process", start_process),
            _replaced(services, "ConsolePopen", _ShieldedProcess),
            _replaced(ray_constants, "ENABLE_RAY_CLUSTER", False),
            observing_nodes(self._nodes.append, session=ray_folder.SESSION),
            _replaced(services, "get_node", get_node),
            _environment(SETTINGS | self._settings),
        ):
            self._init(options)

    def _init(self, options: dict[str, Any]) -> None:
        self._ray.init(
            address="local",
            include_dashboard=False,
            _node_ip_address=LOOPBACK,
            _temp_dir=str(self.folder.path / ray_folder.RAY),
            num_cpus=whole_cores(),  # Ray itself sees neither the affinity nor the quota of a nested control group
            # Readings travel over lanes, so the object store carries only control calls.
            object_store_memory=80 << 20,
            **options,
        )

    def _check_loopback(self, own: set[ListeningProcess]) -> None:
        """Raise KittiwakeError if Ray listens on an address other than loopback.

        The sockets in `own` are ignored: this process opened them before Ray started.
        """
        found = set(listeners([os.getpid(), *with_descendants(self._pids())]))
        # A child may have inherited a socket of this process.
        addresses = {(one.host, one.port) for one in found} - {(one.host, one.port) for one in own}
        exposed = [f"{host} port {port}" for host, port in sorted(addresses) if not is_loopback(host)]
        # Workers will listen on the node's address.
        exposed += [host for node in self._ray.nodes() if not is_loopback(host := node["NodeManagerAddress"])]
        if exposed:
            raise UnsuitableRay(
                f"Ray {self._ray.__version__} listens beyond loopback ({', '.join(exposed)}), so it was stopped; "
                "install a version of Ray that `kittiwake[broker]` allows"
            )

    def _kill(self) -> None:
        for pid in self._pids():
            end_tree(pid)

    def _pids(self) -> list[int]:
        # A node that failed early has no `all_processes`.
        kinds = [started for node in self._nodes for started in getattr(node, "all_processes", {}).values()]
        return [one.process.pid for started in kinds for one in started]


def init_interruptibly(init: Callable[[], object]) -> None:
    """Run a call of `ray.init`, for a private or an external Ray. Raises BrokenOff if a signal arrives meanwhile."""
    from ray import job_config
    from ray._private import services, utils

    ray_get_node: Any = services.get_node
    ray_serialize: Any = getattr(job_config.JobConfig, "_serialize", None)

    def serialize(job: Any) -> Any:
        job._py_driver_sys_path.clear()
        return ray_serialize(job)

    def get_node(*arguments: Any, **keywords: Any) -> Any:
        # From here on, Ray starts native threads. An exception before it has connected aborts or hangs the process.
        connecting.enter_context(interrupting.held())
        return ray_get_node(*arguments, **keywords)

    with (
        _replaced(services, "get_node", get_node),
        _replaced(utils, "set_sigterm_handler", _nothing),
        _replaced(job_config.JobConfig, "_serialize", serialize),
        contextlib.ExitStack() as connecting,
    ):
        interrupting.call(init)


def _with_own_worker(option: str) -> str:
    """Insert `ray_worker.py` into the raylet's option with the workers' command. Other options stay as they are."""
    if not option.startswith("--python_worker_command="):
        return option
    own = subprocess.list2cmdline(["-P", str(Path(__file__).with_name("ray_worker.py"))])  # Ray quotes like this
    return re.sub(r' ("[^"]*|\S*)default_worker\.py', lambda script: f" {own}{script[0]}", option, count=1)


def without_dashboard() -> contextlib.AbstractContextManager[None]:
    """Within the block, start Ray head nodes without the dashboard process, which queries cloud metadata."""
    from ray._private import node

    return _replaced(node.Node, "start_api_server", _nothing)


def observing_nodes(observe: Callable[[Any], None], session: str = "") -> contextlib.AbstractContextManager[None]:
    """Within the block, pass each new Ray `Node` to `observe` before it starts its processes, and name its session."""
    from ray._private import node

    ray_create: Any = node.Node.__init__

    def create(this: Any, ray_params: Any, *arguments: Any, **keywords: Any) -> None:
        observe(this)
        ray_params.session_name = session or ray_params.session_name
        ray_create(this, ray_params, *arguments, **keywords)

    return _replaced(node.Node, "__init__", create)


def _token() -> str:
    """Return the authentication token for a new instance. Its processes inherit it, so that they need no file."""
    path = os.environ.get("RAY_AUTH_TOKEN_PATH")
    return read_text(Path(path).expanduser()).strip() if path else secrets.token_hex(32)


def _discard_cached_token() -> None:
    """Make this process load the token again, because an earlier or later Ray cluster has another."""
    importlib.import_module("ray._raylet").AuthenticationTokenLoader.instance().reset_cache()


def end_tree(pid: int) -> None:
    """Kill a process and, on Linux, all its descendants."""
    for one in with_descendants([pid]):
        with contextlib.suppress(ProcessLookupError):
            os.kill(one, signal.SIGKILL)


def _wait_for_node(address: str, ended: Callable[[], str]) -> None:
    """Wait until the Ray node has registered. Raises KittiwakeError if the raylet exits first.

    Ray's own wait sleeps a full second if its first poll is too early, and ignores signals for a minute if the node has
    died.

    Args:
        ended: Returns which of Ray's processes has exited, or "".
    """
    deadline = time.monotonic() + NODE_S
    try:
        client = importlib.import_module("ray._raylet").GcsClient(address=address)
        while not client.get_all_node_info(timeout=NODE_S) and time.monotonic() < deadline:
            if trouble := ended():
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
    """Within the block, set those environment variables that are not already set."""
    new = settings.keys() - os.environ.keys()
    os.environ.update({name: settings[name] for name in new})
    try:
        yield
    finally:
        for name in new:
            os.environ.pop(name, None)


@contextlib.contextmanager
def _replaced(module: Any, name: str, value: Any) -> Iterator[None]:
    """Patch an attribute of a module or class within the block. Raises KittiwakeError if it does not exist."""
    if not hasattr(module, name):
        raise UnsuitableRay(f"this version of Ray has no {name}; install one that `kittiwake[broker]` allows")
    former = getattr(module, name)
    setattr(module, name, value)
    try:
        yield
    finally:
        setattr(module, name, former)
