"""Raises the open-file limit, which caps the number of clients of a connection point."""

from __future__ import annotations

import contextlib
import resource

from msgspec.structs import replace

from cluster.config import Config

MOST = 1 << 20
"""The highest limit that Linux allows by default."""
RESERVED = 1024
"""File descriptors reserved for peer links, data files and rejected connections; at most a quarter of the limit."""


def allow_open_files(wanted: int = MOST) -> int:
    """Raise this process's open-file limit towards `wanted`, as far as the system allows, and return the limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return wanted
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if soft < wanted:
        with contextlib.suppress(ValueError, OSError):  # macOS has another limit below the hard limit
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            soft = wanted
    return soft


def fit_to_open_files(config: Config) -> Config:
    """Raise the open-file limit for `client_limits.connections`, and return the configuration capped to that limit.

    With the cap, an excess client is rejected with a reason, and cannot use up a descriptor that a lane or a durable
    session needs.
    """
    connections = config.client_limits.connections
    soft = allow_open_files(connections + RESERVED)
    fitting = min(connections, soft - min(RESERVED, soft // 4))
    return replace(config, client_limits=replace(config.client_limits, connections=fitting))
