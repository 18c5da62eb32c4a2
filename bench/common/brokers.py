"""Starts Kittiwake or another broker on a loopback port. The other brokers come from Debian's packages."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

from bench.common.process import free_ports

START_S = 60.0
ACTIVEMQ = Path("/usr/share/activemq")


class RunningBroker(NamedTuple):
    """A broker's client port and data-path processes. The first pid is the process that accepts connections."""

    port: int
    pids: list[int]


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
            yield RunningBroker(port, [process.pid])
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
async def own_broker(directory: str, gather_ms: int) -> AsyncIterator[RunningBroker]:
    """Run Kittiwake with one process per layer, and yield its MQTT port and pids."""
    from actors.launch import launch
    from bench.common.load import PATIENT
    from cluster.config import ClientPort, Config, Flow, MqttSettings

    config = Config(
        name="devices",
        data_directory=directory,
        client_port=ClientPort(port=0),
        mqtt=MqttSettings(port=0),
        flow=Flow(gather_ms=gather_ms),
        timing=PATIENT,
    )
    async with launch(config) as broker:
        members = sorted((await broker.status())["members"], key=lambda row: row["layer"] != "connection_point")
        yield RunningBroker(int(broker.mqtt_addresses[0].rpartition(":")[2]), [row["pid"] for row in members])
