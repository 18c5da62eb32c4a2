"""Measure what one costly request of at most 1 MB costs the servers, for each public route and port.

    uv run python -m bench.hostile.costs

A single-process broker, the web server and the NGSI server each run on loopback in a process with a memory cap. The
requests of `costly_requests.py` are sent one at a time. `blocking_ms` is the most CPU time that any of the servers
spent without returning to its event loop, which is how long other clients wait. `memory_mb` is the largest growth of a
server's peak resident memory. The exit status is 1 if a request exceeds 100 ms or 50 MB, or gets status 500.
"""

import argparse
import asyncio
import contextlib
import ctypes
import gc
import json
import logging
import multiprocessing as mp
import os
import re
import resource
import socket
import sys
import tempfile
import time
from functools import partial
from itertools import chain
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

from actors.broker.clients.service_login import local_client
from actors.broker.edge.broker import single_process_broker
from actors.broker.process.garbage import THRESHOLDS
from actors.broker.storage.users_file import write_users
from actors.services.ngsi import server as ngsi
from actors.services.web import server as web
from actors.services.web.console.key import new_key
from actors.services.web.site import Site
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.process import free_ports, reset_peak_memory, run, status_mb
from bench.hostile.costly_requests import ROLES, Case, broker_cases, ngsi_cases, web_cases
from cluster.config import Config, config_from
from cluster.users.secrets import stored_secret

GOAL_MS: Final = 100
GOAL_MB: Final = 50
CAP_MB: Final = 1000
"""How much a server may allocate after its start."""
PORTS: Final = ("client", "mqtt", "ready", "web", "ngsi", "endpoint", "metrics")
TICK_S: Final = 0.001
QUIET_TICKS: Final = 8
"""A server has finished a request after this many ticks in a row without work."""
WAIT_LIMIT_S: Final = 10.0
"""How long a reply may take, and how long a server that stays busy is measured."""


class Meter:
    """Measures the CPU time between the ticks of this process's event loop, and the process's peak memory."""

    def __init__(self) -> None:
        self._longest_s, self._quiet, self._base_mb = 0.0, 0, 0.0
        self._last_s = time.thread_time()
        self._tick()

    def _tick(self) -> None:
        spent_s, self._last_s = time.thread_time() - self._last_s, time.thread_time()
        self._longest_s = max(self._longest_s, spent_s)
        self._quiet = self._quiet + 1 if spent_s < TICK_S else 0
        asyncio.get_running_loop().call_later(TICK_S, self._tick)

    async def take(self) -> tuple[float, float]:
        """Wait until the process is idle. Return the milliseconds and megabytes since the last call."""
        self._quiet, deadline_s = 0, time.monotonic() + WAIT_LIMIT_S
        while self._quiet < QUIET_TICKS and time.monotonic() < deadline_s:
            await asyncio.sleep(TICK_S)
        cost = 1000 * self._longest_s, status_mb(os.getpid(), "VmHWM") - self._base_mb
        # Memory that the allocator has kept would hide the next request's growth.
        getattr(ctypes.CDLL(None), "malloc_trim", int)(0)
        reset_peak_memory(os.getpid())
        self._longest_s, self._last_s, self._base_mb = 0.0, time.thread_time(), status_mb(os.getpid(), "VmRSS")
        return cost


async def _serve(name: str, config: Config, pipe: Connection) -> None:
    async with contextlib.AsyncExitStack() as stack:
        if name == "broker":
            await stack.enter_async_context(single_process_broker(config))
            gc.set_threshold(*THRESHOLDS)  # as `kittiwake edge` does
        elif name == "ngsi":
            await stack.enter_async_context(ngsi.serving(config))
        else:
            site = Site(config, partial(local_client, config, user="web", password="web"))
            listener = socket.create_server(("127.0.0.1", config.web.port or 0))
            await stack.enter_async_context(web.serving(site, listener))
        cap = round((status_mb(os.getpid(), "VmData") + CAP_MB) * 1e6)
        resource.setrlimit(resource.RLIMIT_DATA, (cap, cap))
        gc.freeze()
        meter = Meter()
        while True:
            pipe.send(await meter.take())
            if not await asyncio.to_thread(pipe.recv):
                return


def serve(name: str, config: Config, pipe: Connection) -> None:
    logging.disable(logging.WARNING)
    run(_serve(name, config, pipe))


async def _exchange(port: int, parts: list[bytes], *, awaits_reply: bool) -> tuple[str, asyncio.StreamWriter]:
    """Send the parts. Return the first HTTP status, if any, and the connection, which goes on reading."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    reply = b""
    with contextlib.suppress(OSError):
        async with asyncio.timeout(WAIT_LIMIT_S):
            for number, part in enumerate(parts, 1):
                writer.write(part)
                if awaits_reply if number == 1 == len(parts) else number < len(parts):
                    reply = await reader.read(1 << 16)
    reader.feed_data = lambda data: None  # type: ignore[method-assign]
    writer.transport.resume_reading()  # type: ignore[attr-defined]
    return reply[9:12].decode() if reply.startswith(b"HTTP/") else "", writer


async def _measure(case: Case, port: int, pipes: dict[str, Connection]) -> dict[str, Any]:
    async def costs() -> dict[str, tuple[float, float]]:
        for pipe in pipes.values():
            pipe.send(True)
        return {name: await asyncio.to_thread(pipe.recv) for name, pipe in pipes.items()}

    for request in case.before:
        status, writer = await _exchange(port, [request], awaits_reply=True)
        writer.close()
        assert status.startswith("2"), f"{case.shape}: the preparation got status {status}"
    if case.before:
        await costs()
    status, writer = await _exchange(port, case.parts, awaits_reply=case.port in ("web", "ngsi"))
    found = await costs()
    writer.transport.abort()
    slowest, largest = (max(found, key=lambda name: found[name][index]) for index in (0, 1))
    row = {"port": case.port, "route": case.route, "shape": case.shape, "bytes": sum(map(len, case.parts))}
    row |= {"status": status, "blocking_ms": round(found[slowest][0], 1), "slowest": slowest}
    return row | {"memory_mb": round(found[largest][1], 1), "largest": largest}


async def measure(directory: Path, size: int, only: str, report: Any) -> None:
    ports = dict(zip(PORTS, range(first := free_ports(16), first + 16), strict=False))
    endpoint = f"http://127.0.0.1:{ports['endpoint']}"
    settings = {
        "data_directory": str(directory),
        "client_port": {"port": ports["client"], "shared": True, "ready_port": ports["ready"]},
        "mqtt": {"port": ports["mqtt"]},
        "metrics": {"port": ports["metrics"]},
        "valid": {"bytes": 256 << 20},  # the entities of all cases stay
        "web": {"port": ports["web"], "api": True},
        "ngsi": {"port": ports["ngsi"], "endpoints": [endpoint]},
    }
    users = {name: {"role": name, "secrets": [str(stored_secret(name))]} for name in ROLES}
    write_users(directory / "users.yaml", json.dumps({"roles": ROLES, "users": users}))
    config, context, pipes = config_from(settings), mp.get_context("spawn"), {}
    with contextlib.ExitStack() as stack:
        stack.enter_context(socket.create_server(("127.0.0.1", ports["endpoint"])))  # it never responds
        for name in ("broker", "web", "ngsi"):
            pipes[name], theirs = context.Pipe()
            process = context.Process(target=serve, args=(name, config, theirs), daemon=True)
            process.start()
            theirs.close()
            stack.callback(process.join)
            stack.callback(process.kill)
            pipes[name].recv()
        for case in chain(web_cases(size, new_key(config)), broker_cases(size), ngsi_cases(size, endpoint)):
            if re.search(only, f"{case.port} {case.route} {case.shape}"):
                report(await _measure(case, ports[case.port], pipes))


def exceeds(row: dict[str, Any]) -> bool:
    return bool(row["blocking_ms"] > GOAL_MS or row["memory_mb"] > GOAL_MB or row["status"] == "500")


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.hostile.costs", description=__doc__.partition("\n")[0])
    parser.add_argument("--bytes", type=int, default=990_000, help="the approximate size of each request")
    parser.add_argument("--only", default="", help="a regular expression that selects lines of the table")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    rows: list[dict[str, Any]] = []

    def report(row: dict[str, Any]) -> None:
        rows.append(row)
        if not options.json:
            line = "{port} {route} {shape}".format(**row)
            costs = "{status:3} {blocking_ms:7.1f} ms {slowest:6} {memory_mb:6.1f} MB {largest:6}".format(**row)
            print(f"{line:80} {costs}{' FAILED' if exceeds(row) else ''}", flush=True)

    with tempfile.TemporaryDirectory(prefix="kittiwake-costs-") as directory:
        asyncio.run(measure(Path(directory), options.bytes, options.only, report))
    if options.json:
        print(json.dumps({"requests": rows, "environment": environment()}))
    return 1 if any(map(exceeds, rows)) else 0


if __name__ == "__main__":
    sys.exit(run_alone(main))
