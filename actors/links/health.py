"""Adds a cluster's links to its health verdict. They are separate processes, which the coordinator does not know."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from actors.edge.control import SOCKET_FILE, NoUplink, uplink_report
from actors.startup.run_files import links
from cluster.errors import KittiwakeError
from cluster.health import Flow, faults_in, faults_of


def links_directory() -> Path:
    """Return the folder that holds the data directories of links by default."""
    return links().with_name("links")


def with_link_faults(status: Mapping[str, Any]) -> dict[str, Any]:
    """Return a status document whose verdict includes the links that run here with the default directory. Blocks."""
    flows: list[Flow] = []
    for socket in sorted(links_directory().glob(f"{status.get('id')}-*/{SOCKET_FILE}")):
        try:
            flows += uplink_report(socket.parent).flows("link")
        except NoUplink:
            problem = f"it has crashed or was killed; start it again, or delete {socket} if it is not needed"
            if socket.exists():  # a clean stop deletes it
                flows.append(Flow("link", socket.parent.name, problems=[problem]))
        except KittiwakeError as error:
            flows.append(Flow("link", socket.parent.name, problems=[str(error)]))
    return {**status, "health": msgspec.to_builtins([*faults_in(status), *faults_of(flows)])}
