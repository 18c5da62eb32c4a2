"""Extracts the addresses at which clients reach a cluster from its status document."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cluster.config import Config


def client_addresses(config: Config, status: Mapping[str, Any]) -> list[str]:
    """Return each `host:port` for SDK clients: the advertised one, or else those of the connection points."""
    advertised = config.client_port.advertise
    return member_addresses(status, "client_address") if advertised is None else [advertised]


def member_addresses(status: Mapping[str, Any], key: str) -> list[str]:
    """Return the members' addresses of one kind, without the duplicates that shared ports cause."""
    return list(dict.fromkeys(row[key] for row in status.get("members", []) if row.get(key)))
