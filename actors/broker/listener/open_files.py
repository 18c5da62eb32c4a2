"""Raises the open-file limit, which caps the number of clients of a connection point."""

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
    highest = trial = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    while soft < highest:  # a binary search, because macOS has another limit below the hard limit
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (trial, hard))
            soft = trial
        except ValueError, OSError:
            highest = trial - 1
        trial = (soft + highest + 1) // 2
    return soft


def possible_connections(wanted: int) -> int:
    """Raise the open-file limit, at least for `wanted` connections, and return how many connections it allows."""
    files = allow_open_files(max(wanted + RESERVED, MOST))
    return files - min(RESERVED, files // 4)


def fit_to_open_files(config: Config) -> Config:
    """Raise the open-file limit, and return the configuration with `client_limits.connections` capped to that limit.

    With the cap, an excess client is rejected with a reason, and cannot use up a descriptor that a lane or a durable
    session needs.
    """
    wanted = config.client_limits.connections
    fitting = min(wanted, possible_connections(wanted))
    return replace(config, client_limits=replace(config.client_limits, connections=fitting))
