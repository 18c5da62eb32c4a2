"""Finds what would keep a cluster from starting on this machine, within milliseconds and before Ray is imported.

Processes that a dead cluster has left end within seconds: they are waited for. A port or folder that somebody else uses
is an error at once, which names the user and the setting that chooses another one.
"""

from __future__ import annotations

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

from actors.listener.certificate_files import read_certificate
from actors.startup.process_table import all_pids, listeners, parent_of
from actors.startup.run_files import is_process, read_run_file, running
from actors.storage.database import lock_left_at
from actors.storage.locks import UNSUPPORTED
from actors.supervision.succession import LOCK_FILE
from cluster.config import Config
from cluster.errors import ConfigError, KittiwakeError

DYING_S, ENDING_S = 15.0, 2.0
"""How long the processes of a killed cluster may take to end: with a run file, and without one."""
WORKER, RAYLET = "ray::", "raylet"
"""How the names of Ray's workers begin, and the name of the process that starts them."""
UNKNOWN_S = 0.3
"""How long to wait for a port whose holder cannot be found: a process that is ending shows no files any more."""
LOOK_S = 0.05
ANY_HOST = {"0.0.0.0", "::", ""}
SHOWN = 60  # characters of a process's command


async def check_start(config: Config) -> None:
    """Return when nothing known prevents a start. Raises ConfigError or KittiwakeError with what does."""
    _check_ports(config)
    _check_certificate(config)
    _check_payloads(config)
    check_folder(config.directory, "`--directory` or data_directory")
    output = config.output.path
    if output is not None and "://" not in output:
        check_folder(config.directory / Path(output).expanduser(), "output.path")
    loop = asyncio.get_running_loop()
    seen, since = "", loop.time()
    while True:
        trouble, patience_s = _in_use(config) or (None if config.ray.address else _taken(config)) or ("", 0.0)
        if not trouble:
            return
        if trouble != seen:
            seen, since = trouble, loop.time()
        if loop.time() - since >= patience_s:
            raise KittiwakeError(trouble)
        await asyncio.sleep(LOOK_S)


def check_folder(folder: Path, setting: str) -> None:
    """Make the folder if need be. Raises KittiwakeError if it cannot be written to. setting: chooses another one."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder):
            pass
    except OSError as error:
        raise KittiwakeError(
            f"{folder}: nothing can be written there ({error.strerror}); {setting} chooses another folder"
        ) from error


def metrics_port_taken(config: Config) -> str | None:
    """Return who has the port of the coordinator's metrics; None if nobody has, or none is asked for."""
    metrics = config.metrics
    if not metrics.enabled or not metrics.port or config.ray.address is not None:
        return None
    return None if _is_free(metrics.host, metrics.port) is None else _named(_holder_of(metrics.port))


def _check_certificate(config: Config) -> None:
    """Raise ConfigError if clients could not connect by TLS. The files of other machines are not looked at."""
    files = config.client_port.tls
    if files is None or config.ray.address is not None:
        return
    _, ends_s = read_certificate(files)
    if ends_s < time.time():
        until = time.strftime("%Y-%m-%d", time.gmtime(ends_s))
        raise ConfigError(f"client_port.tls: certificate {files.certificate} has expired on {until}")


def _check_payloads(config: Config) -> None:
    """Raise ConfigError if a rule about payloads of MQTT means nothing."""
    if config.mqtt.payloads:
        from cluster.connection_point.mqtt.mqtt_clients import payload_reader  # takes longer to load than all else here

        try:
            payload_reader(config)
        except ConfigError as error:
            raise ConfigError(f"mqtt.payloads: {error}") from error


def _check_ports(config: Config) -> None:
    """Raise ConfigError if clients, MQTT clients and metrics are to have the same port."""
    _check_mqtt_port(config)
    clients, metrics = config.client_port, config.metrics
    slot = metrics.port - clients.port
    same = clients.host == metrics.host or not ANY_HOST.isdisjoint((clients.host, metrics.host))
    if (
        metrics.enabled
        and metrics.port
        and clients.port
        and same
        and 0 <= slot < config.layers.connection_points
        and config.ray.address is None
    ):
        raise ConfigError(
            f"metrics.port: {metrics.port} is where clients connect to connection point {slot}; "
            "choose another one there, or another `--port`"
        )


def _check_mqtt_port(config: Config) -> None:
    """Raise ConfigError if MQTT clients are to have a port of other clients, or of the metrics."""
    port, clients, metrics = _mqtt_port(config), config.client_port, config.metrics
    count = config.layers.connection_points
    if port and clients.port and abs(port - clients.port) < count:
        taken, whose = max(port, clients.port), "other clients connect"
    elif port and metrics.enabled and config.ray.address is None and 0 <= metrics.port - port < count:
        taken, whose = metrics.port, "metrics are served"
    else:
        return
    raise ConfigError(f"mqtt.port: {taken} is where {whose}; choose another one there")


def _mqtt_port(config: Config) -> int:
    """Return the port that the configuration names for MQTT clients; 0 if it names none."""
    return config.mqtt.port or 0 if config.mqtt.enabled else 0


def _in_use(config: Config) -> tuple[str, float] | None:
    """Return the error if another cluster runs in the data directory, and how long to wait for its end; else None."""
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
            _patience_s(config),
        )
    finally:
        os.close(file)  # that lets go of it
    return None


def _patience_s(config: Config) -> float:
    """Return how long the processes of the data directory's last cluster may take to end; 0 if it runs."""
    try:
        return 0.0 if is_process(read_run_file(config)) else DYING_S
    except KittiwakeError:
        return ENDING_S


def _taken(config: Config) -> tuple[str, float] | None:
    """Return the error if a connection point cannot listen, and how long to wait for the port; else None."""
    host = config.client_port.host
    slots = range(config.layers.connection_points)
    for first, setting in ((config.client_port.port, "`--port`"), (_mqtt_port(config), "mqtt.port")):
        for number in [first + slot for slot in slots if first]:
            error = _is_free(host, number)
            if error is None:
                continue
            if error.errno == errno.EADDRINUSE:
                holder = _holder_of(number)
                said = f"port {number}: address already in use by {_named(holder)}; {setting} chooses another one"
                if holder is None:
                    return said, UNKNOWN_S
                return said, DYING_S if _is_left_over(holder) else 0.0
            return f"clients can't connect to {host}:{number}: {error.strerror or error}; see client_port", 0.0
    return None


def _is_free(host: str, port: int) -> OSError | None:
    """Return None if the port is free, else the error of listening there."""
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            # Servers bind with this option too: it ignores ended connections that linger at the port.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
            probe.listen(1)  # several sockets may bind to a port, only one may listen
    except OSError as error:
        return error
    return None


def _holder_of(port: int) -> int | None:
    """Return the process that listens at a port of this machine; None if it belongs to another user."""
    return next((one.pid for one in listeners(all_pids()) if one.port == port), None)


def _named(pid: int | None) -> str:
    """Return a process as text: `cluster 'lab'` if it belongs to one, or `process 12 (python -m http.server)`."""
    if pid is None:
        return "a process of another user"
    line = set(_line_of(pid))
    for one in running():
        if one.run.pid in line:
            return f"cluster {one.run.name!r}"
    command = _command(pid)
    return f"process {pid}" + (f" ({command[:SHOWN]})" if command else "")


def _command(pid: int) -> str:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
    return ""


def _is_left_over(pid: int | None) -> bool:
    """Tell whether a process is left from a dead cluster: it is a Ray worker, and the Ray that started it is gone."""
    if pid is None or not _command(pid).startswith(WORKER):
        return False
    with contextlib.suppress(OSError):
        return Path(f"/proc/{parent_of(pid)}/comm").read_text().strip() != RAYLET
    return True


def _line_of(pid: int) -> Iterator[int]:
    """Yield a process, its parent, the parent's parent, and so on."""
    with contextlib.suppress(OSError):
        while pid:
            yield pid
            pid = parent_of(pid)
