"""Ray clusters of several nodes on this machine, for clusters with `ray.address`."""

import contextlib
from collections.abc import Iterator
from typing import Any

from actors.broker.startup.local_ray import without_dashboard
from actors.launch import prepare_environment


@contextlib.contextmanager
def ray_cluster(head_cpus: int, workers: int) -> Iterator[Any]:
    """Run a Ray cluster on this machine: a head, and `workers` nodes with one CPU each."""
    prepare_environment()
    from ray.cluster_utils import Cluster

    with without_dashboard():
        cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": head_cpus, "include_dashboard": False})
    try:
        for _ in range(workers):
            cluster.add_node(num_cpus=1)
        yield cluster
    finally:
        cluster.shutdown()


def raylet_of(node: Any) -> int:
    """Return the pid of a node's raylet."""
    (process,) = node.all_processes["raylet"]
    return int(process.process.pid)
