"""Measure durable delivery on SQLite, PostgreSQL and NATS JetStream, and the cost of TLS between machines.

    uv run python -m bench.durable --json

The benchmark starts all servers itself, on this machine. The cases are:

    sqlite, postgres  ten durable subscribers; both stores sync each commit, and PostgreSQL has no standby
    jetstream         ten durable consumers of a stream with three replicas, which do not sync before acknowledging
    plain, tls        ten ordinary subscribers, without and with TLS on every lane

Each case runs both loads of `load.py`. The exit status is 1 if any reading is lost, duplicated or out of order.
"""

import argparse
import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from bench.common.environment import environment
from bench.common.load import PATIENT, SEPARATE
from bench.common.printing import show
from bench.common.servers import LOOPBACK, START_S, PostgresServer, find_program, serving, unused_port
from bench.common.workers import Workers
from bench.durable.clients import Clients, JetStreamClients, KittiwakeClients
from bench.durable.load import ERRORS, LOADS, measure
from cluster.config import ClientPort, Config, LaneSettings, LaneTls, Metrics, RaySettings, StoreSettings

COMPARISONS = (("sqlite", "postgres", "jetstream"), ("plain", "tls"))
CASES = [case for cases in COMPARISONS for case in cases]
RATIOS = {"postgres_to_sqlite": ("postgres", "sqlite"), "tls_to_plain": ("tls", "plain")}
REPLICAS = 3
OTHER_MACHINE = "127.0.0.2"
"""Connections to this address come from 127.0.0.1, so the lanes treat their two ends as different machines."""


def lane_files(directory: Path) -> LaneTls:
    from actors.tools.commands.certificates import new_certificates

    made = new_certificates(["kittiwake-lanes"], mutual=True)
    paths = [directory / name for name in ("lanes-ca.pem", "lanes.pem", "lanes.key")]
    for path, content in zip(paths, (made.authority, made.server, made.key), strict=True):
        path.write_bytes(content)
    return LaneTls(*map(str, paths))


@contextlib.asynccontextmanager
async def kittiwake(case: str, directory: Path) -> AsyncIterator[Clients]:
    from actors.launch import launch

    with contextlib.ExitStack() as servers:
        url = servers.enter_context(PostgresServer()).new_database() if case == "postgres" else None
        is_durable = case in ("sqlite", "postgres")
        config = Config(
            name="bench",
            data_directory=str(directory),
            client_port=ClientPort(port=0),
            metrics=Metrics(port=0),
            timing=PATIENT,
            processes=SEPARATE,
            store=StoreSettings(url),
            ray=RaySettings(spares=0, lane_host=None if is_durable else OTHER_MACHINE),
            lanes=LaneSettings(tls=lane_files(directory) if case == "tls" else None),
        )
        async with launch(config, fresh=True) as broker:
            yield KittiwakeClients(broker.endpoints[0], is_durable)


@contextlib.asynccontextmanager
async def jetstream(directory: Path) -> AsyncIterator[Clients]:
    """Run three NATS servers with one replicated stream, which keeps a message until its consumer acknowledges it."""
    import nats
    from nats.js.api import RetentionPolicy

    ports = [unused_port() for _ in range(REPLICAS)]
    routes = [f"nats://{LOOPBACK}:{unused_port()}" for _ in ports]
    with contextlib.ExitStack() as servers:
        for port, route in zip(ports, routes, strict=True):
            own = ["-a", LOOPBACK, "-p", port, "-n", f"n{port}", "-js", "-sd", directory / str(port)]
            cluster = ["--cluster_name", "bench", "--cluster", route, "--routes", ",".join(routes)]
            servers.enter_context(serving([find_program("nats-server"), *own, *cluster], (LOOPBACK, port)))
        url = f"nats://{LOOPBACK}:{ports[0]}"
        async with await nats.connect(url) as connection, asyncio.timeout(START_S):
            while True:
                with contextlib.suppress(nats.errors.Error):  # the servers have not elected a leader yet
                    await connection.jetstream(timeout=1).add_stream(
                        name="readings",
                        subjects=["readings.*"],
                        num_replicas=REPLICAS,
                        retention=RetentionPolicy.INTEREST,
                    )
                    break
                await asyncio.sleep(0.1)
        yield JetStreamClients(url)


def host(case: str, pipe: Connection) -> None:
    """Run a case's servers until a message arrives. Each case needs its own process, which can join only one Ray."""

    async def serve(directory: Path) -> None:
        async with jetstream(directory) if case == "jetstream" else kittiwake(case, directory) as clients:
            pipe.send(clients)
            with contextlib.suppress(EOFError):
                await asyncio.to_thread(pipe.recv)

    with tempfile.TemporaryDirectory(prefix="kittiwake-bench-") as folder:
        asyncio.run(serve(Path(folder)))
    pipe.send(None)


async def compare(cases: list[str], seconds: float, runs: int) -> dict[str, dict[str, Any]]:
    with contextlib.closing(Workers()) as hosts:
        for case in cases:
            hosts.start(case, host, case)
        try:
            return await measure({case: await hosts.receive(case) for case in cases}, seconds, runs)
        finally:
            for case in cases:
                with contextlib.suppress(OSError, RuntimeError):  # it has failed
                    hosts.send(case, None)
                    while await hosts.receive(case) is not None:
                        pass


def ratios(results: dict[str, Any]) -> dict[str, dict[str, float]]:
    """Return each ratio of rates whose two cases were measured, by load."""
    return {
        name: {load: round(results[one][load]["per_second"] / results[base][load]["per_second"], 2) for load in LOADS}
        for name, (one, base) in RATIOS.items()
        if one in results and base in results
    }


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.durable", description=__doc__.partition("\n")[0])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--seconds", type=float, default=2.0, help="length of each run")
    parser.add_argument("--runs", type=int, default=7, help="runs of each load in each case")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    results: dict[str, dict[str, Any]] = {}
    for cases in COMPARISONS:
        chosen = [case for case in cases if case in options.cases]
        results |= asyncio.run(compare(chosen, options.seconds, options.runs))
    show(results | ratios(results) | {"loads": LOADS, "environment": environment()}, as_json=options.json)
    return int(any(result[error] for result in results.values() for error in ERRORS))
