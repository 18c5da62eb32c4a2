"""Keeps processes of different releases out of one cluster, because the messages between them may differ."""

from __future__ import annotations

import socket
from importlib.metadata import PackageNotFoundError, version

from cluster.errors import KittiwakeError

RELEASE = version("kittiwake")
"""Read at import, so that it names the loaded code even after another release is installed over it."""


def check_installed() -> None:
    """Raise KittiwakeError if a new Python process would load another release than this process has."""
    try:
        installed = version("kittiwake")
    except PackageNotFoundError:
        installed = "no release"
    if installed != RELEASE:
        raise KittiwakeError(f"Kittiwake {RELEASE} is running, but {installed} is installed now; restart the broker")


def check_release(of_cluster: str) -> None:
    """Raise KittiwakeError unless this process runs the cluster's release."""
    if of_cluster != RELEASE:
        raise KittiwakeError(
            f"Ray on {socket.gethostname()} runs Kittiwake {RELEASE}, but the cluster needs {of_cluster}: "
            "install that release there, or restart the cluster with the same release on all machines"
        )
