"""Keeps processes of different releases out of one cluster, because the messages between them may differ."""

import os
import socket
import sys
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING

from cluster.errors import KittiwakeError

if TYPE_CHECKING:
    from cluster.messages.documents import ClusterStatus

RELEASE = version("kittiwake")
"""Read at import, so that it names the loaded code even after another release is installed over it."""


class InstallationChanged(KittiwakeError):
    """A new Python process would not load the code that this process runs."""


def check_installed() -> None:
    """Raise InstallationChanged if a new Python process could not start, or would load another release."""
    if not os.path.exists(sys.executable):
        raise InstallationChanged(f"{sys.executable} has been deleted; install Kittiwake, and restart the broker")
    check_package("Kittiwake", RELEASE)


def check_package(name: str, loaded: str) -> None:
    """Raise InstallationChanged unless the version of a package that this process has loaded is still installed."""
    try:
        installed = version(name.lower())
    except PackageNotFoundError:
        installed = "no release"
    if installed != loaded:
        raise InstallationChanged(f"{name} {loaded} is running, but {installed} is installed now; restart the broker")


def release_of(status: ClusterStatus) -> str:
    """Return the release that a cluster runs. A single-process broker of 0.26 does not report it."""
    return str(status.get("coordinator", {}).get("release", "an earlier release"))


def check_release(of_cluster: str) -> None:
    """Raise KittiwakeError unless this process runs the cluster's release."""
    if of_cluster != RELEASE:
        raise KittiwakeError(
            f"Ray on {socket.gethostname()} runs Kittiwake {RELEASE}, but the cluster needs {of_cluster}: "
            "install that release there, or restart the cluster with the same release on all machines"
        )
