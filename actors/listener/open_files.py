"""The limit of open files, which bounds a connection point's clients: each connection takes one."""

from __future__ import annotations

import contextlib
import resource

from msgspec.structs import replace

from cluster.config import Config

MOST = 1 << 20
"""The highest limit that Linux allows by default."""
RESERVED = 1024
"""Files kept for lanes, the data directory and connections that are being refused; a quarter of a lower limit."""


def allow_open_files(wanted: int = MOST) -> int:
    """Raise this process's limit of open files to `wanted`, as far as the system allows; return the limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return wanted
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if soft < wanted:
        with contextlib.suppress(ValueError, OSError):  # macOS has a further limit, below the hard one
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            soft = wanted
    return soft


def fit_to_open_files(config: Config) -> Config:
    """Raise this process's limit of open files as far as `client_limits.connections` needs and the system allows.

    Returns the configuration with no more connections than fit. So one client too many is refused with the reason,
    and does not take the file that a lane or a durable session needs.
    """
    connections = config.client_limits.connections
    soft = allow_open_files(connections + RESERVED)
    fitting = min(connections, soft - min(RESERVED, soft // 4))
    return replace(config, client_limits=replace(config.client_limits, connections=fitting))
