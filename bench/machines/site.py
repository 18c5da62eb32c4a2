"""Installs a cluster on test hosts with the shipped configuration files, behind HAProxy and without systemd.

`tests/live/guide_hosts.py` follows "Run on several machines" literally, with its units.
"""

import asyncio
import contextlib
import io
import json
import os
import re
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import yaml

from actors.broker.clients.admin_client import read_status
from actors.broker.monitoring.machine_loss import loss_risks
from actors.broker.process.process_table import command_of
from bench.common.brokers import THIS_CHECKOUT, inside
from bench.common.servers import START_S, PostgresServer, S3Server, find_program, redis_server, s3_server, serving
from bench.machines.clients import SDK_PORT, USER
from bench.machines.hosts import BRIDGE_ADDRESS, COMMAND_S, PUBLIC_ADDRESS, Host, descendants
from bench.machines.ledger import Ledger
from cluster.config import load_config

CONFIGS = THIS_CHECKOUT / "configs"
RAY_PORT = 6379
NODE_CPUS = 8
"""The cores that each node reports to Ray. The hosts really share this machine's cores."""
HEAD_OPTIONS = ("--head", "--num-cpus=0", "--include-dashboard=false")
RAY_OPTIONS = ("--block", "--object-store-memory=80000000")
BESIDE_OPTIONS = ("--min-worker-port=0", "--max-worker-port=0", "--dashboard-agent-listen-port=0")
"""With these options, a Ray node uses free ports instead of those that another node on its machine may have."""


@dataclass
class RayCluster:
    """One of the Ray clusters that follow each other on the hosts, and the code that it runs."""

    number: int = 0
    checkout: Path = THIS_CHECKOUT
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    @property
    def prefix(self) -> list[str]:
        """The words before a command that make it use `checkout`."""
        return ["env", f"PYTHONPATH={inside(self.checkout)['env']['PYTHONPATH']}"]

    def actors(self) -> list[int]:
        """Return the pids of the coordinators, slices and spares."""
        return [pid for pid in descendants(self.processes) if re.match(r"ray::\w+Actor", command_of(pid))]


@dataclass
class Site:
    """Ray's head, the nodes that run the cluster, and the servers beside them."""

    head: Host
    nodes: list[Host]
    image: Path
    """The files that every host has when it boots: the configuration, the certificates and Ray's token."""
    postgres: PostgresServer
    standby: PostgresServer | None
    """The synchronous standby of `postgres`."""
    s3: S3Server
    redis: str | None
    """The address of the Redis with the tables of Ray's head, or None if the head uses its embedded store."""
    password: str = ""
    ray: RayCluster = field(default_factory=RayCluster)

    @property
    def ray_address(self) -> str:
        return f"{self.head.address}:{RAY_PORT + self.ray.number}"

    def boot(self, host: Host) -> None:
        """Boot a host with an empty disk and start Ray, which is restarted whenever it exits, as systemd would.

        Without Redis, a new head has lost its tables and ends all nodes. The cluster is then started again, as the
        nodes' units would do. That restart is part of the repair, so `wipe-with-head` does not count it as a pause.
        """
        host.boot(self.image)
        self._start_ray(host)
        if host is self.head and self.redis is None and self.password:
            running = [node for node in self.nodes if node.disk.exists()]
            wait_for_ray(running, self.ray_address, COMMAND_S)
            self.kittiwake(running[0], "up", "--detach")

    def use_ray(self, ray: RayCluster) -> None:
        """Point the hosts' configuration to another Ray cluster, and start it there unless it is running."""
        self.ray, is_running = ray, bool(ray.processes)
        config = yaml.safe_load((self.image / "machines.yaml").read_text())
        config["ray"]["address"] = self.ray_address
        for host in (self.head, *self.nodes):
            (host.disk / "machines.yaml").write_text(yaml.safe_dump(config))
            if not is_running:
                self._start_ray(host)

    def _start_ray(self, host: Host) -> None:
        number = self.ray.number
        ray = ["ray", "start", *RAY_OPTIONS, f"--node-ip-address={host.address}"]
        ray += [*BESIDE_OPTIONS, f"--temp-dir={host.home}/ray{number}"] if number else []
        if host is self.head:
            variables = ["RAY_gcs_storage=rocksdb", f"RAY_gcs_storage_path={host.home}/tables{number}"]
            if self.redis is not None:
                variables = [f"RAY_REDIS_ADDRESS={self.redis}", f"RAY_external_storage_namespace=city-{number}"]
            ray = [*variables, *ray, *HEAD_OPTIONS, f"--port={RAY_PORT + number}"]
        else:
            ray += [f"--address={self.ray_address}", f"--num-cpus={NODE_CPUS}"]
        again = 'while :; do "$@"; sleep 1; done'
        self.ray.processes.append(host.start("sh", "-c", again, "sh", *self.ray.prefix, *ray))

    def command(self, *arguments: str) -> list[str]:
        return [*self.ray.prefix, sys.executable, "-m", "actors.cli", *arguments, "--config", "machines.yaml"]

    def kittiwake(self, host: Host, *arguments: str) -> str:
        """Run a `kittiwake` command on a host, and return its output. Raises RuntimeError if it fails."""
        return host.run(*self.command(*arguments))

    def status(self) -> dict[str, Any]:
        """Return the cluster's status and its `risks`, more cheaply than a command. Raises KittiwakeError."""
        config = load_config(self.image / "machines.yaml")
        status = asyncio.run(read_status(msgspec.structs.replace(config, data_directory=f"{self.image}.cache")))
        return {**status, "risks": loss_risks(config, status)}


@contextlib.contextmanager
def install(
    work: Path,
    *,
    has_standby: bool = False,
    has_redis: bool = False,
    boots: bool = True,
    variables: Mapping[str, str] | None = None,
) -> Iterator[Site]:
    """Start the servers and, with `boots`, the hosts. The cluster itself is not started yet.

    Args:
        variables: Additions to the environment of PostgreSQL and HAProxy.
    """
    settings: dict[str, Any] = {"synchronous_standby_names": "*"} if has_standby else {}
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        postgres = enter(PostgresServer(BRIDGE_ADDRESS, variables=variables, **settings))
        standby = enter(PostgresServer(BRIDGE_ADDRESS, primary=postgres, **settings)) if has_standby else None
        redis = enter(redis_server(BRIDGE_ADDRESS)) if has_redis else None
        s3 = enter(s3_server(BRIDGE_ADDRESS))
        environment = _environment() | s3.environment
        head = Host("head", 10, work, environment)
        nodes = [Host(f"node{number}", 10 + number, work, environment) for number in (1, 2, 3)]
        site = Site(head, nodes, work / "image", postgres, standby, s3, redis)
        _make_image(site)
        for host in (head, *nodes) if boots else ():
            site.boot(host)
        (work / "haproxy.cfg").write_text(_balancer_configuration(nodes))
        balancer = [find_program("haproxy"), "-db", "-f", work / "haproxy.cfg"]
        with serving(balancer, (PUBLIC_ADDRESS, SDK_PORT), env={**os.environ, **(variables or {})}):
            yield site


def start_cluster(site: Site) -> None:
    first = site.nodes[0]
    site.password = site.kittiwake(first, "user", "add", USER, "--role", "operator").strip()
    wait_for_ray(site.nodes, timeout_s=COMMAND_S)
    site.kittiwake(first, "up", "--detach")


def missing_from_output(site: Site, ledger: Ledger) -> int:
    """Stop the cluster, verify the matched output, and count the acknowledged readings that it lacks."""
    first, *_, last = site.nodes
    site.kittiwake(first, "stop")
    site.kittiwake(last, "output", "verify")
    lines = site.kittiwake(last, "output", "tail", "-n", "10000000").splitlines()
    stored = {(row.get("source"), row.get("n")) for row in (json.loads(line)["attributes"] for line in lines)}
    return sum((name, n) not in stored for name, count in ledger.mark().items() for n in range(count))


def wait_for_ray(nodes: list[Host], address: str = "auto", timeout_s: float = START_S) -> None:
    deadline = time.monotonic() + timeout_s
    while _count_ray_nodes(nodes[0], address) <= len(nodes):
        if time.monotonic() > deadline:
            raise TimeoutError("not all machines have joined the Ray cluster")
        time.sleep(1)


def _count_ray_nodes(host: Host, address: str) -> int:
    try:
        return len(re.findall(r"^ 1 node_", host.run("ray", "status", f"--address={address}"), re.MULTILINE))
    except RuntimeError:
        return 0


def _environment() -> dict[str, str]:
    settings = re.findall(r"^(\w+)=(\S+)", (CONFIGS / "ray.env").read_text(), re.MULTILINE)
    programs = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
    return dict(settings) | {"PATH": programs}


def _make_image(site: Site) -> None:
    from actors.cli import main

    (site.image / ".ray").mkdir(parents=True)
    (site.image / ".ray/auth_token").write_text(secrets.token_hex(32))
    (site.image / "ray_bootstrap_config.yaml").write_text("{}")  # keeps Ray's head from asking for cloud metadata
    with contextlib.redirect_stderr(io.StringIO()):
        for arguments in ([PUBLIC_ADDRESS], ["--lanes"]):
            main(["tls", "new", *arguments, "--directory", str(site.image)], standalone_mode=False)
    config = yaml.safe_load((CONFIGS / "machines.yaml").read_text())
    url = site.postgres.new_database()
    if site.standby is not None:
        url = url.replace("@", "@{}:{},".format(*site.standby.address))
    config["store"] = {"url": url}
    config["ray"]["address"] = "auto"
    config["client_port"] |= {"advertise": f"{PUBLIC_ADDRESS}:{SDK_PORT}", "proxies": [BRIDGE_ADDRESS]}
    config["output"] |= {"path": f"s3://{site.s3.bucket}/matched", "endpoint": site.s3.endpoint}
    (site.image / "machines.yaml").write_text(yaml.safe_dump(config))


def _balancer_configuration(nodes: list[Host]) -> str:
    """Return the shipped HAProxy configuration with the nodes' addresses."""
    text = (CONFIGS / "haproxy.cfg").read_text().replace("bind :", f"bind {PUBLIC_ADDRESS}:")
    for example, node in zip(("10.0.0.11", "10.0.0.12", "10.0.0.13"), nodes, strict=True):
        text = text.replace(example, node.address)
    return text.replace("/etc/haproxy/", f"{CONFIGS}/").replace("maxconn 100000", "maxconn 9000")
