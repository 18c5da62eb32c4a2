"""The standby on another machine, with Ray and the store mocked: its placement, loss and replacement."""

from actors.storage.lease import Candidate
from actors.supervision.remote_standby import LOST_RENEWALS, START_RENEWALS, RemoteStandby
from actors.supervision.succession import StandbyActors
from tests.unit.conversation import conversation

OWN = Candidate("coordinator-1-1", "a", "10.0.0.1", 1)


class World:
    """`actors` maps the names that Ray knows to their nodes. Standbys on `silent` nodes do not report."""

    def __init__(self):
        self.actors = {"coordinator": "c", OWN.actor: "a", "matcher-0-3": "b"}
        self.nodes, self.silent = ["b", "c"], {"c"}
        self.is_confirmed = self.may_create = True
        self.counters, self.reported = {}, []
        actors = StandbyActors(
            find=str,
            make=self.actors.__setitem__,
            kill=self.actors.pop,
            names=lambda: list(self.actors),
            nodes=lambda: self.nodes,
            may_create=lambda: self.may_create,
            on_change=lambda standby: self.reported.append(standby and standby.node),
        )
        self.keeper = RemoteStandby(OWN, 2, actors, lambda: self.is_confirmed)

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
async def test_one_standby_is_created_and_the_predecessor_is_removed():
    world = World()
    await world.renew(10)
    assert world.actors == {OWN.actor: "a", "matcher-0-3": "b", "coordinator-2-1": "b"}
    assert world.reported == ["b"]


@conversation
async def test_a_silent_standby_is_replaced_elsewhere_while_ray_lists_its_node():
    world = World()
    await world.renew(4)
    world.silent = {"b"}
    await world.renew(LOST_RENEWALS - 1)
    assert world.reported == ["b"]
    await world.renew(5)
    assert (world.standbys(), world.reported) == ({"coordinator-2-2": "c"}, ["b", None, "c"])


@conversation
async def test_a_standby_leaves_a_machine_that_is_no_longer_allowed():
    world = World()
    await world.renew(4)
    world.nodes, world.silent = ["c"], set()
    await world.renew(4)
    assert (world.standbys(), world.reported) == ({"coordinator-2-2": "c"}, ["b", None, "c"])
    world.nodes = []
    await world.renew(2)
    assert (world.standbys(), world.keeper.ready) == ({}, None)


@conversation
async def test_a_standby_that_never_reports_is_given_up():
    world = World()
    world.nodes = ["c", "b"]
    await world.renew(START_RENEWALS + 6)
    assert (world.standbys(), world.reported) == ({"coordinator-2-2": "b"}, ["b"])


@conversation
async def test_a_running_standby_is_adopted():
    world = World()
    world.silent, world.may_create, world.is_confirmed = set(), False, False
    await world.renew(2)
    world.may_create = world.is_confirmed = True
    await world.renew(2)
    assert (world.standbys(), world.reported) == ({"coordinator": "c"}, ["c"])


@conversation
async def test_a_coordinator_that_may_be_deposed_creates_and_kills_nothing():
    world = World()
    world.is_confirmed = False
    await world.renew(10)
    assert world.standbys() == {"coordinator": "c"}
