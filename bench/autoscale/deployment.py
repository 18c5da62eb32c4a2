"""Starts the measured cluster with `kittiwake up`, on this machine or on three test hosts behind HAProxy."""

import contextlib
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import yaml

from actors.broker.storage.users_file import write_users
from bench.autoscale.case import CALIBRATION, Case
from bench.autoscale.sdk_fleet import CLIENT_FILTERS
from bench.common.brokers import command_process
from bench.common.certificates import certificates
from bench.common.process import free_ports
from bench.machines.hosts import COMMAND_S, PUBLIC_ADDRESS, add_public_address
from bench.machines.site import install, wait_for_ray
from bench.overload.mqtt.network import Address
from bench.sweep.devices import CONDITIONS
from bench.sweep.logins import SECRET, USERS
from bench.sweep.store import share_clock

CREDENTIALS = "fleet", SECRET
PORTS = 40
"""The free ports from each configured one on."""


class Deployment(NamedTuple):
    mqtt: Address
    sdk: Address
    config: Path


def _write_users(folder: Path) -> None:
    """Write the one user. Its quotas would otherwise refuse the heavy filters, or spread them over minutes."""
    role = {"publish": "all", "receive": "all", "limits": {"subscriptions": None, "filter_ms_per_s": None}}
    write_users(folder / "users.yaml", yaml.safe_dump(USERS | {"roles": {"all": role}}))


def settings(case: Case) -> dict[str, Any]:
    """Return the production load's settings. The web and metrics servers are off, because they run in real time."""
    sections: dict[str, Any] = {
        "users": "users.yaml",
        "conditions": CONDITIONS,
        "output": {"path": "output", "all": True},
        "metrics": {"enabled": False},
        "web": {"enabled": False},
    }
    if case.sdk:
        sections["client_limits"] = {"subscriptions": CLIENT_FILTERS}
    if case.shape == CALIBRATION:
        return sections | {"processes": {"placement": "shared"}}
    return sections | {"autoscaler": case.policy}


@contextlib.asynccontextmanager
async def one_machine(case: Case, folder: Path, log: Path) -> AsyncIterator[Deployment]:
    log.touch()
    (folder / "stderr").symlink_to(log)
    _write_users(folder)
    port, authority = free_ports(2 * PORTS), None
    sections = settings(case) | {"client_port": {"port": port}, "mqtt": {"port": port + PORTS}}
    if not case.plain:
        files, authority = certificates(str(folder))
        sections["client_port"]["tls"] = msgspec.to_builtins(files)
    async with command_process("up", str(folder), Path(case.checkout), **sections):
        mqtt, sdk = (Address(one, authority, credentials=CREDENTIALS) for one in (port + PORTS, port))
        yield Deployment(mqtt, sdk, folder / "config.yaml")


@contextlib.asynccontextmanager
async def three_hosts(case: Case, folder: Path, log: Path, slowed: Mapping[str, str]) -> AsyncIterator[Deployment]:
    """Start one worker on a cluster of test hosts, with PostgreSQL and S3. The caller must have called `isolate`.

    Args:
        slowed: The variables that put PostgreSQL and HAProxy into slowed time. They end leases and time health checks.
    """
    add_public_address()
    share_clock()
    with install(folder, boots=False, variables=slowed) as site:
        site.ray.checkout, path = Path(case.checkout), site.image / "machines.yaml"
        document = yaml.safe_load(path.read_text())
        document |= settings(case) | {"output": document["output"] | {"all": True}, "layers": {}}
        path.write_text(yaml.safe_dump(document))
        _write_users(site.image)
        _, authority = certificates(str(site.image))  # the clients expect the name localhost
        for host in (site.head, *site.nodes):
            site.boot(host)
        wait_for_ray(site.nodes, timeout_s=COMMAND_S)
        try:
            site.kittiwake(site.nodes[0], "up", "--detach")
            site.kittiwake(site.nodes[0], "scale", "workers=1")  # with a store, each slice starts in its own process
            (own := site.image / "watcher.yaml").write_text(yaml.safe_dump(document | {"data_directory": "watcher"}))
            ports = (document[section]["port"] for section in ("mqtt", "client_port"))
            mqtt, sdk = (Address(port, authority, PUBLIC_ADDRESS, CREDENTIALS) for port in ports)
            yield Deployment(mqtt, sdk, own)
        finally:
            logs = sorted(folder.glob("node*.disk/**/session_2*/logs/worker-*.err"))
            log.write_bytes(b"".join(one.read_bytes() for one in logs))
            for host in (site.head, *site.nodes):
                host.destroy()
