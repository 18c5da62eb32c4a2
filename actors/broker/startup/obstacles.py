"""Checks that a cluster can start on this machine. The checks take milliseconds and run before Ray is imported.

Leftover processes of a dead cluster exit within seconds, so the check waits for them. A port or folder in use by
anything else fails immediately, with an error that names the holder and the setting to change.
"""

import asyncio
import contextlib
import errno
import fcntl
import os
import socket
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from actors.broker.listener.acceptor import addresses_of
from actors.broker.listener.certificate_files import TlsOptions, read_certificate
from actors.broker.process.process_table import command_of, listeners, parents
from actors.broker.runtime.lane_sockets import lane_context
from actors.broker.startup.run_files import is_process, read_run_file, running
from actors.broker.storage.database import lock_left_at
from actors.broker.storage.locks import UNSUPPORTED
from actors.broker.supervision.lock_succession import LOCK_FILE
from cluster.config import Config, TlsFiles
from cluster.errors import ConfigError, KittiwakeError
from cluster.helpers.loopback import EVERYWHERE

DYING_S, ENDING_S = 15.0, 2.0
"""How long to wait for the previous cluster's processes to exit: after it was killed, and after a normal stop."""
WORKER, RAYLET = "ray::", "raylet"
"""The process name prefix of Ray's workers, and the name of their parent process."""
UNKNOWN_S = 0.3
"""How long to wait for a port that is in use by an unknown process, which may be one that is exiting."""
POLL_S = 0.05
SHOWN = 60  # characters of a command line shown in errors


async def check_start(config: Config) -> None:
    """Wait until the cluster can start, or raise ConfigError or KittiwakeError with the reason why it cannot."""
    check_settings(config)
    check_folder(config.directory, "`--directory` or data_directory")
    if config.output_folder is not None:
        check_folder(config.output_folder, "output.path")
    loop = asyncio.get_running_loop()
    seen, since = "", loop.time()
    while True:
        trouble, timeout_s = _in_use(config) or (None if config.ray.address else _taken(config)) or ("", 0.0)
        if not trouble:
            return
        if trouble != seen:  # each obstacle gets its own timeout
            seen, since = trouble, loop.time()
        if loop.time() - since >= timeout_s:
            raise KittiwakeError(trouble)
        await asyncio.sleep(POLL_S)


def check_settings(config: Config) -> None:
    """Raise ConfigError if ports collide, or a certificate or payload rule is unusable. This has no side effects."""
    _check_ports(config)
    _check_certificates(config)
    _check_payloads(config)


def check_folder(folder: Path, setting: str) -> None:
    """Create the folder if needed. If it is not writable, raise KittiwakeError and suggest changing `setting`."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder):
            pass
    except OSError as error:
        raise KittiwakeError(
            f"{folder}: the folder is not writable ({error.strerror}); {setting} chooses another folder"
        ) from error


def metrics_port_taken(config: Config) -> str | None:
    """Describe the process that holds the metrics port. Return None if the port is free or not configured."""
    metrics = config.metrics
    if not metrics.enabled or not metrics.port or config.ray.address is not None:
        return None
    return None if _is_free(metrics.host, metrics.port) is None else _named(_holder_of(metrics.port))


def _check_certificates(config: Config) -> None:
    """Raise ConfigError if a TLS certificate is unusable or expired.

    The certificates for clients are skipped on an external Ray cluster, whose machines have their own files.
    """
    for key, port in config.ports.items():
        if port.tls is not None and config.ray.address is None:
            _check_certificate(port.tls, f"{key}.tls", TlsOptions.of(port))
    if (files := config.lanes.tls) is not None:
        lane_context(files, server=True)
        _check_certificate(TlsFiles(files.certificate, files.key), "lanes.tls", TlsOptions())


def _check_certificate(files: TlsFiles, setting: str, options: TlsOptions) -> None:
    _, ends_s = read_certificate(files, setting, options)
    if ends_s < time.time():
        until = time.strftime("%Y-%m-%d", time.gmtime(ends_s))
        raise ConfigError(f"{setting}: certificate {files.certificate} has expired on {until}")


def _check_payloads(config: Config) -> None:
    """Raise ConfigError if `mqtt.payloads` is invalid."""
    if config.mqtt.payloads:
        from cluster.connection_point.mqtt.payload_rules import payload_reader  # slow to import

        try:
            payload_reader(config)
        except ConfigError as error:
            raise ConfigError(f"mqtt.payloads: {error}") from error


def _check_ports(config: Config) -> None:
    _check_mqtt_port(config)
    clients, metrics = config.client_port, config.metrics
    slot = metrics.port - clients.port
    hosts_overlap = clients.host == metrics.host or clients.host in EVERYWHERE or metrics.host in EVERYWHERE
    has_fixed_ports = metrics.enabled and metrics.port and clients.port
    if has_fixed_ports and hosts_overlap and 0 <= slot < _ports_each(config) and config.ray.address is None:
        raise ConfigError(
            f"metrics.port: {metrics.port} is where clients connect to connection point {slot}; "
            "choose another one there, or another `--port`"
        )


def _check_mqtt_port(config: Config) -> None:
    port, clients, metrics = _mqtt_port(config), config.client_port, config.metrics
    count = _ports_each(config)
    if port and clients.port and abs(port - clients.port) < count:
        taken, whose = max(port, clients.port), "other clients connect"
    elif port and metrics.enabled and config.ray.address is None and 0 <= metrics.port - port < count:
        taken, whose = metrics.port, "metrics are served"
    else:
        return
    raise ConfigError(f"mqtt.port: {taken} is where {whose}; choose another one there")


def _ports_each(config: Config) -> int:
    """Return how many consecutive ports the connection points use for each configured port."""
    return 1 if config.client_port.is_shared else config.layers.connection_points


def _mqtt_port(config: Config) -> int:
    """Return the configured MQTT port, or 0 if none is set or MQTT is disabled."""
    return config.mqtt.port or 0 if config.mqtt.enabled else 0


def _in_use(config: Config) -> tuple[str, float] | None:
    """Check whether another cluster is using the data directory.

    Returns None if not, and otherwise an error message and the seconds to wait for the directory to be released.
    """
    try:
        file = os.open(config.directory / LOCK_FILE, os.O_RDWR)
    except FileNotFoundError:
        return None
    except OSError as error:
        return f"{config.directory / LOCK_FILE}: {error.strerror}", 0.0
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno in UNSUPPORTED:
            return None
        who = "another cluster"
        with contextlib.suppress(KittiwakeError):
            run = read_run_file(config)
            who = f"cluster {run.name!r}, process {run.pid}"
        return (
            f"{config.directory} is in use by {who}{lock_left_at(config.directory)}; `kittiwake stop` ends it, and "
            "another one beside it is started by `kittiwake up --port PORT --directory DIRECTORY`",
            _timeout_s(config),
        )
    finally:
        os.close(file)  # releases the lock
    return None


def _timeout_s(config: Config) -> float:
    """Return how long to wait for the previous cluster's processes to exit, or 0 if that cluster is still running."""
    try:
        return 0.0 if is_process(read_run_file(config)) else DYING_S
    except KittiwakeError:
        return ENDING_S


def _taken(config: Config) -> tuple[str, float] | None:
    """Check whether any of the client ports is unavailable.

    Returns None if all are free, and otherwise an error message and the seconds to wait for the port to be released.
    """
    clients = config.client_port
    slots = range(_ports_each(config))
    for host, first_port, setting, section in (
        (clients.host, clients.port, "`--port`", "client_port"),
        (clients.host, _mqtt_port(config), "mqtt.port", "client_port"),
        (clients.host, clients.ready_port or 0, "client_port.ready_port", "client_port"),
        *((one.host, one.port, f"{key}.port", key) for key, one in config.mqtt_listeners.items()),
    ):
        for number in [first_port + slot for slot in slots if first_port]:
            error = _is_free(host, number)
            if error is None:
                continue
            if error.errno == errno.EADDRINUSE:
                holder = _holder_of(number)
                message = f"port {number}: address already in use by {_named(holder)}; {setting} chooses another one"
                if holder is None:
                    return message, UNKNOWN_S
                return message, DYING_S if _is_left_over(holder) else 0.0
            return f"clients can't connect to {host}:{number}: {error.strerror or error}; see {section}", 0.0
    return None


def _is_free(host: str, port: int) -> OSError | None:
    """Return None if the port is free, otherwise the error from binding it."""
    try:
        family, kind, protocol, _, address = addresses_of(host, port)[0]
        with socket.socket(family, kind, protocol) as probe:
            # Match the real server, which also sets this option to ignore connections in TIME_WAIT.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            # Binding fails if another socket listens. The probe must not listen, or a client could connect to it.
            probe.bind(address)
    except OSError as error:
        return error
    return None


def _holder_of(port: int) -> int | None:
    """Return the pid that listens on a local port, or None if it belongs to another user."""
    return next((one.pid for one in listeners(parents()) if one.port == port), None)


def _named(pid: int | None) -> str:
    """Describe a process as `cluster 'lab'` if it belongs to one, otherwise as `process 12 (python -m http.server)`."""
    if pid is None:
        return "a process of another user"
    ancestry = set(_pid_and_ancestors(pid))
    for cluster in running():
        if cluster.run.pid in ancestry:
            return f"cluster {cluster.run.name!r}"
    command = command_of(pid)
    return f"process {pid}" + (f" ({command[:SHOWN]})" if command else "")


def _is_left_over(pid: int) -> bool:
    """Return whether a process is an orphaned Ray worker, left over from a dead cluster."""
    if not command_of(pid).startswith(WORKER):
        return False
    return Path(command_of(parents().get(pid, 0)).partition(" --")[0]).name != RAYLET


def _pid_and_ancestors(pid: int) -> Iterator[int]:
    parent_of = parents()
    while pid:
        yield pid
        pid = parent_of.get(pid, 0)
