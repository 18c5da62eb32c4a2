"""Measure a live subscriber's latency while `kittiwake clients delete --prefix` deletes many offline sessions.

    uv run python -m bench.stale_sessions --sessions 100000

The broker is `kittiwake edge`, so the deletion and the live traffic share one process. Each stale session is that of
an MQTT device, with one subscription and one unread message. Latency is measured from the scheduled send time.
"""

import argparse
import asyncio
import json
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.measurements import quantiles_ms
from bench.common.printing import show
from bench.common.process import free_ports, run, wait_until
from cluster.client import connect
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, DisconnectPacket, SubscribePacket, TopicRequest

COMMAND = sys.executable, "-m", "actors.cli"
CONCURRENCY = 200
RATE = 1000
"""Live publications per second."""


async def leave_sessions(port: int, numbers: Iterator[int]) -> None:
    for number in numbers:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        login = ConnectPacket(version=4, client_id=f"stale/{number}", clean_start=False)
        writer.write(encode(login, 4) + encode(SubscribePacket(1, (TopicRequest(f"to/{number}", 1),)), 4))
        await reader.readexactly(9)  # CONNACK and SUBACK
        writer.write(encode(DisconnectPacket(), 4))
        await reader.read()
        writer.close()


async def clients(config: Path, *words: str) -> str:
    command = await asyncio.create_subprocess_exec(
        *COMMAND, "clients", *words, "--config", config, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await command.communicate()
    assert command.returncode == 0, output
    return output.decode()


async def measure_deletion(config: Path, port: int, sessions: int, before_s: float) -> dict[str, Any]:
    numbers, url = iter(range(sessions)), f"kittiwake://127.0.0.1:{port}"
    async with connect(url, connect_timeout_s=60) as publisher, connect(url) as subscriber:
        await asyncio.gather(*(leave_sessions(port + 1, numbers) for _ in range(CONCURRENCY)))
        await publisher.publish_many({"topic": f"to/{number}", "command": "restart"} for number in range(sessions))
        subscription, due, latency_s = await subscriber.subscribe("live >= 0"), list[float](), list[float]()

        async def send() -> None:
            begun_s = time.monotonic()
            while True:
                await wait_until(next_s := begun_s + len(due) / RATE)
                due.append(next_s)
                await publisher.publish({"live": len(due) - 1}, ack="none")

        async def receive() -> None:
            async for notification in subscription:
                assert notification.attributes["live"] == len(latency_s), "a message is missing or duplicated"
                latency_s.append(time.monotonic() - due[len(latency_s)])

        async with asyncio.TaskGroup() as tasks:
            traffic = tasks.create_task(send()), tasks.create_task(receive())
            await asyncio.sleep(before_s)
            first, begun_s = len(due), time.monotonic()
            output = await clients(config, "delete", "--prefix", "stale/", "--yes")
            took_s = time.monotonic() - begun_s
            last = int((time.monotonic() - due[0]) * RATE)
            while len(latency_s) < last:
                await asyncio.sleep(0.01)
            for task in traffic:
                task.cancel()
    assert f"deleted {sessions:,} sessions with {sessions:,} unread" in output, output
    assert json.loads(await clients(config, "--prefix", "stale/", "--json"))["total"] == 0
    before, during = (quantiles_ms(np.array(part)) for part in (latency_s[:first], latency_s[first:last]))
    return {"sessions": sessions, "deletion_s": round(took_s, 1), "before": before, "during": during}


async def measure(options: argparse.Namespace, directory: Path) -> dict[str, Any]:
    config, port = directory / "edge.yaml", free_ports(2)
    settings = {"data_directory": "data", "client_port": {"port": port}, "mqtt": {"port": port + 1}}
    config.write_text(json.dumps(settings | {"metrics": {"port": 0}, "durable": {"sessions": options.sessions + 100}}))
    broker = await asyncio.create_subprocess_exec(*COMMAND, "edge", config)
    try:
        return await measure_deletion(config, port, options.sessions, options.before_s)
    finally:
        broker.terminate()
        await broker.wait()


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.stale_sessions", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--sessions", type=int, default=100_000)
    parser.add_argument("--before-s", type=float, default=5.0, help="how long to measure before the deletion")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as directory:
        results = run(measure(options, Path(directory)))
    show(results | {"environment": environment()}, as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(run_alone(main))
