"""The simulators run on the state machines' deadlines, no timer is earlier than its deadline, and mutants are found."""

import asyncio
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.endpoints.mqtt_clients import MqttClients
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.rules.runner import RuleRunner
from cluster.coordinator.watcher import SliceWatcher
from cluster.helpers.deadlines import NO_DEADLINE, TICK_MS
from cluster.membership.member import SliceMember
from cluster.messages import COORDINATOR_PEER, MATCHER, ClientConnected, Peer
from cluster.mqtt.packets import Properties, PublishPacket
from cluster.testing.local_cluster import LocalCluster
from tests.sim import run
from tests.sim.combined import scenario as combined
from tests.sim.deadlines import checking, sleeping
from tests.sim.edge import scenario as edge
from tests.sim.plan import SCENARIOS
from tests.support.conversation import simulated_runner
from tests.support.mqtt.scripted import Scripted
from tests.support.mqtt.world import MqttWorld

RUNS = {
    **{f"swarm-{seed}": partial(combined.play, seed) for seed in range(8)},
    **{name: partial(run.play, seed, name) for seed, name in enumerate(list(SCENARIOS)[:6])},
    "edge": partial(edge.play, 0),
}


@pytest.mark.full(after=3)
@pytest.mark.parametrize("name", RUNS)
def test_all_promises_hold_if_ticks_come_only_at_deadlines(name):
    with sleeping():
        assert RUNS[name]().failure is None


@pytest.mark.full(after=3)
@pytest.mark.parametrize("name", RUNS)
def test_a_tick_before_the_deadline_has_no_effect(name):
    with checking() as findings:
        assert RUNS[name]().failure is None
    assert findings.effects == []


class QuietWorld(MqttWorld):
    """Time passes only while nothing else can happen, and the scenario begins between two beats."""

    def __init__(self):
        super().__init__(0, [])
        self.rng = SimpleNamespace(random=lambda: 0.5, choice=lambda moves: moves[0])
        self.hung = None
        self.wait(1.15)
        self.peer = self.assembly.connection_points()[0]
        self.point = self.assembly.roles[self.peer].machine

    def _tick(self):
        self.now_ms += TICK_MS
        for peer in (COORDINATOR_PEER, *self.assembly.roles):
            if peer != self.hung:
                self.assembly.tick(peer)

    def ms_until(self, condition):
        began_ms = self.now_ms
        self.run_until(condition)
        return self.now_ms - began_ms


def keep_alive():
    world = QuietWorld()
    device = Scripted(world, "device", keep_alive=1)
    return world.ms_until(lambda: device.socket is None)


def login_timeout():
    world = QuietWorld()
    world.assembly.feed(world.peer, ClientConnected(1, "127.0.0.1", ""))
    return world.ms_until(lambda: not world.point.parts.table.connections)


def retained_message():
    world = QuietWorld()
    expiring = Properties(message_expiry_interval=2)
    Scripted(world, "device").say(PublishPacket("door", b"open", retain=True, properties=expiring))
    return world.ms_until(lambda: world.point.gauges()["valid_expired"])


def hung_slice():
    world = QuietWorld()
    world.hung = Peer(MATCHER, 0)
    shared = world.assembly.coordinator._shared
    silent_ms, incarnation = world.now_ms - shared.records[world.hung].heard_ms, world.assembly.incarnations[world.hung]
    return silent_ms + world.ms_until(lambda: world.assembly.incarnations.get(world.hung) != incarnation)


def silent_device():
    async def story():
        async with LocalCluster() as cluster, cluster.connect() as client:
            subscription = await client.subscribe("exists n", per="device", silent=2)
            await asyncio.sleep(3.17)
            await client.publish({"n": 1, "device": "a"})
            began_s = asyncio.get_running_loop().time()
            await anext(subscription)
            return round(1000 * (asyncio.get_running_loop().time() - began_s), -1)

    with simulated_runner() as runner:
        return runner.run(story())


TIMERS = {
    keep_alive: MqttClients,
    login_timeout: Connections,
    retained_message: RetainedService,
    hung_slice: SliceWatcher,
    silent_device: RuleRunner,
}
"""Scenarios that return after how many milliseconds a timer has fired, each with the part that has the deadline."""


@pytest.mark.parametrize("scenario", TIMERS, ids=lambda one: one.__name__)
def test_a_timer_fires_as_punctually_as_with_all_ticks_unless_its_deadline_is_omitted(scenario):
    def fired_ms(mutant):
        with mutant, sleeping():
            return scenario()

    with checking() as findings:
        punctual_ms = scenario()
    assert findings.effects == []
    assert fired_ms(nullcontext()) == punctual_ms
    assert fired_ms(patch.object(TIMERS[scenario], "deadline_ms", lambda _: NO_DEADLINE)) > punctual_ms + TICK_MS


@pytest.mark.parametrize("scenario", [keep_alive, login_timeout, silent_device], ids=lambda one: one.__name__)
def test_the_check_finds_an_omitted_deadline(scenario):
    with patch.object(TIMERS[scenario], "deadline_ms", lambda _: NO_DEADLINE), checking() as findings:
        scenario()
    assert findings.effects


def test_a_slice_that_gets_one_message_a_second_needs_four_ticks_at_most():
    with sleeping():
        world = QuietWorld()
        device, watcher = Scripted(world, "device"), Scripted(world, "watcher", 0, "door")
        world.wait(2)
        with patch.object(SliceMember, "_tick", autospec=True, side_effect=SliceMember._tick) as tick:
            for _ in range(10):
                device.say(PublishPacket("door", b"open"))
                world.wait(1)
    assert len(watcher.messages()) == 10
    ticked = [call.args[0].peer for call in tick.call_args_list]
    assert max(map(ticked.count, world.assembly.roles)) <= 40
