"""The standbys on other machines, with Ray and the store mocked: their placement, loss and replacement."""

import pytest

from actors.broker.storage.lease import Candidate
from actors.broker.supervision.remote_standby import LOST_RENEWALS, START_RENEWALS, RemoteStandby
from actors.broker.supervision.succession import StandbyActors
from tests.support.conversation import conversation

OWN = Candidate("coordinator-1-1", "a", "10.0.0.1", 1)


class World:
    """`actors` maps the names that Ray knows to their nodes. Standbys on `silent` nodes do not report."""

    def __init__(self):
        self.actors = {"coordinator": "lost", OWN.actor: "a", "matcher-0-3": "b"}
        self.nodes, self.silent = ["b", "c", "d"], {"lost"}
        self.is_confirmed = self.may_create = True
        self.counters, self.reported, self.reserving = {}, [], []
        self.cut_off, self.writing = set(), []
        actors = StandbyActors(
            find=str,
            make=self.make,
            kill=self.actors.pop,
            names=lambda: list(self.actors),
            nodes=lambda: self.nodes,
            may_create=lambda: self.may_create,
            on_change=lambda standbys: self.reported.append("".join(one.node for one in standbys)),
            is_silent=lambda node: node in self.cut_off,
            on_renewal=lambda nodes: self.writing.append(sorted(nodes)),
        )
        self.keeper = RemoteStandby(OWN, 2, actors, lambda: self.is_confirmed)

    def make(self, name, node, reserves_cpu):
        self.actors[name] = node
        self.reserving.append(reserves_cpu)

    def standbys(self):
        return {name: node for name, node in self.actors.items() if name.startswith("coord") and name != OWN.actor}

    async def renew(self, times):
        for _ in range(times):
            for name, node in self.standbys().items():
                if node not in self.silent:
                    candidate = Candidate(name, node, node, 7)
                    self.counters[candidate] = self.counters.get(candidate, 0) + 1
            self.keeper.observe(dict(self.counters))
            await self.keeper.step()


@conversation
async def test_two_standbys_are_created_of_which_one_reserves_cpu_and_the_predecessor_is_removed():
    world = World()
    await world.renew(10)
    assert world.actors == {OWN.actor: "a", "matcher-0-3": "b", "coordinator-2-1": "b", "coordinator-2-2": "c"}
    assert (world.reported, world.reserving) == (["b", "bc"], [True, False])


@conversation
async def test_a_silent_standby_is_replaced_elsewhere_while_ray_lists_its_node_and_the_other_stays_ready():
    world = World()
    await world.renew(10)
    world.silent.add("b")
    await world.renew(LOST_RENEWALS - 1)
    assert world.reported == ["b", "bc"]
    await world.renew(5)
    assert world.standbys() == {"coordinator-2-2": "c", "coordinator-2-3": "d"}
    assert world.reported == ["b", "bc", "c", "cd"]


@conversation
async def test_a_standby_leaves_a_machine_that_is_no_longer_allowed():
    world = World()
    await world.renew(10)
    world.nodes = ["c"]
    await world.renew(4)
    assert (world.standbys(), world.reported[-1]) == ({"coordinator-2-2": "c"}, "c")
    world.nodes = []
    await world.renew(2)
    assert (world.standbys(), world.keeper.ready) == ({}, [])


@conversation
async def test_a_standby_that_never_reports_is_given_up():
    world = World()
    world.silent.add("b")
    await world.renew(START_RENEWALS + 10)
    assert (world.standbys(), world.reported) == ({"coordinator-2-2": "c", "coordinator-2-3": "d"}, ["c", "cd"])


@pytest.mark.parametrize("may_create", [False, True])
def test_a_new_coordinator_keeps_the_surviving_standby(may_create):
    @conversation
    async def story():
        world = World()
        world.actors["coordinator-1-2"] = "b"
        world.nodes, world.may_create = ["b"], may_create
        await world.keeper.step()
        await world.renew(10)
        assert (world.standbys(), world.reported, world.reserving) == ({"coordinator-1-2": "b"}, ["b"], [])

    story()


@conversation
async def test_surplus_standbys_that_ray_has_restarted_are_removed():
    world = World()
    await world.renew(10)
    world.actors["coordinator-2-2"] = "b"
    await world.renew(10)
    assert sorted(world.standbys().values()) == ["b", "d"]


@conversation
async def test_a_coordinator_that_may_be_deposed_creates_and_kills_nothing():
    world = World()
    world.is_confirmed = False
    await world.renew(10)
    assert world.standbys() == {"coordinator": "lost"}


@conversation
async def test_a_standby_on_a_silent_machine_stays_while_it_writes_to_the_store():
    world = World()
    await world.renew(10)
    world.nodes, world.cut_off = ["c"], {"b"}
    await world.renew(10)
    assert (sorted(world.standbys().values()), world.writing[-1]) == (["b", "c"], ["b", "c"])
    world.silent.add("b")
    await world.renew(10)
    assert (sorted(world.standbys().values()), world.writing[-1]) == (["c"], ["c"])
