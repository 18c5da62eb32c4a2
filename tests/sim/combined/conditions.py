"""The workload of conditions: a rule runs twice, divided and undivided, and each key's results must be the same.

A lifetime keeps the twin undivided. Each key has one publisher, so both see its readings in the same order. Event time
advances by an hour with each reading, so the few simulated minutes of a run fire no timer of a rule with `at`.
"""

import asyncio
from collections import defaultdict

from cluster.connection_point.migration import divisions
from cluster.messages import CONNECTION_POINT, EXIT_POINT, MATCHER
from cluster.rules.keys import ALL_BUCKETS, BUCKETS
from cluster.wire.results import publisher_of
from tests.sim.client import require

START_S = 1_500_000_000 // 3600 * 3600 + 600
END_S = START_S + 10**7
"""Event times are between these two, and long before the simulated clock."""
KEYS = 16
SLOW_DISK_S = 0.3
SILENT_S = 6
ON_THE_CLOCK = f"when x > 4 lasting 1s silent {SILENT_S}s per k"
"""Its timers depend on when readings arrive and on outages, which differ between the twins after a crash."""
RULES = (
    "show count() as n, sum(x) as sum per k",
    "when x > 4 until x < 2 per k",
    "only x > previous(x) per k, publisher()",
    "top 2 by x desc within 3 readings per k",
    "when x > 3 lasting 90m silent 150m per k at time",
    "when mean(x, 3h) > 4 per k at time late 2h ordered",
    "show max(x) as most, count() as n every 3h per k at time late 1h",
    ON_THE_CLOCK,
)
DELIVERING = ((MATCHER, EXIT_POINT), (EXIT_POINT, CONNECTION_POINT))
STAGES = ("OFFERED", "HELD", "FLUSHED", "CUTTING", "SENT", "taken")


class Conditions:
    def __init__(self, run):
        self.run, self.rng, self.network = run, run.rng, run.network
        self._rules, self._numbers, self._fails = run.rng.sample(RULES, run.rng.choice((1, 1, 2))), {}, False
        self._results = defaultdict(lambda: defaultdict(list))
        """By condition and key."""
        self.faults = {"conditions": self._ambush, "failed-donor": self._fail_donor}
        run.patch(divisions.Division, "may_send", lambda division: self._send_or_fail(division))
        run.patch(divisions, "KEYS_AT_ONCE", run.rng.choice((4, 1000, 1000)))

    async def start(self):
        run, watcher = self.run, await self.run.client("watcher", durable=True, max_deliver=10**6)
        run.spawn(self._watch(await watcher.subscribe("exists condition", wakes=False)))
        for number, rule in enumerate(self._rules):
            run.note(f"d{number} and w{number} are {rule!r}")
            await watcher.define(f"d{number}", f"topic == 'x' then {rule}{' since now' * ('output' in run.features)}")
            await watcher.define(f"w{number}", f"topic == 'x' then {rule} lifetime 30d")
        self._publishing = [run.spawn(self._publish(f"x{at}", range(at, KEYS, 2))) for at in range(2)]
        await asyncio.sleep(1.5)

    async def finish(self):
        await self.run.until(lambda: all(task.done() for task in self._publishing), lambda: "a publisher is blocked")
        await asyncio.sleep(SILENT_S + 4 if ON_THE_CLOCK in self._rules else 1)
        await self.run.settled(lambda: self._unsettled() or self._differences())
        async with self.run.client("latecomer") as latecomer:
            await self._check_retained(latecomer)
        require(not self._differences(), f"results: {self._differences()}")

    async def _publish(self, name, keys):
        rng, hours, sending = self.rng, dict.fromkeys(keys, 0), []
        async with self.run.client(name) as client, asyncio.TaskGroup() as group:
            while self.run.is_active:
                readings = []
                for key in rng.choices(keys, k=rng.choice((1, 1, 4))):
                    hours[key] += rng.choice((1, 1, 1, 3))
                    hour = hours[key] - rng.choice((0, 0, 0, 0, 2))
                    readings.append({"topic": "x", "k": key, "x": rng.randrange(10), "time": START_S + 3600 * hour})
                sending = [task for task in sending if not task.done()]
                sending.append(group.create_task(client.publish_many(readings)))
                await (sending[0] if len(sending) > 8 else asyncio.sleep(0))
                is_dividing = any(one.divisions.pending for one in self.network.parts().values())
                if rng.random() < 0.25:
                    self.run.faults.stall_lane(DELIVERING)
                await asyncio.sleep(rng.random() * (0.06 if is_dividing else 0.8))

    async def _watch(self, subscription):
        async for one in subscription:
            name, last = one.attributes["condition"], self._numbers.get((one.publisher, one.instance))
            if one.redelivered and one.number <= (last or 0):
                continue
            self.run.note(f"{name} gives {one.what} of {one.per} as {one.number}")
            require(one.publisher == f"condition/{name}", f"results: {one.publisher} publishes for {name}")
            require(last in (None, one.number - 1), f"results: {name} gives {one.number} after {last}")
            require(one.what not in ("restarted", "full", "ended"), f"results: {name} gives {one.what}")
            self._numbers[one.publisher, one.instance] = one.number
            self._results[name][one.per].append(_told(one))
            self.run.deliveries += 1

    # Faults -------------------------------------------------------------------------------------------------------

    async def _ambush(self):
        """Cause a division, and strike when it has reached a stage."""
        rng, faults, stages = self.rng, self.run.faults, STAGES[self.rng.randrange(len(STAGES)) :]
        faults.resize(connection_points=len(self.network.parts()) % 4 + 1)
        for _ in range(600):
            await asyncio.sleep(0.005)
            found = [
                (peer, one) for peer, own in self.network.parts().items() for one in own.divisions.pending.values()
            ]
            for donor, division in (pair for pair in found if _stage_of(pair[1]) in stages):
                self.run.note(f"a division at {donor} is {_stage_of(division)}")
                taker = donor._replace(slot=division.stored.receiver)
                if rng.random() < 0.5:  # delay one process's writes, so that a crash can lose them
                    self.network.stall(rng.choice((donor, donor, taker)), SLOW_DISK_S)
                    await asyncio.sleep(rng.uniform(0, SLOW_DISK_S))
                victims = rng.choice(((donor,), (donor,), (taker,), (donor, taker), (), "coordinator", "shrink", None))
                if victims == "shrink":
                    faults.resize(connection_points=rng.choice((1, max(1, len(self.network.parts()) - 1))))
                elif victims == "coordinator":
                    faults.restart_coordinator()
                elif victims is not None:
                    faults.crash(*victims)
                return

    async def _fail_donor(self):
        self._fails = True
        self.run.faults.resize(connection_points=len(self.network.parts()) % 4 + 1)
        await asyncio.sleep(4)
        self._fails = False

    def _send_or_fail(self, division):
        own = division._owner
        if self._fails:
            self._fails, division.fails = False, True
            self.network.loop.call_later(0.05, self._end_rule, own, division.subscription)
        if getattr(division, "fails", False):
            return False
        if self.run.has_faults and self.run.sometimes("aim", 0.2):
            self._lose_writes(own, SLOW_DISK_S)
        return True

    def _end_rule(self, own, subscription):
        """End a donor's rule after the cut, as a failed replay does. A crash loses that end, so it has no effect."""
        self.run.note("the rule of a donor ends")
        own.rule_runner.end(subscription.session, subscription.number, {"code": "past", "reason": "", "limit": None})
        self._lose_writes(own, 1.2)

    def _lose_writes(self, own, seconds):
        for donor in [peer for peer, parts in self.network.parts().items() if parts.divisions is own]:
            self.network.stall(donor, seconds + 0.001)
            self.network.loop.call_later(seconds, self.run.faults.crash, donor)

    # Checks -------------------------------------------------------------------------------------------------------

    def _unsettled(self):
        """Return why the conditions are not yet evenly divided and at rest, or None."""
        parts = self.network.parts()
        sessions = [
            (peer, one) for peer, own in parts.items() for one in own.table.sessions.values() if one.is_condition
        ]
        if any(own.divisions.pending for own in parts.values()):
            return "a division does not end"
        if waiting := [one.client_id for _, one in sessions if one.durable.unsettled or one.residence.is_arriving]:
            return f"{waiting} are not at rest"
        for number in range(len(self._rules)):
            name = f"condition/d{number}"
            own = [(peer, divisions.buckets_of(one)) for peer, one in sessions if publisher_of(one.client_id) == name]
            counts = [sum(buckets.bit_count() for home, buckets in own if home == peer) for peer in parts]
            is_whole = sum(buckets for _, buckets in own) == ALL_BUCKETS and sum(counts) == BUCKETS
            is_large = self.network.assembly.coordinator._shared.stored.conditions[f"d{number}"].parts
            if not is_whole or not all(buckets for _, buckets in own) or (is_large and max(counts) - min(counts) > 1):
                return f"d{number} has the buckets {[(str(peer), hex(buckets)) for peer, buckets in own]}"
        return None

    def _difference(self, divided, whole, rule):
        """Return how two conditions' results differ, or None."""
        for key in sorted(divided.keys() | whole.keys()):
            ours, theirs = divided[key], whole[key]
            if rule == ON_THE_CLOCK:
                for pair in (("entered", "left"), ("silent", "back")):
                    turns = [one[0] for one in ours if one[0] in pair]
                    require(turns == [pair[at % 2] for at in range(len(turns))], f"results: {key} has {turns}")
                ours, theirs = (_states(one) if self.run.has_outages else _timed(one) for one in (ours, theirs))
            elif self.run.has_outages and " at time" not in rule:  # a retransmission is accepted at a later time
                ours, theirs = ([one[:3] for one in results] for results in (ours, theirs))
            if ours != theirs:
                at = next((at for at, pair in enumerate(zip(ours, theirs, strict=False)) if pair[0] != pair[1]), -1)
                return (
                    f"{key} of {rule!r} has {len(ours)} results for {len(theirs)}: {ours[at:][:1]}, {theirs[at:][:1]}"
                )
        return None

    def _differences(self):
        pairs = ((self._results[f"d{at}"], self._results[f"w{at}"], rule) for at, rule in enumerate(self._rules))
        return next(filter(None, (self._difference(*pair) for pair in pairs)), None)

    async def _check_retained(self, client):
        """Check that a new subscriber gets the last result of each key of an alarm, whichever part has published it."""
        for number, rule in enumerate(self._rules):
            if rule.startswith("when") and "silent" not in rule:
                due = {key: results[-1] for key, results in self._results[f"d{number}"].items() if results}
                subscription, found = await client.subscribe(f"condition == 'd{number}'", initial="valid"), []
                reading = asyncio.create_task(_read(subscription, found))
                await asyncio.sleep(2)
                reading.cancel()
                require(sorted(found) == sorted(due.items()), f"results: d{number} retains {found}, and not {due}")


def _told(one):
    """Return what a result must have in common with its twin."""
    values = [one.attributes.get(name) for name in ("x", "time", "n", "sum", "most")]
    # A skipped reading restarts `silent` at its key's current event time, which depends on the moment of its arrival.
    times = [time // 600 if time and time < END_S else time for time in (one.at, one.since)]
    return one.what, one.rank, values, *times


def _states(results):
    """Return whether a key ends with an alarm, and whether it ends silent."""
    kinds = [one[0] for one in results]
    return [kinds.count("entered") > kinds.count("left"), kinds.count("silent") > kinds.count("back")]


def _timed(results):
    return [(one[0], one[3]) for one in results]


async def _read(subscription, found):
    async for one in subscription:
        found.append((one.per, _told(one)))


def _stage_of(division):
    handover = division._owner._handovers.pending.get(division.residence.handover)
    return "taken" if handover is None else handover.step.name
