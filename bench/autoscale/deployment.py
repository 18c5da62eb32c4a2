"""Starts the measured cluster with `kittiwake up`."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import yaml

from actors.storage.users_file import write_users
from bench.autoscale.case import CALIBRATION, Case
from bench.common.brokers import command_process
from bench.common.certificates import certificates
from bench.common.process import free_ports
from bench.overload.mqtt.network import Address
from bench.sweep.devices import CONDITIONS, SECRET, USERS

CREDENTIALS = "fleet", SECRET
PORTS = 40
"""The free ports from each configured one on."""


class Deployment(NamedTuple):
    mqtt: Address
    sdk: Address
    config: Path


def settings(case: Case) -> dict[str, Any]:
    """Return the production load's settings. The web and metrics servers are off, because they run in real time."""
    sections: dict[str, Any] = {
        "users": "users.yaml",
        "conditions": CONDITIONS,
        "output": {"path": "output", "all": True},
        "metrics": {"enabled": False},
        "web": {"enabled": False},
    }
    if case.shape == CALIBRATION:
        return sections | {"processes": {"placement": "shared"}}
    return sections | {"autoscaler": case.policy}


@contextlib.asynccontextmanager
async def one_machine(case: Case, folder: Path) -> AsyncIterator[Deployment]:
    write_users(folder / "users.yaml", yaml.safe_dump(USERS))
    port, authority = free_ports(2 * PORTS), None
    sections = settings(case) | {"client_port": {"port": port}, "mqtt": {"port": port + PORTS}}
    if not case.plain:
        files, authority = certificates(str(folder))
        sections["client_port"]["tls"] = msgspec.to_builtins(files)
    async with command_process("up", str(folder), Path(case.checkout), **sections):
        mqtt, sdk = (Address(one, authority, credentials=CREDENTIALS) for one in (port + PORTS, port))
        yield Deployment(mqtt, sdk, folder / "config.yaml")
