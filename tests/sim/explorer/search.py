"""Runs schedules. A run forks at each choice, so that all schedules share the work before they differ."""

import asyncio
import gc
import logging
import os
import pickle
import time
import traceback
from dataclasses import dataclass, replace

from tests.sim.combined.network import DatedLoop
from tests.sim.explorer.passes import Replay
from tests.sim.explorer.schedule import END, STUCK, Schedule
from tests.sim.explorer.site import Site


@dataclass(frozen=True)
class Result:
    """findings: what went wrong, by client. excuses: the manual's exceptions that the run has used."""

    schedule: Schedule
    findings: dict[str, str]
    excuses: frozenset[str]


def explore(search, *, is_traced=False):
    """Run a search in other processes, and return its results."""
    reading, writing = os.pipe()
    if not (child := os.fork()):
        try:
            _Tree(search, writing, [] if is_traced else None).run()
            os._exit(0)
        finally:
            os._exit(1)
    os.close(writing)
    results = []
    with os.fdopen(reading, "rb") as pipe:
        while pipe.peek():
            results.append(pickle.load(pipe))
    if status := os.waitpid(child, 0)[1]:
        results.append(_died(search.schedule, status))
    return results


def _died(schedule, status):
    return Result(schedule, {"the cluster": f"crash: the run ends with status {status}"}, frozenset())


class _Tree:
    """Runs the schedules of one search. Only one of its processes runs at a time, and each reports one schedule."""

    def __init__(self, search, pipe, trace):
        self._search, self._pipe, self._trace, self._site = search, pipe, trace, None
        self._schedule, self._loop = replace(search.schedule, hold="", faults=()), DatedLoop()
        self._loop.set_exception_handler(lambda _, it: self._fail(it.get("exception") or RuntimeError(it["message"])))
        time.time, time.time_ns = self._loop.time_of_day, lambda: int(self._loop.time_of_day() * 1e9)
        time.monotonic_ns = lambda: int(self._loop.time() * 1e9)
        logging.getLogger("kittiwake").disabled = True
        gc.disable()  # a collection would make each fork copy all pages

    def run(self):
        try:
            self._loop.run_until_complete(self._prepare())
            for hold in self._search.holds(self._site):
                if self._forks(replace(self._schedule, hold=hold)):
                    self._loop.run_until_complete(self._site.play(hold))
                    self._report(self._site.findings, is_wanted=self._search.includes(self._schedule))
        except (Exception, asyncio.CancelledError) as error:
            self._fail(error)

    async def _prepare(self):
        self._site = Site(self._schedule, self._step, self._trace)
        await self._site.prepare()

    def _forks(self, schedule):
        """Return True in a new process that continues with this schedule, and False here once that has ended."""
        if child := os.fork():
            if status := os.waitpid(child, 0)[1]:
                self._send(_died(schedule, status))
            return False
        self._schedule = schedule
        return True

    def _step(self, site, names):
        for schedule in () if END in names else self._search.following(site, self._schedule, names):
            if self._forks(schedule):
                asyncio._set_running_loop(self._loop)  # a fork resets it
                return schedule.faults[-1]
        is_last = END in names or (STUCK in names and not self._search.schedule.faults)
        if is_last and not self._search.includes(self._schedule):
            os._exit(0)  # no further schedule branches off this one
        return None

    def _fail(self, error):
        if self._trace is not None:
            self._trace.append("".join(traceback.format_exception(error)))
        place = "".join(
            f" at {os.path.basename(one.filename)}:{one.lineno}"
            for one in traceback.extract_tb(error.__traceback__)[-1:]
        )
        self._report({"the cluster": f"exception: {error!r}{place}"}, is_wanted=True)

    def _report(self, findings, *, is_wanted):
        if is_wanted:
            if self._trace is not None:
                print("\n".join(self._trace), flush=True)
            excuses = frozenset(exception for _, exception in self._site.excuses) if self._site else frozenset()
            self._send(Result(self._schedule, findings, excuses))
        os._exit(0)

    def _send(self, result):
        os.write(self._pipe, pickle.dumps(result))


def kind_of(text):
    return text.partition(":")[0]


def shortest(result, name):
    """Return the result of a schedule with as few clients and faults as possible, in which `name` fails alike."""
    kind = kind_of(result.findings[name])

    def simpler(schedule):
        clients, faults = schedule.clients, schedule.faults
        if len(clients) > 1:
            halves = clients[: len(clients) // 2], clients[len(clients) // 2 :]
            for some in dict.fromkeys(tuple(one for one in clients if one in (name, *part)) for part in ((), *halves)):
                yield from [replace(schedule, clients=some)] * (some != clients)
        yield from (replace(schedule, faults=faults[:at] + faults[at + 1 :]) for at in range(len(faults)))
        yield from [replace(schedule, hold="")] * bool(schedule.hold)
        if any(one.is_late for one in faults):
            yield replace(schedule, faults=tuple(replace(one, is_late=False) for one in faults))

    def failing(schedule):
        # Fewer clients change the order of all deliveries, so the same fault may need another seed.
        results = (one for seed in range(3) for one in explore(Replay(replace(schedule, seed=schedule.seed + seed))))
        return next((one for one in results if kind_of(one.findings.get(name, "")) == kind), None)

    while shorter := next(filter(None, map(failing, simpler(result.schedule))), None):
        result = shorter
    return result
