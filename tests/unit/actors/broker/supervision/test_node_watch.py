"""The choice of a node for the first coordinator."""

import socket

from actors.broker.supervision.node_watch import reachable_node
from cluster.messages import Node
from tests.support.conversation import conversation


@conversation
async def test_the_first_coordinator_avoids_dead_and_full_nodes_that_ray_lists_as_alive():
    with socket.create_server(("127.0.0.1", 0)) as raylet, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        dead = Node("dead", *refusing.getsockname(), cpus=4, free=8)
        full = Node("full", *raylet.getsockname(), cpus=4, free=0)
        head = Node("head", *raylet.getsockname(), cpus=4, free=8, is_head=True)
        usable = Node("usable", *raylet.getsockname(), cpus=4, free=1)
        assert await reachable_node([dead, full, head, usable]) == "usable"
        assert await reachable_node([dead, full, head]) == "head"
        assert await reachable_node([dead, full]) is None
