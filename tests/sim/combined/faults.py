"""Injects the faults of a run: those of the cluster, which are defined here, and those of its workloads.

A fault is a function or coroutine function, listed under the name of its feature. Faults overlap. With the feature
`aim`, most come with an ambush: when a connection point requests a certain kind of write, its disk or its lanes stand
still, the clients carry on, and then it crashes. That exposes what takes effect before it is stored, or the reverse.
"""

import asyncio
from itertools import permutations
from math import inf
from typing import get_args

from cluster.connection_point import journal
from cluster.membership.member import DOWNSTREAM
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    MATCHER,
    ClientClosed,
    Died,
    Recover,
    Resume,
)
from tests.sim.client import require
from tests.sim.combined.network import TICK_S
from tests.support.cluster.crashes import restart_coordinator_of

TYPICAL_WRITES = {
    **dict.fromkeys(("expiry", "remove-user"), (journal.EndSession,)),
    **dict.fromkeys(("unsubscribe", "clean-start"), (journal.EndSession, journal.RemoveSubscription)),
    "subscriber-role": (journal.SaveSubscription,),
    "wills": (journal.SaveSession,),
    "retained": (journal.SaveRetained,),
    "move": (journal.SaveMarks, journal.EndSession),
}
"""The writes that a fault causes. Its ambush usually waits for these, and otherwise for any four kinds."""
DELAYING = (
    *("scale", "move", "moves", "ageing", "one-process", "workers", "conditions", "placement"),
    *("cut", "stalled-lane", "roaming", "suspended-worker", "suspended-coordinator"),
)
"""The faults, apart from crashes, that may delay ordinary traffic."""


class Faults:
    def __init__(self, run, workloads):
        self.run, self.rng, self.network, self.assembly = run, run.rng, run.network, run.network.assembly
        kinds = {
            "crash": self.crash,
            "coordinator": self.restart_coordinator,
            "cut": self._cut,
            "aim": lambda: None,
            "scale": self._scale,
            "move": self._move,
            "ageing": self._age,
            "one-process": self._split_or_merge,
            "workers": self._change_workers,
            "stalled-disk": self._stall_disk,
            "full-disk": self._fill_disks,
            "stalled-lane": self.stall_lane,
            "lost-relays": self._lose_relays,
        }
        for workload in workloads:
            kinds |= workload.faults
        self.kinds = {name: fault for name, fault in kinds.items() if name in run.features}
        self._begun = run.features & {"moves"}
        self._points_lost = []  # each connection point that has crashed, and when
        self._coordinators_lost = []  # the time of each restart
        self._relays_lost = []  # the two slots, the beginning and the end of each loss
        self._recoveries = []  # the beginning and end of each
        self.network.on_instruction.append(self._note_recovery)
        self.network.fails_to_pass = self._fails_to_pass
        if "slow-disks" in run.features:
            self.network.on_store.append(self._write_slowly)

    async def play(self):
        run, rng = self.run, self.rng
        weights = [3 if "aim" in run.features and name in TYPICAL_WRITES else 1 for name in self.kinds]
        names = rng.choices(list(self.kinds), weights, k=rng.choice((2, 3, 5))) if self.kinds else []
        async with asyncio.TaskGroup() as group:
            await asyncio.sleep(0.4)
            if "moves" in run.features:
                group.create_task(run.moves.play())
            for name in sorted(run.features & {"conditions", "one-process", "workers", "roaming", "placement"}) + names:
                run.note(f"fault: {name}")
                self._begun.add(name)
                if name == "aim" or run.sometimes("aim", 0.7 if name in TYPICAL_WRITES else 0.1):
                    typical = TYPICAL_WRITES.get(name) if rng.random() < 0.9 else None
                    group.create_task(self._ambush(typical or rng.sample(get_args(journal.Write), 4), name))
                    await asyncio.sleep(0)
                if (coroutine := self.kinds[name]()) is not None:
                    group.create_task(coroutine)
                await asyncio.sleep(
                    rng.choice((0.002, 0.02, 0.3, 0.6, 1.2))
                )  # short ones hit a view change or recovery
        run.has_faults = False
        await run.until(self.network.is_moving, lambda: "the network stands still")
        await asyncio.sleep(0.4)

    async def _ambush(self, kinds, fault):
        run, network, victim = self.run, self.network, self.network.loop.create_future()
        seconds, stalls_disk = self.rng.choice((0.05, 0.4, 0.9)), self.rng.random() < 0.65

        def spring(peer, writes):
            if not victim.done() and (found := [type(one).__name__ for one in writes if type(one) in kinds]):
                run.note(f"{peer} writes {found[0]}, and its {'disk stalls' if stalls_disk else 'lanes stall'}")
                for one in [peer] if stalls_disk else [(peer, other) for other in self.assembly.roles]:
                    network.stall(one, seconds + 0.001)
                victim.set_result(peer)

        network.on_store.append(spring)
        await asyncio.wait([victim], timeout=2.5 if fault == "expiry" else 1)
        network.on_store.remove(spring)
        if victim.done():
            run.pace_s = 0.4
            await asyncio.sleep(seconds)
            self.crash(victim.result())
            run.pace_s = 1

    def crash(self, *peers):
        """Crash these slices or a random one, with all others in their processes."""
        run, assembly = self.run, self.assembly
        for peer in peers or [self.rng.choice([*sorted(assembly.roles), *assembly.connection_points() * 2] or [None])]:
            if peer not in assembly.roles:
                continue
            run.note(f"{peer} crashes")
            run.crashes, run.has_outages = run.crashes + 1, True
            lost = assembly.lose(peer) if hasattr(assembly, "lose") else [(peer, assembly.incarnations[peer])]
            run.has_cuts |= any(one.layer == CONNECTION_POINT for one, _ in lost)
            run.upheavals += [run.now for one, _ in lost if one.layer not in (MATCHER, EXIT_POINT)]
            self._points_lost += [(one, run.now) for one, _ in lost if one.layer == CONNECTION_POINT]
            for one, incarnation in lost:
                if assembly.incarnations.get(one) == incarnation:  # the coordinator may have reacted to the first
                    self.network.crash(one)
                    self.network.feed(COORDINATOR_PEER, Died(one, incarnation, "crashed"))

    def _note_recovery(self, _, instruction):
        kind = type(getattr(instruction, "message", None))
        is_recovering = self._recoveries and self._recoveries[-1][1] == inf
        if kind is Recover and not is_recovering:
            self._recoveries.append([self.run.now, inf])
        elif kind is Resume and self._recoveries:
            self._recoveries[-1][1] = self.run.now

    def has_interrupted(self, message):
        """Return whether a message was waiting for its acknowledgement during a recovery, which retransmits it."""
        return any(message.answered >= begin and message.sent <= end for begin, end in self._recoveries)

    def has_lost_point(self, since, until):
        """Return whether a connection point has crashed in this period."""
        return any(since <= at <= until for _, at in self._points_lost)

    def has_lost_point_with_coordinator(self, peer, since, until):
        """Return whether this connection point has crashed in this period, within a tick of the coordinator."""
        crashes = [at for one, at in self._points_lost if one == peer and since <= at <= until]
        return any(abs(at - restart) <= TICK_S for at in crashes for restart in self._coordinators_lost)

    def has_lost_relays(self, slot, since, until):
        """Return whether the messages between this connection point and another were lost in this period."""
        return any(slot in slots and began <= until and since <= ended for slots, began, ended in self._relays_lost)

    def restart_coordinator(self):
        self.run.has_outages = True
        self._coordinators_lost.append(self.run.now)
        restart_coordinator_of(self.assembly)
        self.network.wake()

    async def _cut(self):
        """Break a connection. The last replies may be lost, and the broker may notice only later."""
        if socket := self.run.socket():
            socket.silence()
            socket.was_lost = self.run.has_outages = self.run.has_cuts = True
            await asyncio.sleep(self.rng.choice((0, 0.3, 1.5)))
            self.run.note(f"connection {socket.number} {socket.name} breaks")
            if self.rng.random() < 0.3 and self.network.sockets.pop(socket.number, None):
                self.network.loop.call_later(1, self.network.feed, socket.peer, ClientClosed(socket.number))
            socket.cut()

    def resize(self, **wanted):
        self.run.note(f"the cluster is scaled: {wanted}")
        self.run.upheavals.append(self.run.now)
        self.network.request("scale", **wanted)

    def _scale(self):
        layer = self.rng.choice(("connection_points",) * 4 + ("access_points", "matchers", "exit_points"))
        self.resize(**{layer: self.rng.randint(1, 3)})

    async def _change_workers(self):
        """Add or remove workers. Sometimes kill one, during the change or after it."""
        present = len(self.assembly.connection_points())
        self.resize(workers=self.rng.choice([count for count in (1, 2, 3) if count != present]))
        if self.rng.random() < 0.4:
            await asyncio.sleep(self.rng.choice((0.002, 0.01, 0.05, 0.5)))
            self.crash()

    async def _move(self):
        """Replace or remove a connection point, so that its clients and sessions move. The operator may abort that."""
        slots = [peer.slot for peer in self.assembly.connection_points()] or [0]
        if len(slots) > 1 and self.rng.random() < 0.5:
            self.resize(connection_points=len(slots) - 1)
        else:
            self.resize(replace=[[CONNECTION_POINT, self.rng.choice(slots)]])
        await asyncio.sleep(self.rng.choice((0.01, 0.05, 0.5)))
        if self.rng.random() < 0.2:
            self.network.request("abort")

    async def _age(self):
        """Wait until moved sessions have deleted their marks for deduplication, and then cause retransmissions."""

        def marked():
            disks, points = self.assembly.session_disks.items(), self.network.parts().items()
            stored = {(at, one.session) for at, disk in disks for one in disk.read().sessions if one.marks}
            return stored | {
                (at, one.number) for at, own in points for one in own.resident_sessions if one.marks is not None
            }

        await self._move()
        await asyncio.sleep(1)
        self.run.pace_s = 5
        moved = marked()  # a session that follows its socket later has new marks, under a new number
        await self.run.settled(lambda: moved & marked() and "the marks of a moved session stay")
        self.run.pace_s = 1
        await self._ambush([journal.Append], "ageing")

    async def _split_or_merge(self):
        is_busy = self.assembly.is_shared
        for _ in range(4):
            self.assembly.report(int(self.run.now * 1000), 200_000 if is_busy else 2_000)
            self.network.wake()
            await asyncio.sleep(0.2)

    def _fails_to_pass(self):
        fails = self.run.has_faults and self.run.sometimes("failed-pass", 0.4)
        self.run.has_outages |= fails
        self.run.has_cuts |= fails
        return fails

    def _write_slowly(self, peer, _):
        if self.run.has_faults and self.network.stalled[peer] < self.run.now - 0.01:
            self.network.stall(peer, self.rng.choice((0.01, 0.1)))

    def _stall_disk(self):
        self.run.has_outages = True
        self.network.stall(self.rng.choice(sorted(self.assembly.session_disks)), self.rng.choice((0.3, 1.5)))

    async def _fill_disks(self):
        """Fill some disks, and check that the traffic between ordinary sessions continues."""
        run, disks, seconds = self.run, sorted(self.assembly.session_disks), self.rng.choice((1.5, 3))
        run.has_outages, end = True, run.now + seconds
        for peer in self.rng.sample(disks, self.rng.randint(1, len(disks))):
            self.network.full[peer] = max(self.network.full[peer], end)
            run.note(f"the disk of {peer} is full for {seconds} s")
        await asyncio.sleep(seconds - 0.8)
        async with run.client(f"bystander{self.rng.getrandbits(32)}") as client:
            subscription = await client.subscribe(f"echo == {end}", wakes=False)
            await client.publish({"echo": end})
            if not run.crashes and self._begun.isdisjoint(DELAYING):
                await anext(subscription)
                require(run.now < end, "liveness: ordinary traffic waits for a full disk")

    def stall_lane(self, layers=DOWNSTREAM.items()):  # noqa: B008  a constant
        lanes = [one for one in permutations(sorted(self.assembly.roles), 2) if (one[0].layer, one[1].layer) in layers]
        if lanes and self.network.stalled[lane := self.rng.choice(lanes)] < self.run.now - 0.2:
            self.network.stall(lane, self.rng.choice((0.1, 0.6)))

    def _lose_relays(self):
        """Lose the messages between two connection points for a while, as a failing access point would."""
        self.run.has_outages, until = True, self.run.now + self.rng.choice((1, 2, 2, 7))
        slots = self.rng.choice(((0, 1), (0, 1), (0, 2), (1, 2)))
        self.network.lossy |= dict.fromkeys(permutations(slots), until)
        self._relays_lost.append((slots, self.run.now, until))
