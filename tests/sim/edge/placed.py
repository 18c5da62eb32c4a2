"""One seeded run of reports that are placed on four gateways, compared with the same run without `place`.

Trucks move between the gateways, which are cut off, killed, and have failing disks and privacy rules. The cluster
crashes and scales, and a subscriber that wants some of the readings comes and goes.
"""

import random
from math import isclose

from cluster.config import settings_from
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER
from cluster.uplink.machine import Uplink
from cluster.uplink.privacy.rules import Privacy
from cluster.uplink.privacy.settings import PrivacySettings
from cluster.uplink.reading import Reading
from cluster.uplink.settings import OutboxSettings
from cluster.uplink.store import decode_entry
from cluster.uplink.summaries import Summaries
from cluster.wire.reserved import SUMMARY
from tests.sim.edge.clients import Subscriber
from tests.sim.edge.fleet import Fleet
from tests.sim.edge.mutants import together, wrapped
from tests.sim.edge.scenario import Outcome, Violation
from tests.support.cluster.contents import matched_rows

STEPS, HEALING_STEPS, TRUCKS = 80, 2000, 6
CONDITIONS = {
    "air": "exists no2 then show mean(no2), min(no2), max(no2), count() every 4s per district late 1h",
    "high": "no2 >= 40 then show sum(no2 * 1.1) as load within 6s every 3s late 1h",
    "trips": "exists km then show first(no2), last(no2), increase(km) every 4s per truck late 1h",
}


class Run:
    def __init__(self, seed, place):
        self.rng = rng = random.Random(seed)
        self.fleet = Fleet(CONDITIONS, place, **rng.choice(({}, {"output": {"path": "unused", "all": True}})))
        # Equal times and a counter's resets have a defined result only within one gateway's stream.
        self.is_in_order = rng.random() < 0.4
        for one in self.fleet.gateways:
            coarsen = [{"number": "no2", "step": 10}, *[{"time": 2}] * (self.is_in_order and rng.random() < 0.3)]
            rules = rng.choice(({}, {"never": "secret == true", "coarsen": coarsen}))
            one.privacy = Privacy(settings_from(rules, PrivacySettings, "privacy"), b"salt")
            backlog = "first" if self.is_in_order else rng.choice(("first", "beside"))
            one.settings = OutboxSettings(window=rng.choice((4, 64, 4096)), grace=rng.choice((0, 2)), backlog=backlog)
            one.is_old, one.delay_ms = rng.random() < 0.1, rng.choice((0, 250))
            one.restart()
        self.homes = [self.fleet.gateways[truck % 4] for truck in range(TRUCKS)]
        self.km = [1000] * TRUCKS
        self.visitors, self.faults, self.counted = [], 0, 0

    def measure(self, truck, no2, *, secret=False):
        self.km[truck] = self.rng.randrange(9) + (0 if self.is_in_order and self.rng.random() < 0.1 else self.km[truck])
        self.homes[truck].publish(truck=truck, district=truck % 3, no2=no2, km=self.km[truck], secret=secret)
        self.counted += not (secret and self.homes[truck].privacy.settings.never)

    def disturb(self):
        rng, fleet = self.rng, self.fleet
        gateway = rng.choice(fleet.gateways)
        self.faults += 1
        match rng.choice(("cut", "cut", "kill", "kill", "crash", "scale", "visitor", "visitor")):
            case "cut":
                gateway.cut(silently=rng.random() < 0.3)
            case "kill":
                gateway.store.fault = rng.choice(("before", "after", "disk"))
            case "crash":
                fleet.city.crash(rng.choice((CONNECTION_POINT, ACCESS_POINT, MATCHER, EXIT_POINT)))
            case "scale":
                fleet.ask("scale", **{rng.choice(("connection_points", "matchers", "exit_points")): rng.randint(1, 2)})
            case "visitor" if len(fleet.clients) > 1:
                fleet.clients.pop().close()
            case "visitor":
                self.visitors.append(Subscriber(fleet.city, "visitor", "no2 > 60", durable=False))
                fleet.clients.append(self.visitors[-1])

    def reports(self):
        """Play the seed, and return the reports."""
        rng, fleet = self.rng, self.fleet
        fleet.run(3)
        for truck in range(TRUCKS):  # a report waits only for the gateways that it has heard
            # The first step of a counter that has never moved waits for the next reading, which may be out of order.
            self.homes[truck].publish(truck=truck, district=truck % 3, no2=50, km=self.km[truck] - 1, secret=False)
            self.counted += 1
            self.measure(truck, 50)
        fleet.run(6)
        for _ in range(STEPS):
            for truck in rng.sample(range(TRUCKS), 3):
                if not self.is_in_order and rng.random() < 0.2:
                    self.homes[truck] = rng.choice(fleet.gateways)
                self.measure(truck, rng.uniform(0, 100), secret=rng.random() < 0.1)
            if rng.random() < 0.15:
                self.disturb()
            if rng.random() < 0.3:
                self.repair(rng.choice(fleet.gateways))
            fleet.step()
        self.heal()
        if any(SUMMARY in one for visitor in self.visitors for one in visitor.received):
            raise Violation("a subscriber has received a summary")
        if any(SUMMARY.encode() in row.payload for *_, row in matched_rows(fleet.city.assembly.matched_disk)):
            raise Violation("a summary was stored")
        found = [{name: value for name, value in one.items() if name != "number"} for one in fleet.reports]
        return sorted(found, key=lambda one: [one.get(name, 0) for name in ("condition", "at", "district", "truck")])

    def repair(self, gateway):
        gateway.is_cut, gateway.store.fault = False, None

    def heal(self):
        for one in self.fleet.gateways:
            self.repair(one)
        for _ in range(HEALING_STEPS):
            self.fleet.step()
            statuses = [one.status for one in self.fleet.gateways]
            is_taken = not any(one.machine.source.arrivals for one in self.fleet.gateways)
            if is_taken and not any(one.waiting + one.numbered + one.open_summaries for one in statuses):
                self.fleet.run(18)
                return
        raise Violation(f"the outboxes do not drain: {statuses}")


def differences(placed, central):
    """Return the pairs of reports that differ by more than rounding."""

    def is_same(one, other):
        return isclose(one, other, rel_tol=1e-9) if type(one) is type(other) is float and one < 1e9 else one == other

    pairs = zip([*placed, {}], [*central, {}], strict=False)
    return [(a, b) for a, b in pairs if a.keys() != b.keys() or not all(is_same(a[name], b[name]) for name in a)]


def play(seed):
    runs, failure, placed = [Run(seed, place) for place in ("gateways", "cluster")], None, []
    try:
        placed, central = (one.reports() for one in runs)
        if found := differences(placed, central):
            raise Violation(f"the reports differ: {found[0]}")
        if (count := sum(one.get("count", 0) for one in placed)) != runs[0].counted:
            raise Violation(f"the reports have {count} of {runs[0].counted} readings")
        statuses = [one.status for one in runs[0].fleet.gateways]
        if any(one.taken + one.summaries != one.sent + one.summarised + sum(one.withheld.values()) for one in statuses):
            raise Violation(f"the counters do not add up: {statuses}")
        if not any(one.summarised for one in statuses) and not all(one.is_old for one in runs[0].fleet.gateways):
            raise Violation("nothing was summarised")
    except Violation as violation:
        failure = str(violation)
    finally:
        for one in runs:
            one.fleet.close()
    return Outcome(failure, runs[0].counted, len(placed), runs[0].faults)


def _summarised_before_privacy():
    raw = {}

    def form(original, uplink, entry, **named):
        raw.update(decode_entry(entry).reading.attributes)
        return original(uplink, entry, **named)

    def try_add(original, summaries, reading, now_us):
        return original(summaries, Reading(reading.attributes | {"no2": raw["no2"]}), now_us)

    return together(wrapped(Uplink, "_form", form), wrapped(Summaries, "try_add", try_add))


def _unordered():
    return wrapped(Summaries, "close_before", lambda *_: [])


def _sent_and_summarised():
    return together(wrapped(Summaries, "try_add", lambda try_add, *given: try_add(*given) and False), _unordered())


MUTANTS = {
    "summarised-before-privacy": (_summarised_before_privacy, "differ"),
    "counted-twice": (_sent_and_summarised, "differ"),
    "summaries-not-saved": (lambda: wrapped(Summaries, "save", lambda *_: None), "differ"),
    "progress-before-summaries": (lambda: wrapped(Summaries, "are_numbered", lambda *_: True), "differ"),
    "reading-overtakes-summary": (_unordered, "differ"),
}
