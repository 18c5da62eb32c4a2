"""Starts Kittiwake or another broker on a loopback port. The other brokers come from Debian's packages."""

import asyncio
import contextlib
import getpass
import json
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

from bench.common.process import free_ports
from cluster.config import TlsFiles

START_S = 60.0
COMMAND_S = 300.0
HEARTBEAT_S = 0.35
"""Kittiwake's status shows a process's counters within this time."""
KITTIWAKE = (sys.executable, "-m", "actors.cli")
ACTIVEMQ = Path("/usr/share/activemq")
THIS_CHECKOUT = Path(__file__).resolve().parents[2]
SAVING_MOSQUITTO = "persistence true\nautosave_on_changes true\nautosave_interval 1\n"
"""The settings with which Mosquitto writes its database after every change."""
LOSSLESS_MOSQUITTO = "set_tcp_nodelay true\nmax_inflight_messages 100\nmax_queued_messages 0\n"
"""The settings with which Mosquitto keeps up with a large fleet, and drops no message."""


class SliceStatus(NamedTuple):
    pids: list[int]
    """The processes of Kittiwake's slices, each once. The first accepts the connections."""
    batches: int
    """How many batches of publications have been matched so far."""


class RunningBroker(NamedTuple):
    port: int
    pids: list[int]
    """The processes on the data path at the start, each once. The first accepts the connections."""
    root_pid: int
    """The ancestor of all the broker's processes. For Kittiwake, these include Ray's, the web server and the sinks."""
    slices: Callable[[], Awaitable[SliceStatus]] | None = None
    """Returns the current status of Kittiwake's slices; None for other brokers."""
    status: Callable[[], Awaitable[dict[str, Any]]] | None = None
    """Returns the document of `kittiwake status`; None for other brokers."""
    helper_pids: tuple[int, ...] = ()
    """The broker's processes that do not descend from `root_pid`."""


def command_of(name: str, port: int = 0) -> list[str] | None:
    """Return the command that runs another broker, without persistence; None if it is not installed."""
    if name == "activemq" and not ACTIVEMQ.exists():
        return None
    program, *arguments = {
        "mosquitto": ["mosquitto", "-p", str(port)],
        "nats": ["nats-server", "-a", "127.0.0.1", "-p", str(port)],
        "activemq": [
            *("java", f"-Dactivemq.home={ACTIVEMQ}", "-Dactivemq.base=.", "-jar", f"{ACTIVEMQ}/bin/activemq.jar"),
            *("start", f"broker:(stomp+nio://127.0.0.1:{port})?persistent=false&useJmx=false&advisorySupport=false"),
        ],
    }[name]
    found = shutil.which(program, path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))
    return None if found is None else [found, *arguments]


def configure_mosquitto(directory: str, port: int, settings: str, tls: TlsFiles | None = None) -> str:
    """Write the configuration of a Mosquitto that listens on loopback, and return its path."""
    listener = f"listener {port} 127.0.0.1\nallow_anonymous true\nuser {getpass.getuser()}\n"
    path = Path(directory, "mosquitto.conf")
    path.write_text(listener + settings + (f"certfile {tls.certificate}\nkeyfile {tls.key}\n" if tls else ""))
    return str(path)


@contextlib.asynccontextmanager
async def other_broker(
    name: str, directory: str, settings: str = "", tls: TlsFiles | None = None
) -> AsyncIterator[RunningBroker]:
    """Run an installed broker. Raises RuntimeError if it exits early, or TimeoutError if its port stays closed.

    Args:
        settings: Lines for Mosquitto's configuration.
        tls: Mosquitto's certificate.
    """
    port = free_ports(1)
    command = command_of(name, port)
    assert command is not None, f"{name} is not installed"
    if settings or tls:
        command = [command[0], "-c", configure_mosquitto(directory, port, settings, tls)]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            async with asyncio.timeout(START_S):
                while not await _is_open(port):
                    if process.poll() is not None:
                        raise RuntimeError(f"{' '.join(command)} has ended with status {process.returncode}")
                    await asyncio.sleep(0.05)
            yield RunningBroker(port, [process.pid], process.pid)
        finally:
            process.kill()


async def _is_open(port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        return False
    writer.close()
    return True


@contextlib.asynccontextmanager
async def own_broker(
    command: str, directory: str, gather_ms: int | None = None, checkout: Path = THIS_CHECKOUT, **sections: Any
) -> AsyncIterator[RunningBroker]:
    """Run a checkout's `kittiwake up` or `kittiwake edge` with its default placement. Raises RuntimeError if it exits.

    Args:
        gather_ms: The setting `flow.gather_ms`; None leaves the checkout's default.
        sections: Top-level keys of the configuration.
    """
    from bench.common.load import PATIENT

    port = free_ports(sections.get("layers", {}).get("connection_points", 1))
    sections["mqtt"] = sections.get("mqtt", {}) | {"port": port}
    if gather_ms is not None:
        sections["flow"] = {"gather_ms": gather_ms}
    if command == "up":
        sections = {"web": {"port": 0}, "timing": {"role_lost_ms": PATIENT.role_lost_ms}} | sections

    async def status() -> dict[str, Any]:
        await asyncio.sleep(HEARTBEAT_S)
        done = await run_command(checkout, directory, "status", "--json")
        if not done.stdout:
            raise RuntimeError(f"the broker of {checkout} has no status: {done.stderr}")
        return dict(json.loads(done.stdout))

    async def slices() -> SliceStatus:
        rows = sorted((await status())["members"], key=lambda row: row["layer"] != "connection_point")
        batches = sum(row.get("counters", {}).get("batches", 0) for row in rows if row["layer"] == "access_point")
        return SliceStatus(list(dict.fromkeys(row["pid"] for row in rows if "pid" in row)), batches)

    async with command_process(command, directory, checkout, **sections) as (process, _):
        pids = (await slices()).pids if command == "up" else [process.pid]
        yield RunningBroker(port, pids, process.pid, slices, status)


async def sessions_of(broker: RunningBroker) -> list[int]:
    """Return the number of durable sessions at each of Kittiwake's connection points."""
    assert broker.status is not None, "it is Kittiwake"
    members = sorted((await broker.status())["members"], key=lambda row: row["slot"])
    return [row["counters"]["durable_sessions"] for row in members if row["layer"] == "connection_point"]


async def run_command(checkout: Path, directory: str, *words: str) -> subprocess.CompletedProcess[str]:
    """Run a `kittiwake` command on the broker in a directory. Raises subprocess.TimeoutExpired.

    It is the checkout's own command, because another version's coordinator may not understand this one.
    """
    command = [*kittiwake_of(checkout), *words, "--config", str(Path(directory, "config.yaml"))]
    return await asyncio.to_thread(
        lambda: subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_S, **inside(checkout))
    )


def kittiwake_of(checkout: Path | None) -> tuple[str, ...]:
    """Return a checkout's `kittiwake` command. Another checkout runs in its own `.venv` if it has one."""
    if checkout is None or checkout.resolve() == THIS_CHECKOUT:
        return KITTIWAKE
    python = checkout.resolve() / ".venv/bin/python"
    return (str(python), *KITTIWAKE[1:]) if python.exists() else KITTIWAKE


def is_checkout(folder: Path) -> bool:
    return (folder / "actors/cli.py").is_file()


def inside(checkout: Path) -> dict[str, Any]:
    """Return the `subprocess` options with which Python imports this checkout's packages."""
    paths = [str(checkout.resolve()), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {"cwd": checkout, "env": os.environ | {"PYTHONPATH": os.pathsep.join(paths)}}


@contextlib.asynccontextmanager
async def command_process(
    command: str, directory: str, checkout: Path | None = None, /, **sections: Any
) -> AsyncIterator[tuple[subprocess.Popen[bytes], str]]:
    """Run `kittiwake edge` or `kittiwake up` on free ports, and yield the process and its URL once it is ready.

    Args:
        directory: The data directory, which also gets the configuration `config.yaml` and the log `stderr`.
        checkout: The checkout whose command runs, if not the one that Python finds.
        sections: Top-level keys of the configuration.

    Raises:
        RuntimeError: The command has exited.
    """
    free = {"client_port": {"port": 0}, "mqtt": {"port": 0}, "metrics": {"port": 0}}
    path, log = Path(directory, "config.yaml"), Path(directory, "stderr")
    path.write_text(json.dumps({"data_directory": directory, **free, **sections}))
    words = [*kittiwake_of(checkout), command, "--config", str(path)]
    place = {} if checkout is None else inside(checkout)
    with log.open("ab") as errors, subprocess.Popen(words, stdout=subprocess.PIPE, stderr=errors, **place) as process:
        try:
            assert process.stdout is not None
            if not (line := await asyncio.wait_for(asyncio.to_thread(process.stdout.readline), START_S)):
                raise RuntimeError(f"kittiwake {command} has ended with status {process.wait()}: {log.read_text()}")
            yield process, line.decode().strip()
        finally:
            process.terminate()
            await asyncio.to_thread(process.wait)
