"""Adds a cluster's links to its health verdict. They are separate processes, which the coordinator does not know."""

from collections.abc import Iterable
from pathlib import Path

import msgspec

from actors.broker.edge.control import SOCKET_FILE, NoUplink, uplink_report
from actors.broker.startup.run_files import links
from cluster.errors import KittiwakeError
from cluster.health.verdict import Flow, faults_in, faults_of
from cluster.helpers.files import exists
from cluster.messages.documents import ClusterStatus


def links_directory() -> Path:
    """Return the folder that holds the data directories of links by default."""
    return links().with_name("links")


def link_flows(status: ClusterStatus) -> list[Flow]:
    """Return the flows of a cluster's links that run here with the default directory. Blocks."""
    flows: list[Flow] = []
    for socket in sorted(links_directory().glob(f"{status.get('id')}-*/{SOCKET_FILE}")):
        try:
            flows += uplink_report(socket.parent).flows("link")
        except NoUplink:
            problem = f"it has crashed or was killed; start it again, or delete {socket} if it is not needed"
            if exists(socket):  # a clean stop deletes it
                flows.append(Flow("link", socket.parent.name, problems=[problem]))
        except KittiwakeError as error:
            flows.append(Flow("link", socket.parent.name, problems=[str(error)]))
    return flows


def with_link_faults(status: ClusterStatus, flows: Iterable[Flow] | None = None) -> ClusterStatus:
    """Return a status document whose verdict includes the links. Blocks, unless their `flows` are given."""
    flows = link_flows(status) if flows is None else flows
    return {**status, "health": msgspec.to_builtins([*faults_in(status), *faults_of(flows)])}
