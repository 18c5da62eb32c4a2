"""Installs a cluster on test hosts with the commands and configuration files of "Run on several machines"."""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import re
import secrets
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import yaml

from actors.admin_client import read_status
from actors.monitoring.machine_loss import loss_risks
from bench.common.brokers import THIS_CHECKOUT, inside
from bench.common.servers import START_S, PostgresServer, S3Server, find_program, redis_server, s3_server, serving
from bench.machines.clients import SDK_PORT, USER
from bench.machines.hosts import BRIDGE_ADDRESS, PUBLIC_ADDRESS, Host
from cluster.config import load_config

CONFIGS = THIS_CHECKOUT / "configs"
RAY_PORT = 6379
NODE_CPUS = 8
"""The cores that each node reports to Ray. The hosts really share this machine's cores."""
HEAD_OPTIONS = ("--head", "--num-cpus=0", "--include-dashboard=false")
RAY_OPTIONS = ("--block", "--object-store-memory=80000000")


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
    redis: str
    password: str = ""

    def boot(self, host: Host) -> None:
        """Boot a host with an empty disk and start Ray, which is restarted whenever it exits, as systemd would."""
        host.boot(self.image)
        ray = ["ray", "start", *RAY_OPTIONS, f"--node-ip-address={host.address}"]
        if host is self.head:
            ray = ["env", f"RAY_REDIS_ADDRESS={self.redis}", "RAY_external_storage_namespace=city", *ray, *HEAD_OPTIONS]
        else:
            ray += [f"--address={self.head.address}:{RAY_PORT}", f"--num-cpus={NODE_CPUS}"]
        host.start("sh", "-c", 'while :; do "$@"; sleep 1; done', "sh", *ray)

    def kittiwake(self, host: Host, *arguments: str) -> str:
        """Run a `kittiwake` command on a host, and return its output. Raises RuntimeError if it fails."""
        return host.run(sys.executable, "-m", "actors.cli", *arguments, "--config", "machines.yaml")

    def status(self) -> dict[str, Any]:
        """Return the cluster's status and its `risks`, more cheaply than a command. Raises KittiwakeError."""
        config = load_config(self.image / "machines.yaml")
        status = asyncio.run(read_status(msgspec.structs.replace(config, data_directory=f"{self.image}.cache")))
        return {**status, "risks": loss_risks(config, status)}


@contextlib.contextmanager
def install(work: Path, *, has_standby: bool = False, boots: bool = True) -> Iterator[Site]:
    """Start the servers and, with `boots`, the hosts. The cluster itself is not started yet."""
    settings: dict[str, Any] = {"synchronous_standby_names": "*"} if has_standby else {}
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        postgres = enter(PostgresServer(BRIDGE_ADDRESS, **settings))
        standby = enter(PostgresServer(BRIDGE_ADDRESS, primary=postgres, **settings)) if has_standby else None
        redis, s3 = enter(redis_server(BRIDGE_ADDRESS)), enter(s3_server(BRIDGE_ADDRESS))
        environment = _environment() | s3.environment
        head = Host("head", 10, work, environment)
        nodes = [Host(f"node{number}", 10 + number, work, environment) for number in (1, 2, 3)]
        site = Site(head, nodes, work / "image", postgres, standby, s3, redis)
        _make_image(site)
        for host in (head, *nodes) if boots else ():
            site.boot(host)
        (work / "haproxy.cfg").write_text(_balancer_configuration(nodes))
        with serving([find_program("haproxy"), "-db", "-f", work / "haproxy.cfg"], (PUBLIC_ADDRESS, SDK_PORT)):
            yield site


def start_cluster(site: Site) -> None:
    first = site.nodes[0]
    site.password = site.kittiwake(first, "user", "add", USER, "--role", "operator").strip()
    wait_for_ray(site.nodes)
    site.kittiwake(first, "up", "--detach")


def wait_for_ray(nodes: list[Host]) -> None:
    deadline = time.monotonic() + START_S
    while _count_ray_nodes(nodes[0]) <= len(nodes):
        if time.monotonic() > deadline:
            raise TimeoutError("not all machines have joined the Ray cluster")
        time.sleep(1)


def _count_ray_nodes(host: Host) -> int:
    try:
        return len(re.findall(r"^ 1 node_", host.run("ray", "status"), re.MULTILINE))
    except RuntimeError:
        return 0


def _environment() -> dict[str, str]:
    settings = re.findall(r"^(\w+)=(\S+)", (CONFIGS / "ray.env").read_text(), re.MULTILINE)
    programs = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
    return dict(settings) | {"PATH": programs, "PYTHONPATH": inside(THIS_CHECKOUT)["env"]["PYTHONPATH"]}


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
    config["client_port"] |= {"advertise": f"{PUBLIC_ADDRESS}:{SDK_PORT}", "proxies": [BRIDGE_ADDRESS]}
    config["output"] |= {"path": f"s3://{site.s3.bucket}/matched", "endpoint": site.s3.endpoint}
    (site.image / "machines.yaml").write_text(yaml.safe_dump(config))


def _balancer_configuration(nodes: list[Host]) -> str:
    """Return the shipped HAProxy configuration with the nodes' addresses."""
    text = (CONFIGS / "haproxy.cfg").read_text().replace("bind :", f"bind {PUBLIC_ADDRESS}:")
    for example, node in zip(("10.0.0.11", "10.0.0.12", "10.0.0.13"), nodes, strict=True):
        text = text.replace(example, node.address)
    return text.replace("maxconn 100000", "maxconn 2000")
