"""Chooses the schedules. Each belongs to one pass.

crash     Each process crashes at each step, or none does.
held      One lane or disk is held from the start. One of its ends crashes before the operation or while it waits, or
          neither does. The retransmission is prompt, or late.
restart   The power fails at each step, or the cluster stops cleanly. The seed chooses its size at the next start, and
          whether the users arrive late.
event     At each step, some devices die or leave, or the users are reloaded.
pair      A fault of `crash`, `restart` or `event` is followed by another, at a step of the recovery or of the resumed
          operation.

All states of the clients are in each run, so each of them meets each operation and each fault. Of a series of barriers
or waves, the first view change counts, one later one, and those that add or remove a slice.

The seed (`--first`) chooses the sample, orders the deliveries that a schedule leaves open, and chooses the
retransmission outside the pass `held`. `tests.sim.exhaustive` enumerates that order instead, for one connection point
and three messages.
"""

from dataclasses import dataclass, replace
from hashlib import blake2b

from tests.sim.explorer.operations import OPERATIONS
from tests.sim.explorer.schedule import BEFORE, LATE_USERS, LEAVE, POWER, RELOAD, SETUPS, STOP, STUCK, Fault, Schedule

DENSE = {"crash": 3, "held": 3, "restart": 3, "event": 3, "pair": 90}
"""Each pass runs one in so many of its schedules. With 3, each fault runs at each step, in one of the three setups."""
SPARSER = {True: 2, False: 8}
"""By how much the usual sample is smaller, for an operation that moves clients and for any other."""
SECOND_FAULTS = 150
"""A first fault of a pair is followed by one in so many of the possible second ones, which makes about four."""


def usual_sample(operation):
    return {name: one_in * SPARSER[OPERATIONS[operation].moves_clients] for name, one_in in DENSE.items()}


def pass_of(schedule):
    if schedule.hold or len(schedule.faults) > 1:
        return "held" if schedule.hold else "pair"
    kind = schedule.faults[0].kind if schedule.faults else ""
    return {POWER: "restart", STOP: "restart", LEAVE: "event", RELOAD: "event"}.get(kind, "crash")


def _draw(*words):
    return int.from_bytes(blake2b(repr(words).encode(), digest_size=8).digest())


@dataclass(frozen=True)
class Search:
    """The schedules that add faults to `schedule`. `one_in` has the passes to run, each with the size of its sample."""

    schedule: Schedule
    one_in: dict[str, int]

    def holds(self, site):
        """Return the lanes and disks to hold. "" stands for none."""

        def is_needed(hold):
            held = replace(self.schedule, hold=hold)
            return self.includes(held) or any(self.following(site, held, (step,)) for step in (BEFORE, STUCK))

        return [""] * bool(self.one_in.keys() - {"held"}) + list(filter(is_needed, site.faults.holds()))

    def following(self, site, schedule, names):
        """Return the schedules that branch off `schedule` at the step with these names."""
        if schedule.faults and not self._begins_pairs(schedule):
            return []
        faults = _while_held(site, schedule.hold, names[0]) if schedule.hold else _at_step(site, schedule, names[0])
        longer = (replace(schedule, faults=(*schedule.faults, one)) for one in faults)
        return [one for one in longer if self.includes(one) or self._begins_pairs(one)]

    def includes(self, schedule):
        """Return whether a schedule runs to its end."""
        name = pass_of(schedule)
        if name == "pair":
            return _is_drawn(schedule, name, SECOND_FAULTS)
        return name in self.one_in and (schedule == self.schedule or _is_drawn(schedule, name, self.one_in[name]))

    def _begins_pairs(self, schedule):
        is_first = len(schedule.faults) == 1 and not schedule.hold
        return is_first and "pair" in self.one_in and _is_drawn(schedule, "pair", self.one_in["pair"])


def _is_drawn(schedule, name, one_in):
    """The setups take turns, so that they do not spend a sample on the same faults."""
    turn = _draw(name, schedule.operation, schedule.seed, schedule.hold, schedule.faults)
    if schedule.faults and schedule.faults[-1].kind == RELOAD and name != "pair":  # only one setup has users
        return turn % max(one_in // len(SETUPS), 1) == 0
    return (turn + list(SETUPS).index(schedule.setup)) % one_in == 0


def _while_held(site, hold, step):
    # A prompt retransmission before the operation would leave the operation nothing to meet.
    lateness = {BEFORE: [True], STUCK: [False, True]}.get(step, [])
    victims = [one for one in site.faults.ends_of(hold) if one in site.faults.processes()]
    return [Fault(one, step, is_late) for one in victims for is_late in lateness]


def _at_step(site, schedule, step):
    def chosen(action, *options):
        return options[_draw(action, step, schedule.seed, options) % len(options)]

    sizes = [""] if site.has_workers else ["", "", "=1", "=4"]
    restarts = [one + chosen(one, *sizes) + chosen(one, "", LATE_USERS) for one in (POWER, STOP)]
    # Little is in flight without a held lane, so each fault has only one kind of retransmission.
    faults = [
        Fault(one, step, not schedule.faults and chosen(one, False, True))
        for one in (*site.faults.processes(), *restarts)
    ]
    events = [LEAVE, *[RELOAD] * site.setup.has_users]
    return faults + [Fault(one, step) for one in events if all(one != first.kind for first in schedule.faults)]


@dataclass(frozen=True)
class Replay:
    """One schedule, if it occurs."""

    schedule: Schedule

    def holds(self, site):
        return [self.schedule.hold] if self.schedule.hold in ("", *site.faults.holds()) else []

    def following(self, site, schedule, names):
        due = self.schedule.faults[len(schedule.faults) :][:1]
        is_due = due and due[0].step in names and site.faults.is_possible(due[0])
        return [replace(schedule, faults=schedule.faults + due)] if is_due else []

    def includes(self, schedule):
        return schedule == self.schedule
