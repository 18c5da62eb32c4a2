"""A whole cluster in one process, for tests without Ray or sockets.

Files:

    local_cluster    `LocalCluster`, for application tests: connect clients, change users, scale
    sockets          its loopback ports for SDK and MQTT clients
    users            loads the users of a local cluster
    assembly         the cluster's state machines and lanes, driven by `LocalCluster` or the simulator
    session_disk     an in-memory model of a connection point's session store
    matched_disk     an in-memory model of the matched output's logs
"""

from cluster.testing.local_cluster import LocalCluster

__all__ = ["LocalCluster"]
