"""A drain moves everything off a machine under load, whatever fails meanwhile, and loses nothing."""

import asyncio
import contextlib
import json
import re
from collections import Counter

import msgspec
import pytest
from click.testing import CliRunner

import actors.tools.commands.drain
import cluster.admin
import cluster.testing.assembly
from actors.broker.supervision import draining
from actors.broker.supervision.growing import Growth
from actors.cli import main
from actors.tools.commands.status import machine_lines
from autoscaler.decision import Decision
from autoscaler.inputs.signals import NodeSignals
from autoscaler.nodes import Demand
from cluster.config import Config, Layers, RaySettings, StoreSettings, Transitions
from cluster.connection_point.migration.client_moves import ClientMoves
from cluster.coordinator.machine import Coordinator
from cluster.errors import KittiwakeError
from cluster.messages import COORDINATOR_PEER, Node, Nodes, OperatorRequest, Persist, Send, Spawn, Tick, Witnesses
from cluster.testing import LocalCluster
from tests.support.autoscaling import policy, seen
from tests.support.clients.cli import without_name
from tests.support.cluster.crashes import crash_peer, restart_coordinator_of
from tests.support.conversation import conversation
from tests.support.selection import slow
from tests.support.waiting import deadline

SIZES = {"connection_point": 3, "access_point": 2, "matcher": 4, "exit_point": 2}
STEP_MS = 100
DELIVER = cluster.testing.assembly.Assembly.deliver
DEFAULTS = Transitions()


class Site(LocalCluster):
    """A cluster with a store on the machines a, b and c, with a simulated clock. The coordinator starts on a."""

    def __init__(self, monkeypatch, names="abc", *, capacity=20, store=True, transitions=DEFAULTS):
        layers = Layers(connection_points=3, access_points=2, matchers=2, matcher_copies=2, exit_points=2)
        url = "postgresql:///test" if store else None
        settings = {"store": StoreSettings(url=url), "ray": RaySettings(cpus_per_role=1)}
        self.config = Config(layers=layers, transitions=transitions, **settings)
        super().__init__(config=self.config)
        self.capacity = dict.fromkeys(names, capacity)
        self.local, self.dead, self.placed = "a", set(), {}
        self.now_ms, self.writes = 1000, 0
        self.fault = None
        """(n, function): the function is called after the first delivery that follows the coordinator's nth write."""
        site = self

        class Placing(Coordinator):
            def start(self, *arguments):
                self.handle(site.nodes())
                self.handle(site.nodes())
                return site.noted(super().start(*arguments))

            def handle(self, event):
                return site.noted(super().handle(event))

        def deliver(assembly, *lane):
            DELIVER(assembly, *lane)
            if self.fault is not None and self.writes >= self.fault[0]:
                (_, strike), self.fault = self.fault, None
                strike()

        monkeypatch.setattr(cluster.testing.assembly.Assembly, "deliver", deliver)
        monkeypatch.setattr(cluster.testing.assembly, "Coordinator", Placing)
        monkeypatch.setattr(cluster.admin, "DRAIN_POLL_S", 0.002)

    def noted(self, instructions):
        self.placed |= {one.incarnation: one.node for one in instructions if isinstance(one, Spawn)}
        self.writes += sum(isinstance(one, Persist) for one in instructions)
        # Only the shell's fence reads Witnesses, and the in-process cluster has no shells.
        return [one for one in instructions if not (isinstance(one, Send) and isinstance(one.message, Witnesses))]

    @property
    def coordinator(self):
        return self._assembly.coordinator

    def on(self, name):
        running = self._assembly.incarnations if hasattr(self, "_assembly") else {}
        return [peer for peer, incarnation in running.items() if self.placed[incarnation] == name]

    def nodes(self):
        def node(name, cpus):
            answered = None if name in self.dead else True
            free = cpus - len(self.on(name))
            return Node(name, f"ip-{name}", 1, cpus, free, name == self.local, 0, answered, is_head=name == "head")

        return Nodes([node(*one) for one in self.capacity.items()])

    def _tick(self):
        self.now_ms += STEP_MS
        self._assembly.feed(COORDINATOR_PEER, self.nodes())
        for peer in (COORDINATOR_PEER, *self._assembly.roles):
            self._assembly.feed(peer, Tick(self.now_ms))
        drains = self.coordinator.drains
        drains.actors = {name: len(self.on(name)) + (name == self.local) for name in self.capacity}
        if drains.must_hand_over:
            self.move_coordinator(self.coordinator.machines.eligible()[0].id)
        self._schedule()
        self._ticker = self._loop.call_later(0.002, self._tick)

    def ask(self, command, arguments):
        return self._assembly.request(OperatorRequest(command, json.dumps(arguments).encode()))

    def move_coordinator(self, name):
        self.local = name
        restart_coordinator_of(self._assembly)

    def kill(self, name):
        """End a machine's processes. Ray notices ten seconds later."""
        self.dead.add(name)
        for peer in self.on(name):
            incarnation = self._assembly.incarnations[peer]
            crash_peer(self._assembly, peer)
            self._stop(peer, incarnation)
        if name == self.local:
            self.move_coordinator(min(self.capacity.keys() - self.dead))

        async def forget():
            await self.after(10_000)
            del self.capacity[name]

        self.forgetting = asyncio.create_task(forget())

    async def until(self, condition):
        async with deadline():
            while not condition():
                await asyncio.sleep(0.002)

    async def after(self, milliseconds):
        due_ms = self.now_ms + milliseconds
        await self.until(lambda: self.now_ms >= due_ms)

    async def settled(self, sizes=SIZES):
        await self.until(lambda: self.coordinator.calm and Counter(one.layer for one in self._assembly.roles) == sizes)

    @contextlib.asynccontextmanager
    async def load(self):
        """Publish numbers, and check that each durable subscriber, connected or absent, gets all of them in order."""
        sent, done = 0, False
        received = [[] for _ in range(6)]

        def subscriber(number):
            return self.connect(f"lab-{number}", connection_point=number % 3, durable=True)

        async def read(subscription, numbers):
            async for one in subscription:
                if not one.redelivered or one.attributes["n"] not in numbers:
                    numbers.append(one.attributes["n"])

        async def publish(client):
            nonlocal sent
            while not done:
                await client.publish_many({"n": sent + step} for step in range(5))
                sent += 5
                await asyncio.sleep(0.005)

        async with contextlib.AsyncExitStack() as stack:

            async def attach(numbers):
                for number in numbers:
                    subscription = await (await stack.enter_async_context(subscriber(number))).subscribe("n >= 0")
                    stack.callback(asyncio.create_task(read(subscription, received[number])).cancel)

            for number in range(3, 6):
                async with subscriber(number) as absent:
                    await absent.subscribe("n >= 0")
            await attach(range(3))
            publishing = asyncio.create_task(publish(await stack.enter_async_context(self.connect("station"))))
            stack.callback(publishing.cancel)
            await self.until(lambda: sent)
            yield
            before = sent
            await self.until(lambda: sent > before or publishing.done())
            done = True
            await publishing
            await attach(range(3, 6))
            await self.until(lambda: all(len(numbers) >= sent for numbers in received))
        assert received == [list(range(sent))] * 6


@pytest.mark.full
@pytest.mark.parametrize("name", "ab")
@conversation
async def test_a_drain_moves_slices_sessions_and_the_coordinator(monkeypatch, name):
    async with Site(monkeypatch) as site, site.load():
        reports = []
        (machine,) = await site.admin.drain(f"ip-{name}", progress=reports.append)
        assert (machine["state"], site.on(name)) == ("drained", [])
        assert site.local != name
        assert (reports[0]["waiting_for"], len(reports[0]["slices"])) == ("operation 1", 4)
        assert [one["state"] for one in await site.admin.transitions()] == ["done"]
        await site.admin.scale(access_points=3)
        assert site.on(name) == []
        assert (await site.admin.status())["drains"] == await site.admin.drain(name) == [machine]
        assert re.search(f"ip-{name} +drained", machine_lines(site.status())[1])
        assert (await site.admin.undrain(name))[0]["state"] == "in service"
        await site.until(lambda: site.on(name))


FAULTS = {
    "coordinator": lambda site: site.move_coordinator("c"),
    "the machine": lambda site: site.kill("b"),
    "the coordinator's machine": lambda site: site.kill("a"),
}
DRAIN_WRITES = 15


@pytest.mark.full
@conversation
async def test_the_faults_follow_every_write_of_a_drain(monkeypatch):
    async with Site(monkeypatch) as site, site.load():
        before = site.writes
        await site.admin.drain("ip-b")
        assert site.writes - before == DRAIN_WRITES


@pytest.mark.full
@pytest.mark.parametrize("writes", [2, 5, *map(slow, (0, 1, 3, 4, *range(6, DRAIN_WRITES)))])
@pytest.mark.parametrize("fault", FAULTS)
@conversation
async def test_a_drain_ends_with_the_same_sizes_whatever_fails(monkeypatch, fault, writes):
    async with Site(monkeypatch) as site, site.load():
        site.fault = site.writes + 1 + writes, lambda: FAULTS[fault](site)
        (machine,) = await site.admin.drain("ip-b")
        assert site.fault is None
        assert machine["state"] in ("drained", "gone")
        await site.settled()
        assert site.on("b") == []
        assert site.status()["matcher_grid"] == {"partitions": 2, "copies": 2}


@pytest.mark.full
@conversation
async def test_a_drained_machine_takes_slices_that_fit_nowhere_else_and_is_drained_again(monkeypatch):
    async with Site(monkeypatch, "ab") as site, site.load():
        await site.admin.drain("b")
        site.kill("a")
        await site.settled()
        (machine,) = await site.admin.drain("b", wait=False)
        assert "11 slices must move, and the other machines have capacity for 0" in machine["waiting_for"]
        assert machine_lines(site.status())[2].startswith("draining ip-b: 11 slices and ")
        site.capacity["c"] = 20
        await site.admin.drain("b")
        assert (len(site.on("c")), site.local) == (11, "c")


@pytest.mark.parametrize(
    ("shape", "name", "message"),
    [
        ({}, "10.1.1.1", "no machine has the address or Ray node id '10.1.1.1'; the machines are ip-a, ip-b, ip-c"),
        ({"names": "a"}, "ip-a", "ip-a is the last machine in service"),
        ({"capacity": 5}, "ip-b", "4 slices must move, and the other machines have capacity for 3"),
        ({"names": ["a", "head"]}, "ip-a", "does not move to Ray's head"),
        ({"store": False}, "ip-a", "can move to another machine only with store.url"),
    ],
)
@conversation
async def test_a_drain_that_cannot_succeed_is_refused(monkeypatch, shape, name, message):
    async with Site(monkeypatch, **shape) as site:
        with pytest.raises(KittiwakeError, match=message):
            await site.admin.drain(name)
        assert (await site.admin.status())["drains"] == await site.admin.transitions() == []


@conversation
async def test_other_requests_that_are_refused(monkeypatch):
    async with LocalCluster() as alone:
        with pytest.raises(KittiwakeError, match="runs on one machine"):
            await alone.admin.drain("127.0.0.1")
    async with Site(monkeypatch, "ab") as site:
        with pytest.raises(KittiwakeError, match="no drain to undo"):
            await site.admin.undrain("ip-b")
        with pytest.raises(KittiwakeError, match="expected an action"):
            await site.admin.drain(7)
        await site.admin.drain("ip-b", wait=False)
        with pytest.raises(KittiwakeError, match="last machine in service"):
            await site.admin.drain("ip-a")


@pytest.mark.full
@conversation
async def test_a_scale_request_during_a_drain_sets_the_sizes_and_abort_undoes_the_drain(monkeypatch):
    async with Site(monkeypatch) as site:
        await site.admin.drain("b", wait=False)
        await site.admin.scale(exit_points=3, wait=False)
        await site.admin.drain("b")
        await site.after(3000)
        await site.settled(SIZES | {"exit_point": 3})
        await site.admin.drain("c", wait=False)
        await site.admin.abort()
        await site.after(3000)
        assert [one["node"] for one in site.status()["drains"]] == ["b"]
        assert site.on("c")


@conversation
async def test_a_drain_ends_with_its_ray_node_so_that_a_new_node_at_that_address_serves(monkeypatch):
    async with Site(monkeypatch) as site:
        await site.admin.drain("ip-c")
        del site.capacity["c"]
        await site.after(200)
        assert site.status()["drains"] == []


@conversation
async def test_a_drain_does_not_wait_for_the_processes_that_ray_still_lists_on_a_lost_machine(monkeypatch):
    async with Site(monkeypatch) as site:
        await site.admin.drain("ip-b")
        drains = site.coordinator.drains
        drains.actors = {"b": 1}
        assert drains.progress("b")["state"] == "draining"
        site.dead.add("b")
        await site.until(lambda: site.coordinator.machines.is_silent("b"))
        drains.actors = {"b": 1}
        assert drains.progress("b")["state"] == "drained"


@pytest.mark.parametrize("strategy", ["waves", "all_at_once"])
@conversation
async def test_a_drain_has_the_configured_strategy(monkeypatch, strategy):
    async with Site(monkeypatch, transitions=Transitions(strategy=strategy)) as site:
        await site.admin.drain("ip-b", wait=False)
        assert [one["strategy"] for one in await site.admin.transitions()] == [strategy]


@conversation
async def test_the_shell_reports_processes_and_hands_over_only_for_a_drain(monkeypatch):
    monkeypatch.setattr(draining, "POLL_S", 0.001)
    async with Site(monkeypatch) as site:
        site._ticker.cancel()
        drains, handed = site.coordinator.drains, []
        following = draining.follow_drains(drains, lambda: {"b": 1}, lambda: handed.append(1), always=False)
        task = asyncio.create_task(following)
        await site.until(lambda: drains.actors is None)
        await site.admin.drain("b", wait=False)
        await site.until(lambda: drains.actors and not site.on("b"))
        with pytest.raises(KittiwakeError, match="still waiting for the spare and standby processes to stop"):
            await site.admin.drain("b", timeout_s=0.01)
        assert handed == []
        site.now_ms += 1000
        site._tick()
        site._ticker.cancel()
        await site.admin.drain("a", wait=False)
        await site.until(lambda: handed)
        task.cancel()


@pytest.mark.full
@conversation
async def test_the_autoscaler_drains_a_spare_machine_and_keeps_two_for_the_loss_of_one(monkeypatch):
    async with Site(monkeypatch, capacity=15) as site, site.load():
        demands = []
        growth = Growth(site.coordinator, site.config, policy(), lambda demand, cpus: demands.append(demand))
        signals = seen(cores=45, nodes=(NodeSignals(host="ip-a", cores=15, busy=1),))
        for _ in range(40):
            growth.tick(0, signals, Decision(at_s=0, epoch=1), site.ask, acting=True)
            await site.after(STEP_MS)
        (machine,) = site.status()["drains"]
        assert (machine["node"], machine["state"], machine["by_autoscaler"]) == ("c", "drained", True)
        await growth.withdraw()
        assert demands == [Demand(31), Demand(16, ("c",)), Demand(0)]


@conversation
async def test_the_request_for_nodes_is_repeated_because_a_new_ray_head_has_lost_it(monkeypatch):
    async with Site(monkeypatch, capacity=8) as site:
        demands = []
        growth = Growth(site.coordinator, site.config, policy(), lambda demand, cpus: demands.append(demand))
        for now_s in (0, 1, 59, 61, 62):
            growth.tick(now_s, seen(), None, site.ask, acting=True)
            await growth._sending
        assert demands == [growth.planner.demand] * 2


def test_the_command_shows_progress_and_exits_with_1_if_the_drain_is_undone(monkeypatch):
    def ask(config_path, work):
        async def asked():
            async with Site(monkeypatch) as site:
                working = asyncio.create_task(work(site.admin))
                if config_path == "undone":
                    await asyncio.sleep(0)
                    await site.admin.undrain("ip-b")
                return await working

        return asyncio.run(asked())

    monkeypatch.setattr(actors.tools.commands.drain, "ask", ask)
    result = CliRunner().invoke(main, ["drain", "ip-b"])
    assert (result.exit_code, result.stdout) == (0, "ip-b is drained and can be switched off\n")
    assert without_name(result.stderr).startswith(
        "kittiwake: draining ip-b: 4 slices and 0 clients left; waiting for operation 1"
    )
    result = CliRunner().invoke(main, ["drain", "ip-b", "--config", "undone", "--json"])
    assert (result.exit_code, json.loads(result.stdout)[0]["state"]) == (1, "in service")


@pytest.mark.full
@conversation
async def test_the_only_holder_of_the_configured_port_is_neither_drained_nor_rebalanced(monkeypatch):
    async with Site(monkeypatch, "a") as site:
        shared = site.coordinator._shared
        shared.stored.client_addresses[0] = "ip-a:7400"
        site.capacity |= {"b": 20, "c": 20}
        await site.until(lambda: sum(one.layer == "connection_point" for one in site.on("a")) == 1)
        assert ("connection_point", 0) in site.on("a")
        assert [site.coordinator.drains.is_pinned(node) for node in "ab"] == [True, False]
        with pytest.raises(KittiwakeError, match=r"ip-a cannot be drained: .* would close port 7400"):
            await site.admin.drain("a")
        assert not shared.stored.draining


@pytest.mark.parametrize(("nodes", "is_pinned"), [("a", False), ("ab", True)])
@conversation
async def test_ports_that_are_shared_by_default_pin_slot_zero_only_on_several_machines(monkeypatch, nodes, is_pinned):
    async with Site(monkeypatch, nodes) as site:
        shared = site.coordinator._shared
        record = shared.records["connection_point", 0]
        record.join = msgspec.structs.replace(record.join, client_address="h:7400", shared_client_address="h:7400")
        shared.stored.client_addresses[0] = record.join.client_addresses
        assert site.coordinator.drains.is_pinned(record.node) == is_pinned


@pytest.mark.full
@conversation
async def test_workers_spread_over_machines_and_are_drained_whole(monkeypatch):
    async with Site(monkeypatch) as site, site.load():
        sizes = dict.fromkeys(SIZES, 3)
        await site.admin.scale(workers=3)
        await site.settled(sizes)
        assert [len(site.on(name)) for name in "abc"] == [4, 4, 4]
        await site.admin.drain("ip-b")
        await site.settled(sizes)
        assert sorted(len(site.on(name)) for name in "abc") == [0, 4, 8]
        site.ask("drain", {"action": "undo", "node": "ip-b"})
        await site.until(lambda: [len(site.on(name)) for name in "abc"] == [4, 4, 4])
        await site.after(3000)
        assert (site.coordinator.status()["workers"], len(await site.admin.transitions())) == (3, 3)


@pytest.mark.full
@conversation
async def test_a_machine_with_clean_subscribers_is_not_released_and_keeps_its_connection_point(monkeypatch):
    monkeypatch.setattr(ClientMoves, "has_stranded_subscribers", lambda *_: True)
    async with Site(monkeypatch) as site:
        drains = site.coordinator.drains
        assert not drains.why_kept("b")
        assert not site.ask("drain", {"action": "release", "node": "b"}).error
        await site.until(lambda: not drains.are_active)
        assert "would miss messages" in (await site.admin.transitions())[0]["reason"]
        assert any(one.layer == "connection_point" for one in site.on("b"))
        await site.admin.drain("b")
        assert not site.on("b")


@pytest.mark.full
@conversation
async def test_a_new_machine_gets_no_connection_point_whose_subscribers_would_miss_messages(monkeypatch):
    monkeypatch.setattr(ClientMoves, "gauges", lambda _: {"fixed_clients": 1})
    async with Site(monkeypatch, "a") as site:
        site.capacity["b"] = 20
        await site.until(lambda: site.coordinator._balancing._logged)
        assert "would miss messages" in site.coordinator.drains.why_kept("a")
        assert site.on("b")
        assert all(one.layer != "connection_point" for one in site.on("b"))
