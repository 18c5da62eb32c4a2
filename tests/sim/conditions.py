"""Simulates defined conditions and a shared rule, and checks their results.

`sums` reports the count and sum of the ids it has consumed, so the difference between two results identifies one
publication. This shows that each was consumed exactly once and in publisher order. `chain` does the same with the
results of `sums`, `high` keeps a valid result per station, and `passing` is repeatedly defined, replaced and removed.
Ordinary clients must never receive a result, although their filters match many.
"""

from collections import defaultdict
from itertools import pairwise

import msgspec

from cluster.client.core.requests import Request
from cluster.messages import OperatorRequest
from cluster.wire.frames import Define
from cluster.wire.results import PUBLISHER_PREFIX
from tests.sim.client import NEVER, require
from tests.sim.listeners import Listener, Listeners
from tests.sim.world import World

SUMS = "exists id then show count() as n, sum(id) as sum"
HIGH = "exists a then when a > 4 per station"
DEFINED = (
    Define(0, "define", "sums", SUMS),
    Define(0, "define", "chain", "true then show sum(n) as sum", ["sums"]),
    Define(0, "define", "high", HIGH),
)
PASSING = (Define(0, "replace", "passing", HIGH), Define(0, "replace", "passing", SUMS), Define(0, "remove", "passing"))
EDITS = (HIGH, "exists a then when a > 6 per station", "a != 7 then when a > 2 silent 1d per station")
"""The versions of the condition `high`, which keeps its state."""
QUIET_MS = 1500
"""Longer than any retry delay."""


class Watcher(Listener):
    """A durable subscriber that records the results of every condition and when each definition was confirmed."""

    def __init__(self, listeners):
        super().__init__(listeners, "watcher", durable=True)
        self.rules = ["exists condition", f"{SUMS} shared"]
        self.results = defaultdict(list)
        self.defined = {}
        self.asking = 0
        self._last = {}

    def ask(self, frame):
        self.asking += 1
        self.protocol.requests.define(frame)
        self.write()

    def _perform(self, line, outcome):
        if isinstance(outcome, Request) and isinstance(outcome.frame, Define):
            self.asking -= 1
            self.defined[outcome.frame.name] = self._listeners.world.note(f"answered: {outcome.frame}")
            if outcome.frame.name == "passing" or outcome.frame.action == "replace":
                return  # may be refused if a request from a closed connection overtakes it
        super()._perform(line, outcome)

    def _note(self, number, one):
        name = "shared" if number else one.attributes["condition"]
        self._listeners.world.note(f"watcher gets {one.number} of {name}: {one.what}")
        last = self._last.get(one.instance, one.number - 1 if number else 0)
        is_due = one.number > last if name == "passing" else one.number == last + 1
        require(is_due, f"{name} tells {one.number} after {last}")
        self._last[one.instance] = one.number
        first = self.results[name][0] if self.results[name] else one
        is_anew = one.instance != first.instance or one.what == "restarted"
        require(name == "passing" or not is_anew, f"{name} has begun anew")
        self.results[name].append(one)


class ConditionWorld(World):
    """The `World` for the `conditions*` scenarios."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._watchers = Listeners(self)
        self.watcher = Watcher(self._watchers)
        self._watchers.present = [self.watcher]

    def _run(self):
        self._tick()
        self._until(self._is_watching)
        for frame in DEFINED:
            self.watcher.ask(frame)
        if self.rng.random() < 0.7:  # otherwise they are defined during the faults
            self._until(self._is_watching)
        super()._run()

    def _until(self, reached):
        self.settle("the watcher's requests are answered", reached)

    def _is_watching(self):
        return self._watchers.settle() and not self.watcher.asking

    def _act(self):
        draw = self.rng.random()
        if draw < 0.02:
            self.watcher.ask(self.rng.choice(PASSING))
        elif draw > 0.97 and "high" in self.watcher.defined:
            self.watcher.ask(Define(0, "replace", "high", self.rng.choice(EDITS)))
        elif draw < 0.1:
            self._watchers.act()
            self._watchers.settle()
        else:
            super()._act()

    def _content(self):
        return self._is_watching() & super()._content()

    def _hand(self, slot, session, packed):
        if packed in self._by_bytes:
            super()._hand(slot, session, packed)

    def _check_books(self):
        """Skip the counter check, because the ordinary clients' records do not include condition results."""

    def _parts(self):
        return [self.connection_point(peer.slot).parts for peer in self.assembly.connection_points()]

    def _wait(self, what, reached):
        until_ms = self.now_ms + QUIET_MS
        self.settle(what, lambda: self._content() and self.now_ms >= until_ms and reached())

    def _durable(self):
        return [one.durable for parts in self._parts() for one in parts.table.sessions.values() if one.durable]

    def _entries(self):
        entries = (one for parts in self._parts() for one in parts.retained.store.entries(None, 0))
        return [(key[0], key[2]) for key, _ in entries if key[0].startswith(PUBLISHER_PREFIX)]

    def _operator(self, **arguments):
        answer = self.assembly.request(OperatorRequest("conditions", msgspec.json.encode(arguments)))
        return msgspec.json.decode(answer.document)["conditions"]

    def _check_rest(self):
        self._wait("all results are delivered", lambda: not any(one.unsettled for one in self._durable()))
        self._check_sums("sums", self.watcher.defined["sums"])
        self._check_sums("shared", self.watcher.since[1])
        self._check_chain()
        self._check_high()
        self._watchers.leave()
        self._watchers.present = []
        self.settle("the watcher has left", lambda: self._content() and self.watcher.line is None)
        self.scaling._crash_armed = False
        for one in self._operator():
            require(one["state"] == "running", f"{one['name']} is {one['state']}")
            self._operator(action="remove", name=one["name"])
        self._wait("the conditions are removed", lambda: True)
        require(not self._entries(), f"results of removed conditions are valid: {self._entries()}")
        require(not self._durable(), f"sessions are left: {[one.client_id for one in self._durable()]}")
        super()._check_rest()

    def _steps(self, name):
        """Return the differences between the sums in a condition's consecutive results."""
        sums = [0, *(one.attributes["sum"] for one in self.watcher.results[name])]
        return [round(after - before) for before, after in pairwise(sums)]

    def _check_sums(self, name, since):
        require(all(one.attributes["n"] == one.number for one in self.watcher.results[name]), f"{name} miscounts")
        taken, last = self._steps(name), {}
        for number in taken:
            require(1 <= number <= len(self.publications), f"{name} has added {number}, which is no id")
            one = self.publications[number - 1]
            require(one.sequence > last.get(one.publisher.name, 0), f"{name} has taken #{number} twice or too late")
            last[one.publisher.name] = one.sequence
        for one in self.publications:
            if since < one.sent and one.acknowledged != NEVER and one.attributes:
                require(one.number in taken, f"{name} has not taken #{one.number}")

    def _check_chain(self):
        taken, ids = self._steps("chain"), self._steps("sums")
        due = sum(self.publications[number - 1].sent > self.watcher.defined["chain"] for number in ids)
        require(len(taken) >= due, f"chain has taken {len(taken)} results, {due} are due")
        require(taken == list(range(len(ids) - len(taken) + 1, len(ids) + 1)), f"chain has taken {taken}")

    def _check_high(self):
        newest = {}
        for one in self.watcher.results["high"]:
            before = newest[one.per].what if one.per in newest else "left"
            require(one.what != before, f"high tells {one.what} twice for {one.per}")
            newest[one.per] = one
        valid = {sequence for publisher, sequence in self._entries() if publisher == f"{PUBLISHER_PREFIX}high"}
        due = {one.number for one in newest.values()}
        require(valid == due, f"of high {sorted(valid)} are valid, the newest are {sorted(due)}")
