"""Starts the benchmark's cluster with `kittiwake up`, on this machine or on test hosts behind HAProxy."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import yaml

from actors.clients.admin_client import open_admin
from actors.storage.users_file import write_users
from bench.common.brokers import THIS_CHECKOUT, command_process
from bench.common.certificates import certificates
from bench.common.process import free_ports
from bench.common.servers import LOOPBACK
from bench.machines.hosts import PUBLIC_ADDRESS, add_public_address
from bench.machines.site import Site, install, wait_for_ray
from cluster.admin import Admin
from cluster.config import load_config
from cluster.users.secrets import stored_secret

SILENT_S = 30
POWER, HIGH_POWER_W = "ENERGY.Power", 1500
"""The condition watches the devices that report this attribute, and the sink receives its high values."""


@dataclass
class Deployment:
    admin: Admin
    host: str
    port: int
    credentials: tuple[str, str]
    tls: ssl.SSLContext | None
    site: Site | None = None
    """The test hosts. The last node has not booted yet."""


def settings(webhook: str, policy: Path | None, is_production: bool) -> dict[str, Any]:
    sections: dict[str, Any] = {
        "autoscaler": policy and str(policy.resolve()),
        "users": "users.yaml",
        "web": {"port": 0},
        "conditions": {"quiet": f"exists {POWER} then silent {SILENT_S}s per topic"},
        "sinks": {"hook": {"filter": f"exists condition or {POWER} > {HIGH_POWER_W}", "webhook": {"url": webhook}}},
        # The throttle must not block the other layers, and it stretches an overloaded turn to seconds.
        "processes": {"placement": "separate"},
        "timing": {"role_lost_ms": 15_000},
        "folding": {"grace_ms": 2000},  # the default, which would otherwise grow with role_lost_ms
    }
    if is_production:
        sections["output"] = {"path": "output", "all": True}
        sections["folding"]["divide_keys"] = 1  # the throttled fleet stands for a much larger one
    return sections


def _add_user(folder: Path) -> tuple[str, str]:
    secret = secrets.token_urlsafe(32)
    role, user = {"publish": "all", "receive": "all"}, {"role": "fleet", "secrets": [str(stored_secret(secret))]}
    write_users(folder / "users.yaml", yaml.safe_dump({"roles": {"fleet": role}, "users": {"fleet": user}}))
    return "fleet", secret


@contextlib.asynccontextmanager
async def one_machine(folder: Path, sections: dict[str, Any], has_tls: bool) -> AsyncIterator[Deployment]:
    folder.mkdir()
    port, credentials, tls = free_ports(40), _add_user(folder), None
    sections = sections | {"client_port": {"port": port}, "mqtt": {"port": port + 20}}
    if has_tls:
        files, authority = certificates(str(folder))
        sections["client_port"]["tls"], tls = msgspec.to_builtins(files), ssl.create_default_context(cafile=authority)
        tls.check_hostname = False  # the certificate names localhost, and the fleet connects by address
    async with command_process("up", str(folder), THIS_CHECKOUT, **sections):
        yield Deployment(open_admin(load_config(folder / "config.yaml")), LOOPBACK, port + 20, credentials, tls)


@contextlib.asynccontextmanager
async def three_machines(folder: Path, sections: dict[str, Any], has_tls: bool) -> AsyncIterator[Deployment]:
    """Start the cluster on two of three nodes. The caller must have called `isolate`."""
    folder.mkdir()
    add_public_address()
    with install(folder, boots=False) as site:
        path, nodes, credentials = site.image / "machines.yaml", site.nodes[:-1], _add_user(site.image)
        document = yaml.safe_load(path.read_text()) | sections
        del document["layers"], document["output"]
        port = document["mqtt"]["port"]
        if not has_tls:  # the SDK port keeps TLS, because the sink sends no secret to another machine without it
            plain = {"host": document["client_port"]["host"], "port": port, "insecure": "no-tls"}
            document["mqtt"] = {"port": None, "listeners": [plain]}
        path.write_text(yaml.safe_dump(document))
        for host in (site.head, *nodes):
            site.boot(host)
        wait_for_ray(nodes)
        await asyncio.to_thread(site.kittiwake, nodes[0], "up", "--detach")
        try:
            admin = open_admin(msgspec.structs.replace(load_config(path), data_directory=str(folder / "admin")))
            tls = ssl.create_default_context(cafile=site.image / "ca.pem") if has_tls else None
            yield Deployment(admin, PUBLIC_ADDRESS, port, credentials, tls, site)
        finally:
            await asyncio.to_thread(site.kittiwake, nodes[0], "stop")
