"""Enumerates partial faults: `uv run python -m tests.sim.machines.cuts`; `--replay SEED` prints a trace.

The seed, modulo the number of CASES, selects a cut, its course and a scaling operation. The rest of the run, such as
the layer sizes and the placement, is drawn from the whole seed. The coordinator starts on machine `a`. Beside the
safety checks of `scenario.py`:

    pause    during a lasting cut, publishers and subscribers are served again within PAUSE_S
    one      one cut takes at most one machine out of service, which gets no slices until the repair
    calm     a short cut, a fault that all machines share, and a fault of the last machine replace nothing
    loop     a flapping link causes only a few recoveries
    status   the status names the ends of a cut that has evicted a machine, and does not advise more capacity
    return   after the repair, the cluster is whole and healthy again
"""

import asyncio
from itertools import combinations, permutations, product
from typing import NamedTuple

import msgspec

from cluster.health.paths import OBJECTS, SERVICES, STORE
from cluster.messages import OperatorRequest
from tests.sim.client import require
from tests.sim.combined import scenario
from tests.sim.combined.command import command
from tests.sim.machines.clients import Publisher, Reader
from tests.sim.machines.mutants import CUT_MUTANTS
from tests.sim.machines.processes import Slice
from tests.sim.machines.scenario import Run
from tests.sim.machines.site import Network

PAUSE_S, LASTING_S, FLAPPING_S = 15, 50, 160
FLAP_RECOVERIES = 4
"""The first loss, and one after each of the hold times that are shorter than the longest time between two flaps."""


class Cut(NamedTuple):
    kind: str  # a field of `Network`, or "full" for a store that takes no more rows
    paths: tuple = ()

    @property
    def ends(self):
        return {end for path in self.paths for end in path}


def both_ways(*pairs):
    return Cut("drops", (*pairs, *(pair[::-1] for pair in pairs)))


PAIRS, DIRECTED = list(combinations("abc", 2)), list(permutations("abc", 2))
SINGLE = [
    *map(both_ways, [*PAIRS, *product("abc", [STORE])]),
    *(Cut(kind, (path,)) for kind in ("drops", "walls", "half_open") for path in DIRECTED),
    *(Cut("drops", (path,)) for name in "abc" for path in ((name, STORE), (STORE, name), (name, OBJECTS))),
]
SHARED = [
    both_ways(*product("abc", [STORE])),
    both_ways(*product("abc", [OBJECTS])),
    Cut("walls", tuple(DIRECTED)),
    Cut("full"),
]
SEVERAL = [
    *(both_ways(*(pair for pair in PAIRS if name in pair)) for name in "abc"),  # one machine reaches only the store
    both_ways(*PAIRS),
    both_ways(("a", "b"), ("a", STORE)),
    both_ways(("b", "c"), ("a", STORE)),
    both_ways(("a", STORE), ("b", STORE)),
]
FIREWALLS = [Cut("closed_ports", tuple(path for path in DIRECTED if path[1] == name)) for name in "abc"]
OPERATIONS = ("rest", "scale-out", "scale-in", "drain")
CASES = [
    *product(SINGLE, ("short", "lasting", "flapping"), OPERATIONS),
    *product(SHARED, ("shared",), OPERATIONS),
    *product(SEVERAL, ("lasting",), OPERATIONS),
    *product([both_ways(("b", "c")), both_ways(("b", STORE))], ("takeover", "others die", "no room"), ("rest",) * 2),
    *product([both_ways(("a", OBJECTS)), Cut("full")], ("last machine",), ("rest",)),
    *product(FIREWALLS, ("lasting",), OPERATIONS),
]


class CutRun(Run):
    first = "a"

    def __init__(self, seed, trace):
        self.cut, self.course, self.operation = CASES[seed % len(CASES)]
        self.needs_output = OBJECTS in self.cut.ends
        super().__init__(seed, trace)
        self.note(f"the case: {self.cut}, {self.course}, {self.operation}")

    def _ask(self, command, **arguments):
        self.note(f"the operator asks: {command} {arguments}")
        leader = self.site.leader
        _, instructions = leader.handler.ask(OperatorRequest(command, msgspec.json.encode(arguments)))
        leader.perform(instructions)
        self.site.wake()

    async def _begin_operation(self):
        def scale(size):
            layers = ("workers",) if self._has_workers else ("connection_points", "access_points", "exit_points")
            self._ask("scale", **dict.fromkeys(layers, size))

        if self.operation == "drain":
            self._ask("drain", action="start", node=self.rng.choice(self._slices()).machine.name)
        else:
            scale(2 if self.operation == "scale-out" else 3)
            await self.until(self._is_whole, lambda: "the cluster does not scale")
            if self.operation != "rest":
                scale(4 if self.operation == "scale-out" else 2)
        await asyncio.sleep(self.rng.choice((0.005, 0.05, 0.5)) * self.rng.random())

    def _break(self):
        site, (kind, paths) = self.site, self.cut
        self.note("FAULT")
        site.store.is_full = kind == "full"
        if kind == "half_open":
            lanes = [(one, link.other) for one in self._slices() for link in one.links.values() if link.dials]
            site.net.half_open = {lane for lane in lanes if tuple(one.machine.name for one in lane) in paths}
        elif paths:
            site.net = Network(**{kind: set(paths)}, is_slow_to_end=STORE in self.cut.ends)

    def _repair(self):
        self.note("the fault is repaired")
        self.site.net, self.site.store.is_full = Network(), False

    def _slices(self):
        return [one for one in self.site.running if isinstance(one, Slice)]

    async def _status(self):
        await self.until(lambda: self.site.leader.is_alive, lambda: "there is no coordinator")
        return self.site.leader.handler.status()

    @property
    def _out_of_service(self):
        leader = self.site.leader
        return {one.address for one in leader.handler.machines.workers() if leader.handler.machines.is_down(one.id)}

    async def _faults(self):
        site = self.site
        await self._begin_operation()
        site.kills = 0
        await getattr(self, "_" + self.course.replace(" ", "_"))()
        self._repair()
        for machine in site.machines.values():
            site.restore(machine)
        for row in (await self._status())["drains"]:
            await self.until(lambda: site.leader.is_alive, lambda: "there is no coordinator")
            self._ask("drain", action="undo", node=row["node"])
        await asyncio.sleep(45 if self.course == "flapping" else 0)  # the hold time may exceed the limit of `until`
        await self.until(self._is_healthy, lambda: f"return: {site.leader.handler.status()['health']} {site.running}")

    def _is_healthy(self):
        if not self._is_whole():
            return False
        status = self.site.leader.handler.status()
        return not status["health"] and {row["state"] for row in status["machines"]} == {"up"}

    def _require_calm(self):
        require(not self.site.kills, "calm: slices were replaced")
        require(not any("unreachable" in row for row in self.site.leader.handler.status()["machines"]), "calm: evicted")

    # The courses --------------------------------------------------------------------------------------------------

    async def _short(self):
        self._break()
        await asyncio.sleep(self.rng.uniform(0.3, 1.8))
        self._repair()
        await asyncio.sleep(8)
        await self._status()
        self._require_calm()

    async def _shared(self):
        self._break()
        await asyncio.sleep(25)
        self._repair()
        await asyncio.sleep(8)
        await self._status()
        self._require_calm()

    async def _no_room(self):
        self.site.free = 0
        await asyncio.sleep(0.5)
        await self._shared()
        self.site.free = 40

    async def _last_machine(self):
        for name in "bc":
            self.site.kill(self.site.machines[name])
        await asyncio.sleep(12)
        self.site.kills = 0
        await self._shared()

    async def _lasting(self):
        site, ends = self.site, self.cut.ends
        machine = site.machines[min(ends - SERVICES.keys())]
        unread = self._publish(Publisher(self, "unread", lambda process: process.machine is machine))
        await self.until(lambda: unread.acknowledged, lambda: "a new publisher is not served")
        began, reader = self.now, self._receivers[0]
        self._break()
        if STORE in ends and self.cut in SINGLE:
            # The evicted connection point must have stopped acknowledging before a new subscription is confirmed.
            while not site.kills and self.now - began < PAUSE_S:
                await asyncio.sleep(0.05)
            self._receive(Reader(self, "late", unread), lambda process: process.machine is not machine)
        pause_s = PAUSE_S if self.cut in SINGLE and self.operation == "rest" else 2 * PAUSE_S
        # A machine whose slices had nothing to store begins to wait only with the late subscription.
        await asyncio.sleep(max(began + pause_s + 5 - self.now, 0 if site.kills else PAUSE_S))
        await self._status()
        out, received, started = self._out_of_service, len(reader.got), max(site.slices)
        await asyncio.sleep(began + LASTING_S - self.now)
        self._check_pause(self._read, began, PAUSE_S if self.cut in SINGLE else 2 * PAUSE_S)
        require(len(reader.got) > received, "pause: the subscriber receives nothing")
        if self.cut not in SINGLE:
            if self.cut in FIREWALLS or (len(self.cut.paths) == 4 and len(ends) == 3 and STORE not in ends):
                require(len(self._out_of_service) <= 1, f"one: {self._out_of_service} are out of service")
        elif self.cut.kind != "half_open":  # such a path works for new lanes, so the machine returns
            self._check_exclusion(out, [one for number, one in site.slices.items() if number > started])

    def _check_exclusion(self, out, newer):
        ends, status = self.cut.ends, self.site.leader.handler.status()
        require(len(self._out_of_service | out) <= 1 and out <= ends, f"one: {out} are out of service")
        require(not [one for one in newer if one.machine.name in out], f"one: {out} gets slices before the repair")
        drained = {row["name"] for row in status["drains"]} & ends  # the other end may serve again then
        require(out or drained or not self.site.kills, "one: slices were replaced, and every machine is in service")
        findings = status["health"] + status["warnings"]
        require(not any("capacity" in one["advice"] for one in findings), f"status: {findings}")
        names = [SERVICES[end].name if end in SERVICES else end for end in ends]
        texts = {f"{one} cannot reach {other}" for one, other in permutations(names)}
        require(not out or any(one["text"].startswith(tuple(texts)) for one in findings), f"status: {findings}")

    async def _flapping(self):
        rng, began = self.rng, self.now
        longest_up_s = rng.choice((1, 8, 19))
        while self.now - began < FLAPPING_S:
            self._break()
            await asyncio.sleep(rng.uniform(4, 10))
            self._repair()
            await asyncio.sleep(rng.uniform(0.5, 1) * longest_up_s)
        if self.cut.kind != "half_open":
            require(self.site.kills <= FLAP_RECOVERIES, f"loop: {self.site.kills} recoveries")

    async def _takeover(self):
        """A new coordinator keeps the exclusion."""
        self._break()
        await asyncio.sleep(PAUSE_S)
        out, started = self._out_of_service, max(self.site.slices)
        self.site.end(self.site.leader, "it crashes")
        await asyncio.sleep(LASTING_S)
        self._check_exclusion(out, [one for number, one in self.site.slices.items() if number > started])

    async def _others_die(self):
        """The excluded machine takes over from the machine that it could not reach, and then from the coordinator's."""
        site = self.site
        self._break()
        await asyncio.sleep(PAUSE_S)
        kept = min(self._out_of_service, default="b")
        if STORE in self.cut.ends:
            self._repair()
        for name in sorted({*"abc"} - {kept}, reverse=True):
            site.kill(site.machines[name])
            await asyncio.sleep(PAUSE_S)
        await asyncio.sleep(5)
        self._check_pause(self._read, self.now - 5, 4)


def play(seed):
    return scenario.play(seed, CutRun)


if __name__ == "__main__":
    main = command(play, CUT_MUTANTS, f"Cut the network in part. The {len(CASES)} cases repeat with the seed.")
    main(default_map={"seeds": len(CASES)})
