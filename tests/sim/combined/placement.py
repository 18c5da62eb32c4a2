"""The fleet with a divided condition, whose keys its devices follow. The fleet's checks apply, and also these:

* The condition counts each acknowledged reading once.
* In the end, each plain device that only publishes is where its key is, and stays there. No TLS device moves.

So few clients are never evenly spread, so the limits on the load are off here. Unit tests cover those.
"""

from __future__ import annotations

import asyncio
from collections import Counter

from cluster.connection_point.migration import key_hints, shedding
from cluster.connection_point.migration.client_moves import ClientMoves
from cluster.connection_point.migration.divisions import buckets_of
from cluster.coordinator import key_affinity, rebalancing
from cluster.messages import CONNECTION_POINT, Peer
from cluster.rules.keys import bucket_bit, key_of_values
from cluster.wire.results import publisher_of
from tests.sim.client import require
from tests.sim.combined.fleet import Fleet, Member

NO_PLANS = dict.fromkeys(("plan_shares", "plan_filling"), lambda *_: {})
SETTINGS = {
    rebalancing: {"CLIENTS_MIN": 0, "WATCH_INTERVAL_MS": 200, "RUN_INTERVAL_MS": 200, **NO_PLANS},
    key_affinity: {"FLOOR": -1000, "CEILING": 1000, "WORTHWHILE": 1e-9, "FIRST_PAUSE_MS": 200},
    key_hints: {"CLEAN_MESSAGES": 1},
    shedding: {"STRAY_SHARE": 1},
}
FOLLOWS = "follows its key"


class Placement(Fleet):
    def __init__(self, run):
        super().__init__(run)
        self._members += [Member(self, f"k{at}", subscribes=False) for at in range(3)]
        self._members[-1].is_plain = self._members[-2].is_plain = True
        self._counts, self._counted, self._moves = Counter(), set(), Counter()
        self.faults |= {"placement": self._await_move}
        self.keeps_publishing = True
        for module, values in SETTINGS.items():
            for name, value in values.items():
                run.patch(module, name, value)
        move = ClientMoves.move
        run.patch(ClientMoves, "move", lambda *given: (self._moving(*given), move(*given)))

    async def start(self):
        client = await self.run.client("counter", durable=True, max_deliver=10**6)
        self.run.spawn(self._count(await client.subscribe("condition == 'seen'", wakes=False)))
        await client.define("seen", "topic starts_with 'fleet/' then show count() as seen, last(n) as n per topic")
        await super().start()

    async def _count(self, subscription):
        async for one in subscription:
            seen, number = one.attributes["seen"], one.attributes["n"]
            if not (one.redelivered and seen <= self._counts[one.per]):
                is_next = seen == self._counts[one.per] + 1 and number not in self._counted
                require(is_next, f"results: {number} is reading {seen} of {one.per}, after {self._counts[one.per]}")
                self._counts[one.per] = seen
                self._counted.add(number)

    async def _await_move(self):
        """Keep the faults going until a device has moved, so that they can be aimed at that."""
        run, before = self.run, self._moves.total()
        if len(run.network.parts()) < 2:
            run.faults.resize(**{"workers" if "workers" in run.features else "connection_points": 2})
        until = run.now + 5
        while self._moves.total() == before and run.now < until:
            await asyncio.sleep(0.02)
        if run.sometimes("crash", 0.5):
            await asyncio.sleep(run.rng.choice((0, 0.02, 0.1)))
            run.faults.crash()
        await asyncio.sleep(0.5)

    def _moving(self, moves, sessions, slot, _address):
        requests = [one.shedding.request for one in self.run.network.parts().values()]
        if not any(one and one.gi_running for one in requests):
            return  # the move has another cause
        for session in sessions:
            name = session.client_id.rpartition("/")[2]
            self.run.note(f"{name} {FOLLOWS} to {slot}")
            require(any(one.name == name and one.is_plain for one in self._members), f"noticed: {name} is moved")
            self._moves[name] += 1
        self.run.moves.aim(Peer(CONNECTION_POINT, moves._membership.slot), Peer(CONNECTION_POINT, slot))

    def _followers(self):
        return [one for one in self._members if one.is_plain and not one.topics and not one.connections[-1].is_over]

    def _misplaced(self):
        buckets, returned = Counter(), set()
        for peer, parts in self.run.network.parts().items():
            own = [one for one in parts.table.sessions.values() if publisher_of(one.client_id) == "condition/seen"]
            buckets[peer] = sum(map(buckets_of, own))
            if self.run.has_cuts:  # a socket that could not be passed is never tried again
                returned |= {number for number, one in parts.table.connections.items() if not one.is_passable}
        for member in self._followers():
            peer, number = (socket := member.connections[-1].socket).peer, socket.number
            if number not in returned and not buckets[peer] & bucket_bit(key_of_values([f"fleet/{member.name}"])):
                return f"{member.name} stays at {peer}, away from its key"
        return None

    async def finish(self):
        run = self.run
        for _ in range(4):  # an operation, a division or a reconnect may still be under way
            await run.settled(self._misplaced)
            before = self._moves.copy()
            await asyncio.sleep(2)
            if not self._misplaced() and all(before[one.name] == self._moves[one.name] for one in self._followers()):
                break
        else:
            require(False, f"liveness: the devices keep moving: {self._moves}")
        self.keeps_publishing = False
        await super().finish()
        accepted = {one.number for one in self.messages if one.outcome}
        await run.until(lambda: accepted <= self._counted, lambda: f"{accepted - self._counted} are never counted")
