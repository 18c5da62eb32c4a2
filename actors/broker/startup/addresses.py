"""Extracts the addresses at which clients reach a cluster from its status document."""

from collections.abc import Mapping
from typing import Any

from cluster.config import Config


def client_addresses(config: Config, status: Mapping[str, Any], *, per_slice: bool = False) -> list[str]:
    """Return each `host:port` for SDK clients: the advertised one, or else those of the connection points."""
    advertised = config.client_port.advertise
    return member_addresses(status, "client_address", per_slice=per_slice) if advertised is None else [advertised]


def member_addresses(status: Mapping[str, Any], key: str, *, per_slice: bool = False) -> list[str]:
    """Return the members' addresses of one kind, which with shared ports is one per machine.

    Args:
        per_slice: Add the own addresses of each machine's further connection points.
    """
    addresses: dict[str, None] = {}  # an ordered set
    for row in status.get("members", []):
        if address := row.get(f"shared_{key}") or row.get(key):
            addresses[row[key] if per_slice and address in addresses else address] = None
    return list(addresses)
