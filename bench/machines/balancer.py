"""Reloads the site's HAProxy, and lists the connections that it holds to the nodes."""

import os
import re
import subprocess
import time

from bench.common.servers import START_S, find_program
from bench.machines.clients import MQTT_PORT, SDK_PORT
from bench.machines.hosts import PUBLIC_ADDRESS, Host
from bench.machines.site import Site


def reload(site: Site) -> None:
    """Start a new HAProxy process with `-sf`. The old process keeps its connections.

    The new process ends with the benchmark's process namespace.
    """
    work, (old,) = site.image.parent, _listening_pids()
    command = [find_program("haproxy"), "-db", "-f", str(work / "haproxy.cfg"), "-sf", str(old)]
    to_log = (os.POSIX_SPAWN_OPEN, 1, str(work / "haproxy.log"), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    new = os.posix_spawn(command[0], command, os.environ, file_actions=[to_log, (os.POSIX_SPAWN_DUP2, 1, 2)])
    deadline = time.monotonic() + START_S
    while _listening_pids() != {new}:
        if time.monotonic() > deadline:
            raise TimeoutError("HAProxy did not reload; see haproxy.log in the folder of --logs")
        time.sleep(0.05)


def connections(node: Host, ports: tuple[int, ...] = (SDK_PORT, MQTT_PORT)) -> set[str]:
    """Return the local addresses of the connections over which old and new HAProxy processes serve clients there."""
    wanted = " or ".join(f"dst {node.address}:{port}" for port in ports)
    return {line.split()[2] for line in _sockets("state", "established", wanted).splitlines()}


def _listening_pids() -> set[int]:
    listeners = _sockets("--listening", "--processes", f"src {PUBLIC_ADDRESS}")
    return {int(pid) for pid in re.findall(r'"haproxy",pid=(\d+)', listeners)}


def _sockets(*arguments: str) -> str:
    return subprocess.check_output([find_program("ss"), "--tcp", "--numeric", "--no-header", *arguments], text=True)
