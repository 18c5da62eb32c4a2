"""Starts Kittiwake or another broker on a loopback port. The other brokers come from Debian's packages."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

from bench.common.process import free_ports, process_tree

START_S = 60.0
HEARTBEAT_S = 0.35
"""Kittiwake's status shows a process's counters within this time."""
ACTIVEMQ = Path("/usr/share/activemq")
THIS_CHECKOUT = Path(__file__).resolve().parents[2]


class RunningBroker(NamedTuple):
    """A broker's client port and data-path processes. The first pid is the process that accepts connections."""

    port: int
    pids: list[int]
    all_pids: list[int]
    """Every process of the broker. For Kittiwake, these include the coordinator, the launcher and Ray's processes."""
    batches: Callable[[], Awaitable[int]] | None = None
    """Returns how many batches of publications Kittiwake has matched so far; None for other brokers."""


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


@contextlib.asynccontextmanager
async def other_broker(name: str, directory: str) -> AsyncIterator[RunningBroker]:
    """Run an installed broker. Raises RuntimeError if it exits early, or TimeoutError if its port stays closed."""
    port = free_ports(1)
    command = command_of(name, port)
    assert command is not None, f"{name} is not installed"
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            async with asyncio.timeout(START_S):
                while not await _is_open(port):
                    if process.poll() is not None:
                        raise RuntimeError(f"{' '.join(command)} has ended with status {process.returncode}")
                    await asyncio.sleep(0.05)
            yield RunningBroker(port, [process.pid], [process.pid])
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
    directory: str, gather_ms: int, checkout: Path = THIS_CHECKOUT, stores: str = "none", **mqtt: Any
) -> AsyncIterator[RunningBroker]:
    """Run a checkout's Kittiwake with one process per layer. Raises RuntimeError if it exits.

    Args:
        stores: Which publications it writes to the matched output: "none", "matched" or "all".
        mqtt: Keys of the configuration's section `mqtt`.
    """
    from bench.common.load import PATIENT

    script = Path(__file__).with_name("checkout_broker.py")
    settings = tempfile.mkdtemp(dir=directory), str(gather_ms), str(PATIENT.role_lost_ms), stores, json.dumps(mqtt)
    with subprocess.Popen(
        [sys.executable, "-P", script, *settings],
        cwd=checkout,
        env=os.environ | {"PYTHONPATH": str(checkout.resolve())},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:

        async def members() -> list[dict[str, Any]]:
            assert process.stdout is not None
            if not (line := await asyncio.to_thread(process.stdout.readline)):
                raise RuntimeError(f"the broker of {checkout} has ended with status {process.wait()}")
            return sorted(json.loads(line)["members"], key=lambda row: row["layer"] != "connection_point")

        async def batches() -> int:
            assert process.stdin is not None
            await asyncio.sleep(HEARTBEAT_S)
            os.write(process.stdin.fileno(), b"\n")
            return sum(row["counters"]["batches"] for row in await members() if row["layer"] == "access_point")

        rows = await members()
        port, pids = int(rows[0]["mqtt_address"].rpartition(":")[2]), [row["pid"] for row in rows]
        yield RunningBroker(port, pids, sorted({*pids, *process_tree(process.pid)}), batches)


@contextlib.asynccontextmanager
async def command_process(
    command: str, directory: str, **sections: Any
) -> AsyncIterator[tuple[subprocess.Popen[bytes], str]]:
    """Run `kittiwake edge` or `kittiwake up` on free ports, and yield the process and its URL once it is ready.

    Args:
        directory: The data directory, which also gets the configuration `config.yaml` and the log `stderr`.
        sections: Top-level keys of the configuration.

    Raises:
        RuntimeError: The command has exited.
    """
    free = {"client_port": {"port": 0}, "mqtt": {"port": 0}, "metrics": {"port": 0}}
    path, log = Path(directory, "config.yaml"), Path(directory, "stderr")
    path.write_text(json.dumps({"data_directory": directory, **free, **sections}))
    words = [sys.executable, "-m", "actors.cli", command, "--config", str(path)]
    with log.open("ab") as errors, subprocess.Popen(words, stdout=subprocess.PIPE, stderr=errors) as process:
        try:
            assert process.stdout is not None
            if not (line := await asyncio.wait_for(asyncio.to_thread(process.stdout.readline), START_S)):
                raise RuntimeError(f"kittiwake {command} has ended with status {process.wait()}: {log.read_text()}")
            yield process, line.decode().strip()
        finally:
            process.terminate()
            await asyncio.to_thread(process.wait)


@contextlib.asynccontextmanager
async def edge_broker(directory: str, gather_ms: int, **mqtt: Any) -> AsyncIterator[RunningBroker]:
    """Run `kittiwake edge` without an upstream. Raises RuntimeError if it exits."""
    port = free_ports(1)
    sections = {"mqtt": mqtt | {"port": port}, "flow": {"gather_ms": gather_ms}}
    async with command_process("edge", tempfile.mkdtemp(dir=directory), **sections) as (process, _):
        yield RunningBroker(port, [process.pid], [process.pid])
