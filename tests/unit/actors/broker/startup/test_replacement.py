"""The plan of `kittiwake up --replace`: which process runs on which node of the new Ray."""

from collections import Counter

import pytest

from actors.broker.startup.replacement import NoCapacity, place_processes
from cluster.config import config_from
from cluster.coordinator.stored_state import BY_REQUEST, StoredState
from cluster.coordinator.target import target_of
from cluster.messages import DATA_LAYERS, Member, Node
from cluster.view import first_view


def placed(free, silent="", **state):
    """Place a cluster that has grown to two slices per layer. `free` has the capacity of each node."""
    slices = [(layer, slot) for layer in DATA_LAYERS for slot in range(2)]
    view = first_view([Member(*one, number, "old", 1) for number, one in enumerate(slices, 1)], 1)
    stored = StoredState(view.epoch, view.install(), incarnation=len(slices), **state)
    stored.want(target_of(view))
    config = config_from({"ray": {"address": "auto", "lane_host": "127.0.0.1"}})
    nodes = [Node(name, name, 1, count, count, answered=name != silent) for name, count in free.items()]
    return Counter(place_processes(config, stored, nodes))


def test_the_running_sizes_and_the_coordinator_are_placed_within_each_nodes_capacity():
    assert placed({"a": 9, "b": 8}) == {"a": 5, "b": 4}
    assert placed({"head": 0, "a": 2, "b": 7}) == {"a": 2, "b": 7}


def test_slices_that_share_a_process_need_only_one():
    processes = {number: f"worker-{number % 2}" for number in range(1, 9)}
    assert placed({"a": 3}, processes=processes, workers_by=BY_REQUEST) == {"a": 3}


def test_a_silent_node_has_no_capacity():
    with pytest.raises(NoCapacity, match="8 of 9 processes"):
        placed({"a": 8, "b": 8}, silent="b")
    with pytest.raises(NoCapacity, match="no reachable node"):
        placed({"b": 9}, silent="b")
