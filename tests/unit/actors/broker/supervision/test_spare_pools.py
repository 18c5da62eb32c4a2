"""Spare processes per machine, and the probes that report the machines, with Ray mocked."""

import asyncio
import socket
import threading

from actors.broker.supervision import node_watch, spares
from actors.broker.supervision.node_watch import NodeWatch
from actors.broker.supervision.spare_pools import SparePools
from actors.broker.supervision.spares import node_of
from cluster.messages import Node
from tests.support.conversation import conversation
from tests.unit.actors.broker.supervision.spares_support import Actor, Ray, _until


def pools_of(ray, kill=None):
    return SparePools(0, 1, lambda name, node: ray.make(name), kill or ray.killed.append, lambda: True)


@conversation
async def test_each_machine_keeps_its_own_spares(monkeypatch):
    monkeypatch.setattr(spares, "REFILL_S", 0.0)
    ray = Ray()
    pools = pools_of(ray)
    left = Actor()
    pools.begin([("spare-0-1@b", left)])
    pools.resize({"a": 2, "b": 1})
    await _until(lambda: (pools.on("a"), pools.on("b")) == (2, 1))
    assert [node_of(name) for name in ray.made] == ["a", "a"]
    assert pools.take("c") is None
    pools.resize({"a": 1})
    assert pools.take("b") is None
    await _until(lambda: len(ray.killed) == 2)
    assert left in ray.killed
    pools.resize({"a": 1, "b": 1})
    await _until(lambda: pools.on("b") == 1)
    assert node_of(pools.take("b")[0]) == "b"
    assert len(set(ray.made)) == len(ray.made)
    await pools.close()


@conversation
async def test_kills_that_hang_on_a_silent_machine_delay_no_start(monkeypatch):
    monkeypatch.setattr(spares, "REFILL_S", 0.0)
    ray, answers = Ray(), threading.Event()
    pools = pools_of(ray, lambda actor: answers.wait())
    pools.begin([(f"spare-0-{number}@b", Actor()) for number in range(40)])
    await _until(lambda: pools.on("b") == 40)
    pools.resize({"a": 1})
    await _until(lambda: pools.on("a") == 1)
    answers.set()
    await pools.close()


@conversation
async def test_probes_distinguish_a_running_node_from_one_that_has_ended(monkeypatch):
    monkeypatch.setattr(node_watch, "PROBE_S", 0.01)
    with socket.create_server(("127.0.0.1", 0), backlog=4096) as running, socket.socket() as ended:
        ended.bind(("127.0.0.1", 0))
        nodes = [Node(name, *one.getsockname(), 1, 1) for name, one in (("a", running), ("b", ended))]
        watch = NodeWatch(lambda: nodes, pools_of(Ray()))
        reports = asyncio.Queue()
        reports.put_nowait(await watch.first_report())
        watch.begin(reports.put_nowait, dict)
        answers = {}
        while len(answers) < 2:
            answers |= {node.id: node.answered for node in (await reports.get()).nodes if node.answered is not None}
        watch.close()
    assert answers == {"a": True, "b": False}


@conversation
async def test_the_launchers_processes_wait_on_their_machines_until_they_are_taken():
    ray, first = Ray(), [("spare-x-0@a", Actor()), ("spare-x-1@b", Actor())]
    pools = SparePools(0, 1, lambda name, node: ray.make(name), ray.killed.append, lambda: False, first)
    pools.begin()
    pools.resize({"a": 0, "b": 0})
    assert (pools.on("a"), pools.take("b"), pools.take("b")) == (1, first[1], None)
    await pools.close()
    assert ray.killed == [first[0][1]]


@conversation
async def test_expected_workers_get_spares_on_their_machines_whatever_the_pools_sizes():
    ray = Ray()
    pools = pools_of(ray)
    pools.begin()
    pools.resize({"a": 0, "b": 0})
    pools.expect({"a": 2, "gone": 1})
    await _until(lambda: pools.on("a") == 2)
    pools.resize({"a": 0, "b": 0})
    assert (pools.on("a"), [node_of(name) for name in ray.made]) == (2, ["a", "a"])
    pools.expect({"": 1})
    await _until(lambda: pools.extra == 1)
    await pools.close()
